//! An index of this machine's NVMe namespaces and controllers, kept up to date by uevents. A call that waits for a device
//! is notified of that device's events.
//!
//! We scan sysfs at startup, and again if the uevent socket overruns. Otherwise each event only rereads the device that it is about, so the
//! cost of a lookup does not grow with the number of volumes.

mod index;
pub(crate) mod layer;
mod owner;
pub(super) mod request_size;
mod request_timeout;
mod scans;
pub(super) mod udev;
mod waiters;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use uuid::Uuid;
use zvolt_kernel::uevent::{Received, Uevent, UeventSocket};
use zvolt_kernel::{SysError, nvme};

use crate::model::authentication::Guest;
use crate::model::names::{self, Tag};
use crate::model::subsystem::Subsystem;
use crate::node::Roots;
use crate::ops::Locked as _;
use crate::zvols::Zvols;

pub(crate) use owner::Owner;
pub(super) use waiters::Waiter;

use index::Index;
use layer::Layers;
use request_size::RequestLimits;
use scans::Unchecked;
use waiters::Waiters;

/// The index, and everyone who waits for one of its devices. A thread keeps it current.
#[derive(Debug)]
pub(super) struct Devices {
    sys: PathBuf,
    host_nqn: String,
    index: Mutex<Index>,
    namespace_waiters: Waiters<Uuid>,
    controller_waiters: Waiters<String>,
    disk_waiters: Waiters<String>,
    zvols: Arc<Zvols>,
    request_limits: Arc<RequestLimits>,
    timeouts: Mutex<nvme::PathTimeouts>,
    pub(super) layers: Arc<Layers>,
    /// The volumes whose disk may have changed, or got the kernel's own read-ahead.
    pub(super) disks_changed: Unchecked<Tag>,
    /// The subsystems that may have got a new path.
    paths_added: Unchecked<String>,
}

impl Devices {
    /// Opens the uevent socket, scans sysfs and starts the thread. Lookups only return controllers with the host NQN `host_nqn`. We must
    /// not use or delete the other controllers on this machine, such as the agent's.
    pub(super) fn start(roots: &Roots, host_nqn: &str) -> Result<Arc<Self>, SysError> {
        let Roots { sys, dev, .. } = roots;
        let socket = UeventSocket::open()?;
        let ignore_missing = drop; // Only the agent needs to know when a missing zvol appears.
        let devices = Arc::new(Self {
            sys: sys.to_owned(),
            host_nqn: host_nqn.to_owned(),
            index: Mutex::default(),
            namespace_waiters: Waiters::default(),
            controller_waiters: Waiters::default(),
            disk_waiters: Waiters::default(),
            zvols: Zvols::start(sys, dev, ignore_missing)?,
            request_limits: RequestLimits::new(sys, host_nqn),
            timeouts: Mutex::default(),
            layers: Layers::new(roots),
            disks_changed: Unchecked::default(),
            paths_added: Unchecked::default(),
        });
        devices.scan()?;
        let disks = devices
            .index
            .locked()
            .blocks_by_owner
            .values()
            .flatten()
            .cloned()
            .collect();
        devices.layers.take_over(disks)?;
        devices.disks_changed.add(devices.layers.volumes());
        let follower = Arc::clone(&devices);
        std::thread::Builder::new()
            .name("uevents".into())
            .spawn(move || follower.follow_uevents(&socket))
            .map_err(|e| SysError::io("clone", Path::new("uevents"), &e))?;
        Ok(devices)
    }

    /// The namespace with this UUID, read from sysfs.
    pub(super) fn namespace(&self, uuid: Uuid) -> Result<Option<nvme::Namespace>, SysError> {
        let Some(block) = self.index.locked().block_by_uuid.get(&uuid).cloned() else {
            return Ok(None);
        };
        Ok(nvme::namespace(&self.sys, &block)?.filter(|n| n.uuid == Some(uuid)))
    }

