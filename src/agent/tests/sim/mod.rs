//! A simulated storage host. It panics if an act of the agent breaks one of the safety rules.
//!
//! An elementary act is one change, such as creating a zvol or linking a port. Tests can make an act fail, or kill the agent before it.

pub(crate) mod agent;
mod continuity;
mod filesystems;
mod host;
mod keys;
pub(crate) mod store;
pub(crate) mod zfs;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock};

use tokio::sync::mpsc::UnboundedSender;
use uuid::Uuid;
use zvolt_kernel::nvmet::{ObservedNamespace, ObservedSubsystem};
use zvolt_kernel::zfs::Properties;

use self::keys::SimKeys;
use self::zfs::Snap;
use crate::agent::host::failure::Failure;
use crate::agent::host::machine::HostEvent;
use crate::agent::host::nvme::{NvmeTarget, ZvolNamespace};
use crate::agent::host::port_group::{PortGroup, PortKind};
use crate::agent::host::properties::{KEY, property_name};
use crate::agent::host::site::Site;
use crate::model::names;
use crate::model::volume::reason;

/// What a zvol holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Content {
    Blank,
    /// A new filesystem with this UUID.
    Fresh(Uuid),
    /// Data that must not be lost.
    Data,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Zvol {
    pub(crate) properties: Properties,
    pub(crate) content: Content,
    /// Represents the data that users wrote: each write sets a unique number.
    pub(crate) written: u64,
    /// Whether the zvol is open, so that destroying it or rolling it back fails.
    pub(crate) busy: bool,
    /// Oldest first.
    pub(crate) snapshots: Vec<Snap>,
    /// The GUID of the snapshot that this zvol is a clone of.
    pub(crate) origin: Option<u64>,
}

/// The space that a zvol of this size takes when it is full.
fn full(volsize: u64) -> u64 {
    volsize + volsize / 10
}

impl Zvol {
    fn volsize(&self) -> u64 {
        self.properties["volsize"].parse().unwrap()
    }

    /// Sets a property. As in ZFS, a full reservation grows with `volsize`.
    fn set(&mut self, property: &str, value: &str) {
        let size = self.volsize();
        let reserved = self.properties.get("refreservation").cloned();
        let mut put = |property: &str, value: String| {
            self.properties.insert(property.to_owned(), value);
        };
        match (property, value) {
            ("refreservation", "auto") => put(property, full(size).to_string()),
            ("refreservation", "none") => put(property, "0".into()),
            ("volsize", _) => {
                let larger: u64 = value.parse().unwrap();
                assert!(larger > size, "rule 9: attempt to shrink a zvol");
                if reserved.is_some_and(|bytes| bytes == full(size).to_string()) {
                    put("refreservation", full(larger).to_string());
                }
                put(property, value.to_owned());
            }
            (_, "") => drop(self.properties.remove(property)),
            _ => put(property, value.to_owned()),
        }
    }
}

/// The state of the host that tests compare.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct World {
    /// The GUID and health of each imported pool.
    pub(crate) pools: BTreeMap<String, (u64, String)>,
    pub(crate) zvols: BTreeMap<String, Zvol>,
    /// The filesystems that the user has created.
    pub(crate) filesystems: BTreeSet<String>,
    pub(crate) subsystems: BTreeMap<String, ObservedSubsystem>,
    /// Connected controllers: subsystem and host. Hosts connect as soon as they can.
    pub(crate) controllers: BTreeSet<(String, String)>,
    /// Requests that the target has accepted and not finished: subsystem, namespace and host.
    pub(crate) in_flight: BTreeSet<(String, u32, String)>,
    /// The sizes that hosts see, by subsystem and namespace.
    pub(crate) sizes_seen_by_hosts: BTreeMap<(String, u32), u64>,
    /// Subsystems whose namespace refuses writes.
    pub(crate) protected: BTreeSet<String>,
    /// Zvols that a process on the storage host is using.
    pub(crate) held_here: BTreeSet<String>,
    /// The last GUID that was given to a zvol or snapshot.
    pub(crate) guids: u64,
    /// How many namespace IDs were allocated.
    pub(crate) namespace_ids: u32,
    /// Pools whose disks do not answer: requests to them never finish.
    pub(crate) hung: BTreeSet<String>,
    pub(crate) ports_made: bool,
    /// Whether the ports are held: nodes that connect get no answer, and keep retrying.
    pub(crate) ports_held: bool,
    /// Whether the ports for encrypted volumes are held.
    pub(crate) encrypted_ports_held: bool,
    /// Zvols whose key is not loaded.
    pub(crate) locked: BTreeSet<String>,
    /// The references of all keys that exist.
    pub(crate) keys: BTreeSet<String>,
    /// If set, every attempt to load a key fails with this failure.
    pub(crate) key_failure: Option<Failure>,
}

