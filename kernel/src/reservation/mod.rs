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
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Instant;

use nix::errno::Errno;
use nix::libc::{O_DIRECT, c_int};

use crate::error::SysError;

/// A SCSI disk refuses one command for each notice that it has for this machine, such as "you were preempted" (a unit attention).
const TRIES: usize = 5;
/// The low byte of the status of a reservation conflict: `PR_STS_RESERVATION_CONFLICT`, and NVMe's own code, which Linux before 6.2
/// passes on.
const CONFLICTS: [c_int; 2] = [0x18, 0x83];

/// Makes this machine the only one that can write to these disks. Each disk is given by its paths, which are whole devices. `key` is
/// this machine's, and is not 0.
///
/// A path that cannot be read has failed or stands by, and may refuse. Each disk needs one that can. No other machine loses a disk
/// unless all disks have accepted the key, and none after the deadline.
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
    // Each path has removed the registrations of all other paths to its disk.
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
        // Not for writing: when such a file is closed, udev removes the disk's partitions and adds them again.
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
        // Where the reservation exists already, SCSI accepts this, and Linux's NVMe target answers with a conflict.
        let reserved = self.send("ioctl(IOC_PR_RESERVE)", ioctl::reserve);
        if reserved
            .as_ref()
            .is_err_and(|error| error.errno != Errno::EBADE)
        {
            return reserved;
        }
        // A disk refuses this if its reservation is of another type.
        let preempted = self.send("ioctl(IOC_PR_PREEMPT)", ioctl::preempt_all);
        preempted.map_err(|error| reserved.err().unwrap_or(error))
    }

    fn send(
        &self,
        call: &'static str,
        command: fn(&File, u64) -> Result<c_int, Errno>,
    ) -> Result<(), SysError> {
        // A command before may have hung for so long that another machine has the disk by right.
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
