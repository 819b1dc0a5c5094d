//! The node side of the driver: it attaches volumes, mounts them and publishes them to pods, and undoes all of that.
//!
//! Each call observes the kernel, plans, and runs the plan's steps. There are no state files: after a
//! crash the next call observes again and plans what is left. The node never formats (rule 1).
//!
//! The calls:
//!
//! - `calls/`: what surrounds each call of an orchestrator, such as the wait for the node's admission.
//! - `attach/`: stage and publish, with one directory each for NVMe, local zvols and NFS.
//! - `detach/`: unpublish and unstage. These have no publish context, and undo whatever they find.
//! - `expand/`: grows a filesystem to the size of its device.
//! - `write_back.rs` and `release.rs`: what direct attach adds to unpublish and unstage.
//! - `inspect/`: everything that only reads, such as health, usage and the list of volumes, and the search for orphans.
//!
//! What they build on:
//!
//! - `observe/`: what is at a path, where a volume's device is, and where it is mounted.
//! - `devices/`: an index of NVMe devices, kept current by uevents, and the layers of raw volumes.
//! - `paths/`: resolves the paths of a call, and mounts on them.
//! - `io/`: the limits and the flushes of published volumes, which are set in the background.
//! - `trim/`: gives the space of deleted files back to the pools.
//! - `link/`: the connections to controllers and agents.
//! - `logins.rs`: the keys that storage hosts have given to this node.
//! - `relocations.rs`: where this node's volumes have moved or failed over to.
//! - `kubelet.rs`: the layout of kubelet's directories.
//!
//! `pod_wait/` breaks down how long a pod waited for a volume. `tests/` contains the tests of all plans.

mod attach;
pub mod calls;
mod config;
#[cfg(test)]
pub(crate) mod decisions;
mod detach;
mod devices;
mod error;
mod expand;
mod inspect;
pub(crate) mod io;
pub mod kubelet;
pub mod link;
mod logins;
mod observe;
mod paths;
pub mod pod_wait;
mod release;
pub(crate) mod relocations;
mod request;
#[cfg(test)]
mod tests;
pub mod trim;
mod write_back;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use zvolt_kernel::nvme::HostIdentity;

pub use crate::model::error::{Error, ErrorKind};
use crate::model::names;
use crate::ops::locks::Locks;
use crate::ops::turns::Turns;
use crate::ops::{Journal, Timeline};

pub use attach::nvme::metrics::Controllers;
pub use config::NodeConfig;
pub(crate) use devices::layer;
pub use devices::udev::RULES_DIR;

pub use inspect::faults::FaultMetrics;
pub use inspect::stats::Stats;
pub use inspect::{health, holders, orphans, survey};
pub use logins::{AgentRequest, KeyRequest, Logins, PoolLogin};
pub use paths::KubeletDir;
pub(crate) use release::AWAITS_UNPUBLISH;
pub use release::StagingMount;
pub use request::{ExpandRequest, PublishRequest, StageRequest};
pub use zvolt_kernel::preflight::{KUBELET_DIR, Roots};

use attach::nvme::gates::Gates;
use attach::nvme::pins::Pins;
use devices::{Devices, udev};
use observe::Observer;
use paths::PathResolver;

/// The node side of the driver on one machine.
#[derive(Debug)]
pub struct Node {
    config: NodeConfig,
    host: HostIdentity,
    paths: PathResolver,
    devices: Arc<Devices>,
    disk_settings: Arc<io::DiskSettings>,
    trims: trim::Trims,
    logins: Logins,
    relocations: relocations::Relocations,
    gates: Gates,
    pins: Pins,
    /// Volumes with a `statfs` that has not returned yet.
    usage_queries: Locks,
    /// Devices with a flush that has not returned yet.
    flushes: Locks,
    /// Volumes with a search for their users that has not returned yet.
    user_searches: Locks,
    recent_filesystems: detach::RecentFilesystems,
    abandoned: detach::Abandoned,
    write_backs: write_back::WriteBacks,
    /// The portals that are used for multipath. Each is added as a path to the connected subsystems that it lists.
    path_portals: Mutex<BTreeSet<SocketAddr>>,
    probes: inspect::faults::Probes,
    /// Serializes the creation of NFS clients.
    new_clients: Turns,
    journal: Journal,
}

impl Node {
    /// Opens the kubelet directory and starts to follow the kernel's device events.
    pub fn start(config: NodeConfig, journal: Journal) -> Result<Arc<Self>, Error> {
        let nqn = names::host_nqn(&config.node_id);
        let host = HostIdentity {
            id: names::host_id(&nqn),
            nqn,
            credentials: None,
        };
        let paths = PathResolver::open(&config.kubelet_dir)?;
        if let Some(dir) = &config.udev_rules
            && let Err(error) = udev::install_rules(dir)
        {
            tracing::warn!(%error, "the udev rule could not be written: udevd probes every namespace, and stages take longer");
        }
        let devices = Devices::start(&config.roots, &host.nqn)?;
        Ok(Arc::new(Self {
            disk_settings: io::DiskSettings::new(
                config.roots.clone(),
                devices.clone(),
                journal.clone(),
            ),
            trims: Default::default(),
            logins: Logins::default(),
            relocations: Default::default(),
            gates: Gates::default(),
            pins: Pins::default(),
            config,
            host,
            paths,
            devices,
            usage_queries: Locks::default(),
            flushes: Locks::default(),
            user_searches: Locks::default(),
            recent_filesystems: Default::default(),
            abandoned: Default::default(),
            write_backs: Default::default(),
            path_portals: Mutex::default(),
            probes: Default::default(),
            new_clients: Turns::default(),
            journal,
        }))
    }

    /// Starts a node for a single run of a command-line tool. It sees the volumes of the driver with this node ID, for paths
    /// below `base`, and writes no udev rules.
    pub fn for_command(node_id: &str, base: &Path, journal: Journal) -> Result<Arc<Self>, Error> {
        Self::start(NodeConfig::for_command(node_id, base), journal)
    }

    /// The CSI node ID.
    pub fn id(&self) -> &str {
        &self.config.node_id
    }

    /// Where `/sys`, `/dev` and `/proc` are.
    pub fn roots(&self) -> &Roots {
        &self.config.roots
    }

    /// The local address and the interface of connections to storage hosts, if they are set.
    pub fn source(&self) -> (Option<IpAddr>, Option<&str>) {
        (self.config.host_traddr, self.config.host_iface.as_deref())
    }

    /// The limits and the flushes of this node's volumes.
    pub(crate) fn disk_settings(&self) -> &Arc<io::DiskSettings> {
        &self.disk_settings
    }

    fn observer(&self) -> Observer<'_> {
        Observer {
            sys: &self.config.roots.sys,
            dev: &self.config.roots.dev,
            proc: &self.config.roots.proc,
            devices: &self.devices,
        }
    }

    /// Runs one call, and records its timeline in the journal.
    fn run_operation<T>(
        &self,
        name: &'static str,
        volume: &str,
        deadline: Instant,
        work: impl FnOnce(&mut Timeline) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let mut timeline = Timeline::start(name, volume, Some(&self.journal));
        let outcome = if Instant::now() < deadline {
            work(&mut timeline)
        } else {
            Err(Error::deadline_exceeded(
                "the deadline passed before the work began",
            ))
        };
        timeline.finish(outcome.as_ref().map(drop).map_err(ToString::to_string));
        outcome
    }
}
