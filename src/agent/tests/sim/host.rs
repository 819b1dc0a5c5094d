//! Implements the agent's kernel interfaces for the simulated host.

use std::net::SocketAddr;
use std::time::Instant;

use tokio::sync::mpsc::UnboundedSender;
use zvolt_kernel::net::Connection;
use zvolt_kernel::nvmet::{ObservedNamespace, ObservedSubsystem};
use zvolt_kernel::zfs::{FlushDefect, PoolState};

use super::{Content, ENCRYPTED_PORT, LOOP_PORT, NODE, SimHost, device, full};
use crate::agent::host::claim::ClaimedPools;
use crate::agent::host::dataset::{Dataset, Storage, is_deleted};
use crate::agent::host::ended;
use crate::agent::host::failure::{Failure, USED_HERE};
use crate::agent::host::keys::KeyHost as _;
use crate::agent::host::machine::{HostEvent, Machine};
use crate::agent::host::nfs::{NfsAct, NfsServer, ObservedShares};
use crate::agent::host::nvme::{NvmeAct, NvmeTarget};
use crate::agent::host::pools::PoolHost;
use crate::agent::host::port_group::{PortGroup, PortKind};
use crate::agent::host::properties::{KEY, property_name};
use crate::agent::host::zfs::{DatasetAct, Datasets, ZvolDevices};
use crate::model::authentication::{Authentication, Method, NodeSecret};
use crate::model::names;
use crate::model::storage_node::PoolStatus;
use crate::model::volume::{Provisioning, Volume, reason};
use crate::ops::Step as _;
use crate::zvols::Opened;

impl NvmeTarget for SimHost {
    fn ports(&self, group: &PortGroup) -> Vec<u16> {
        let missing = self.missing_addresses.lock().unwrap();
        let all = match group.kind {
            PortKind::Plain => vec![1, 2],
            PortKind::Encrypted => vec![ENCRYPTED_PORT],
            PortKind::Tls | PortKind::EncryptedTls => Vec::new(),
        };
        all.into_iter()
            .filter(|port| !missing.contains(port))
            .collect()
    }

    fn loop_port(&self) -> u16 {
        LOOP_PORT
    }

    fn converge_ports(&self, _: &[SocketAddr]) -> Result<(), Failure> {
        self.world.lock().unwrap().ports_made = true;
        Ok(())
    }

    fn hold_ports(&self, group: &PortGroup) -> Result<bool, Failure> {
        if group.kind == PortKind::Encrypted {
            self.world.lock().unwrap().encrypted_ports_held = true;
            return Ok(true);
        }
        self.record("ports.hold".into())?;
        self.world.lock().unwrap().ports_held = true;
        Ok(true)
    }

    fn open_ports(&self, group: &PortGroup) -> Result<(), Failure> {
        if group.kind == PortKind::Encrypted {
            self.world.lock().unwrap().encrypted_ports_held = false;
            return Ok(());
        }
        if self.world.lock().unwrap().ports_held {
            self.record("ports.open".into())?;
            self.world.lock().unwrap().ports_held = false;
        }
        Ok(())
    }

    fn observe_subsystem(
        &self,
        nqn: &str,
        nsid: u32,
    ) -> Result<Option<ObservedSubsystem>, Failure> {
        if let Some(hook) = self.before_observing_a_subsystem.get() {
            hook();
        }
        let found = self.world.lock().unwrap().subsystems.get(nqn).cloned();
        Ok(found.map(|mut subsystem| {
            subsystem.namespaces.retain(|n| n.nsid == nsid);
            subsystem
        }))
    }

    fn subsystems(&self) -> Result<Vec<ObservedSubsystem>, Failure> {
        let world = self.world.lock().unwrap();
        Ok(world.subsystems.values().cloned().collect())
    }

    fn allocate_namespace_id(&self, pool: &str, guid: u64) -> Result<u32, Failure> {
        let mut world = self.world.lock().unwrap();
        assert_eq!(
            world.pools[pool].0, guid,
            "each pool has a counter of its own"
        );
        world.namespace_ids += 1;
        Ok(1024 + world.namespace_ids)
    }

    fn new_authentication(&self, method: Method) -> Result<Authentication, Failure> {
        let secret = NodeSecret::new("first", &[1; 32]).unwrap();
        Ok(Authentication::new(method, "first", &secret))
    }

