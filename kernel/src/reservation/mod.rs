//! Persistent reservations of SCSI and NVMe disks: the disk itself refuses the writes of other machines.
//!
//! The interface is `Documentation/block/pr.rst` (Linux 4.4). It needs `CAP_SYS_ADMIN`, and works on whole disks only.
//!
//! We use the type "write exclusive, all registrants", for three reasons. Every machine can still read, which ZFS needs to check whether a
//! pool is in use. A machine can have several paths to a disk. And one command removes all other registrants without knowing their keys, so
//! the disk is never writable by everybody. A crash between two steps leaves both the old and the new machine registered, and the next call
//! finishes the job. The reservation survives a reboot, and a power loss of the disk.

mod ioctl;

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Instant;

use nix::errno::Errno;
use nix::libc::{O_DIRECT, c_int};

use crate::error::SysError;

/// How often we try a command. A SCSI disk fails one command for each pending unit attention, such as "reservations preempted".
const TRIES: usize = 5;
/// The status codes (low byte) for a reservation conflict: `PR_STS_RESERVATION_CONFLICT`, and the raw NVMe code, which Linux before 6.2
/// returns.
const CONFLICTS: [c_int; 2] = [0x18, 0x83];

/// Makes this machine the only one that can write to these disks. Each disk is a list of its paths, which must be whole devices. `key` is
/// this machine's reservation key, and must not be 0.
///
/// Each disk needs at least one readable path. An unreadable path has failed or is on standby, so errors on it are ignored. We preempt
/// other machines only after all disks have accepted our key, and never after the deadline.
pub fn take(disks: &[Vec<PathBuf>], key: u64, deadline: Instant) -> Result<(), SysError> {
    let (mut active, mut others) = (Vec::new(), Vec::new());
    for paths in disks {
        let opened = paths
            .iter()
            .filter_map(|p| DiskPath::open(p, key, deadline).ok());
        let (readable, rest): (Vec<_>, Vec<_>) = opened.partition(DiskPath::is_readable);
        if readable.is_empty() {
            return Err(SysError::new("read", format!("{paths:?}"), Errno::EIO));
        }
        active.extend(readable);
        others.extend(rest);
    }
    active.iter().try_for_each(DiskPath::register)?;
    active.iter().try_for_each(DiskPath::preempt)?;
    // Each preempt also removed the registrations of our own other paths to that disk, so register all paths again.
    for path in others {
        let _ = path.register();
    }
    active.iter().try_for_each(DiskPath::register)
}

/// One path to a disk.
struct DiskPath<'a> {
    path: &'a Path,
    file: File,
    key: u64,
    deadline: Instant,
}

impl<'a> DiskPath<'a> {
    fn open(path: &'a Path, key: u64, deadline: Instant) -> io::Result<Self> {
        // Open read-only. When a disk that was open for writing is closed, udev removes its partitions and adds them again.
        let file = File::options()
            .read(true)
            .custom_flags(O_DIRECT)
            .open(path)?;
        Ok(Self {
            path,
            file,
            key,
            deadline,
        })
    }

    fn is_readable(&self) -> bool {
        #[repr(align(4096))]
        struct Block([u8; 4096]);
        self.file.read_exact_at(&mut Block([0; 4096]).0, 0).is_ok()
    }

    fn register(&self) -> Result<(), SysError> {
        self.send("ioctl(IOC_PR_REGISTER)", ioctl::register)
    }

    fn preempt(&self) -> Result<(), SysError> {
        self.register()?;
        // If the reservation already exists, SCSI accepts this, but Linux's NVMe target reports a conflict. So continue after a conflict.
        let reserved = self.send("ioctl(IOC_PR_RESERVE)", ioctl::reserve);
        if reserved
            .as_ref()
            .is_err_and(|error| error.errno != Errno::EBADE)
        {
            return reserved;
        }
        // This fails if the disk has a reservation of another type. Report the conflict from above in that case, if there was one.
        let preempted = self.send("ioctl(IOC_PR_PREEMPT)", ioctl::preempt_all);
        preempted.map_err(|error| reserved.err().unwrap_or(error))
    }

    fn send(
        &self,
        call: &'static str,
        command: fn(&File, u64) -> Result<c_int, Errno>,
    ) -> Result<(), SysError> {
        // Check the deadline before each command. An earlier command may have hung for so long that another machine now rightly owns the
        // disk.
        let command = || match Instant::now() < self.deadline {
            true => command(&self.file, self.key),
            false => Err(Errno::ETIMEDOUT),
        };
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
