//! Admin commands to a connected controller, through its character device.

use std::fmt::Display;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::errno::Errno;

use super::ioctl::{AdminCommand, admin};
use crate::attr::check_name;
use crate::error::SysError;

/// The mask for the status code type and the status code. The bits above them include More and Do Not Retry.
const STATUS: u16 = 0x7ff;

/// Sends a command to the controller named `controller` (`nvme3`). The target's answer goes to `data`.
/// `EIO` with the NVMe status when the target refuses the command.
pub(super) fn send(
    dev: &Path,
    controller: &str,
    name: &'static str,
    command: &mut AdminCommand,
    data: &mut [u8],
) -> Result<(), SysError> {
    let path = node(dev, controller)?;
    let device = File::open(&path).map_err(|e| SysError::io("open", &path, &e))?;
    let status = admin(&device, command, data).map_err(|errno| {
        SysError::new("ioctl(NVME_IOCTL_ADMIN_CMD)", path.display(), errno).with_detail(name)
    })?;
    match status {
        0 => Ok(()),
        status => Err(refused(name, path.display(), status & STATUS)),
    }
}

/// The error for a command that completed with this NVMe status.
pub(super) fn refused(command: &'static str, controller: impl Display, status: u16) -> SysError {
    let detail = format!("NVMe status {status:#x} (linux/nvme.h, NVME_SC_…)");
    SysError::new(command, controller, Errno::EIO).with_detail(detail)
}

pub(super) fn node(dev: &Path, controller: &str) -> Result<PathBuf, SysError> {
    Ok(dev.join(check_name(controller)?))
}

/// The time-out in milliseconds, at least 1, because 0 selects the default of the kernel (60 s).
pub(super) fn millis(timeout: Duration) -> u32 {
    u32::try_from(timeout.as_millis())
        .unwrap_or(u32::MAX)
        .max(1)
}
