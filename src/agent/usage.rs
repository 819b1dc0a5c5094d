//! Finds out what holds the space of a pool. It reads every dataset, so it runs only for a command.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::Serialize;
use zvolt_kernel::zfs::{self, DatasetProperties, SnapshotAndClones, Zfs};

use crate::agent::host::dataset::{Dataset, is_deleted};
use crate::agent::host::failure::Failure;
use crate::agent::host::snapshots::{Owner, owner};
use crate::agent::host::{access, aside, copy_record, reserve};
use crate::model::names;

/// What space is used for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Use {
    Volumes,
    UnusedReservations,
    Snapshots,
    ForeignSnapshots,
    Replicas,
    PartialCopies,
    Trash,
    WorkingReserve,
    OtherData,
}

impl Use {
    const ALL: [Self; 9] = [
        Self::Volumes,
        Self::UnusedReservations,
        Self::Snapshots,
        Self::ForeignSnapshots,
        Self::Replicas,
        Self::PartialCopies,
        Self::Trash,
        Self::WorkingReserve,
        Self::OtherData,
    ];

    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Volumes => "volumes",
            Self::UnusedReservations => "unused reservations",
            Self::Snapshots => "snapshots",
            Self::ForeignSnapshots => "foreign snapshots",
            Self::Replicas => "replicas",
            Self::PartialCopies => "partial copies",
            Self::Trash => "trash",
            Self::WorkingReserve => "working reserve",
            Self::OtherData => "other data",
        }
    }
}

/// The bytes that one dataset has for one use.
#[derive(Debug, Serialize)]
pub(crate) struct Holder {
    pub dataset: String,
    /// As `NAMESPACE/NAME`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub claim: Option<String>,
    #[serde(rename = "use")]
    pub used_for: Use,
    pub bytes: u64,
}

/// The space of a pool, or of a dataset with all below it, in bytes.
#[derive(Debug, Serialize)]
pub(crate) struct Usage {
    pub name: String,
    pub size: u64,
    pub free: u64,
    pub used: BTreeMap<Use, u64>,
    /// The largest first.
    pub holders: Vec<Holder>,
}

impl Usage {
    /// Blocks.
    pub(crate) fn read(zfs: &Zfs, top: &str) -> Result<Self, Failure> {
        let found = zfs.properties_and_sources(top).map_err(Failure::kernel)?;
        let mut holders = Vec::new();
        let mut queue = vec![top.to_owned()];
        while let Some(name) = queue.pop() {
            let mut read = || {
                let found = zfs.properties_and_sources(&name)?;
                queue.extend(zfs.children(&name)?);
                match names::own_base(&name).is_some() && number(&found, "usedbysnapshots") > 0 {
                    true => Ok((found, zfs.snapshots(&name)?)),
                    false => Ok((found, Vec::new())),
                }
            };
            match read() {
                Ok((found, snapshots)) => holders.extend(holders_of(&name, &found, &snapshots)?),
                Err(zfs::Error::NotFound { .. }) => {}
                Err(error) => return Err(Failure::kernel(error)),
            }
        }
        let mut free = number(&found, "available");
        // A `refquota` limits only its own dataset, and not the volumes below it.
        if number(&found, "refquota") > 0
            && let Ok(container) = zfs.properties_and_sources(&names::container(top))
        {
            free = number(&container, "available");
        }
        Ok(Self::new(top, number(&found, "used"), free, holders))
    }

    pub(crate) fn new(name: &str, all_used: u64, free: u64, mut holders: Vec<Holder>) -> Self {
        holders.sort_by_key(|holder| Reverse(holder.bytes));
        let mut used = BTreeMap::from(Use::ALL.map(|kind| (kind, 0)));
        for holder in &holders {
            *used.entry(holder.used_for).or_default() += holder.bytes;
        }
        // The pool's own metadata, and what ZFS is still freeing, belong to no dataset.
        let rest = all_used.saturating_sub(used.values().sum());
        *used.entry(Use::OtherData).or_default() += rest;
        Self {
            name: name.to_owned(),
            size: all_used.saturating_add(free),
            free,
            used,
            holders,
        }
    }
}

fn number(found: &DatasetProperties, property: &str) -> u64 {
    let text = found.properties.get(property);
    text.and_then(|text| text.parse().ok()).unwrap_or(0)
}

