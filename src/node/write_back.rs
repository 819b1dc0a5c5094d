//! Writes a pod's data to the storage host before the pod's mount is removed (direct attach).
//!
//! Kubernetes deletes the Pod object after NodeUnpublishVolume, without waiting for the unstage. `kubectl drain` then considers the node
//! empty, and someone may power it off. With direct attach there is no VolumeAttachment to show that it still has data to write.

use std::collections::HashMap;
use std::net::TcpStream;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::thread;
use std::time::{Duration, Instant};

use zvolt_kernel::block::{self, DevId};
use zvolt_kernel::mount::Filesystem;
use zvolt_kernel::{SysError, nfsd, nvme};

use super::observe::{Attachment, PathState};
use super::paths::MountPoint;
use super::{Error, Node};
use crate::model::authentication::Guest;
use crate::model::subsystem::Subsystem;
use crate::ops::Locked as _;
use crate::ops::bounded::Background;

/// How long one call waits for the data.
const TIMEOUT: Duration = Duration::from_secs(10);
/// How long a storage host must be unreachable before we treat it as an outage. An NVMe connection also drops briefly
/// whenever a request times out.
const OUTAGE: Duration = Duration::from_secs(10);
/// The pause between two attempts to reach an NFS server.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// The flushes that did not finish within their call, by the pod's path. The next call waits for the same flush. A new flush would also
/// include what the volume's other pods have written since, and might never finish in time.
pub(super) type WriteBacks = Mutex<HashMap<PathBuf, Background<()>>>;

impl Node {
    /// Flushes the dirty pages of the volume at a pod's path. Returns `Unavailable` while the flush is still running. If the storage host
    /// is unreachable, succeeds without flushing, so that pods can be deleted during an outage.
    pub fn write_back(&self, volume: &str, path: &Path, deadline: Instant) -> Result<(), Error> {
        self.run_operation("node.write-back", volume, deadline, |timeline| {
            let unfinished = self.write_backs.locked().remove(path);
            let Some(target) = self.paths.resolve_if_present(path)? else {
                return Ok(());
            };
            let state = timeline.step("observe", || self.observer().path_state(&target))?;
            let (PathState::Mount(mounted) | PathState::BoundDevice(mounted)) = &state else {
                return Ok(());
            };
            let Some(found) = mounted.of_volume(volume) else {
                return Ok(());
            };
            // No flush is needed for a local zvol, from which no fence can cut off its own host, or for a read-only connection.
            if matches!(found.attachment, Attachment::Zvol { .. })
                || found.controllers().iter().any(is_for_readers)
            {
                return Ok(());
            }
            if self.lost_shares(volume)?.contains(&mounted.dev)
                || (!found.is_live() && self.stays_down(found.controllers(), deadline)?)
            {
                warn_of_outage(volume);
                return Ok(());
            }
            self.lift_limits(volume, mounted.dev, Some(path));
            let write = match unfinished {
                Some(write) => write,
                // Do not start a flush without a connection. Its thread could not be killed, and would keep the driver from restarting.
                None if !found.is_live() && !self.is_live_now(found.controllers())? => {
                    return Err(call_again(volume));
                }
                None => self.start_write(volume, &target, &state)?,
            };
            let end = deadline.min(Instant::now() + TIMEOUT);
            if timeline.step("cache.write", || write.wait(end))?.is_some() {
                return Ok(());
            }
            if found.attachment == Attachment::Share
                && !self.is_server_reachable(mounted.dev, deadline)?
            {
                warn_of_outage(volume);
                return Ok(());
            }
            self.write_backs.locked().insert(path.to_owned(), write);
            Err(call_again(volume))
        })
    }

