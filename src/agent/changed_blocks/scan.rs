//! Sends a part of a snapshot into a pipe, and reads the headers.

use std::cell::Cell;
use std::io::{self, BufReader, ErrorKind, Read};
use std::os::fd::{AsFd as _, OwnedFd};
use std::panic::resume_unwind;
use std::thread;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use zvolt_kernel::error::Errno as ZfsErrno;
use zvolt_kernel::zfs::{self, Record, Records, ResumePoint, ZVOL_DATA};

use super::plan::Scanned;
use crate::agent::host::changed_blocks::ScanHost;
use crate::channel::peers;
use crate::model::changed_blocks::{Refusal, SnapshotRef};

/// A scan that has made progress ends after this time.
const PAGE_TIME: Duration = Duration::from_secs(30);
/// A scan without any progress fails after this time.
const STALL_LIMIT: Duration = Duration::from_secs(100);
/// How often a scan that gets no data checks whether it should stop.
const TICK: Timespec = Timespec {
    tv_sec: 0,
    tv_nsec: 100_000_000,
};
const BUFFER_BYTES: usize = 256 << 10;

/// The stream of one page.
pub(super) struct Stream<'a> {
    pub(super) target: &'a SnapshotRef,
    /// A snapshot or a bookmark.
    pub(super) base: Option<&'a SnapshotRef>,
    pub(super) offset: u64,
    pub(super) block_size: u64,
    pub(super) must_stop: &'a (dyn Fn() -> bool + Sync),
}

impl Stream<'_> {
    /// Scans at a low priority. The result always has progress.
    pub(super) fn scan(&self, host: &impl ScanHost) -> Result<Scanned, Refusal> {
        let (pipe, into) = peers::pipe().map_err(|error| self.failed(error))?;
        rustix::io::ioctl_fionbio(&pipe, true).map_err(|error| self.failed(error))?;
        let resume = self.resume_point();
        let from = self.base.map(|base| base.path.as_str());
        // Each thread closes its end of the pipe when it is done, which ends the other. The caller's thread keeps its priority,
        // because it is used for other work later.
        let (sent, read) = thread::scope(|scope| {
            let sender = scope.spawn(move || {
                let _ = rustix::process::nice(10);
                host.send_from(&self.target.path, from, &resume, into.as_fd())
            });
            let reader = scope.spawn(move || {
                let _ = rustix::process::nice(10);
                self.read(pipe)
            });
            (sender.join(), reader.join())
        });
        match (read.unwrap_or_else(|panic| resume_unwind(panic)), sent) {
            (Ok(Some(scanned)), _) => Ok(scanned),
            (Ok(None), _) => Err(busy(&self.target.path)),
            (Err(error), Ok(Err(cause))) if error.kind() == ErrorKind::UnexpectedEof => {
                Err(refusal_of(cause))
            }
            (Err(error), _) => Err(self.failed(error)),
        }
    }

    /// Where the send begins. Even the first page is resumed, because ZFS then looks up the zvol's data object, and fails if it cannot.
    /// A plain send loses an error that comes before its first record, and writes an empty stream that looks complete.
    fn resume_point(&self) -> ResumePoint {
        ResumePoint {
            guid: self.target.guid,
            object: ZVOL_DATA,
            // Debug builds of ZFS assert that no block begins before the offset.
            offset: self.offset - self.offset % self.block_size,
            bytes: 0,
            from_guid: self.base.map(|base| base.guid),
        }
    }

    /// Returns `None` if the scan had to stop before it made progress, or if the names now belong to other snapshots.
    fn read(&self, pipe: OwnedFd) -> io::Result<Option<Scanned>> {
        let (began, limit) = (Instant::now(), Cell::new(STALL_LIMIT));
        let must_stop = || began.elapsed() > limit.get() || (self.must_stop)();
        let mut records = Records::new(BufReader::with_capacity(
            BUFFER_BYTES,
            Stoppable { pipe, must_stop },
        ));
        let expected = (self.target.guid, self.base.map_or(0, |base| base.guid));
        let mut scanned = Scanned::starting_at(self.offset);
        while !scanned.is_done() {
            match records.read() {
                Ok(Record::Begin { to, from }) if (to, from) != expected => return Ok(None),
                // Even an empty zvol has a tail. Only an incremental stream may lack it, if nothing has changed.
                Ok(Record::End) if self.base.is_none() && !scanned.has_tail() => {
                    return Err(io::Error::other(
                        "ZFS cannot read its metadata (zpool status -v)",
                    ));
                }
                Ok(record) => scanned.add(record),
                Err(error) if error.kind() != ErrorKind::TimedOut => return Err(error),
                Err(_) if scanned.has_progress() => break,
                Err(_) if began.elapsed() <= STALL_LIMIT => return Ok(None),
                Err(_) => return Err(io::Error::other("its pool delivers no data (zpool status)")),
            }
            if scanned.has_progress() {
                limit.set(PAGE_TIME);
            }
        }
        Ok(Some(scanned))
    }

    fn failed(&self, error: impl std::fmt::Display) -> Refusal {
        Refusal::Failed(format!(
            "the blocks of {} cannot be listed: {error}",
            self.target.path
        ))
    }
}