    fn zvol_behind(&self, namespace: &ObservedNamespace) -> Result<Option<String>, Failure> {
        let world = self.world.lock().unwrap();
        let mut zvols = world.zvols.keys();
        Ok(zvols.find(|name| device(name) == namespace.device).cloned())
    }

    fn note_sole_user(&self, handle: &str, namespace: Option<(&str, u32)>) -> Result<(), Failure> {
        let mark = namespace.map(|(_, nsid)| (handle.to_owned(), nsid));
        self.sole_users.lock().unwrap().extend(mark);
        Ok(())
    }

    fn act_on_target(&self, act: &NvmeAct, _deadline: Instant) -> Result<(), Failure> {
        let record = || self.record(act.name().into());
        match act {
            NvmeAct::Subsystem(spec) => {
                record()?;
                let mut world = self.world.lock().unwrap();
                let fresh = ObservedSubsystem {
                    nqn: spec.nqn.clone(),
                    serial: String::new(),
                    allowed_hosts: Vec::new(),
                    namespaces: Vec::new(),
                    ports: Vec::new(),
                };
                let subsystem = world.subsystems.entry(spec.nqn.clone()).or_insert(fresh);
                subsystem.serial.clone_from(&spec.serial);
            }
            NvmeAct::ControllerIds { .. } => record()?,
            NvmeAct::Namespace(backing) => self.namespace(backing)?,
            NvmeAct::Revalidate {
                nqn,
                nsid,
                dataset,
                bytes,
            } => {
                record()?;
                let mut world = self.world.lock().unwrap();
                assert_eq!(world.zvols[dataset].volsize(), *bytes);
                world
                    .sizes_seen_by_hosts
                    .insert((nqn.clone(), *nsid), *bytes);
            }
            NvmeAct::WriteProtect { nqn, .. } => {
                // Like the real host, connect to our own target through the loop port, protect the namespace, and disconnect.
                self.record("allow the agent".into())?;
                self.allow(nqn, &names::agent_nqn(NODE));
                self.link(nqn, LOOP_PORT)?;
                record()?;
                self.world.lock().unwrap().protected.insert(nqn.clone());
                self.unlink(nqn, LOOP_PORT)?;
                self.record("disallow the agent".into())?;
                self.disallow(nqn, &names::agent_nqn(NODE));
            }
            NvmeAct::AllowHost { nqn, host, .. } => {
                record()?;
                self.allow(nqn, host);
            }
            NvmeAct::Link { nqn, port } => self.link(nqn, *port)?,
            NvmeAct::MakeInaccessible { nqn, nsid } => {
                record()?;
                let mut world = self.world.lock().unwrap();
                let namespaces = world.subsystems.get_mut(nqn).map(|s| &mut s.namespaces);
                for namespace in namespaces.into_iter().flatten() {
                    namespace.is_inaccessible |= namespace.nsid == *nsid;
                    namespace.is_paused &= namespace.nsid != *nsid;
                }
            }
            NvmeAct::Pause { nqn, nsid, .. } => {
                record()?;
                let mut world = self.world.lock().unwrap();
                let namespaces = world.subsystems.get_mut(nqn).map(|s| &mut s.namespaces);
                for namespace in namespaces.into_iter().flatten().filter(|n| n.nsid == *nsid) {
                    (namespace.is_paused, namespace.enabled) = (true, false);
                }
            }
            NvmeAct::DisallowHost { nqn, host } => {
                record()?;
                self.disallow(nqn, host);
            }
            NvmeAct::Unlink { nqn, port } => self.unlink(nqn, *port)?,
            NvmeAct::Cut { nqn, ports } => {
                for port in ports {
                    self.unlink(nqn, *port)?;
                }
                for port in ports {
                    self.link(nqn, *port)?;
                }
            }
            NvmeAct::RemoveNamespace { nqn, nsid, .. } => self.drop_namespace(nqn, *nsid)?,
            NvmeAct::Teardown { nqn, .. } => {
                let found = self.world.lock().unwrap().subsystems.get(nqn).cloned();
                let Some(found) = found else { return Ok(()) };
                for port in found.ports {
                    self.unlink(nqn, port)?;
                }
                self.record("remove hosts".into())?;
                if let Some(subsystem) = self.world.lock().unwrap().subsystems.get_mut(nqn) {
                    subsystem.allowed_hosts.clear();
                }
                for namespace in found.namespaces {
                    self.drop_namespace(nqn, namespace.nsid)?;
                }
                self.record("remove subsystem".into())?;
                self.world.lock().unwrap().subsystems.remove(nqn);
            }
        }
        Ok(())
    }
}

