//! Streams through nonblocking pipes. A stream has a record for its header, for each block and for its end. Each holds the position of
//! the stream in the run's table and its own position in the stream, so that a lost or repeated record shows.

use std::os::fd::BorrowedFd;
use std::sync::Arc;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io;
use tokio::sim;
use zvolt_kernel::SysError;
use zvolt_kernel::error::Errno;
use zvolt_kernel::zfs::{Error, ResumePoint};
use zvolt_sim_zfs::Handle;

use super::Disks;
use crate::agent::host::machine::HostEvent;
use crate::ops::Locked as _;
use crate::tests::simulation::io::RECORD;

const WORD: usize = size_of::<usize>();

/// A send or receive that is running. It also ends when its process is killed.
struct Running<'a>(&'a Disks, Handle);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.0.state.locked().pool.close(&self.1);
    }
}

fn record(stream: usize, position: usize) -> [u8; RECORD] {
    let mut bytes = [0; RECORD];
    bytes[..WORD].copy_from_slice(&stream.to_ne_bytes());
    bytes[WORD..2 * WORD].copy_from_slice(&position.to_ne_bytes());
    bytes
}

pub(crate) fn has_reader(pipe: BorrowedFd<'_>) -> bool {
    let mut polled = [PollFd::new(&pipe, PollFlags::OUT)];
    io::retry_on_intr(|| poll(&mut polled, Some(&Timespec::default()))).unwrap();
    !polled[0].revents().contains(PollFlags::ERR)
}

impl Disks {
    pub(super) fn write_stream(
        &self,
        snapshot: &str,
        from: Option<&str>,
        resume: Option<&ResumePoint>,
        pipe: BorrowedFd<'_>,
    ) -> Result<(), Error> {
        drop(self.look(snapshot)?);
        let mut state = self.when_ready(snapshot, None)?;
        let stream = state.pool.stream(snapshot, from, resume)?;
        let _running = Running(self, state.pool.begin_send(snapshot)?);
        let damage = stream
            .blocks
            .iter()
            .position(|block| Some(*block) == state.unreadable);
        drop(state);
        let number = self.tables.streams.locked().len();
        let records =
            Vec::from_iter((0..stream.blocks.len() + 2).map(|position| record(number, position)));
        self.tables.streams.locked().push(Arc::new(stream));
        let mut rest = records[..damage.map_or(records.len(), |at| at + 1)].as_flattened();
        let advance = || {
            if !rest.is_empty() {
                rest = &rest[io::write(pipe, rest).unwrap_or(0)..];
            }
            if rest.is_empty() && io::ioctl_fionread(pipe) == Ok(0) {
                return Some(damage.map_or(Ok(()), |_| {
                    Err(SysError::new("lzc_send", snapshot, Errno::EIO).into())
                }));
            }
            let closed = || {
                SysError::new("lzc_send", snapshot, Errno::EPIPE)
                    .with_detail("the stream was closed before its end")
            };
            (!has_reader(pipe)).then(|| Err(closed().into()))
        };
        sim::block_until(None, advance).unwrap()
    }

    pub(super) fn read_stream(&self, snapshot: &str, pipe: BorrowedFd<'_>) -> Result<(), Error> {
        let failed = |errno, why| {
            Error::from(SysError::new("lzc_receive", snapshot, errno).with_detail(why))
        };
        let next = || {
            self.next_record(pipe)
                .ok_or_else(|| failed(Errno::EPIPE, "the stream ended early"))
        };
        let header = next()?;
        let number = usize::from_ne_bytes(*header.first_chunk().unwrap());
        let check = |found, position| match found == record(number, position) {
            true => Ok(()),
            false => Err(failed(Errno::EBADE, "the stream was damaged on its way")),
        };
        check(header, 0)?;
        let stream = self.tables.streams.locked()[number].clone();
        let running = Running(
            self,
            self.when_ready(snapshot, None)?
                .pool
                .begin_receive(snapshot, &stream)?,
        );
        for (position, block) in stream.blocks.iter().enumerate() {
            check(next()?, position + 1)?;
            self.state().pool.receive_block(&running.1, *block)?;
        }
        check(next()?, stream.blocks.len() + 1)?;
        let mut state = self.when_ready(snapshot, None)?;
        state.events.send(HostEvent::Datasets);
        state.pool.end_receive(&running.1, snapshot, &stream)
    }

    /// `None` if the pipe is closed before that. A hung pool reads nothing.
    fn next_record(&self, pipe: BorrowedFd<'_>) -> Option<[u8; RECORD]> {
        let mut bytes = [0; RECORD];
        let mut filled = 0;
        while filled < RECORD {
            let read = || match self.is_hung() {
                true => None,
                false => io::read(pipe, &mut bytes[filled..]).ok(),
            };
            filled += sim::block_until(None, read).filter(|count| *count > 0)?;
        }
        Some(bytes)
    }
}
