//! Persistent reservations of SCSI and NVMe disks: the disk itself refuses the writes of other machines.
//!
//! The interface is `Documentation/block/pr.rst` (Linux 4.4). It needs `CAP_SYS_ADMIN`, and works on whole disks only.
//!
//! The reservation has the type "write exclusive, all registrants". Every machine can still read, which ZFS needs to check whether a
//! pool is in use. A machine can have several paths to a disk. And one command removes all other registrants without knowing their
//! keys, so there is no moment at which the disk is open to everybody. A crash between two steps leaves both the old and the new
//! machine registered, and the next call finishes the job. The reservation outlives a reboot and a power cut of the disk.

mod ioctl;

use std::fs::File;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::libc::{O_DIRECT, c_int};

use crate::error::SysError;

/// A SCSI disk refuses one command for each notice that it has for this machine, such as "you were preempted" (a unit attention).
const TRIES: usize = 5;
/// The low byte of the status of a reservation conflict: `PR_STS_RESERVATION_CONFLICT`, and NVMe's own code, which Linux before 6.2
/// passes on.
const CONFLICTS: [c_int; 2] = [0x18, 0x83];

/// Makes this machine the only one that can write to these disks. `disks` are whole disks; a disk with several paths is listed once
/// for each. `key` is this machine's, and is not 0.
///
/// A path that cannot be read does not count: it has failed, or stands by. Returns the errors of all other paths that could not be
/// reserved. One that fails does not stop the rest.
pub fn take(disks: &[PathBuf], key: u64) -> Vec<SysError> {
    let (mut errors, mut opened) = (Vec::new(), Vec::new());
    for path in disks {
        match Disk::open(path) {
            Ok(disk) => opened.push((disk.is_readable(), disk)),
            Err(error) if error.errno == Errno::ENXIO => {}
            Err(error) => errors.push(error),
        }
    }
    if errors.is_empty() && !opened.iter().any(|(is_readable, _)| *is_readable) {
        return vec![SysError::new("read", "the disks", Errno::EIO)];
    }
    opened.retain(|(is_readable, disk)| {
        !is_readable || disk.take(key).map_err(|error| errors.push(error)).is_ok()
    });
    // Each path has removed the registrations of the paths before it.
    for (is_readable, disk) in opened {
        let registered = disk.register(key);
        errors.extend(registered.err().filter(|_| is_readable));
    }
    errors
}

/// One path to a disk.
struct Disk<'a> {
    path: &'a Path,
    file: File,
}

impl<'a> Disk<'a> {
    fn open(path: &'a Path) -> Result<Self, SysError> {
        // Not for writing: when such a file is closed, udev removes the disk's partitions and adds them again.
        let file = File::options().read(true).custom_flags(O_DIRECT).open(path);
        let file = file.map_err(|error| SysError::io("open", path, &error))?;
        Ok(Self { path, file })
    }

    fn is_readable(&self) -> bool {
        #[repr(align(4096))]
        struct Block([u8; 4096]);
        self.file.read_exact_at(&mut Block([0; 4096]).0, 0).is_ok()
    }

    fn take(&self, key: u64) -> Result<(), SysError> {
        self.register(key)?;
        // This also succeeds if the disk has such a reservation already.
        self.send("ioctl(IOC_PR_RESERVE)", || ioctl::reserve(&self.file, key))?;
        let preempt = || ioctl::preempt_all(&self.file, key);
        self.send("ioctl(IOC_PR_PREEMPT_ABORT)", preempt)
    }

    fn register(&self, key: u64) -> Result<(), SysError> {
        let register = || ioctl::register(&self.file, key);
        self.send("ioctl(IOC_PR_REGISTER)", register)
    }

    fn send(
        &self,
        call: &'static str,
        command: impl Fn() -> Result<c_int, Errno>,
    ) -> Result<(), SysError> {
        let mut answer = command();
        for _ in 1..TRIES {
            if matches!(answer, Ok(status) if status != 0) {
                answer = command();
            }
        }
        let (errno, detail) = match answer {
            Ok(0) => return Ok(()),
            Ok(status) if CONFLICTS.contains(&(status & 0xff)) => (
                Errno::EBADE,
                "other software has reserved the disk".to_owned(),
            ),
            Ok(status) => (
                Errno::EIO,
                format!(
                    "the disk has answered with status {status:#x}, and may have no reservations"
                ),
            ),
            Err(errno @ (Errno::EOPNOTSUPP | Errno::EINVAL)) => (
                errno,
                "the disk has no reservations of the type \"write exclusive, all registrants\""
                    .to_owned(),
            ),
            Err(errno) => (errno, String::new()),
        };
        Err(SysError::new(call, self.path.display(), errno).with_detail(detail))
    }
}
