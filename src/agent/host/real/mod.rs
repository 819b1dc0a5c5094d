//! Implements the storage host's traits on the real kernel, with one module for each area.

pub(crate) mod access;
mod continuity;
mod copies;
pub(crate) mod keys;
pub(crate) mod nfs;
pub(crate) mod nvme;
pub(crate) mod pools;
pub mod shutdown;
pub(crate) mod zfs;
pub(crate) mod zfs_errors;

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use tokio::sync::mpsc::UnboundedSender;
use zvolt_kernel::attr;
use zvolt_kernel::net::{self, Connection, OwnAddress};
use zvolt_kernel::zfs::{Error as ZfsError, FlushDefect, PoolEvent, Zfs};

use self::continuity::{HISTORY, PROGRESS};
use self::keys::KeyJobs;
use self::nfs::RUN;
use self::nfs::server::KernelServer;
use self::nvme::namespace_ids::NamespaceIds;
use self::nvme::target::KernelTarget;
use self::shutdown::AgentLock;
use self::zfs::ended_admissions::EndedAdmissions;
use self::zfs::failed_replays::FailedReplays;
use self::zfs::zvols;
use super::access::Access;
use super::config::{AgentConfig, Roots};
use super::dataset::pool_of;
use super::failure::Failure;
use super::locks::PoolLocks;
use super::machine::{HostEvent, HostEventSender, Machine};
use crate::agent::host::aside::ASIDE;
use crate::agent::host::properties::property_name;
use crate::model::names;
use crate::zvols::Zvols;

/// ZFS, nvmet and the block devices of this host.
#[derive(Debug)]
pub struct KernelHost {
    pub(crate) zfs: Arc<Zfs>,
    pub(crate) zvols: Arc<Zvols>,
    pub(crate) keys: Arc<KeyJobs>,
    pub(crate) access: Arc<Access>,
    pub(crate) nvme: KernelTarget,
    pub(crate) nfs: Arc<KernelServer>,
    pub(crate) sys: PathBuf,
    pub(crate) pool_addresses: BTreeMap<String, Vec<OwnAddress>>,
    pub(crate) reserves_disks: bool,
    boot_id: String,
    _shutdown_lock: Option<AgentLock>,
    namespace_ids: Arc<NamespaceIds>,
    pub(crate) ended_admissions: Arc<EndedAdmissions>,
    failed_replays: Mutex<FailedReplays>,
    host_events: Arc<HostEventSender>,
    /// The bases in which the parent datasets of zvols are known to exist, each with the GUID of its pool.
    parent_datasets: Mutex<HashMap<String, u64>>,
    /// A base is locked while its parent datasets are checked or created.
    base_locks: PoolLocks,
    /// A cache of the space that a full GiB takes in a pool, by block size. The key is the pool's GUID and size.
    costs: Mutex<HashMap<(u64, u64), BTreeMap<u64, u64>>>,
    /// For each pool with very many datasets, by its GUID: which of them are reported, and when they were chosen.
    reported_datasets: Mutex<HashMap<u64, (Vec<String>, std::time::Instant)>>,
}

