//! Waiting until somebody closes a block device. The kernel does not report who has a device open,
//! but inotify reports each close.

use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::time::Duration;

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, ppoll};
use nix::sys::time::TimeSpec;
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};

use crate::error::SysError;

/// Receives an event for each close of a device through one of its nodes (`inotify(7)`,
/// `IN_CLOSE`).
#[derive(Debug)]
pub struct CloseWatch(OwnedFd);

impl CloseWatch {
    /// Starts to watch the node `device`. Earlier closes are not reported. Nor is any close if the node is gone: a device can be removed
    /// while it is open.
    pub fn of(device: &Path) -> Result<Self, SysError> {
        let failed = |call, errno| SysError::os(call, device.display(), errno);
        let flags = CreateFlags::CLOEXEC | CreateFlags::NONBLOCK;
        let fd = inotify::init(flags).map_err(|e| failed("inotify_init1", e))?;
        let closes = WatchFlags::CLOSE_WRITE | WatchFlags::CLOSE_NOWRITE;
        match inotify::add_watch(&fd, device, closes) {
            Ok(_) | Err(rustix::io::Errno::NOENT) => Ok(Self(fd)),
            Err(errno) => Err(failed("inotify_add_watch", errno)),
        }
    }

    /// Waits at most `timeout` for the next close. The kernel sends the event just before it
    /// releases the device: a caller that still finds the device busy waits again.
    pub fn wait(&self, timeout: Duration) -> Result<(), SysError> {
        let mut polled = [PollFd::new(self.0.as_fd(), PollFlags::POLLIN)];
        match ppoll(&mut polled, Some(TimeSpec::from_duration(timeout)), None) {
            Ok(0) | Err(Errno::EINTR) => return Ok(()),
            Ok(_) => {}
            Err(errno) => return Err(SysError::new("ppoll", "inotify", errno)),
        }
        let mut events = [0; 1024];
        match rustix::io::read(&self.0, &mut events) {
            Ok(_) | Err(rustix::io::Errno::AGAIN) => Ok(()),
            Err(errno) => Err(SysError::os("read", "inotify", errno)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::time::Instant;

    use super::*;

    #[test]
    fn only_a_close_or_the_time_limit_ends_a_wait() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let closings = CloseWatch::of(file.path()).unwrap();
        let opened = File::open(file.path()).unwrap();
        let begin = Instant::now();
        closings.wait(Duration::from_millis(30)).unwrap();
        assert!(begin.elapsed() >= Duration::from_millis(30));
        drop(opened);
        closings.wait(Duration::from_secs(60)).unwrap();
        assert!(begin.elapsed() < Duration::from_secs(60));
    }

    #[test]
    fn a_wait_for_a_node_that_is_gone_ends_at_its_time_limit() {
        let folder = tempfile::tempdir().unwrap();
        let closings = CloseWatch::of(&folder.path().join("nvme0n1")).unwrap();
        let begin = Instant::now();
        closings.wait(Duration::from_millis(30)).unwrap();
        assert!(begin.elapsed() >= Duration::from_millis(30));
    }
}
