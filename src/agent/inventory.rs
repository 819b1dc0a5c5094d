//! Lists the volumes of this storage host as the kernel sees them: their zvols, their exports, and the nodes that may connect. This needs
//! neither the agent nor libzfs. It opens no device, because that could hang on a suspended pool.

use std::cell::LazyCell;
use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::path::Path;

use serde::Serialize;
use zvolt_kernel::block::{self, Access};
use zvolt_kernel::nvmet::{self, ObservedNamespace, Target};
use zvolt_kernel::{SysError, mount, zfs};

use crate::agent::host::config::Roots;
use crate::agent::host::dataset::pool_of;
use crate::agent::host::real::nfs::{RUN, SHARES};
use crate::model::names::{self, Tag};
use crate::model::share::Share;
use crate::model::subsystem::Subsystem;
use crate::zvols::linked_bases;

/// One volume of this host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Volume {
    /// The volume handle; `None` for a namespace that belongs to no known volume.
    pub volume: Option<String>,
    /// Its zvol; `None` if that has neither a link from udev nor an enabled namespace.
    pub zvol: Option<Zvol>,
    /// Its exports over the network.
    pub exports: Vec<Export>,
    /// The NFS export of a filesystem volume; `None` if it is not shared with any node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shared: Option<SharedDataset>,
}

/// A dataset that is shared with nodes over NFS.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct SharedDataset {
    /// Full dataset name.
    pub dataset: String,
    /// The state of its pool in the kernel.
    pub pool_state: String,
    /// The number of nodes that may mount it.
    pub nodes: usize,
}

/// A zvol.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Zvol {
    /// Full dataset name.
    pub dataset: String,
    /// Kernel name of its device, such as `zd16`.
    pub device: String,
    /// Size in bytes.
    pub bytes: u64,
    /// Whether the device refuses writes.
    pub read_only: bool,
    /// The state of its pool in the kernel: `ONLINE`, `DEGRADED`, `SUSPENDED`, …
    pub pool_state: String,
}

/// A namespace of a volume, or the volume's own subsystem when it has no namespace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Export {
    /// Subsystem NQN.
    pub nqn: String,
    /// Whether this is a pooled subsystem, which one node uses for several volumes.
    pub pooled: bool,
    /// The namespace; `None` when the subsystem has none.
    pub namespace: Option<Namespace>,
    /// The addresses of the TCP ports to which the subsystem is linked.
    pub portals: Vec<SocketAddr>,
    /// The nodes that are allowed to connect.
    pub nodes: Vec<String>,
}

/// A namespace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Namespace {
    /// Namespace ID.
    pub nsid: u32,
    /// Kernel name of the device behind it.
    pub device: String,
    /// Whether it is enabled, so that nodes see it.
    pub enabled: bool,
    /// Whether it holds back all I/O, because its volume is moving to or from this host.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub paused: bool,
}

/// Lists the volumes of this host. A pooled namespace carries only a digest of its volume's handle. To find the volume, we compare that
/// digest with the handles found on this host and with those in `known`.
pub fn exports(roots: &Roots, proc: &Path, known: &[String]) -> Result<Vec<Volume>, nvmet::Error> {
    let mut volumes = zvols(roots, proc)?;
    add_shares(proc, &mut volumes)?;
    let handles = volumes.keys().flatten().chain(known);
    let by_tag: HashMap<Tag, String> = handles
        .map(|handle| (names::tag(handle), handle.clone()))
        .collect();
    let active = LazyCell::new(|| active_datasets(proc));
    let target = Target::at(&roots.nvmet);
    let portals: HashMap<u16, SocketAddr> = target.tcp_ports()?.into_iter().collect();
    for nqn in target.subsystems()? {
        let Some(parsed_nqn) = Subsystem::parse(&nqn) else {
            continue;
        };
        let (handle_in_nqn, pooled) = (
            parsed_nqn.handle().map(str::to_owned),
            parsed_nqn.has_many_volumes(),
        );
        let Some(subsystem) = target.observe(&nqn)? else {
            continue;
        };
        let ports = subsystem.ports.iter();
        let hosts = subsystem.allowed_hosts.iter();
        let export = Export {
            nqn,
            pooled,
            namespace: None,
            portals: ports.filter_map(|id| portals.get(id).copied()).collect(),
            // A node has two host NQNs while its key changes.
            nodes: Vec::from_iter(std::collections::BTreeSet::from_iter(
                hosts.map(|host| names::node_of(host).to_owned()),
            )),
        };
        if subsystem.namespaces.is_empty() && !pooled {
            volumes
                .entry(handle_in_nqn)
                .or_default()
                .exports
                .push(export);
            continue;
        }
        for found in subsystem.namespaces {
            let by_tag = || by_tag.get(&names::nguid_tag(&found.nguid)).cloned();
            let mut handle = handle_in_nqn.clone().or_else(by_tag);
            // udev may leave out links when a pool is imported, and the link of an imported volume can be anywhere.
            if found.enabled && volumes.get(&handle).is_none_or(|v| v.zvol.is_none()) {
                let tag = handle.as_deref().map(names::tag);
                let datasets = active.get(&tag.unwrap_or_else(|| names::nguid_tag(&found.nguid)));
                if let Some([dataset]) = datasets.map(Vec::as_slice) {
                    let pool_state = zfs::imported_state(proc, pool_of(dataset))?;
                    handle = names::handle_of_any_zvol(dataset);
                    volumes.entry(handle.clone()).or_default().zvol =
                        Zvol::read(roots, dataset.clone(), &found.device, pool_state)?;
                }
            }
            volumes.entry(handle).or_default().exports.push(Export {
                namespace: Some(Namespace::from(&found)),
                ..export.clone()
            });
        }
    }
    let named = |(volume, found)| Volume { volume, ..found };
    Ok(volumes.into_iter().map(named).collect())
}