/// The simulated host. All clones of this value share one state, so a new agent finds what an earlier agent left behind.
#[derive(Clone, Default)]
pub(crate) struct SimHost(Arc<HostState>);

impl Deref for SimHost {
    type Target = HostState;

    fn deref(&self) -> &HostState {
        &self.0
    }
}

/// The state of the simulated host, and the faults that it injects.
#[derive(Default)]
pub(crate) struct HostState {
    pub(crate) world: Mutex<World>,
    /// The agent is killed after this many more elementary acts.
    pub(crate) acts_before_kill: Mutex<Option<usize>>,
    /// Runs before each elementary act, each write to the store and each search of a pool, as a rule to check what must hold.
    pub(crate) check: Mutex<Option<Box<dyn Fn() + Send>>>,
    /// Unlike `check`, this may block without holding up other reconciles.
    pub(crate) before_observing_a_subsystem: OnceLock<Box<dyn Fn() + Send + Sync>>,
    /// Runs when a dataset has been read, before the reconcile goes on with what it saw. It may block too.
    pub(crate) after_observing_storage: OnceLock<Box<dyn Fn() + Send + Sync>>,
    /// The elementary acts that were carried out.
    pub(crate) done: Mutex<Vec<String>>,
    /// The ID of the namespace that each volume was last marked with. A reboot removes the marks.
    pub(crate) sole_users: Mutex<BTreeMap<String, u32>>,
    /// How often the host was rebooted.
    pub(crate) reboots: Mutex<usize>,
    /// How often a pool and dataset were observed.
    pub(crate) storage_looks: Mutex<usize>,
    /// Ports whose address is not configured on any interface.
    pub(crate) missing_addresses: Mutex<BTreeSet<u16>>,
    /// The ownership claim of each pool, by pool name.
    pub(crate) claims: Mutex<BTreeMap<String, String>>,
    /// The disks and the address of a pool that can move.
    pub(crate) shelf: Mutex<SharedDisks>,
    /// A pool import blocks while a test holds this lock.
    pub(crate) import_ends: tokio::sync::Mutex<()>,
    /// Receives the host's events.
    pub(crate) event_receiver: Mutex<Option<UnboundedSender<HostEvent>>>,
    /// How often a snapshot was searched for in a whole pool.
    pub(crate) snapshot_searches: Mutex<usize>,
    /// An injected fault: the name of the elementary act, how many more times it fails, and the failure.
    pub(crate) failing_act: Mutex<Option<(&'static str, usize, Failure)>>,
    pub(crate) keys: SimKeys,
    pub(crate) continuity: Mutex<continuity::SimContinuity>,
}

/// The shared disks and the IP address of a movable pool, as this host sees them.
#[derive(Debug, Default)]
pub(crate) struct SharedDisks {
    /// The GUID of the pool on the disks.
    pub(crate) guid: Option<u64>,
    /// Whether the labels name another host.
    pub(crate) has_other_labels: bool,
    pub(crate) has_address: bool,
    /// Whether nodes get answers at the address.
    pub(crate) is_announced: bool,
}

fn device(dataset: &str) -> PathBuf {
    PathBuf::from("/dev").join(dataset.replace('/', "_"))
}

/// The storage host's name.
pub(crate) const NODE: &str = "storage0";
/// The port through which the agent connects to its own target.
pub(crate) const LOOP_PORT: u16 = 3;
/// The port for encrypted volumes.
pub(crate) const ENCRYPTED_PORT: u16 = 4;

pub(crate) fn site() -> Site {
    Site {
        node: NODE.into(),
        portals: BTreeMap::from([
            (
                PortGroup::shared(PortKind::Plain),
                vec!["192.0.2.1:4420".into()],
            ),
            (
                PortGroup::shared(PortKind::Encrypted),
                vec!["192.0.2.1:4421".into()],
            ),
        ]),
        pool_addresses: Default::default(),
        has_multipath: false,
        overcommit_limit: None,
        has_node_secrets: true,
        hears_drivers: true,
        keeps_bookmarks: false,
        loop_port: LOOP_PORT,
        network_domain: None,
        controller_range: 0,
        boot_id: "boot-0".into(),
        flush_defect: None,
    }
}

impl SimHost {
    /// Simulates `zfs set sync=...`. The agent gets no event.
    pub(crate) fn set_sync(&self, zvol: &str, value: &str) {
        let mut world = self.world.lock().unwrap();
        let properties = &mut world.zvols.get_mut(zvol).unwrap().properties;
        properties.insert("sync".into(), value.into());
    }

