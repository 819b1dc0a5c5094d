//! Passes an upload on to another pipe, so that its receiver can count it and cut it short. The bytes do not enter this process.

use std::io;
use std::os::fd::OwnedFd;
use std::time::Instant;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::pipe::{SpliceFlags, splice};

use super::PIPE_BYTES;
use crate::ops::clock;

/// Moves up to `most` bytes, and returns their number, which is 0 if `deadline` comes first. `None` once either pipe is closed.
pub fn relay(
    from: &OwnedFd,
    into: &OwnedFd,
    most: u64,
    deadline: Instant,
) -> io::Result<Option<u64>> {
    #[cfg(test)]
    if tokio::sim::is_running() {
        return Ok(crate::tests::simulation::peers::relay(
            from, into, most, deadline,
        ));
    }
    let most = most.clamp(1, PIPE_BYTES as u64) as usize;
    loop {
        match splice(from, None, into, None, most, SpliceFlags::NONBLOCK) {
            Ok(0) | Err(Errno::PIPE) => return Ok(None),
            Ok(bytes) => return Ok(Some(bytes as u64)),
            Err(Errno::AGAIN | Errno::INTR) if clock::now() >= deadline => return Ok(Some(0)),
            Err(Errno::AGAIN | Errno::INTR) => {}
            Err(errno) => return Err(errno.into()),
        }
        wait(&mut [PollFd::new(into, PollFlags::OUT)], deadline)?;
        // The loss of a reader is reported without being asked for.
        let mut ends = [
            PollFd::new(from, PollFlags::IN),
            PollFd::new(into, PollFlags::empty()),
        ];
        wait(&mut ends, deadline)?;
        if ends[1].revents().contains(PollFlags::ERR) {
            return Ok(None);
        }
    }
}

fn wait(ends: &mut [PollFd<'_>], deadline: Instant) -> io::Result<()> {
    let left = Timespec::try_from(clock::until(deadline)).map_err(io::Error::other)?;
    match poll(ends, Some(&left)) {
        Ok(_) | Err(Errno::INTR) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::channel::peers::pipe;

    #[test]
    fn a_relay_keeps_its_limit_and_its_deadline_and_ends_with_either_pipe() {
        for closed in 0..2 {
            let (from, sender) = pipe().unwrap();
            let (receiver, into) = pipe().unwrap();
            let step = |millis| {
                relay(
                    &from,
                    &into,
                    3,
                    Instant::now() + Duration::from_millis(millis),
                )
                .unwrap()
            };
            rustix::io::write(&sender, b"abcde").unwrap();
            assert_eq!([10; 3].map(step), [Some(3), Some(2), Some(0)]);
            let mut arrived = [0; 5];
            rustix::io::read(&receiver, &mut arrived).unwrap();
            assert_eq!(&arrived, b"abcde");
            let mut ends = vec![sender, receiver];
            ends.remove(closed);
            assert_eq!(step(20_000), None);
        }
    }
}
