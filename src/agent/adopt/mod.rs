//! Rebuilds lost Volume and Snapshot objects from the datasets of a pool. The agent records everything that a Volume needs in the user
//! properties of its dataset. Only [`make_received_properties_local`] and [`claim_pools`] write to ZFS.

mod copies;
mod received;
mod recorded;
mod snapshots;
#[cfg(test)]
mod tests;
pub mod trash;

use std::collections::{BTreeMap, BTreeSet};

use zvolt_kernel::mount;
use zvolt_kernel::nvmet::Target;
use zvolt_kernel::zfs::{self, PoolState, Properties, Zfs};

use crate::agent::host::aside::{ASIDE, is_set_aside};
use crate::agent::host::claim;
use crate::agent::host::config::Roots;
use crate::agent::host::copy_record::COPY;
use crate::agent::host::dataset::{Dataset, Format, is_deleted, volume_parents};
use crate::agent::host::failure::Failure;
use crate::agent::host::key_record::reference_in;
use crate::agent::host::properties::{KEY, property_name};
use crate::agent::host::real::nfs;
use crate::agent::host::real::zfs::bases::Bases;
use crate::agent::host::site::Site;
use crate::agent::host::snapshots::{Owner, owner};
use crate::agent::volumes::existing;
use crate::agent::volumes::plan::{preconditions, sharing};
use crate::model::authentication;
use crate::model::names;
use crate::model::parameters::vol_block_size;
use crate::model::volume::{
    Admission, AttachMode, Claim, FsType, Volume, VolumeMode, VolumeSpec, VolumeStatus,
};

pub use self::copies::{FoundCopy, find_copies};
pub use self::received::make_received_properties_local;
pub use self::snapshots::{FoundSnapshot, snapshots};
pub use crate::agent::host::copy_record::{CopyRecord, Role};

/// A dataset in a container of zvolt's, and the Volume that it was made for.
#[derive(Debug)]
pub struct BackingDataset {
    /// Full dataset name.
    pub dataset: String,
    /// The dataset's GUID. A dataset that was received from another pool has a GUID of its own.
    pub guid: u64,
    /// The transaction group in which it was created.
    pub createtxg: u64,
    /// Its snapshots, oldest first, without those that were only taken to be sent.
    pub snapshots: Vec<zfs::Snapshot>,
    /// The Volume's uid that was written at the dataset's creation.
    pub uid: Option<String>,
    /// The properties that came with it from another pool (`zfs receive`). The agent ignores received properties
    /// until [`make_received_properties_local`] is called.
    pub received: Properties,
    /// The Volume as the agent of this host would serve it, or why it cannot be rebuilt.
    pub volume: Result<Volume, String>,
    /// Notes for the user: which settings of the Volume were not recorded on the dataset, and what was assumed instead.
    pub notes: Vec<String>,
    /// Its record, if it is a copy that is not served. Only a failover may make it the volume.
    pub copy: Option<CopyRecord>,
    /// Whether it is in the trash.
    pub is_set_aside: bool,
}

impl BackingDataset {
    /// A dataset that cannot be adopted where it is.
    fn refused(dataset: String, why: String) -> Self {
        Self {
            dataset,
            guid: 0,
            createtxg: 0,
            snapshots: Vec::new(),
            uid: None,
            received: Properties::new(),
            volume: Err(why),
            notes: Vec::new(),
            copy: None,
            is_set_aside: false,
        }
    }

    /// Whether its volume was deleted, and it is only kept for its snapshots, or it is in the trash.
    pub fn is_deleted(&self) -> bool {
        is_deleted(&self.dataset) || self.is_set_aside
    }
}