    pub(crate) fn has_sync(&self, zvol: &str, value: &str) -> bool {
        let world = self.world.lock().unwrap();
        let sync = world.zvols[zvol].properties.get("sync");
        sync.is_some_and(|sync| sync == value)
    }

    pub(crate) fn with_pool() -> Self {
        let host = Self::default();
        host.world
            .lock()
            .unwrap()
            .pools
            .insert("tank".into(), (77, "ONLINE".into()));
        host
    }

    /// Simulates a power cut and the next boot.
    pub(crate) fn reboot(&self) {
        *self.reboots.lock().unwrap() += 1;
        self.sole_users.lock().unwrap().clear();
        let mut world = self.world.lock().unwrap();
        world.subsystems.clear();
        world.sizes_seen_by_hosts.clear();
        world.protected.clear();
        world.controllers.clear();
        world.in_flight.clear();
        let property = property_name(KEY);
        let encrypted = world
            .zvols
            .iter()
            .filter(|(_, zvol)| zvol.properties.contains_key(&property));
        world.locked = encrypted.map(|(name, _)| name.clone()).collect();
    }

    /// Configures the missing addresses. Their ports are held before the agent is notified.
    pub(crate) fn add_missing_addresses(&self) {
        self.hold_ports(&PortGroup::shared(PortKind::Plain))
            .unwrap();
        self.missing_addresses.lock().unwrap().clear();
        let event_receiver = self.event_receiver.lock().unwrap();
        event_receiver
            .as_ref()
            .unwrap()
            .send(HostEvent::AddressAppeared)
            .unwrap();
    }

    /// Simulates an administrator who removes all namespaces by hand.
    pub(crate) fn lose_namespaces(&self) {
        let mut world = self.world.lock().unwrap();
        for subsystem in world.subsystems.values_mut() {
            subsystem.namespaces.clear();
        }
        world.sizes_seen_by_hosts.clear();
        world.protected.clear();
    }

    fn run_check(&self) {
        if let Some(check) = &*self.check.lock().unwrap() {
            check();
        }
    }

    /// Records an elementary act. Fails instead if the agent was killed, or if a fault was injected for this act.
    pub(crate) fn record(&self, what: String) -> Result<(), Failure> {
        self.run_check();
        if let Some(left) = self.acts_before_kill.lock().unwrap().as_mut() {
            if *left == 0 {
                return Err(Failure::kernel("the agent was killed"));
            }
            *left -= 1;
        }
        if let Some((act, times, failure)) = self.failing_act.lock().unwrap().as_mut()
            && *act == what
            && *times > 0
        {
            *times -= 1;
            return Err(failure.clone());
        }
        self.done.lock().unwrap().push(what);
        Ok(())
    }

    fn link(&self, nqn: &str, port: u16) -> Result<(), Failure> {
        self.record(format!("link {port}"))?;
        let mut world = self.world.lock().unwrap();
        let subsystem = world
            .subsystems
            .get_mut(nqn)
            .expect("the subsystem to link exists");
        if !subsystem.ports.contains(&port) {
            subsystem.ports.push(port);
            subsystem.ports.sort_unstable();
        }
        world.connect(nqn);
        Ok(())
    }

    fn allow(&self, nqn: &str, host: &str) {
        let mut world = self.world.lock().unwrap();
        let subsystem = world.subsystems.get_mut(nqn).expect("the subsystem exists");
        subsystem.allowed_hosts.push(host.to_owned());
        subsystem.allowed_hosts.sort();
        subsystem.allowed_hosts.dedup();
        world.connect(nqn);
    }

