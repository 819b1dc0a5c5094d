//! Waits for the devices of zvols that have yet to appear.
//!
//! A uevent gives the device name but not the dataset, so we have to open a new device to identify it. We only do that
//! while some dataset is awaited or missing. An open hangs if the pool hangs, so it runs on a separate thread, never on
//! the thread that reads uevents or waits for a zvol.

use std::path::Path;
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};

use zvolt_kernel::SysError;
use zvolt_kernel::uevent::Uevent;

use super::{Opened, PREFIX, State, Zvols, refuse_suspended_pool_of};
use crate::ops::Locked as _;
use crate::ops::bounded::bounded;
use crate::ops::locks::Locks;

/// How long we wait for the open of a new device before we move on to the next device.
const OPEN_TIMEOUT: Duration = Duration::from_secs(1);

impl Zvols {
    /// Starts the thread that identifies new devices. `sys` and `dev` are `/sys` and `/dev`. When the device appears for a dataset that was
    /// passed to [`Self::notify_when_imported`], `notify` is called with that dataset.
    pub fn start(
        sys: &Path,
        dev: &Path,
        notify: impl Fn(String) + Clone + Send + 'static,
    ) -> Result<Arc<Self>, SysError> {
        let (new_devices, names) = channel();
        let zvols = Arc::new(Self {
            sys: sys.to_owned(),
            dev: dev.to_owned(),
            state: Mutex::default(),
            appeared: Condvar::new(),
            new_devices,
        });
        let identifier = Arc::clone(&zvols);
        std::thread::Builder::new()
            .name("new-zvols".into())
            .spawn(move || identifier.identify_new_devices(&names, &notify))
            .map_err(|e| SysError::io("clone", Path::new("new-zvols"), &e))?;
        Ok(zvols)
    }

    /// Handles the uevent of any device. Does not open the device.
    pub fn handle_uevent(&self, event: &Uevent) {
        let name = &event.devname;
        let is_zvol =
            event.subsystem == "block" && event.devtype == "disk" && name.starts_with(PREFIX);
        match event.action.as_str() {
            _ if !is_zvol => {}
            "remove" => self.state.locked().devices.retain(|_, known| known != name),
            _ => self.queue(name.clone()),
        }
    }

    /// Identifies all devices again, because uevents were lost.
    pub fn recheck_all(&self) {
        if let Err(error) = self.queue_all() {
            tracing::warn!(%error, "the zvols cannot be listed");
        }
    }

    fn queue_all(&self) -> Result<(), SysError> {
        self.list()?.into_iter().for_each(|name| self.queue(name));
        Ok(())
    }

    fn queue(&self, name: String) {
        // This cannot fail, because the receiving thread never ends.
        drop(self.new_devices.send(name));
    }

