//! Tells whether a pool and the threads of zvols make progress, without a call to `/dev/zfs`, which a hung pool can block.
//!
//! All zvols share a few task queues, each with its own threads (`zvol_init`). A request goes to a queue that is chosen by a hash of its
//! zvol and its offset. It shows in the zvol's counters only once a thread has taken it, and a flush never does.

use std::fs::{self, File};
use std::io::{self, Seek as _, SeekFrom};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::thread;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

use crate::attr::check_name;
use crate::error::SysError;
use crate::module;

/// All requests that begin in one region of this size share a queue (`ZVOL_TASKQ_OFFSET_SHIFT`).
const REGION_BYTES: u64 = 1 << 29;

/// The number of the oldest transaction group that is closed and not yet on the pool's disks. `None` if there is none, or if ZFS keeps no
/// history of them (`zfs_txg_history=0`).
pub fn unwritten_group(proc: &Path, pool: &str) -> Option<u64> {
    newest_first(&read_groups(proc, pool)?)
        .take_while(|(.., state)| *state != "C")
        .filter(|(.., state)| matches!(*state, "Q" | "W" | "S"))
        .map(|(number, ..)| number)
        .min()
}

/// The [`unwritten_group`], if it was closed more than `limit` ago.
pub fn late_group(proc: &Path, pool: &str, limit: Duration) -> Option<u64> {
    let number = unwritten_group(proc, pool)?;
    // A group is closed at the birth of the next one, which ZFS takes from this clock (`gethrtime`).
    let now = Duration::try_from(clock_gettime(ClockId::MonotonicRaw)).ok()?;
    let (groups, next) = (read_groups(proc, pool)?, number.checked_add(1)?);
    let (_, closed, _) = newest_first(&groups).find(|(number, ..)| *number == next)?;
    (now.saturating_sub(Duration::from_nanos(closed)) > limit).then_some(number)
}

/// The number of the newest transaction group; `None` if ZFS keeps no history of them.
pub fn newest_group(proc: &Path, pool: &str) -> Option<u64> {
    let (number, ..) = newest_first(&read_groups(proc, pool)?).next()?;
    Some(number)
}

fn read_groups(proc: &Path, pool: &str) -> Option<String> {
    let folder = proc.join("spl/kstat/zfs").join(check_name(pool).ok()?);
    let mut text = String::with_capacity(1 << 14);
    io::Read::read_to_string(&mut File::open(folder.join("txgs")).ok()?, &mut text).ok()?;
    Some(text)
}

/// The number, the birth in nanoseconds and the state of each group.
fn newest_first(groups: &str) -> impl Iterator<Item = (u64, u64, &str)> {
    groups.lines().rev().filter_map(|line| {
        let mut fields = line.split_ascii_whitespace();
        let mut number = || fields.next()?.parse().ok();
        Some((number()?, number()?, fields.next()?))
    })
}

/// How the module `zfs` has divided its threads for zvols.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ZvolThreads {
    /// The number of task queues.
    pub queues: u64,
    /// The threads of each. So many hung requests can block the zvols of all pools.
    pub per_queue: u64,
}

impl ZvolThreads {
    /// Derives the numbers from the module's parameters. A parameter that cannot be read counts as one that this release lacks.
    pub fn find(sys: &Path) -> Self {
        let number = |name| {
            module::parameter(sys, "zfs", name)
                .ok()??
                .parse::<u16>()
                .ok()
        };
        // This process may be confined to fewer CPUs than ZFS has counted.
        let cpus = fs::read_dir(sys.join("bus/cpu/devices")).map_or(1, Iterator::count);
        Self::with(
            number("zvol_threads"),
            number("zvol_num_taskqs"),
            cpus.max(1) as u64,
        )
    }

