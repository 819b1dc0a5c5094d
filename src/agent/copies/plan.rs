//! Decides what to send, what to keep, and what another agent may do to a copy. Pure.

use std::collections::BTreeSet;

use zvolt_kernel::zfs::{Bookmark, Properties, Snapshot};

use super::protocol::{FoundSnapshot, Purpose, Subject};
use crate::agent::export::nvme::plan::is_for_readers;
use crate::agent::host::copy_record::{COPY, CopyRecord, Role, parse_snapshot};
use crate::agent::host::dataset::{Dataset, Format};
use crate::agent::host::failure::Failure;
use crate::agent::host::properties::{ARRIVAL, CACHE_LOST_AT, KEY, WRITE_CACHE};
use crate::agent::host::site::Site;
use crate::agent::host::snapshots::user_property;
use crate::model::names::PROPERTY_PREFIX;
use crate::model::volume::copies::{CopyState, CopyStatus, Place, gone_to};
use crate::model::volume::{Volume, reason};
use crate::ops::fault::{Planted, is_planted};

/// The native properties that a copy gets. Quotas, reservations and `sync` are set from the spec once it is served.
const NATIVE: [&str; 7] = [
    "compression",
    "logbias",
    "primarycache",
    "recordsize",
    "atime",
    "xattr",
    "acltype",
];

/// The properties that a copy shares with its volume.
pub(super) fn shared_properties(own: &Properties) -> Properties {
    let mut shared = own.clone();
    shared.retain(|name, _| match name.split_once(':') {
        Some((prefix, key)) => {
            prefix == PROPERTY_PREFIX && ![COPY, KEY, WRITE_CACHE, CACHE_LOST_AT].contains(&key)
        }
        None => NATIVE.contains(&name.as_str()),
    });
    shared
}

/// Refuses a copy from before the volume's conversion. The filesystem was found on another dataset, and this one may have only its start.
pub(super) fn check_converted(volume: &Volume, copy: &str, format: &Format) -> Result<(), Failure> {
    let (Some(uuid), Format::Raw) = (volume.converted_filesystem(), format) else {
        return Ok(());
    };
    let record = Format::record(volume.spec.fs_type, uuid);
    let message = format!(
        "{copy} is from before the volume's first mount, and may have only a part of the restored image: restore the backup again, or \
         name another copy with zvolt volume failover --to; if you know that it is complete, run zfs set \
         {PROPERTY_PREFIX}:format={record} {copy}"
    );
    Err(Failure::permanent(reason::DATASET_MISSING, message))
}

/// The number of the last move or failover that a copy knows to be complete.
pub(super) fn known_arrival(copy: &Dataset) -> u64 {
    copy.property(ARRIVAL)
        .and_then(|text| text.parse().ok())
        .unwrap_or(0)
}

/// Refuses a pending arrival that this copy knows to be over, because the volume has since been `served` elsewhere. Only a restored
/// store asks for one, and it would give up all that was written there.
pub(super) fn check_not_repeated(
    volume: &Volume,
    copy: &Dataset,
    served: &Place,
) -> Result<(), Failure> {
    // A volume that is new to its store has no Snapshots to wait for, and counts its arrivals anew.
    let is_over = volume
        .pending_arrival()
        .is_some_and(|arrival| !arrival.has_snapshots && arrival.number <= known_arrival(copy));
    if !is_over || volume.is_deleting() || is_planted(Planted::ArrivalRepeated) {
        return Ok(());
    }
    let Place { node, base } = served;
    let message = format!(
        "the store is older than the pools, and {} since: run zvolt volume failover {} --to {base} --host {node}; if that host is lost, \
         repeat the failover with --host-is-off {node} --to {} --host {}",
        gone_to(served),
        volume.metadata.name,
        volume.spec.base(),
        volume.spec.owner_node
    );
    Err(Failure::permanent(reason::NOT_SERVED, message))
}

pub(super) fn describe(snapshot: &Snapshot) -> FoundSnapshot {
    let is_single = user_property(snapshot, "kind") == Some("single") && !snapshot.is_deferred;
    let purpose = match parse_snapshot(&snapshot.name) {
        Some((moment, _)) => Purpose::Round(moment),
        None if is_single => Purpose::Object,
        None => Purpose::Other,
    };
    FoundSnapshot {
        guid: snapshot.guid,
        purpose,
    }
}

/// Whether the snapshot was taken for a round with this label.
pub(super) fn has_label(snapshot: &Snapshot, label: &str) -> bool {
    parse_snapshot(&snapshot.name).is_some_and(|(_, own)| own == label)
}

pub(super) fn bookmark_name(dataset: &str, label: &str, guid: u64) -> String {
    format!("{dataset}#copy.{label}.{guid}")
}

/// The label in a [`bookmark_name`]; `None` for somebody else's bookmark.
pub(super) fn bookmark_label(bookmark: &Bookmark) -> Option<&str> {
    let (_, rest) = bookmark.name.split_once("#copy.")?;
    rest.strip_suffix(&format!(".{}", bookmark.guid))
}