/// Notifies the agent of changes to pools and their datasets.
fn forward_pool_events(
    zfs: &Zfs,
    access: Arc<Access>,
    host_events: Arc<HostEventSender>,
) -> Result<(), ZfsError> {
    zfs.on_pool_event(move |event| {
        match event {
            Ok(PoolEvent::Presence) => host_events.send(HostEvent::Pools),
            Ok(PoolEvent::State) => host_events.send(HostEvent::PoolHealth),
            Ok(PoolEvent::UserPropertySet { dataset, property, .. })
                if property == property_name(ASIDE) =>
            {
                host_events.send(HostEvent::SetAside(dataset));
            }
            Ok(PoolEvent::UserPropertySet { dataset, property, value })
                if property == property_name(PROGRESS) && dataset == names::container(pool_of(&dataset)) => {
                let (pool, count) = (pool_of(&dataset).to_owned(), value.parse().unwrap_or_default());
                host_events.send(HostEvent::Counted { pool, count });
            }
            Ok(PoolEvent::UserPropertySet { property, .. }) if property == property_name(HISTORY) => {}
            Ok(PoolEvent::History | PoolEvent::UserPropertySet { .. }) => {
                host_events.send(HostEvent::Datasets);
            }
            Ok(PoolEvent::ContentLost(dataset)) => {
                access.note_content_lost(&dataset);
                host_events.send(HostEvent::Datasets);
            }
            // This must not wait for the event loop, because nodes may be skipping flushes.
            Ok(PoolEvent::SyncRelaxed(dataset)) => {
                access.note_sync_changed(&dataset);
                host_events.send(HostEvent::SyncRelaxed(dataset));
            }
            Ok(PoolEvent::RolledBack(dataset)) => host_events.send(HostEvent::RolledBack(dataset)),
            Ok(PoolEvent::Checkpoint) => host_events.send(HostEvent::Checkpoint),
            Ok(PoolEvent::Missed) => host_events.send(HostEvent::Missed),
            Err(error) => {
                access.note_events_ended();
                tracing::warn!(
                    %error,
                    "pool events cannot be received any more: changes of pools are only seen by the periodic report, some minutes later, \
                     and nodes skip no flushes until the agent is restarted"
                );
            }
        }
        true
    })
}

impl KernelHost {
    /// Loads ZFS and subscribes to the kernel's events.
    pub fn new(config: &AgentConfig) -> Result<Self, Failure> {
        let Roots { sys, dev, .. } = &config.roots;
        // Do this first, because it waits while the shutdown script is cutting off the nodes.
        let shutdown_lock = shutdown::install();
        if config.take_over && !config.reserve_disks {
            tracing::warn!(
                "a host that freezes and resumes after a takeover can destroy the pool: add --reserve-disks on all its hosts"
            );
        }
        let boot_id = attr::read("/proc/sys/kernel/random/boot_id".as_ref());
        let host_events = Arc::new(HostEventSender::default());
        let zvols = zvols::start(sys, dev, host_events.clone())?;
        let zfs = Arc::new(Zfs::load().map_err(Failure::kernel)?);
        let access = access::start(config, zfs.clone(), host_events.clone())?;
        let nvme = KernelTarget::new(config, zvols.clone(), access.clone())?;
        forward_pool_events(&zfs, access.clone(), host_events.clone()).map_err(Failure::kernel)?;
        Ok(Self {
            boot_id: boot_id?,
            _shutdown_lock: shutdown_lock,
            namespace_ids: NamespaceIds::new(zfs.clone()),
            ended_admissions: EndedAdmissions::new(zfs.clone()),
            failed_replays: Mutex::default(),
            zvols,
            zfs,
            keys: KeyJobs::start(config.keys.clone()),
            access,
            nvme,
            sys: sys.clone(),
            pool_addresses: config.pool_addresses.clone(),
            reserves_disks: config.reserve_disks,
            nfs: KernelServer::new(
                Path::new("/proc"),
                Path::new(RUN),
                config.into(),
                host_events.clone(),
            ),
            host_events,
            parent_datasets: Mutex::default(),
            base_locks: PoolLocks::default(),
            costs: Mutex::default(),
            reported_datasets: Mutex::default(),
        })
    }
}

impl Machine for KernelHost {
    fn send_events_to(&self, receiver: UnboundedSender<HostEvent>) {
        self.host_events.send_to(receiver);
    }

    fn boot_id(&self) -> String {
        self.boot_id.clone()
    }

    fn flush_defect(&self) -> Option<FlushDefect> {
        FlushDefect::find(&self.sys)
    }

    fn connections(&self, ports: &[u16]) -> Result<Vec<Connection>, Failure> {
        Ok(net::connections(ports)?)
    }
}
