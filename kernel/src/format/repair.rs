//! Runs `e2fsck -p` to repair an ext4 that is marked as having errors. Neither a mount nor a library can do that.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

use rustix::fs::{MemfdFlags, memfd_create};

use super::Error;
use super::child::{Configuration, Program, ProgramOutput};
use crate::block;
use crate::error::SysError;

const E2FSCK: Program = Program {
    name: "e2fsck",
    package: "e2fsprogs",
    paths: ["/usr/sbin/e2fsck", "/sbin/e2fsck"],
};

/// Our part of e2fsck.conf(5).
///
/// The times in the superblock come from another machine's clock, so e2fsck must not correct them. Problem 0x030004 is a missing
/// `lost+found`. Some programs refuse a volume that has one, and it would stay empty: `e2fsck -p` stops when it finds a lost file.
const SETTINGS: &str = "\
[options]
broken_system_clock = true
[problems]
0x030004 = {
force_no = true
no_ok = true
no_nomsg = true
}
";

/// The result of [`repair_ext4`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Repair {
    /// Neither the superblock nor the journal had recorded an error.
    Replayed,
    /// The whole filesystem was checked, and has no errors any more. The text is the output of e2fsck.
    Repaired(String),
    /// The damage needs a person's decision. The text is the output of e2fsck.
    ErrorsLeft(String),
    /// The device has refused writes, with this error. The filesystem may be worse than before, whatever its superblock says.
    WritesFailed(String),
}

/// Replays the journal of the unmounted ext4 on `device`. If an error was recorded, it then repairs everything that e2fsck can repair
/// without asking (`e2fsck -p`, e2fsck(8)). On return the changes are on stable storage. Fails if e2fsck has not come to an end.
pub fn repair_ext4(device: &Path) -> Result<Repair, Error> {
    // e2fsck ignores some failed writes. The kernel reports them to every descriptor that was open at that time.
    let witness = block::open(device)?;
    let output = E2FSCK.run_with(configuration()?, &["-p".to_owned()], device)?;
    match witness.sync_all() {
        Ok(()) => judge(output, device),
        Err(error) => Ok(Repair::WritesFailed(format!("{error}: {}", output.text))),
    }
}

/// Our settings, and then those of the machine.
fn configuration() -> Result<Configuration, SysError> {
    let path = Path::new("/etc/e2fsck.conf");
    let text = SETTINGS.to_owned() + &fs::read_to_string(path).unwrap_or_default();
    let created = memfd_create("e2fsck.conf", MemfdFlags::CLOEXEC);
    let mut file = File::from(created.map_err(|e| SysError::io("memfd_create", path, &e.into()))?);
    file.write_all(text.as_bytes())
        .map_err(|e| SysError::io("write", path, &e))?;
    Ok(Configuration {
        variable: "E2FSCK_CONFIG",
        file,
    })
}

/// Exit codes (e2fsck(8)): 0 means no errors, 1 and 2 that errors were corrected, 4 that some were not, and 8 and more that e2fsck has
/// failed. Only the output shows whether it has read the whole filesystem.
fn judge(output: ProgramOutput, device: &Path) -> Result<Repair, Error> {
    match output.status.code() {
        Some(0..=3) if output.text.contains(": clean, ") => Ok(Repair::Replayed),
        Some(0..=3) => Ok(Repair::Repaired(output.text)),
        Some(4..=7) => Ok(Repair::ErrorsLeft(output.text)),
        _ => Err(Error::Program {
            name: E2FSCK.name,
            device: device.display().to_string(),
            status: output.status.to_string(),
            output: output.text,
        }),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::ExitStatus;

    use super::*;

    #[test]
    fn errors_that_were_not_corrected_are_no_repair() {
        let ended = |status: i32| {
            let output = ProgramOutput {
                status: ExitStatus::from_raw(status),
                text: "x".to_owned(),
            };
            judge(output, Path::new("/dev/zd0")).ok()
        };
        for corrected in [0, 1, 2, 3] {
            assert_eq!(ended(corrected << 8), Some(Repair::Repaired("x".into())));
        }
        for left in [4, 5] {
            assert_eq!(ended(left << 8), Some(Repair::ErrorsLeft("x".into())));
        }
        for failed in [8, 12, 16, 32, 128] {
            assert_eq!(ended(failed << 8), None, "{failed}");
        }
        assert_eq!(ended(9), None);
    }
}