    /// The block devices of a volume's namespaces.
    pub(super) fn blocks(&self, volume: &str) -> BTreeSet<String> {
        let index = self.index.locked();
        let owners = Owner::candidates(volume);
        let blocks = owners
            .iter()
            .filter_map(|owner| index.blocks_by_owner.get(owner));
        blocks.flatten().cloned().collect()
    }

    /// The block devices of a volume's namespaces in pooled subsystems.
    pub(super) fn pooled_devices(&self, volume: &str) -> BTreeSet<String> {
        let owner = Owner::Tag(names::tag(volume));
        let index = self.index.locked();
        index
            .blocks_by_owner
            .get(&owner)
            .cloned()
            .unwrap_or_default()
    }

    /// Our controllers for the volume's per-volume subsystems, read from sysfs. A pooled volume has none.
    pub(super) fn per_volume_controllers(
        &self,
        volume: &str,
    ) -> Result<Vec<nvme::Controller>, SysError> {
        let subsystems = {
            let index = self.index.locked();
            let own = index.per_volume_subsystems.get(volume);
            own.cloned().unwrap_or_default()
        };
        let mut found = Vec::new();
        for nqn in subsystems {
            found.extend(self.controllers(&nqn)?);
        }
        Ok(found)
    }

    /// Our controllers of a subsystem, read from sysfs.
    pub(super) fn controllers(&self, nqn: &str) -> Result<Vec<nvme::Controller>, SysError> {
        let names = self
            .index
            .locked()
            .controllers_by_nqn
            .get(nqn)
            .cloned()
            .unwrap_or_default();
        self.read_controllers(names, nqn)
    }

    /// Indexes a controller that this process has just connected, without waiting for its uevents.
    pub(super) fn add_controller(&self, name: &str) -> Result<(), SysError> {
        // Before Linux 5.18, a controller sends no uevent once it has its NQN.
        for nqn in self.read_controller(name)? {
            self.note_scan(&nqn);
        }
        Ok(())
    }

    /// Reads the controllers with these names, and returns those that are ours and belong to this subsystem.
    pub(super) fn read_controllers(
        &self,
        names: impl IntoIterator<Item = String>,
        nqn: &str,
    ) -> Result<Vec<nvme::Controller>, SysError> {
        let mut found = Vec::new();
        for name in names {
            let controller = nvme::controller(&self.sys, &name)?;
            found.extend(controller.filter(|c| {
                c.subsystem_nqn == nqn && names::is_host_nqn_of(&c.host_nqn, &self.host_nqn)
            }));
        }
        Ok(found)
    }

    /// Our controllers that lead to the namespace `block` of this subsystem. Without a guest, all lead to the same namespaces.
    pub(super) fn controllers_of_disk(
        &self,
        subsystem: nvme::Subsystem,
        block: &str,
    ) -> Result<Vec<nvme::Controller>, SysError> {
        let all = self.read_controllers(subsystem.controllers, &subsystem.nqn)?;
        let mut leading = Vec::new();
        if all
            .iter()
            .any(|c| Guest::in_host_nqn(&c.host_nqn).is_some())
        {
            for controller in &all {
                if nvme::has_path(&self.sys, &controller.name, block)? {
                    leading.push(controller.clone());
                }
            }
        }
        // A disk can also appear a moment before its first path.
        Ok(if leading.is_empty() { all } else { leading })
    }

    /// The subsystems of this driver that have a controller.
    pub(super) fn connected_subsystems(&self) -> Vec<String> {
        let index = self.index.locked();
        let nqns = index.controllers_by_nqn.keys();
        nqns.filter(|nqn| Subsystem::parse(nqn).is_some())
            .cloned()
            .collect()
    }

    /// The names of the controllers of this driver's subsystems.
    pub(super) fn controller_names(&self) -> Vec<String> {
        let index = self.index.locked();
        let own = index
            .controllers_by_nqn
            .iter()
            .filter(|(nqn, _)| Subsystem::parse(nqn).is_some());
        own.flat_map(|(_, names)| names).cloned().collect()
    }