/// Lists the datasets of the volumes in `pools`, or in all imported pools if `pools` is empty. Those of deleted volumes, which are only kept
/// for their snapshots, come last. The rebuilt Volumes belong to the agent of `node`, in `network_domain`. Blocks.
pub fn find_volume_datasets(
    node: &str,
    network_domain: Option<&str>,
    pools: &[String],
) -> Result<Vec<BackingDataset>, Failure> {
    let (zfs, site) = (
        Zfs::load().map_err(Failure::kernel)?,
        site(node, network_domain),
    );
    let names = match pools {
        [] => imported_pools(&zfs)?,
        named => named.to_vec(),
    };
    let mut all = Vec::new();
    for name in names {
        let state = zfs.pool_state(&name).map_err(Failure::kernel)?;
        let pool = preconditions::usable(&name, None, state.as_ref(), &site)?;
        let mut bases = Bases::find(&zfs, &name);
        bases.in_use.sort();
        let replicas = bases.in_use.iter().map(|base| names::replica_parent(base));
        for parent in bases
            .in_use
            .iter()
            .flat_map(|base| volume_parents(base))
            .chain(replicas)
        {
            let mut datasets = zfs.children(&parent).map_err(Failure::kernel)?;
            datasets.sort();
            for dataset in datasets {
                all.push(inspect(&zfs, pool, &site, dataset)?);
            }
        }
        for (container, dataset) in bases.renamed_volumes(&zfs).map_err(Failure::kernel)? {
            let base = container.rsplit_once('/').map_or("", |(base, _)| base);
            let why = format!(
                "its pool or a dataset above it was renamed: rename that back, or, if its Volume object is lost, run zfs rename \
                 {container} {}",
                names::container(base)
            );
            all.push(BackingDataset::refused(dataset, why));
        }
        for (dataset, error) in bases.unreadable {
            let why = format!("it is not known whether there are volumes below it: {error}");
            all.push(BackingDataset::refused(dataset, why));
        }
    }
    all.sort_by_key(BackingDataset::is_deleted);
    Ok(all)
}

/// Finds the dataset of the volume with this handle; `None` if it is in no pool of this host. An unreadable pool is an error only if the
/// dataset is not found in another pool. If the host has only a copy, that is returned without a Volume. Blocks.
pub fn find(node: &str, handle: &str) -> Result<Option<BackingDataset>, Failure> {
    let zfs = Zfs::load().map_err(Failure::kernel)?;
    let site = site(node, None);
    let (mut failed, mut copy) = (None, None);
    for name in imported_pools(&zfs)? {
        match find_in_pool(&zfs, &site, &name, handle) {
            Ok(None) => {}
            Ok(Some(found)) => match found.why_not_served() {
                Some(why) => {
                    copy = Some(BackingDataset {
                        volume: Err(why),
                        ..found
                    })
                }
                None => return Ok(Some(found)),
            },
            Err(failure) => failed = Some(failure),
        }
    }
    failed.map_or(Ok(copy), Err)
}

fn find_in_pool(
    zfs: &Zfs,
    site: &Site,
    name: &str,
    handle: &str,
) -> Result<Option<BackingDataset>, Failure> {
    let state = zfs.pool_state(name).map_err(Failure::kernel)?;
    let pool = preconditions::usable(name, None, state.as_ref(), site)?;
    let mut copy = None;
    for base in Bases::find(zfs, name).in_use {
        let replica = format!("{}/{handle}", names::replica_parent(&base));
        for dataset in [
            names::zvol(&base, handle),
            names::filesystem(&base, handle),
            replica,
        ] {
            if zfs.exists(&dataset).map_err(Failure::kernel)? {
                let found = inspect(zfs, pool, site, dataset)?;
                if found.is_set_aside {
                    continue;
                }
                if found.copy.is_none() {
                    return Ok(Some(found));
                }
                copy = Some(found);
            }
        }
    }
    Ok(copy)
}

/// Finds the pools of these datasets that belong to another cluster. Maps each pool to the host that claimed it, and when. Blocks.
pub fn foreign_pools(
    datasets: &[BackingDataset],
    store: &str,
) -> Result<BTreeMap<String, String>, Failure> {
    let zfs = Zfs::load().map_err(Failure::kernel)?;
    let mut foreign = BTreeMap::new();
    for pool in pools_of(datasets) {
        if let Some(claim) = claim::foreign_claim(&zfs, store, &pool)? {
            foreign.insert(pool, format!("{} since {}", claim.node, claim.since));
        }
    }
    Ok(foreign)
}

/// The GUIDs of `pools`, or of all imported pools if `pools` is empty. Blocks.
pub fn pool_guids(pools: &[String]) -> Result<Vec<u64>, Failure> {
    let zfs = Zfs::load().map_err(Failure::kernel)?;
    let mut guids = Vec::new();
    for name in imported_pools(&zfs)? {
        if pools.is_empty() || pools.contains(&name) {
            guids.extend(
                zfs.pool_state(&name)
                    .map_err(Failure::kernel)?
                    .map(|pool| pool.guid),
            );
        }
    }
    Ok(guids)
}

/// Claims the pools of these datasets for this store and this host. Blocks.
pub fn claim_pools(datasets: &[BackingDataset], store: &str, node: &str) -> Result<(), Failure> {
    let zfs = Zfs::load().map_err(Failure::kernel)?;
    for pool in pools_of(datasets) {
        claim::take(&zfs, (store, node), &pool)?;
    }
    Ok(())
}

