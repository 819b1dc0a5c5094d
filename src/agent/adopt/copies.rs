//! Finds the datasets of this host that are copies of volumes, and are not served.

use zvolt_kernel::zfs::Zfs;

use super::{BackingDataset, imported_pools, inspect, site};
use crate::agent::host::copy_record::{CopyRecord, Role};
use crate::agent::host::dataset::Dataset;
use crate::agent::host::failure::Failure;
use crate::agent::host::real::zfs::bases::Bases;
use crate::agent::volumes::plan::preconditions;
use crate::model::names;

/// A copy of a volume that is served elsewhere.
#[derive(Debug)]
pub struct FoundCopy {
    /// The GUID of its pool, in decimal.
    pub pool_guid: String,
    /// What it records about the volume.
    pub record: CopyRecord,
    /// The dataset. Its Volume names no host.
    pub backing: BackingDataset,
}

impl FoundCopy {
    /// The handle of the volume.
    pub fn handle(&self) -> &str {
        self.backing.dataset.rsplit('/').next().unwrap_or_default()
    }
}

/// Lists the copies in all pools, and what could not be read. A broken pool must not hide the replicas in another one. Blocks.
pub fn find_copies() -> (Vec<FoundCopy>, Vec<Failure>) {
    let (mut copies, mut failures) = (Vec::new(), Vec::new());
    match Zfs::load()
        .map_err(Failure::kernel)
        .and_then(|zfs| Ok((imported_pools(&zfs)?, zfs)))
    {
        Ok((pools, zfs)) => failures.extend(
            pools
                .iter()
                .filter_map(|pool| add_copies(&zfs, pool, &mut copies).err()),
        ),
        Err(failure) => failures.push(failure),
    }
    (copies, failures)
}

fn add_copies(zfs: &Zfs, name: &str, copies: &mut Vec<FoundCopy>) -> Result<(), Failure> {
    let (state, site) = (
        zfs.pool_state(name).map_err(Failure::kernel)?,
        site("", None),
    );
    let pool = preconditions::usable(name, None, state.as_ref(), &site)?;
    let mut outcome = Ok(());
    for base in Bases::find(zfs, name).in_use {
        for parent in [
            names::replica_parent(&base),
            names::block_parent(&base),
            names::filesystem_parent(&base),
        ] {
            for dataset in zfs.children(&parent).map_err(Failure::kernel)? {
                match inspect(zfs, pool, &site, dataset) {
                    Ok(backing) if backing.is_set_aside => {}
                    Ok(backing) => copies.extend(backing.copy.clone().map(|record| FoundCopy {
                        pool_guid: pool.guid.to_string(),
                        record,
                        backing,
                    })),
                    Err(failure) => outcome = Err(failure),
                }
            }
        }
    }
    outcome
}

/// Whether the dataset is where copies are received.
pub(super) fn is_among_replicas(name: &str) -> bool {
    names::is_below(name, &names::replica_parent(names::base_of(name)))
}

/// The record of a dataset that must not be served. A first copy has none until it is complete.
pub(super) fn record_unless_served(name: &str, dataset: &Dataset) -> Option<CopyRecord> {
    let record = CopyRecord::of(dataset).filter(|record| record.role != Role::Served);
    record.or_else(|| {
        is_among_replicas(name).then(|| CopyRecord {
            role: Role::Replica,
            ..CopyRecord::default()
        })
    })
}

impl BackingDataset {
    /// Says that the dataset is only a copy, and where to find the volume; `None` if it is the volume.
    pub fn why_not_served(&self) -> Option<String> {
        let source = self
            .copy
            .as_ref()?
            .source
            .as_ref()
            .map_or("another pool".to_owned(), ToString::to_string);
        Some(format!(
            "it is only a copy of the volume in {source}; if that is lost, see zvolt volume failover"
        ))
    }
}
