//! Features of a connected controller: Namespace Write Protection.

use std::path::Path;
use std::time::Duration;

use nix::errno::Errno;

use super::admin::{millis, node, send};
use super::ioctl::AdminCommand;
use crate::error::SysError;

/// Set Features, Get Features (NVMe base specification 2.0, figure "Opcodes for Admin Commands").
const SET_FEATURES: u8 = 0x09;
const GET_FEATURES: u8 = 0x0a;
/// Feature identifier of Namespace Write Protection Config (5.27.1.33).
const WRITE_PROTECTION: u8 = 0x84;

/// Whether a namespace accepts writes (`nvmet_set_feat_write_protect`; since Linux 5.0). This is a
/// state of the namespace in the target: it applies to every host, and is lost when the namespace
/// is removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteProtect {
    /// Writes are accepted.
    Off = 0,
    /// Writes are refused until this is switched off.
    On = 1,
}

/// Switches the write protection of namespace `nsid`, through the controller named `controller`
/// (`nvme3`). The target notifies every host that has the namespace, and their block devices become
/// read-only or writable. On return the target has flushed all earlier writes.
///
/// `EINTR` when the controller is lost before it answers, and `EIO` with the NVMe status when it
/// refuses the command.
pub fn set_write_protect(
    dev: &Path,
    controller: &str,
    nsid: u32,
    state: WriteProtect,
    timeout: Duration,
) -> Result<(), SysError> {
    let mut command = AdminCommand {
        opcode: SET_FEATURES,
        nsid,
        cdw10: WRITE_PROTECTION.into(),
        cdw11: state as u32,
        timeout_ms: millis(timeout),
        ..AdminCommand::default()
    };
    send(dev, controller, "Set Features", &mut command, &mut [])
}

/// Reads the write protection of namespace `nsid`.
pub fn write_protect(
    dev: &Path,
    controller: &str,
    nsid: u32,
    timeout: Duration,
) -> Result<WriteProtect, SysError> {
    let mut command = AdminCommand {
        opcode: GET_FEATURES,
        nsid,
        cdw10: WRITE_PROTECTION.into(),
        timeout_ms: millis(timeout),
        ..AdminCommand::default()
    };
    send(dev, controller, "Get Features", &mut command, &mut [])?;
    match command.result {
        0 => Ok(WriteProtect::Off),
        1 => Ok(WriteProtect::On),
        other => Err(SysError::new(
            "Get Features",
            node(dev, controller)?.display(),
            Errno::EBADMSG,
        )
        .with_detail(format!("write protection reads {other}, expected 0 or 1"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_is_not_a_controller_is_an_error() {
        let dev = tempfile::tempdir().unwrap();
        std::fs::write(dev.path().join("nvme0"), "").unwrap();
        let soon = Duration::from_secs(1);
        let error = write_protect(dev.path(), "nvme0", 1, soon).unwrap_err();
        assert_eq!(error.errno, Errno::ENOTTY, "{error}");
        let error = set_write_protect(dev.path(), "nvme1", 1, WriteProtect::On, soon).unwrap_err();
        assert_eq!(error.errno, Errno::ENOENT, "{error}");
    }

    #[test]
    fn rule_12_a_controllers_name_stays_in_its_directory() {
        let error = write_protect(Path::new("/dev"), "../etc/passwd", 1, Duration::ZERO);
        assert_eq!(error.unwrap_err().errno, Errno::EINVAL);
        assert_eq!(
            (millis(Duration::ZERO), millis(Duration::MAX)),
            (1, u32::MAX)
        );
    }
}