impl SimHost {
    fn disallow(&self, nqn: &str, host: &str) {
        let mut world = self.world.lock().unwrap();
        if let Some(subsystem) = world.subsystems.get_mut(nqn) {
            subsystem.allowed_hosts.retain(|allowed| allowed != host);
        }
    }
}

impl PoolHost for SimHost {
    fn pools_on_disks(&self, _name: &str) -> Result<Vec<u64>, Failure> {
        Ok(self.shelf.lock().unwrap().guid.into_iter().collect())
    }

    fn check_importable(&self, name: &str, guid: u64) -> Result<(), Failure> {
        match self.pools_on_disks(name)?.contains(&guid) {
            true => Ok(()),
            false => Err(Failure::kernel("the simulated host has no such disks")),
        }
    }

    fn has_own_labels(&self, _name: &str, _guid: u64) -> bool {
        self.done.lock().unwrap().push("read labels".into());
        !self.shelf.lock().unwrap().has_other_labels
    }

    fn import_pool(&self, name: &str, guid: u64, _deadline: Instant) -> Result<(), Failure> {
        self.record("zpool.import".into())?;
        drop(self.import_ends.blocking_lock());
        let mut world = self.world.lock().unwrap();
        world.pools.insert(name.into(), (guid, "ONLINE".into()));
        Ok(())
    }

    fn export_pool(&self, name: &str, _deadline: Instant) -> Result<(), Failure> {
        self.record("zpool.export".into())?;
        self.world.lock().unwrap().pools.remove(name);
        Ok(())
    }

    fn restore_devices(&self, _pool: &str, _zvols: &[String]) -> Result<(), Failure> {
        Ok(())
    }

    fn check_pool_unused(&self, _name: &str) -> Result<(), Failure> {
        self.record("pool.unused".into())
    }

    fn has_address(&self, _pool: &str) -> Result<bool, Failure> {
        Ok(self.shelf.lock().unwrap().has_address)
    }

    fn is_answering(&self, _portal: SocketAddr) -> bool {
        false
    }

    fn take_address(&self, _pool: &str) -> Result<(), Failure> {
        self.shelf.lock().unwrap().has_address = true;
        Ok(())
    }

    fn announce_address(&self, _pool: &str) -> Result<(), Failure> {
        self.record("address.announce".into())?;
        self.shelf.lock().unwrap().is_announced = true;
        Ok(())
    }

    fn drop_address(&self, pool: &str) -> Result<(), Failure> {
        if self.has_address(pool)? {
            self.record("address.remove".into())?;
        }
        let mut shelf = self.shelf.lock().unwrap();
        (shelf.has_address, shelf.is_announced) = (false, false);
        Ok(())
    }

    fn note_lost(&self, _pool: &str) {
        self.done.lock().unwrap().push("note lost".into());
    }

    fn expect_shares(&self, _volumes: &[&Volume]) {}

    fn remove_exports(&self, _pool: &str, _guid: u64, _deadline: Instant) -> Result<(), Failure> {
        self.world.lock().unwrap().subsystems.clear();
        Ok(())
    }
}

impl ClaimedPools for SimHost {
    fn has_container(&self, pool: &str) -> Result<bool, Failure> {
        Ok(self.world.lock().unwrap().pools.contains_key(pool))
    }

    fn has_volumes(&self, _pool: &str) -> Result<bool, Failure> {
        Ok(!self.world.lock().unwrap().zvols.is_empty())
    }

    fn read_claim(&self, pool: &str) -> Result<Option<String>, Failure> {
        Ok(self.claims.lock().unwrap().get(pool).cloned())
    }

    fn write_claim(&self, pool: &str, claim: &str) -> Result<(), Failure> {
        let mut claims = self.claims.lock().unwrap();
        claims.insert(pool.to_owned(), claim.to_owned());
        Ok(())
    }
}

impl Machine for SimHost {
    fn send_events_to(&self, receiver: UnboundedSender<HostEvent>) {
        *self.event_receiver.lock().unwrap() = Some(receiver);
    }

    fn boot_id(&self) -> String {
        format!("boot-{}", self.reboots.lock().unwrap())
    }

    fn connections(&self, _: &[u16]) -> Result<Vec<Connection>, Failure> {
        Ok(Vec::new())
    }

    fn flush_defect(&self) -> Option<FlushDefect> {
        None
    }
}

impl ZvolDevices for SimHost {
    fn is_linked(&self, _: &str) -> bool {
        true
    }