    /// Whether an NVMe connection that is down stays down for [`OUTAGE`]. A single call watches it the whole time, because two calls that
    /// each find it down may have seen two separate short drops.
    fn stays_down(
        &self,
        controllers: &[nvme::Controller],
        deadline: Instant,
    ) -> Result<bool, Error> {
        let Some(first) = controllers.first() else {
            return Ok(true);
        };
        let first_attempt = Duration::from_secs(self.config.reconnect_delay.into());
        let end = Instant::now() + first_attempt + OUTAGE;
        // If the deadline leaves too little time to check, assume that there is no outage.
        if deadline < end {
            return Ok(false);
        }
        // The kernel sends a uevent when a controller has connected, and none when it fails to.
        let events = self.devices.watch_controllers(&first.subsystem_nqn);
        Ok(!self.is_live_now(controllers)?
            && !events.wait(end)
            && !self.is_live_now(controllers)?)
    }

    fn is_live_now(&self, controllers: &[nvme::Controller]) -> Result<bool, Error> {
        let Some(first) = controllers.first() else {
            return Ok(false);
        };
        let now = self.devices.controllers(&first.subsystem_nqn)?;
        // After a move, the subsystem may also have controllers to a host that lacks the volume.
        let guest = |controller: &nvme::Controller| Guest::in_host_nqn(&controller.host_nqn);
        Ok(now
            .iter()
            .any(|c| c.state == "live" && controllers.iter().any(|own| guest(own) == guest(c))))
    }

    /// Whether the NFS server accepts a new connection within [`OUTAGE`]. A request on the mount's own connection would wait behind the
    /// data that is being written.
    #[allow(
        clippy::disallowed_methods,
        reason = "nothing notifies a client when an unreachable server is back"
    )]
    fn is_server_reachable(&self, filesystem: DevId, deadline: Instant) -> Result<bool, Error> {
        let Some(server) = self.observer().server_of(filesystem)? else {
            return Ok(false);
        };
        let end = Instant::now() + OUTAGE;
        // If the deadline leaves too little time to check, assume that there is no outage.
        if deadline < end {
            return Ok(true);
        }
        // Keep trying, because an attempt fails immediately while the server restarts or a link flaps.
        while let Some(left) = end.checked_duration_since(Instant::now()) {
            if TcpStream::connect_timeout(&(server, nfsd::PORT).into(), left).is_ok() {
                return Ok(true);
            }
            thread::sleep(RETRY_DELAY);
        }
        Ok(false)
    }

    /// Starts the flush on a background thread. A failed flush is logged and treated as finished, because the kernel does not retry it.
    fn start_write(
        &self,
        volume: &str,
        target: &MountPoint,
        state: &PathState,
    ) -> Result<Background<()>, SysError> {
        let (id, write): (_, Box<dyn FnOnce() -> Result<(), SysError> + Send>) = match state {
            PathState::BoundDevice(bound) => {
                let roots = &self.config.roots;
                let device = block::node(&roots.sys, &roots.dev, bound.dev)?;
                let flush = move || block::flush(&device.open()?, &device.path);
                (bound.dev, Box::new(flush))
            }
            PathState::Mount(mounted) => {
                let filesystem = Filesystem::at(target.parent.as_fd(), &target.name)?;
                (mounted.dev, Box::new(move || filesystem.sync()))
            }
            _ => return Background::start("write-back", || ()),
        };
        // Hold the flush lock, so that no release starts meanwhile. Go on without it if another pod's flush already holds it.
        let (lock, volume) = (self.flush_lock(id), volume.to_owned());
        Background::start("write-back", move || {
            let _lock = lock;
            if let Err(error) = write() {
                tracing::warn!(volume, %error, "data that the pod had not synced may be lost");
            }
        })
    }
}

fn call_again(volume: &str) -> Error {
    Error::unavailable(format!(
        "volume {volume} has not written its data to the storage host yet: call again"
    ))
}

fn warn_of_outage(volume: &str) {
    tracing::warn!(
        volume,
        "the storage host is unreachable: do not remove this node before it has let go of the volume"
    );
}

fn is_for_readers(controller: &nvme::Controller) -> bool {
    matches!(
        Subsystem::parse(&controller.subsystem_nqn),
        Some(Subsystem::Readers { .. })
    )
}