    fn identify_new_devices(
        self: &Arc<Self>,
        names: &Receiver<String>,
        notify: &(impl Fn(String) + Clone + Send + 'static),
    ) {
        let opening = Locks::default();
        for name in names {
            if !self.is_any_wanted() {
                continue;
            }
            // A device whose open hangs is not opened again: the second open would hang too.
            let Some(held) = opening.take(&name) else {
                continue;
            };
            let (zvols, notify) = (Arc::clone(self), notify.clone());
            let identify = move || {
                let _held = held;
                zvols.identify_new(&name, notify);
            };
            if let Err(error) = bounded("zvol-open", Instant::now() + OPEN_TIMEOUT, identify) {
                tracing::warn!(%error, "a new zvol could not be identified");
            }
        }
    }

    /// Whether any dataset is awaited or missing. If none is, new devices need not be identified.
    fn is_any_wanted(&self) -> bool {
        let state = self.state.locked();
        !(state.awaited.is_empty() && state.missing.is_empty())
    }

    fn identify_new(&self, name: &str, notify: impl Fn(String)) {
        let found = self.identify(name);
        let appeared: Vec<String> = match &found {
            Ok(Some(zvol)) => Vec::from_iter(self.state.locked().missing.take(&zvol.dataset)),
            Ok(None) => Vec::new(),
            Err(error) => {
                tracing::debug!(%error, "a new zvol could not be identified");
                // The device could be any of the missing zvols, so report them all.
                self.state.locked().missing.drain().collect()
            }
        };
        appeared.into_iter().for_each(notify);
    }

    /// Announces a wait for the device of `dataset`. To be called before the zvol is created, so that its uevent is not
    /// missed.
    pub fn expect_device(&self, dataset: &str) {
        self.state.locked().awaited.insert(dataset.to_owned());
    }

    /// Cancels [`Self::expect_device`].
    pub fn stop_expecting(&self, dataset: &str) {
        self.state.locked().awaited.remove(dataset);
    }

    /// Waits for the device of `dataset`. Returns `None` if the deadline passes first. Fails while its pool is suspended.
    pub fn wait_for(&self, dataset: &str, deadline: Instant) -> Result<Option<Opened>, SysError> {
        refuse_suspended_pool_of(dataset).inspect_err(|_| self.stop_expecting(dataset))?;
        let is_expected = !self.state.locked().awaited.insert(dataset.to_owned());
        if let Ok(Some(zvol)) = self.find_known(dataset) {
            return Ok(Some(zvol));
        }
        let queued = match is_expected {
            true => Ok(()),
            // The device may have appeared before this wait began, so no uevent will come. Check all devices.
            false => self.queue_all(),
        };
        let left = deadline.saturating_duration_since(Instant::now());
        let is_awaited = |state: &mut State| state.awaited.contains(dataset);
        let state = self.state.locked();
        drop(self.appeared.wait_timeout_while(state, left, is_awaited));
        self.stop_expecting(dataset);
        match self.find_known(dataset) {
            Ok(None) => queued.map(|()| None),
            appeared => appeared,
        }
    }

    /// Asks for a notification when the device of `dataset` appears. Call this before checking whether its pool is imported, so that a pool
    /// import in between is not missed.
    pub fn notify_when_imported(&self, dataset: &str) {
        self.state.locked().missing.insert(dataset.to_owned());
    }

    /// Cancels [`Self::notify_when_imported`], once the pool turns out to be imported.
    pub fn stop_notifying(&self, dataset: &str) {
        self.state.locked().missing.remove(dataset);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DATASET: &str = "tank/csi/block/pvc-1";

    fn uevent(action: &str, name: &str) -> Uevent {
        Uevent {
            action: action.into(),
            subsystem: "block".into(),
            devtype: "disk".into(),
            devname: name.into(),
            ..Uevent::default()
        }
    }

    #[test]
    fn a_device_that_has_gone_is_forgotten() {
        let root = tempfile::tempdir().unwrap();
        let zvols = Zvols::start(root.path(), root.path(), drop).unwrap();
        zvols.record("zd0", DATASET);
        zvols.record("zd16", DATASET);
        zvols.record("zd0", "tank/csi/block/pvc-2");
        zvols.record("zd0", "tank/other");
        zvols.handle_uevent(&uevent("remove", "zd0"));
        let left = zvols.state.locked().devices.clone();
        assert_eq!(left.len(), 2, "{left:?}");
        assert_eq!((&*left["pvc-1"], &*left[DATASET]), ("zd16", "zd16"));
        zvols.handle_uevent(&uevent("remove", "zd16"));
        assert!(zvols.state.locked().devices.is_empty());
    }

    #[test]
    fn new_devices_are_opened_only_while_somebody_wants_one() {
        let root = tempfile::tempdir().unwrap();
        std::fs::create_dir(root.path().join("block")).unwrap();
        let zvols = Zvols::start(root.path(), root.path(), drop).unwrap();
        assert!(!zvols.is_any_wanted());
        zvols.expect_device(DATASET);
        assert!(zvols.is_any_wanted());
        for _ in 0..2 {
            let none = zvols.wait_for(DATASET, Instant::now()).unwrap();
            assert!(none.is_none() && !zvols.is_any_wanted());
        }
    }

    #[test]
    fn a_wait_ends_when_the_device_is_identified() {
        let root = tempfile::tempdir().unwrap();
        std::fs::create_dir(root.path().join("block")).unwrap();
        let zvols = Zvols::start(root.path(), root.path(), drop).unwrap();
        let deadline = Instant::now() + Duration::from_secs(60);
        std::thread::scope(|scope| {
            let waiting = scope.spawn(|| zvols.wait_for(DATASET, deadline));
            while !waiting.is_finished() {
                zvols.record("zd0", DATASET);
                std::thread::yield_now();
            }
        });
        assert!(Instant::now() < deadline);
    }

    #[test]
    fn rule_10_a_wait_leaves_the_opening_of_other_zvols_to_a_thread() {
        let root = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(root.path().join("block/zd0")).unwrap();
        let device = root.path().join("zd0");
        std::os::unix::fs::symlink(&device, &device).unwrap();
        let (sender, opened) = channel();
        let notify = move |dataset| drop(sender.send(dataset));
        let zvols = Zvols::start(root.path(), root.path(), notify).unwrap();
        // If the thread fails to open a device, it reports every missing zvol. That shows us that it was the thread that tried the open.
        zvols.notify_when_imported("tank/csi/block/pvc-2");
        let found = zvols.wait_for(DATASET, Instant::now()).unwrap();
        assert!(found.is_none());
        opened.recv_timeout(Duration::from_secs(60)).unwrap();
    }

    #[test]
    fn a_new_device_that_cannot_be_opened_may_be_any_missing_zvol() {
        let root = tempfile::tempdir().unwrap();
        let device = root.path().join("zd0");
        std::os::unix::fs::symlink(&device, &device).unwrap();
        let (sender, notified) = channel();
        let notify = move |dataset| drop(sender.send(dataset));
        let zvols = Zvols::start(root.path(), root.path(), notify).unwrap();
        zvols.notify_when_imported(DATASET);
        zvols.handle_uevent(&uevent("add", "zd0"));
        let dataset = notified.recv_timeout(Duration::from_secs(60)).unwrap();
        assert_eq!(dataset, DATASET);
    }
}