    /// Creates and enables a namespace.
    fn namespace(&self, backing: &ZvolNamespace) -> Result<(), Failure> {
        self.record("namespace".into())?;
        let mut world = self.world.lock().unwrap();
        let zvol = world
            .zvols
            .get(&backing.dataset)
            .expect("the zvol to export exists");
        let record = zvol
            .properties
            .get(&property_name("format"))
            .map(String::as_str);
        assert!(
            record.is_some_and(|r| r != "pending"),
            "rule 1: exported before its format is recorded"
        );
        let size = zvol.volsize();
        let (nqn, nsid) = (&backing.nqn, backing.nsid);
        world.sizes_seen_by_hosts.insert((nqn.clone(), nsid), size);
        let subsystem = world.subsystems.get_mut(nqn).expect("the subsystem exists");
        let is_used = |n: &ObservedNamespace| n.nsid == nsid && n.uuid != backing.uuid;
        assert!(
            !subsystem.namespaces.iter().any(is_used),
            "a namespace ID was reused"
        );
        subsystem.namespaces.retain(|n| n.nsid != nsid);
        subsystem.namespaces.push(ObservedNamespace {
            nsid,
            device: device(&backing.dataset),
            uuid: backing.uuid,
            nguid: backing.nguid,
            enabled: true,
            is_inaccessible: false,
            is_paused: backing.is_paused,
        });
        subsystem.namespaces.sort_by_key(|n| n.nsid);
        world.connect(nqn);
        Ok(())
    }

    fn unlink(&self, nqn: &str, port: u16) -> Result<(), Failure> {
        self.record(format!("unlink {port}"))?;
        let mut world = self.world.lock().unwrap();
        if let Some(subsystem) = world.subsystems.get_mut(nqn) {
            subsystem.ports.retain(|p| *p != port);
            if subsystem.ports.iter().all(|p| *p == LOOP_PORT) {
                world.controllers.retain(|(n, _)| n != nqn);
            }
        }
        Ok(())
    }

    fn drop_namespace(&self, nqn: &str, nsid: u32) -> Result<(), Failure> {
        self.record("remove namespace".into())?;
        let mut world = self.world.lock().unwrap();
        let device_prefix =
            |pool: &String| device(&format!("{pool}/")).to_string_lossy().into_owned();
        let is_hung = |n: &ObservedNamespace| {
            let device = n.device.to_string_lossy();
            n.nsid == nsid
                && n.enabled
                && world
                    .hung
                    .iter()
                    .any(|p| device.starts_with(&device_prefix(p)))
        };
        let namespaces = world.subsystems.get(nqn).map(|s| &s.namespaces);
        if namespaces.into_iter().flatten().any(is_hung) {
            return Err(Failure::transient(reason::BUSY, "its pool does not answer"));
        }
        if let Some(subsystem) = world.subsystems.get_mut(nqn) {
            subsystem.namespaces.retain(|n| n.nsid != nsid);
        }
        world.sizes_seen_by_hosts.remove(&(nqn.to_owned(), nsid));
        world.protected.remove(nqn);
        world
            .in_flight
            .retain(|(n, id, _)| (n.as_str(), *id) != (nqn, nsid));
        Ok(())
    }
}

impl World {
    /// Every allowed host connects and sends a request to each namespace.
    fn connect(&mut self, nqn: &str) {
        let Some(subsystem) = self.subsystems.get(nqn) else {
            return;
        };
        if subsystem.ports.iter().all(|p| *p == LOOP_PORT) {
            return;
        }
        let mut hosts = subsystem.allowed_hosts.clone();
        hosts.retain(|host| *host != names::agent_nqn(NODE));
        let namespaces = subsystem.namespaces.iter().filter(|n| !n.is_inaccessible);
        let nsids: Vec<u32> = namespaces.map(|n| n.nsid).collect();
        for host in hosts {
            self.controllers.insert((nqn.into(), host.clone()));
            for nsid in &nsids {
                self.in_flight.insert((nqn.into(), *nsid, host.clone()));
            }
        }
    }

    /// Creates a zvol with these properties, and with defaults for its GUID and sizes.
    pub(crate) fn zvol(&mut self, name: &str, pairs: &[(&str, String)], content: Content) {
        self.guids += 1;
        let mut properties: Properties = pairs
            .iter()
            .map(|(k, v)| ((*k).to_owned(), v.clone()))
            .collect();
        properties
            .entry("guid".into())
            .or_insert(self.guids.to_string());
        properties
            .entry("volsize".into())
            .or_insert("1073741824".into());
        properties
            .entry("volblocksize".into())
            .or_insert("16384".into());
        self.zvols.insert(
            name.into(),
            Zvol {
                properties,
                content,
                written: 0,
                busy: false,
                snapshots: Vec::new(),
                origin: None,
            },
        );
    }

    fn assert_not_exported(&self, dataset: &str) {
        let device = device(dataset);
        let mut exported = self.subsystems.values().flat_map(|s| &s.namespaces);
        assert!(
            exported.all(|n| n.device != device),
            "{dataset} is still exported"
        );
    }
}