/// A pipe that does not block, and whose reads fail with `TimedOut` once the scan must stop.
struct Stoppable<F> {
    pipe: OwnedFd,
    must_stop: F,
}

impl<F: Fn() -> bool> Read for Stoppable<F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while !(self.must_stop)() {
            match rustix::io::read(&self.pipe, &mut *buffer) {
                Err(Errno::AGAIN) => {}
                outcome => return Ok(outcome?),
            }
            match poll(&mut [PollFd::new(&self.pipe, PollFlags::IN)], Some(&TICK)) {
                Ok(_) | Err(Errno::INTR) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
        Err(ErrorKind::TimedOut.into())
    }
}

pub(super) fn busy(name: &str) -> Refusal {
    Refusal::Busy(format!(
        "{name} is being moved or deleted, or its pool is busy: try again"
    ))
}

pub(super) fn refusal_of(error: zfs::Error) -> Refusal {
    match &error {
        // It was there a moment ago. The next query finds out whether it has moved or is gone.
        zfs::Error::NotFound { name } | zfs::Error::Busy { name, .. } => busy(name),
        zfs::Error::Sys(cause) if cause.errno == ZfsErrno::EAGAIN => busy(&cause.subject),
        zfs::Error::Sys(cause) if cause.errno == ZfsErrno::EXDEV => {
            Refusal::Invalid(error.to_string())
        }
        _ => Refusal::Failed(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changed_blocks_begin_at_a_block_and_refuse_an_empty_full_stream() {
        let [base, target] = [6, 7].map(|guid| SnapshotRef {
            path: format!("tank/v@{guid}"),
            guid,
        });
        for (base, offset, start) in [(None, 0, 0), (Some(&base), 9000, 8192)] {
            let stream = Stream {
                target: &target,
                base,
                offset,
                block_size: 4096,
                must_stop: &|| false,
            };
            assert_eq!(stream.resume_point().offset, start);

            // These are the records BEGIN and END.
            let mut bytes = [0_u8; 2 * 312];
            for (at, value) in [
                (8, 0x2_f5ba_cbac_u64),
                (40, target.guid),
                (48, base.map_or(0, |base| base.guid)),
            ] {
                bytes[at..at + 8].copy_from_slice(&value.to_ne_bytes());
            }
            bytes[312..316].copy_from_slice(&5_u32.to_ne_bytes());
            let (pipe, into) = peers::pipe().unwrap();
            rustix::io::write(into, &bytes).unwrap();
            assert_eq!(stream.read(pipe).is_ok(), base.is_some());
        }
    }
}