    fn open_zvol(&self, _: &str) -> Option<Opened> {
        None
    }

    fn hold_zvol(&self, _: &str) -> Option<Opened> {
        None
    }
}

impl NfsServer for SimHost {
    fn load_shares(&self, _volumes: &[&Volume]) -> Result<(), Failure> {
        Ok(())
    }

    fn shares(&self, _volume: &Volume) -> ObservedShares {
        ObservedShares::default()
    }

    fn drop_pending_shares(&self, _volume: &Volume) {}

    fn act_on_shares(&self, act: &NfsAct) -> Result<(), Failure> {
        panic!("no filesystem volume is simulated: {act:?}")
    }
}

impl Datasets for SimHost {
    fn pool(&self, name: &str) -> Result<Option<PoolState>, Failure> {
        let world = self.world.lock().unwrap();
        Ok(world.pools.get(name).map(|(guid, health)| PoolState {
            name: name.into(),
            guid: *guid,
            health: health.clone(),
        }))
    }

    fn pools(&self) -> Result<Vec<PoolStatus>, Failure> {
        let world = self.world.lock().unwrap();
        let pools = world.pools.iter().map(|(name, (guid, health))| PoolStatus {
            name: name.clone(),
            guid: guid.to_string(),
            health: health.clone(),
            available: (100 - world.zvols.len() as u64) << 30,
            ..PoolStatus::default()
        });
        Ok(pools.collect())
    }

    fn dataset(&self, dataset: &str) -> Result<Option<Dataset>, Failure> {
        let world = self.world.lock().unwrap();
        if world.filesystems.contains(dataset) {
            return world.describe_filesystem(dataset).map(Some);
        }
        let found = world.zvols.get(dataset);
        found
            .map(|z| world.describe_dataset(dataset, z))
            .transpose()
    }

    fn deleted_zvols(&self, pool: &str) -> Result<Vec<String>, Failure> {
        let world = self.world.lock().unwrap();
        let below = world
            .zvols
            .keys()
            .filter(|z| names::pool_of(z) == pool && is_deleted(z));
        Ok(below.cloned().collect())
    }

    fn own_datasets(&self, pool: &str) -> Result<Vec<String>, Failure> {
        self.run_check();
        let world = self.world.lock().unwrap();
        let own = world
            .zvols
            .keys()
            .filter(|name| names::own_base(name).map(names::pool_of) == Some(pool));
        Ok(own.cloned().collect())
    }

    fn storage(&self, dataset: &str) -> Result<Storage, Failure> {
        *self.storage_looks.lock().unwrap() += 1;
        let world = self.world.lock().unwrap();
        let pool = dataset.split('/').next().unwrap_or_default();
        let Some((guid, health)) = world.pools.get(pool) else {
            return Ok(Storage::default());
        };
        let found = world.zvols.get(dataset);
        let storage = Storage {
            pool: Some(PoolState {
                name: pool.into(),
                guid: *guid,
                health: health.clone(),
            }),
            dataset: found
                .map(|z| world.describe_dataset(dataset, z))
                .transpose()?,
        };
        drop(world);
        if let Some(hook) = self.after_observing_storage.get() {
            hook();
        }
        Ok(storage)
    }

    fn record_ended(&self, dataset: &str, entry: String) {
        if let Some(zvol) = self.world.lock().unwrap().zvols.get_mut(dataset) {
            ended::add_to(&mut zvol.properties, &entry);
        }
    }

    fn flush_ended(&self, _deadline: Instant) {}