    fn with(threads: Option<u16>, queues: Option<u16>, cpus: u64) -> Self {
        let threads = match threads {
            None | Some(0) => cpus.max(32),
            Some(set) => u64::from(set).min(1024),
        };
        let queues = match queues {
            None => 1,
            Some(0) => threads.isqrt().min(1 + cpus / 6),
            Some(set) => cpus.min(set.into()),
        };
        Self {
            queues,
            per_queue: threads.div_ceil(queues),
        }
    }

    /// Whether a hung pool under an ordinary load would leave no thread for other pools.
    pub fn are_few(self) -> bool {
        self.per_queue < 256
    }

    /// Waits until threads have taken all earlier requests of this zvol, by sending a read through each queue. Blocks while the pool hangs.
    ///
    /// The hash is secret, so we read from 16 regions for each queue. If the zvol has more, we miss a queue once in ten million times.
    pub fn pass_all_queues(self, device: &Path) -> Result<(), SysError> {
        let (zvol, regions) = open(device)?;
        let wanted = if self.queues == 1 {
            1
        } else {
            16 * self.queues
        };
        thread::scope(|scope| {
            for region in 1..regions.min(wanted) {
                let zvol = &zvol;
                thread::Builder::new()
                    .spawn_scoped(scope, move || read_region(zvol, region))
                    .map_err(|e| SysError::io("clone", device, &e))?;
            }
            read_region(&zvol, 0);
            Ok(())
        })
    }

    /// Sends a read through one of the queues, which changes with `turn`. Blocks while the pool hangs.
    pub fn pass_one_queue(device: &Path, turn: u64) -> Result<(), SysError> {
        let (zvol, regions) = open(device)?;
        read_region(&zvol, turn % regions);
        Ok(())
    }
}

/// Opens a zvol for reads that bypass the page cache. Also returns the number of its regions.
fn open(device: &Path) -> Result<(File, u64), SysError> {
    let opened = File::options()
        .read(true)
        .custom_flags(libc::O_DIRECT)
        .open(device);
    let mut zvol = opened.map_err(|e| SysError::io("open", device, &e))?;
    let size = zvol
        .seek(SeekFrom::End(0))
        .map_err(|e| SysError::io("lseek", device, &e))?;
    Ok((zvol, size.div_ceil(REGION_BYTES).max(1)))
}

fn read_region(zvol: &File, region: u64) {
    #[repr(align(4096))]
    struct Aligned([u8; 4096]);

    let mut buffer = Aligned([0; 4096]);
    // The read of a damaged block fails, but it has passed the queue too.
    let _ = zvol.read_exact_at(&mut buffer.0, region * REGION_BYTES);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_threads_are_few_if_many_queues_divide_them() {
        assert!(ZvolThreads::with(Some(0), Some(0), 4).are_few());
        assert!(!ZvolThreads::with(Some(1024), Some(0), 4).are_few());
        assert_eq!(ZvolThreads::with(Some(1024), Some(0), 64).per_queue, 94);
        assert!(!ZvolThreads::with(Some(1024), Some(1), 64).are_few());
        assert!(!ZvolThreads::with(Some(1024), None, 64).are_few());
    }

    #[test]
    fn an_open_transaction_group_is_not_late() {
        let proc = tempfile::tempdir().unwrap();
        let folder = proc.path().join("spl/kstat/zfs/tank");
        fs::create_dir_all(&folder).unwrap();
        for (rows, expected, newest) in [
            ("5 1 C 0\n6 2 O 0", None, Some(6)),
            ("5 1 C 0\n6 2 S 0\n7 3 W 0\n8 4 O 0", Some(6), Some(8)),
            ("", None, None),
        ] {
            fs::write(
                folder.join("txgs"),
                format!("txg birth state ndirty\n{rows}"),
            )
            .unwrap();
            assert_eq!(unwritten_group(proc.path(), "tank"), expected);
            assert_eq!(newest_group(proc.path(), "tank"), newest);
            assert_eq!(late_group(proc.path(), "tank", Duration::ZERO), expected);
            assert_eq!(late_group(proc.path(), "tank", Duration::MAX), None);
        }
    }
}