/// The bookmark or snapshot of the source from which the next increment starts; `None` if the copy has nothing yet.
pub(super) fn base(
    copy: &[FoundSnapshot],
    snapshots: &[Snapshot],
    bookmarks: &[Bookmark],
) -> Result<Option<Bookmark>, Failure> {
    let common = copy.iter().rev().find_map(|found| {
        let snapshot = snapshots.iter().find(|s| s.guid == found.guid);
        let snapshot = snapshot.map(|s| Bookmark {
            name: s.name.clone(),
            guid: s.guid,
            createtxg: s.createtxg,
        });
        bookmarks
            .iter()
            .find(|b| b.guid == found.guid)
            .cloned()
            .or(snapshot)
    });
    match common.is_some() || copy.is_empty() {
        true => Ok(common),
        false => Err(diverged("it has no snapshot in common with the volume")),
    }
}

pub(super) fn was_served() -> Failure {
    diverged("it was served, and may have data of its own")
}

pub(super) fn diverged(why: &str) -> Failure {
    Failure::permanent(
        reason::DIVERGED,
        format!(
            "the copy cannot follow the volume: {why}; it goes to the trash, unless zvolt volume resync destroys it first"
        ),
    )
}

/// The snapshots that bring a copy from `base` up to `last`, oldest first. `begun` is the GUID of one that has partly arrived, and is
/// finished even if it was deleted since.
pub(super) fn to_send(
    snapshots: &[Snapshot],
    base: Option<&Bookmark>,
    last: &Snapshot,
    label: &str,
    begun: Option<u64>,
) -> Vec<Snapshot> {
    let range = base.map_or(0, |base| base.createtxg + 1)..=last.createtxg;
    let is_wanted = |s: &&Snapshot| {
        s.guid == last.guid
            || Some(s.guid) == begun
            || has_label(s, label)
            || describe(s).purpose == Purpose::Object
    };
    snapshots
        .iter()
        .filter(|s| range.contains(&s.createtxg))
        .filter(is_wanted)
        .cloned()
        .collect()
}

/// The position of the snapshot that has the volume's data as of this moment. A round sends nothing for an idle volume, so that snapshot
/// may be older.
pub(super) fn position_as_of(copy: &[FoundSnapshot], moment: i64) -> Option<usize> {
    copy.iter()
        .rposition(|s| matches!(s.purpose, Purpose::Round(taken) if taken <= moment))
}

/// The GUIDs of the snapshots that a copy can do without: those of objects, and those of rounds before `as_of`, unless they are in `keep`.
/// The newest one stays in any case, because the next increment starts from it.
pub(super) fn unneeded(
    copy: &[FoundSnapshot],
    keep: &BTreeSet<u64>,
    as_of: Option<i64>,
) -> Vec<u64> {
    let newest = copy
        .iter()
        .rposition(|s| s.purpose != Purpose::Other)
        .unwrap_or(0);
    let first_needed = as_of
        .and_then(|moment| position_as_of(copy, moment))
        .unwrap_or(0);
    let older = copy[..newest].iter().enumerate();
    let unneeded = older.filter(|(at, snapshot)| match snapshot.purpose {
        Purpose::Round(_) => *at < first_needed,
        Purpose::Object => true,
        Purpose::Other => false,
    });
    unneeded
        .map(|(_, s)| s.guid)
        .filter(|guid| !keep.contains(guid))
        .collect()
}

/// Whether the volume that a request comes from has replaced this copy, so that it may cut off its nodes or destroy it (rules 15 and 16).
pub(super) fn is_superseded(copy: &CopyRecord, by: &Subject) -> bool {
    copy.lineage == by.lineage
        && (copy.epoch < by.epoch || (copy.epoch == by.epoch && copy.role != Role::Served))
}

/// The places to which the spec wants the volume copied.
pub(super) fn destinations(volume: &Volume) -> impl Iterator<Item = &Place> {
    let own = volume.place();
    let all = volume.spec.replica.iter().chain(&volume.spec.move_to);
    all.filter(move |place| !place.shares_pool_with(&own) && !volume.is_imported())
}

/// Whether a copy is to be destroyed. A former replica stays until its successor is complete.
pub(super) fn is_unwanted(volume: &Volume, copy: &CopyStatus) -> bool {
    let is_destination = destinations(volume).any(|place| *place == copy.place);
    let awaits_successor = copy.as_of.is_some()
        && volume.spec.replica.is_some()
        && volume.replica().is_none_or(|r| r.as_of.is_none());
    match copy.state {
        CopyState::Following => !is_destination && !awaits_successor,
        CopyState::MovedAway => !is_destination,
        CopyState::FailedOver | CopyState::Diverged => false,
        CopyState::Discarded => true,
    }
}

/// Why an attached volume cannot move while it is in use, as far as its own host can tell.
pub(super) fn why_not_in_use(volume: &Volume, to: &Place, site: &Site) -> Option<&'static str> {
    let namespaces = volume.namespaces();
    let obstacles = [
        (!volume.is_zvol(), "it is mounted over NFS"),
        (
            namespaces.len() < volume.status.published_initiators.len(),
            "a pod on its storage host uses it",
        ),
        (
            namespaces.iter().any(is_for_readers),
            "it is attached read-only",
        ),
        (to.node == site.node, "both pools are on one host"),
        (
            site.pool_addresses.contains_key(&volume.spec.pool),
            "its pool has an address of its own",
        ),
    ];
    obstacles
        .into_iter()
        .find_map(|(applies, why)| applies.then_some(why))
}
