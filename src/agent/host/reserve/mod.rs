//! The space that zvolt keeps back, so that a full pool cannot keep itself full.
//!
//! In a full pool, ZFS still sets properties, renames and destroys. It refuses new datasets, snapshots, bookmarks and writes. So zvolt's own
//! datasets are created ahead of time, and an empty one holds a reservation, the *working reserve*, which [`loans`] gives up for the rest.

pub(crate) mod loans;

use super::dataset::{Dataset, volume_parents};
use super::failure::Failure;
use super::keys::notes_dataset;
use super::space::Space;
use super::zfs::{DatasetAct, Datasets};
use crate::model::names;
use crate::ops::clock;

const MIB: u64 = 1 << 20;

/// The user property of a reserve with the bytes that it held before a loan. It is set only while the loan lasts.
const LENT: &str = "lent";

/// What the dataset with the keys of nodes reserves, in bytes. ZFS counts each block that is not yet on disk 24 times.
pub(crate) const ROOM_FOR_KEYS: u64 = 64 * MIB;

/// The dataset that holds the working reserve of a base.
pub(crate) fn dataset_of(base: &str) -> String {
    format!("{}/reserve", names::container(base))
}

/// The size of the working reserve in a pool or quota of `total` bytes. It grows with the pool, because the last writes can take a pool
/// beyond its limit by 1/768 of its size.
pub(crate) fn size_for(total: u64) -> u64 {
    if total < 512 * MIB {
        return 0;
    }
    let bytes = (total / 256).clamp(128 * MIB, 8192 * MIB);
    bytes.min(total / 16) / MIB * MIB
}

/// The bytes that copies leave free for the served volumes of a base with this space.
pub(crate) fn margin(space: &Space) -> u64 {
    (space.used.saturating_add(space.available) / 32).clamp(8 * MIB, 16384 * MIB)
}

/// The bytes below a base that only seem free, because a working reserve has lent them.
pub(crate) fn lent_bytes(host: &impl Datasets, base: &str) -> Result<u64, Failure> {
    let reserves = reserves_of(host, base)?;
    let owed = |it: &Reservation| Some(it.before_loan()?.saturating_sub(it.held()));
    Ok(reserves
        .iter()
        .filter_map(owed)
        .fold(0, u64::saturating_add))
}

/// The size of the working reserve of a base.
pub(crate) fn size_in(host: &impl Datasets, base: &str) -> Result<u64, Failure> {
    limit_of(host, &names::container(base)).map(size_for)
}

/// The empty datasets that a base needs once it is full, if its working reserve has this size.
pub(crate) fn needed_datasets(base: &str, size: u64) -> Vec<String> {
    let mut needed = Vec::from(volume_parents(base));
    needed.push(names::replica_parent(base));
    needed.extend((!base.contains('/')).then(|| notes_dataset(base)));
    needed.extend((size > 0).then(|| dataset_of(base)));
    needed
}

/// Creates what a base needs once it is full, and raises its reservations as far as there is room. Its container must exist. Blocks.
pub(crate) fn prepare(host: &impl Datasets, base: &str) -> Result<(), Failure> {
    let is_pool = !base.contains('/');
    let size = size_in(host, base)?;
    for dataset in needed_datasets(base, size) {
        if host.dataset(&dataset)?.is_none() {
            host.act_on_dataset(&DatasetAct::CreateEmpty { dataset }, clock::now())?;
        }
    }
    if is_pool && size > 0 {
        raise(host, super::access::dataset_of(base), ROOM_FOR_KEYS)?;
    }
    raise(host, dataset_of(base), size)
}

/// The bytes that all datasets of a pool can have together.
pub(crate) fn pool_size(host: &impl Datasets, pool: &str) -> Result<u64, Failure> {
    let mut space = host.dataset(pool)?.map(|it| it.space).unwrap_or_default();
    // A `refquota` lowers the `available` of its own dataset, but does not limit those below it.
    if space.refquota.is_some()
        && let Some(below) = host.dataset(&names::container(pool))?
    {
        space.available = below.space.available;
    }
    Ok(space.used.saturating_add(space.available))
}

/// The bytes that one of zvolt's datasets can have at most: the smallest quota above it, or the size of the pool if that is its base. It is
/// 0 in another base without a quota, which needs no reserve of its own.
pub(crate) fn limit_of(host: &impl Datasets, dataset: &str) -> Result<u64, Failure> {
    let mut limits = Vec::new();
    for name in names::ancestors(dataset) {
        if name.contains('/') {
            limits.extend(host.dataset(name)?.and_then(|it| it.space.quota));
        } else if name == names::base_of(dataset) {
            limits.push(pool_size(host, name)?);
        }
    }
    Ok(limits.into_iter().min().unwrap_or(0))
}

/// Raises a reservation towards `size`. As much again stays free, so this never fills a pool.
fn raise(host: &impl Datasets, name: String, size: u64) -> Result<(), Failure> {
    let Some(found) = Reservation::read(host, name)? else {
        return Ok(());
    };
    let possible = size.min(found.held() + found.free().saturating_sub(size));
    // The size of a pool wavers, and each change is a write.
    match found.before_loan().is_none() && possible > found.held() + size / 8 {
        true => found.hold(host, possible),
        false => Ok(()),
    }
}

/// The reserve of the pool, and then that of the base, as far as they exist.
fn reserves_of(host: &impl Datasets, base: &str) -> Result<Vec<Reservation>, Failure> {
    let mut all = vec![dataset_of(names::pool_of(base)), dataset_of(base)];
    all.dedup();
    let read = |name| Reservation::read(host, name).transpose();
    all.into_iter().filter_map(read).collect()
}

/// A dataset with a `refreservation`, as it was when it was read.
struct Reservation {
    name: String,
    found: Dataset,
}

impl Reservation {
    fn read(host: &impl Datasets, name: String) -> Result<Option<Self>, Failure> {
        Ok(host.dataset(&name)?.map(|found| Self { name, found }))
    }

    fn held(&self) -> u64 {
        self.found.space.refreservation
    }

    fn free(&self) -> u64 {
        self.found.space.unreserved()
    }

    fn before_loan(&self) -> Option<u64> {
        self.found.property(LENT)?.parse().ok()
    }

    fn hold(&self, host: &impl Datasets, bytes: u64) -> Result<(), Failure> {
        self.set(host, "refreservation", &bytes.to_string())
    }

    fn set(&self, host: &impl Datasets, property: &str, value: &str) -> Result<(), Failure> {
        let act = DatasetAct::Set {
            dataset: self.name.clone(),
            guid: self.found.guid,
            property: property.to_owned(),
            value: value.to_owned(),
        };
        host.act_on_dataset(&act, clock::now())
    }
}