    /// The zvols of this machine.
    pub(super) fn zvols(&self) -> &Zvols {
        &self.zvols
    }

    /// Limits the size of requests to namespaces.
    pub(super) fn request_limits(&self) -> &RequestLimits {
        &self.request_limits
    }

    /// Registers for events of the namespace with this UUID.
    pub(super) fn watch_namespace(&self, uuid: Uuid) -> Waiter<Uuid> {
        self.namespace_waiters.register(uuid)
    }

    /// Registers for events of the controllers of a subsystem.
    pub(super) fn watch_controllers(&self, nqn: &str) -> Waiter<String> {
        self.controller_waiters.register(nqn.to_owned())
    }

    /// Registers for events of the block device with this name.
    pub(super) fn watch_disk(&self, block: &str) -> Waiter<String> {
        self.disk_waiters.register(block.to_owned())
    }

    fn follow_uevents(&self, socket: &UeventSocket) {
        let mut must_scan = false;
        loop {
            match socket.recv(None) {
                Ok(received) => self.follow(&received, &mut must_scan),
                Err(error) => {
                    tracing::error!(%error, "uevents can no longer be read: restart this process");
                    return;
                }
            }
        }
    }

    /// Applies one uevent or overrun to the index. An overrun requires a full scan. If the scan fails, `must_scan` stays
    /// set, so that the next event retries it.
    fn follow(&self, received: &Received, must_scan: &mut bool) {
        *must_scan |= *received == Received::Overrun;
        if *must_scan {
            match self.scan() {
                Ok(()) => *must_scan = false,
                Err(error) => {
                    tracing::warn!(%error, "the devices could not be read after uevents were lost");
                }
            }
        }
        if let Received::Event(event) = received
            && let Err(error) = self.handle_event(event)
        {
            tracing::warn!(%error, "a device could not be read after its uevent");
        }
    }

    fn scan(&self) -> Result<(), SysError> {
        let controllers = nvme::controllers(&self.sys)?;
        let namespaces = nvme::namespaces_by_nqn(&self.sys)?;
        let mut index = Index::default();
        for controller in controllers {
            index.add_controller(&controller);
        }
        for (nqn, namespace) in namespaces {
            index.add_namespace(&namespace, &nqn);
        }
        *self.index.locked() = index;
        self.namespace_waiters.notify_all();
        self.controller_waiters.notify_all();
        self.disk_waiters.notify_all();
        self.zvols.recheck_all();
        for nqn in self.connected_subsystems() {
            self.note_scan(&nqn);
        }
        self.disks_changed.add(self.layers.volumes());
        Ok(())
    }

    /// Notes that the kernel may be scanning a subsystem, which concerns all its namespaces.
    pub(super) fn note_scan(&self, nqn: &str) {
        let volumes = self.index.locked().volumes_in(nqn);
        self.disks_changed.add(volumes);
        self.paths_added.add([nqn.to_owned()]);
    }

    fn handle_event(&self, event: &Uevent) -> Result<(), SysError> {
        let note_scan = || {
            let nqn = self.index.locked().subsystem_of(&event.devname);
            if let Some(nqn) = nqn {
                self.note_scan(&nqn);
            }
        };
        self.zvols.handle_uevent(event);
        // The index knows a removed device only before the update, and a new one only after it.
        note_scan();
        self.update_index(event)?;
        note_scan();
        Ok(())
    }