fn pools_of(datasets: &[BackingDataset]) -> BTreeSet<String> {
    let pools = datasets.iter().filter_map(|d| d.dataset.split('/').next());
    pools.map(str::to_owned).collect()
}

/// Whether this host exports the dataset for all of these admissions; an error if that cannot be determined. The kernel keeps an exported
/// dataset open, so `true` proves that there was no `zpool export` since the agent admitted the nodes. Blocks.
pub fn is_served(dataset: &str, admissions: &[Admission]) -> Result<bool, String> {
    let target = Target::at(Roots::default().nvmet);
    let mounts = mount::mounts("/proc/self".as_ref()).map_err(|error| error.to_string())?;
    for admission in admissions {
        let admission = match admission {
            Admission::Namespace(admission) => admission,
            Admission::Share(admission) => {
                // A filesystem volume is exported if its dataset is mounted at the share's path.
                let path = nfs::path_of(&admission.share);
                if !mounts.iter().any(|m| m.path == path && m.source == dataset) {
                    return Ok(false);
                }
                continue;
            }
        };
        let found = target.observe_one(&admission.target_nqn, admission.nsid);
        let found = found.map_err(|error| error.to_string())?;
        let mut namespaces = found.into_iter().flat_map(|s| s.namespaces);
        let Some(namespace) = namespaces.find(|n| n.enabled) else {
            return Ok(false);
        };
        let zvol = crate::zvols::open(&namespace.device).map_err(|error| error.to_string())?;
        if zvol.dataset != dataset {
            return Ok(false);
        }
    }
    Ok(true)
}

pub(crate) fn site(node: &str, network_domain: Option<&str>) -> Site {
    Site {
        node: node.to_owned(),
        network_domain: network_domain.map(str::to_owned),
        has_node_secrets: true,
        hears_drivers: true,
        ..Site::default()
    }
}

fn imported_pools(zfs: &Zfs) -> Result<Vec<String>, Failure> {
    let pools = zfs.pools().map_err(Failure::kernel)?;
    Ok(pools.into_iter().map(|pool| pool.name).collect())
}

/// Reads a dataset and its snapshots, and rebuilds its Volume.
fn inspect(
    zfs: &Zfs,
    pool: &PoolState,
    site: &Site,
    name: String,
) -> Result<BackingDataset, Failure> {
    let mut found = zfs.properties_and_sources(&name).map_err(Failure::kernel)?;
    let mut received = Properties::new();
    // A dataset without a handle may be a replica, whose record is in the properties that came with `zfs receive`.
    if !found.properties.contains_key(&property_name("handle")) {
        received = received::of_dataset(zfs, &name).map_err(Failure::kernel)?;
        found.properties.extend(received.clone());
        // A backup of a replica must not be offered for a failover before it is adopted.
        let settings = received.clone().into_iter();
        found
            .own
            .extend(settings.filter(|(key, _)| *key != property_name(COPY)));
    }
    let snapshots = zfs.snapshots(&name).map_err(Failure::kernel)?;
    let mut snapshots: Vec<_> = snapshots.into_iter().map(|s| s.snapshot).collect();
    let is_replica = !received.is_empty();
    for snapshot in snapshots.iter_mut().filter(|_| is_replica) {
        let received = zfs.received_snapshot_properties(&snapshot.name);
        snapshot
            .user_properties
            .extend(received.map_err(Failure::kernel)?);
    }
    let dataset = Dataset::from_properties(&name, &found.properties, found.own, |size, block| {
        let full = zfs.reservation_for(&pool.name, size, block);
        full.map_err(Failure::kernel)
    })?;
    snapshots.retain(|snapshot| owner(snapshot) != Owner::Copy);
    let copy = copies::record_unless_served(&name, &dataset);
    let former = former_name(&name, &dataset);
    let (volume, notes) = match rebuild_volume(pool, site, &former, &dataset, &found.properties) {
        Ok((mut volume, mut notes)) => {
            if is_replica {
                notes.extend(recorded::retain_replica(&mut volume.spec));
            }
            (Ok(volume), notes)
        }
        Err(_) if copy.is_some() && dataset.handle.is_none() => {
            (Err("its first copy is not complete".to_owned()), Vec::new())
        }
        Err(why) => (Err(why), Vec::new()),
    };
    let createtxg = found.properties.get("createtxg");
    Ok(BackingDataset {
        dataset: name,
        is_set_aside: found.properties.contains_key(&property_name(ASIDE)),
        guid: dataset.guid,
        createtxg: createtxg.and_then(|txg| txg.parse().ok()).unwrap_or(0),
        snapshots,
        uid: dataset.uid,
        received,
        volume,
        notes,
        copy,
    })
}

