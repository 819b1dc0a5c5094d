//! Finds the block devices of zvols by following their uevents, and reports a missing device as a [`Failure`].

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use zvolt_kernel::SysError;
use zvolt_kernel::uevent::{Received, UeventSocket};

use crate::agent::host::failure::Failure;
use crate::agent::host::machine::{HostEvent, HostEventSender};
use crate::agent::host::real::KernelHost;
use crate::agent::host::zfs::ZvolDevices;
use crate::ops::Locked as _;
use crate::zvols::{Opened, Zvols};

/// How long to wait for a zvol's device. A busy pool may take longer to make it; the next try waits again.
pub(crate) const DEVICE_TIMEOUT: Duration = Duration::from_secs(20);

impl ZvolDevices for KernelHost {
    fn is_linked(&self, dataset: &str) -> bool {
        self.zvols.is_linked(dataset)
    }

    fn open_zvol(&self, dataset: &str) -> Option<Opened> {
        self.zvols.open_known(dataset)
    }

    fn hold_zvol(&self, dataset: &str) -> Option<Opened> {
        self.zvols.find_unless_suspended(dataset).ok().flatten()
    }
}

/// Starts to listen for uevents. `sys` and `dev` are `/sys` and `/dev`.
pub fn start(
    sys: &Path,
    dev: &Path,
    host_events: Arc<HostEventSender>,
) -> Result<Arc<Zvols>, SysError> {
    let socket = UeventSocket::open()?;
    let notify = move |dataset| host_events.send(HostEvent::ZvolAppeared(dataset));
    let zvols = Zvols::start(sys, dev, notify)?;
    let follower = Arc::clone(&zvols);
    std::thread::Builder::new()
        .name("zvol-uevents".into())
        .spawn(move || follow_uevents(&socket, &follower))
        .map_err(|e| SysError::io("clone", Path::new("zvol-uevents"), &e))?;
    Ok(zvols)
}

fn follow_uevents(socket: &UeventSocket, zvols: &Zvols) {
    loop {
        match socket.recv(None) {
            Ok(Received::Event(event)) => zvols.handle_uevent(&event),
            Ok(Received::Overrun) => zvols.recheck_all(),
            Ok(Received::TimedOut) => {}
            Err(error) => {
                tracing::error!(%error, "uevents cannot be received any more: new zvols are found only by scans");
                return;
            }
        }
    }
}

impl Zvols {
    /// Waits for the device of `dataset` until `deadline`, and at most for [`DEVICE_TIMEOUT`].
    pub fn appear(&self, dataset: &str, deadline: Instant) -> Result<Opened, Failure> {
        let deadline = deadline.min(Instant::now() + DEVICE_TIMEOUT);
        if let Ok(Some(zvol)) = self.wait_for(dataset, deadline) {
            return Ok(zvol);
        }
        // Search once more, in case the device's uevent was lost.
        let found = self.find(dataset)?;
        found.ok_or_else(|| {
            Failure::kernel(format!(
                "no device of zvol {dataset} has appeared: see its properties volmode (dev is needed) and snapdev, \
                 and the kernel log"
            ))
        })
    }

    /// The device of `dataset`, which must exist.
    pub fn device_of(&self, dataset: &str) -> Result<PathBuf, Failure> {
        let found = self.find(dataset)?;
        found.map(|zvol| zvol.device).ok_or_else(|| {
            Failure::kernel(format!(
                "zvol {dataset} has no device: see its property volmode"
            ))
        })
    }

    /// Opens the device of `dataset`, if [`Self::find_known`] finds it. We open one zvol at a time, because ZFS makes a first open sleep if
    /// another one is in progress.
    pub fn open_known(&self, dataset: &str) -> Option<Opened> {
        static OPENING: Mutex<()> = Mutex::new(());
        let _one_at_a_time = OPENING.locked();
        self.find_known(dataset).ok().flatten()
    }
}