    fn update_index(&self, event: &Uevent) -> Result<(), SysError> {
        let name = event.devname.as_str();
        let is_removed = event.action == "remove";
        match (event.subsystem.as_str(), event.devtype.as_str()) {
            ("block", "disk") if name.starts_with("nvme") => {
                let uuids = if is_removed {
                    self.index.locked().remove_block(name).into_iter().collect()
                } else {
                    self.read_namespace(name)?
                };
                uuids
                    .iter()
                    .for_each(|uuid| self.namespace_waiters.notify(uuid));
                self.disk_waiters.notify(&event.devname);
                if event.action == "add" {
                    self.request_limits.limit_in_background(name);
                }
            }
            ("block", "disk") => self.disk_waiters.notify(&event.devname),
            ("nvme", _) if !name.is_empty() => {
                let nqns = if is_removed {
                    self.index
                        .locked()
                        .remove_controller(name)
                        .into_iter()
                        .collect()
                } else {
                    self.read_controller(name)?
                };
                nqns.iter()
                    .for_each(|nqn| self.controller_waiters.notify(nqn));
            }
            _ => {}
        }
        Ok(())
    }

    /// Reads a namespace from sysfs and indexes it. Returns the UUIDs whose waiters must be woken.
    fn read_namespace(&self, block: &str) -> Result<Vec<Uuid>, SysError> {
        let Some(namespace) = nvme::namespace(&self.sys, block)? else {
            return Ok(Vec::new());
        };
        let subsystem = nvme::subsystem_of(&self.sys, &namespace.block)?;
        let nqn = subsystem.map(|subsystem| subsystem.nqn).unwrap_or_default();
        let before = self.index.locked().add_namespace(&namespace, &nqn);
        Ok(before.into_iter().chain(namespace.uuid).collect())
    }

    /// Reads a controller from sysfs and indexes it. Returns the subsystems whose waiters must be woken.
    fn read_controller(&self, name: &str) -> Result<Vec<String>, SysError> {
        let Some(controller) = nvme::controller(&self.sys, name)? else {
            return Ok(Vec::new());
        };
        if controller.subsystem_nqn.is_empty() {
            return Ok(Vec::new()); // The controller has no NQN yet. Another uevent comes once it has one.
        }
        let before = self.index.locked().add_controller(&controller);
        Ok(before
            .into_iter()
            .chain([controller.subsystem_nqn])
            .collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scan_that_fails_after_an_overrun_is_repeated_at_the_next_event() {
        let root = tempfile::tempdir().unwrap();
        let devices = Devices {
            disks_changed: Unchecked::default(),
            paths_added: Unchecked::default(),
            timeouts: Mutex::default(),
            sys: root.path().to_owned(),
            host_nqn: String::new(),
            index: Mutex::default(),
            namespace_waiters: Waiters::default(),
            controller_waiters: Waiters::default(),
            disk_waiters: Waiters::default(),
            zvols: Zvols::start(root.path(), root.path(), drop).unwrap(),
            request_limits: RequestLimits::new(root.path(), ""),
            layers: Layers::new(&Roots::default()),
        };
        let controllers = root.path().join("class/nvme");
        std::fs::create_dir(root.path().join("class")).unwrap();
        std::fs::write(&controllers, "no directory").unwrap();
        let mut must_scan = false;
        devices.follow(&Received::Overrun, &mut must_scan);
        assert!(must_scan);
        std::fs::remove_file(&controllers).unwrap();
        for name in ["nvme0", "nvme1"] {
            let directory = controllers.join(name);
            std::fs::create_dir_all(&directory).unwrap();
            let attributes = [("state", "live"), ("transport", "tcp"), ("subsysnqn", "n")];
            for (attribute, value) in attributes {
                std::fs::write(directory.join(attribute), value).unwrap();
            }
        }
        let removed = Uevent {
            action: "remove".into(),
            subsystem: "nvme".into(),
            devname: "nvme1".into(),
            ..Uevent::default()
        };
        devices.follow(&Received::Event(removed), &mut must_scan);
        assert!(!must_scan);
        let found = devices.index.locked().controllers_by_nqn["n"].clone();
        assert_eq!(found, BTreeSet::from(["nvme0".to_owned()]));
    }
}