/// The name that the dataset has as a volume. It has another one as a replica, and when it is only kept for its snapshots.
fn former_name(name: &str, dataset: &Dataset) -> String {
    match &dataset.handle {
        Some(handle)
            if is_deleted(name) || is_set_aside(dataset) || copies::is_among_replicas(name) =>
        {
            dataset.volume_type().dataset(names::base_of(name), handle)
        }
        _ => name.to_owned(),
    }
}

/// Rebuilds the Volume of a dataset. It is marked as having been Ready, so that the agent recognises the dataset by its
/// identity, and neither creates nor formats it again (rules 1 and 2). The notes say what had to be assumed.
pub(crate) fn rebuild_volume(
    pool: &PoolState,
    site: &Site,
    name: &str,
    dataset: &Dataset,
    properties: &Properties,
) -> Result<(Volume, Vec<String>), String> {
    let ours = |key: &str| properties.get(&property_name(key)).map(String::as_str);
    let handle = name.rsplit('/').next().unwrap_or_default();
    let is_filesystem = names::is_filesystem(name);
    match dataset.handle.as_deref() {
        Some(written) if written == handle => {}
        Some(written) => {
            return Err(format!(
                "it was made as {written:?}: rename it back if that is what it is"
            ));
        }
        None => return Err("it has no handle property: zvolt has not made it".into()),
    }
    let vol_name = ours("name").unwrap_or(handle);
    if names::handle_of(vol_name) != handle {
        return Err(format!(
            "its properties do not fit together: {} is {vol_name:?}",
            property_name("name")
        ));
    }
    if dataset.volsize.is_none() != is_filesystem {
        return Err("it is of the other type: a zvol among filesystems, or the reverse".into());
    }
    let Some(capacity) = dataset.size() else {
        return Err("it has no refquota, which is the volume's size".into());
    };
    let record_size = dataset.own.get("recordsize").and_then(|n| n.parse().ok());
    let (volume_mode, fs_type, filesystem_uuid) = match &dataset.format {
        Format::Made(kind, uuid) => (VolumeMode::Filesystem, *kind, Some(*uuid)),
        Format::Raw => (VolumeMode::Block, FsType::default(), None),
        Format::Pending => {
            return Err("its filesystem was never finished: nobody has ever had it".into());
        }
        Format::Dataset if is_filesystem => (VolumeMode::Filesystem, FsType::default(), None),
        Format::Dataset => return Err("it is recorded as a filesystem of ZFS".into()),
        Format::Absent => {
            return Err("it has no format property: what is on it is not known".into());
        }
        Format::Unknown(text) => {
            return Err(format!(
                "its format property is {text:?}, which this version does not know"
            ));
        }
    };
    let claim = ours("claim").and_then(|claim| claim.split_once('/'));
    let mut volume = existing::volume(handle, pool, dataset, site);
    volume.spec = VolumeSpec {
        fs_type,
        vol_block_size: dataset
            .volblocksize
            .or(record_size)
            .map_or(String::new(), vol_block_size),
        volume_mode,
        encryption_key_ref: ours(KEY).map(|key| reference_in(key).to_owned()),
        // Older versions did not write this property, and supported only per-volume attach.
        attach: match ours("attach") {
            None => AttachMode::PerVolume,
            Some(text) => AttachMode::parse(text).ok_or_else(|| {
                format!("its attach property is {text:?}, which this version does not know")
            })?,
        },
        authentication: match ours("authentication") {
            None => None,
            Some(text) => Some(authentication::Method::parse(text).ok_or_else(|| {
                format!("its authentication property is {text:?}, which this version does not know")
            })?),
        },
        vol_name: vol_name.to_owned(),
        claim: claim.map(|(namespace, name)| Claim {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        }),
        ..volume.spec
    };
    if let Some(base) = names::own_base(name) {
        volume.spec.set_base(base);
    }
    if is_filesystem {
        sharing::read(properties, &mut volume.spec)?;
    }
    let notes = recorded::complete(&mut volume.spec, properties);
    let identity = volume.identity(pool.guid, dataset.guid);
    volume.status = VolumeStatus {
        device_guid: Some(identity.nguid_hex()),
        device_uuid: Some(identity.namespace_uuid),
        actual_capacity: Some(capacity),
        pool_guid: Some(pool.guid.to_string()),
        filesystem_uuid,
        was_ready: true,
        ..VolumeStatus::default()
    };
    Ok((volume, notes))
}