    fn act_on_dataset(&self, act: &DatasetAct, deadline: Instant) -> Result<(), Failure> {
        self.record(act.name().into())?;
        match act {
            DatasetAct::CreateEmpty { dataset } => {
                self.world
                    .lock()
                    .unwrap()
                    .filesystems
                    .insert(dataset.clone());
            }
            DatasetAct::Prepare { .. } => {}
            DatasetAct::LoadKey { dataset } => self.load_keys(vec![dataset.clone()], deadline)?,
            DatasetAct::Create {
                spec,
                provisioning,
                key,
            } => {
                let mut world = self.world.lock().unwrap();
                // The zvol may only exist if a power cut left it without user properties, whose names contain a colon.
                if let Some(existing) = world.zvols.get(&spec.dataset) {
                    assert!(existing.properties.keys().all(|key| !key.contains(':')));
                    if existing.content != Content::Blank {
                        return Err(Failure::permanent(
                            reason::DATASET_FOREIGN,
                            "it holds something",
                        ));
                    }
                }
                let mut pairs: Vec<_> = spec
                    .user_properties
                    .iter()
                    .map(|(k, v)| (k.as_str(), v.clone()))
                    .collect();
                pairs.extend(spec.properties.iter().map(|(k, v)| (k.as_str(), v.clone())));
                pairs.push(("volsize", spec.volsize.to_string()));
                pairs.push(("volblocksize", spec.volblocksize.to_string()));
                let record = property_name(KEY);
                pairs.extend(key.iter().map(|key| (record.as_str(), format!("{key}#1"))));
                world.keys.extend(key.clone());
                if *provisioning == Provisioning::Thick {
                    pairs.push(("refreservation", full(spec.volsize).to_string()));
                }
                world.zvol(&spec.dataset, &pairs, Content::Blank);
            }
            DatasetAct::Set {
                dataset,
                property,
                value,
                ..
            } => {
                let mut world = self.world.lock().unwrap();
                world.zvols.get_mut(dataset).unwrap().set(property, value);
            }
            DatasetAct::WaitForDevice { dataset } => {
                assert!(self.world.lock().unwrap().zvols.contains_key(dataset));
            }
            DatasetAct::Format { dataset, uuid, .. } => {
                let mut world = self.world.lock().unwrap();
                let zvol = world.zvols.get_mut(dataset).unwrap();
                match zvol.content {
                    Content::Blank => zvol.content = Content::Fresh(*uuid),
                    Content::Fresh(found) if found == *uuid => {}
                    _ => {
                        return Err(Failure::permanent(
                            reason::DATASET_FOREIGN,
                            "it holds something",
                        ));
                    }
                }
            }
            DatasetAct::RecordFormat { dataset, record } => {
                let mut world = self.world.lock().unwrap();
                let zvol = world.zvols.get_mut(dataset).unwrap();
                assert!(
                    matches!(zvol.content, Content::Fresh(_)),
                    "the format was recorded before the filesystem was created"
                );
                zvol.properties
                    .insert(property_name("format"), record.clone());
            }
            DatasetAct::ReplayJournal { .. } => {}
            DatasetAct::CreateFilesystem { .. } | DatasetAct::SetRoot { .. } => {
                panic!("no filesystem volume is simulated: {act:?}")
            }
            DatasetAct::CheckEnd { .. }
            | DatasetAct::CheckUnmounted { .. }
            | DatasetAct::CheckRoom { .. } => {}
            DatasetAct::Reserve {
                dataset, volsize, ..
            } => {
                let mut world = self.world.lock().unwrap();
                let zvol = world.zvols.get_mut(dataset).unwrap();
                zvol.set("refreservation", &full(*volsize).to_string());
            }
            DatasetAct::CheckUnused { dataset, .. }
            | DatasetAct::CheckNotUsedByHand { dataset }
            | DatasetAct::CheckImportable { dataset } => {
                let world = self.world.lock().unwrap();
                if world.held_here.contains(dataset) {
                    let message =
                        format!("{dataset} {USED_HERE}: it is mounted on this host: unmount it");
                    return Err(Failure::transient(reason::BUSY, message));
                }
            }
            DatasetAct::Destroy { dataset, guid } => {
                let mut world = self.world.lock().unwrap();
                world.assert_not_exported(dataset);
                let found = world.zvols.get(dataset);
                assert!(
                    found.is_none_or(|zvol| zvol.properties["guid"] == guid.to_string()),
                    "rule 6: attempt to destroy a different zvol"
                );
                world.destroy(dataset)?;
            }
            DatasetAct::Clone { spec, .. } => {
                self.world.lock().unwrap().make_clone(spec)?;
            }
            DatasetAct::Promote { clone, .. } => {
                self.world.lock().unwrap().promote(clone)?;
            }
            DatasetAct::Unreserve { dataset } => {
                let mut world = self.world.lock().unwrap();
                let zvol = world.zvols.get_mut(dataset).unwrap();
                zvol.properties.remove("refreservation");
            }
            DatasetAct::Rollback { snapshot } => {
                self.world.lock().unwrap().rollback(snapshot)?;
            }
            DatasetAct::KeepDeleted { from, to } | DatasetAct::Rename { from, to } => {
                let mut world = self.world.lock().unwrap();
                world.assert_not_exported(from);
                world.rename(from, to)?;
            }
        }
        Ok(())
    }
}