impl Zvol {
    /// Reads the size and the access of the device; `None` if it has gone.
    fn read(
        roots: &Roots,
        dataset: String,
        device: &Path,
        pool_state: String,
    ) -> Result<Option<Self>, SysError> {
        let device = device.file_name().unwrap_or_default();
        let device = device.to_string_lossy().into_owned();
        Ok(block::extent(&roots.sys, &device)?.map(|extent| Self {
            dataset,
            device,
            bytes: extent.bytes,
            read_only: extent.access == Access::ReadOnly,
            pool_state,
        }))
    }
}

impl From<&ObservedNamespace> for Namespace {
    fn from(found: &ObservedNamespace) -> Self {
        let device = found.device.file_name().unwrap_or_default();
        Self {
            nsid: found.nsid,
            device: device.to_string_lossy().into_owned(),
            enabled: found.enabled,
            paused: found.is_paused,
        }
    }
}

impl Volume {
    /// Whether only an unused export is left of the volume: there is no zvol, no node may connect, and no namespace is enabled. An enabled
    /// namespace proves that the zvol exists, even if udev has no link to it.
    pub fn is_orphan(&self) -> bool {
        let is_enabled = |export: &Export| export.namespace.as_ref().is_some_and(|n| n.enabled);
        let is_unused = |e: &Export| !e.pooled && e.nodes.is_empty() && !is_enabled(e);
        self.zvol.is_none() && !self.exports.is_empty() && self.exports.iter().all(is_unused)
    }
}

/// Removes a volume's own subsystem with all that belongs to it, in the order that the kernel requires (rule 8).
pub fn withdraw(roots: &Roots, nqn: &str) -> Result<(), nvmet::Error> {
    Target::at(&roots.nvmet).remove_subsystem(nqn).map(drop)
}

/// Adds the filesystem volumes that are shared with nodes. The agent mounts the dataset once for each node, so we count the mounts.
fn add_shares(proc: &Path, volumes: &mut BTreeMap<Option<String>, Volume>) -> Result<(), SysError> {
    let folder = Path::new(RUN).join(SHARES);
    for mounted in mount::mounts(&proc.join("self"))? {
        let name = mounted.path.strip_prefix(&folder).ok();
        let Some(share) = name.and_then(Path::to_str).and_then(Share::parse_name) else {
            continue;
        };
        let volume = volumes.entry(Some(share.handle)).or_default();
        let pool = pool_of(&mounted.source);
        let pool_state = zfs::imported_state(proc, pool)?;
        let shared = volume.shared.get_or_insert(SharedDataset {
            dataset: mounted.source,
            pool_state,
            nodes: 0,
        });
        shared.nodes += 1;
    }
    Ok(())
}

/// The volumes whose zvols udev has linked, by handle.
fn zvols(roots: &Roots, proc: &Path) -> Result<BTreeMap<Option<String>, Volume>, SysError> {
    let names = |directory: &Path| {
        let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
        entries.filter_map(|entry| entry.file_name().into_string().ok())
    };
    let mut found = BTreeMap::new();
    let links = roots.dev.join("zvol");
    let with_bases = |pool: String| linked_bases(&roots.dev, &pool).into_iter().chain([pool]);
    for base in names(&links).flat_map(with_bases) {
        let parent = names::block_parent(&base);
        let pool_state = zfs::imported_state(proc, pool_of(&base))?;
        for handle in names(&links.join(&parent)).filter(|name| names::is_handle(name)) {
            let Ok(link) = std::fs::read_link(links.join(&parent).join(&handle)) else {
                continue; // The zvol has just gone.
            };
            let dataset = names::zvol(&base, &handle);
            let Some(zvol) = Zvol::read(roots, dataset, &link, pool_state.clone())? else {
                continue;
            };
            let volume = Volume {
                zvol: Some(zvol),
                ..Volume::default()
            };
            found.insert(Some(handle), volume);
        }
    }
    Ok(found)
}

/// The active datasets of this host, by the tag of the volume that each would be. A volume that moves between two pools has two.
fn active_datasets(proc: &Path) -> HashMap<Tag, Vec<String>> {
    let mut all = HashMap::<Tag, Vec<String>>::new();
    for dataset in zfs::active_datasets(proc) {
        if let Some(handle) = names::handle_of_any_zvol(&dataset) {
            all.entry(names::tag(&handle)).or_default().push(dataset);
        }
    }
    all
}