/// Divides the space of one dataset, without that of the visible datasets below it.
fn holders_of(
    name: &str,
    found: &DatasetProperties,
    snapshots: &[SnapshotAndClones],
) -> Result<Vec<Holder>, Failure> {
    let dataset =
        Dataset::from_properties(name, &found.properties, found.own.clone(), |size, _| {
            Ok(size)
        })?;
    let space = dataset.space;
    let mut data = use_of(name, &dataset);
    let mut parts = BTreeMap::<Use, u64>::new();
    let mut add = |kind, bytes: u64| *parts.entry(kind).or_default() += bytes;
    if data == Use::Replicas {
        // ZFS receives an increment into a hidden child, and a first copy into the dataset itself.
        let increment = number(found, "usedbychildren");
        add(Use::PartialCopies, increment);
        if increment == 0 && found.properties.contains_key("receive_resume_token") {
            data = Use::PartialCopies;
        }
    }
    add(data, number(found, "usedbydataset"));
    let unused = space.unused_refreservation + space.reservation.saturating_sub(space.used);
    match data {
        Use::WorkingReserve | Use::Trash => add(data, unused),
        _ => add(Use::UnusedReservations, unused),
    }
    let in_snapshots = number(found, "usedbysnapshots");
    let foreign = foreign_share(snapshots, in_snapshots);
    add(Use::ForeignSnapshots, foreign);
    match data {
        Use::Volumes => add(Use::Snapshots, in_snapshots - foreign),
        _ => add(data, in_snapshots - foreign),
    }
    let holder = |(used_for, bytes)| Holder {
        dataset: name.to_owned(),
        claim: dataset.property("claim").map(str::to_owned),
        used_for,
        bytes,
    };
    Ok(parts
        .into_iter()
        .filter(|(_, bytes)| *bytes > 0)
        .map(holder)
        .collect())
}

fn use_of(name: &str, dataset: &Dataset) -> Use {
    let Some(base) = names::own_base(name) else {
        return Use::OtherData;
    };
    if name == reserve::dataset_of(base) || name == access::dataset_of(base) {
        Use::WorkingReserve
    } else if aside::is_set_aside(dataset) {
        Use::Trash
    } else if is_deleted(name) {
        Use::Snapshots
    } else if names::is_below(name, &names::replica_parent(base))
        || !copy_record::is_served(dataset)
    {
        Use::Replicas
    } else if dataset.handle.is_some() {
        Use::Volumes
    } else {
        Use::OtherData
    }
}

/// How many of the bytes in these snapshots belong to foreign ones. ZFS does not say who shares a block, so all get an equal part of those.
fn foreign_share(snapshots: &[SnapshotAndClones], bytes: u64) -> u64 {
    let shared = bytes.saturating_sub(snapshots.iter().map(|it| it.used).sum());
    let each = shared.div_ceil(snapshots.len().max(1) as u64);
    let foreign = snapshots.iter().filter(|it| owner(it) == Owner::Foreign);
    bytes.min(foreign.map(|it| it.used + each).sum())
}

#[cfg(test)]
mod tests {
    use super::Use::*;
    use super::*;
    use crate::agent::host::properties::property_name;

    /// The uses of a dataset with 100 bytes of data. `:` stands for the prefix of zvolt's properties.
    fn uses(name: &str, properties: &str, snapshots: &[SnapshotAndClones]) -> Vec<(Use, u64)> {
        let text = format!("guid=1 usedbydataset=100 {properties}")
            .replace(" :", &format!(" {}", property_name("")));
        let pairs = text.split(' ').filter_map(|pair| pair.split_once('='));
        let own = zfs::Properties::from_iter(pairs.map(|(key, value)| (key.into(), value.into())));
        let found = DatasetProperties {
            properties: own.clone(),
            own,
        };
        let holders = holders_of(name, &found, snapshots).unwrap();
        holders.iter().map(|it| (it.used_for, it.bytes)).collect()
    }

    #[test]
    fn each_byte_has_one_use() {
        for (name, properties, expected) in [
            (
                "tank/home",
                "used=100 reservation=900",
                vec![(UnusedReservations, 800), (OtherData, 100)],
            ),
            (
                "tank/csi/reserve",
                "usedbyrefreservation=5",
                vec![(WorkingReserve, 105)],
            ),
            (
                "tank/csi/block/v",
                ":handle=v :aside={}",
                vec![(Trash, 100)],
            ),
            ("tank/csi/deleted/v.1", ":handle=v", vec![(Snapshots, 100)]),
            (
                "tank/csi/replicas/v",
                "receive_resume_token=1",
                vec![(PartialCopies, 100)],
            ),
            (
                "tank/csi/replicas/v",
                "usedbychildren=7",
                vec![(Replicas, 100), (PartialCopies, 7)],
            ),
        ] {
            assert_eq!(uses(name, properties, &[]), expected, "{name}");
        }
    }

    #[test]
    fn snapshots_have_their_own_blocks_and_a_part_of_the_shared_ones() {
        let mut snapshots = vec![SnapshotAndClones::default(); 2];
        snapshots[0].snapshot.used = 30;
        snapshots[1].snapshot.user_properties = [(property_name("uid"), "1".into())].into();
        assert_eq!(
            uses("tank/csi/fs/v", ":handle=v usedbysnapshots=50", &snapshots),
            [(Volumes, 100), (Snapshots, 10), (ForeignSnapshots, 40)]
        );
    }
}
