//! Rebuilds Snapshot objects from ZFS snapshots. The user properties of each ZFS snapshot hold the name and uid of its object, and a record
//! of the volume that it was taken of.

use std::collections::BTreeMap;

use zvolt_kernel::zfs;

use super::copies::is_among_replicas;
use super::{BackingDataset, Role};
use crate::agent::host::snapshots::{Owner, owner, restore_size, user_property};
use crate::agent::snapshots::record::Record;
use crate::model::names;
use crate::model::object::Metadata;
use crate::model::snapshot::{
    FINALIZER, MemberSpec, MemberStatus, Snapshot, SnapshotKind, SnapshotSpec, SnapshotState,
    SnapshotStatus,
};
use crate::model::volume::Volume;

/// A Snapshot object that was rebuilt from ZFS snapshots.
#[derive(Debug)]
pub struct FoundSnapshot {
    /// The object, with the members that were found.
    pub snapshot: Snapshot,
    /// How many members the object originally had, according to their records.
    pub group_size: usize,
    /// Whether it was found on a copy that is not served. The volume may have the same snapshot in its own pool.
    pub is_on_copy: bool,
}

/// Rebuilds the Snapshot objects for all snapshots of these datasets, sorted by name. A snapshot is skipped if it has no record and a
/// promotion moved it here from a deleted volume, because its original volume is unknown.
pub fn snapshots(datasets: &[BackingDataset]) -> Vec<FoundSnapshot> {
    // The key includes the pool, because both halves of a split pool contain the same snapshots.
    let mut found: BTreeMap<(&str, &str, &str), FoundSnapshot> = BTreeMap::new();
    for backing in datasets {
        let Ok(volume) = &backing.volume else {
            continue;
        };
        let has_object = |s: &&zfs::Snapshot| owner(s) == Owner::Object && !s.is_deferred;
        for taken in backing.snapshots.iter().filter(has_object) {
            let written = |key: &str| user_property(taken, key);
            let (Some(handle), Some(uid), Some(record)) = (
                written("handle").filter(|handle| names::is_handle(handle)),
                written("uid"),
                record_of(taken, backing, volume),
            ) else {
                continue;
            };
            let Some(size) = restore_size(taken, &volume.dataset(), record.size) else {
                continue;
            };
            let kind = match written("kind") {
                Some("group") => SnapshotKind::Group,
                _ => SnapshotKind::Single,
            };
            // The volume itself has all single snapshots of a replica, and of a copy that it has moved away from.
            let is_duplicate = backing
                .copy
                .as_ref()
                .is_some_and(|copy| copy.role != Role::Diverged);
            if kind == SnapshotKind::Single
                && is_duplicate
                && (!backing.is_deleted() || is_among_replicas(&backing.dataset))
            {
                continue;
            }
            let name = written("name").unwrap_or(handle);
            let entry = found
                .entry((handle, uid, &volume.spec.pool))
                .or_insert_with(|| FoundSnapshot {
                    snapshot: snapshot_object((handle, uid), name, kind, volume),
                    group_size: 0,
                    is_on_copy: backing.copy.is_some(),
                });
            entry.group_size = entry.group_size.max(record.group_size);
            entry.snapshot.status.members.push(MemberStatus {
                volume_id: record.member.volume_id.clone(),
                snapshot_path: taken.name.clone(),
                guid: taken.guid.to_string(),
                created: taken.creation,
                size,
            });
            entry.snapshot.spec.members.push(record.member);
        }
    }
    found.into_values().collect()
}

/// The record of a snapshot that is in the dataset of `volume`. If it has none, we assume that it was taken of `volume`. But a snapshot
/// that is older than the dataset was moved here by a promotion, so its volume is unknown and the result is `None`.
fn record_of(taken: &zfs::Snapshot, backing: &BackingDataset, volume: &Volume) -> Option<Record> {
    let written = Record::read(&taken.user_properties);
    let Some(mut record) = written.filter(|r| names::is_handle(&r.member.volume_id)) else {
        return (taken.createtxg >= backing.createtxg).then(|| Record {
            member: source_of(backing, volume),
            group_size: 1,
            size: None,
        });
    };
    // Rebuild the path, because the pool may have been renamed, or the snapshot may have moved here with its volume.
    let (base, handle) = (volume.spec.base(), &record.member.volume_id);
    record.member.dataset_path = volume.spec.volume_type.dataset(base, handle);
    Some(record)
}

fn snapshot_object(
    (handle, uid): (&str, &str),
    name: &str,
    kind: SnapshotKind,
    volume: &Volume,
) -> Snapshot {
    Snapshot {
        metadata: Metadata {
            name: handle.to_owned(),
            uid: uid.to_owned(),
            finalizers: vec![FINALIZER.to_owned()],
            ..Metadata::default()
        },
        spec: SnapshotSpec {
            has_moved: false,
            snap_name: name.to_owned(),
            kind,
            owner_node: volume.spec.owner_node.clone(),
            pool: volume.spec.pool.clone(),
            pool_guid: volume.status.pool_guid.clone().unwrap_or_default(),
            members: Vec::new(),
        },
        status: SnapshotStatus {
            state: SnapshotState::Ready,
            was_ready: true,
            ..SnapshotStatus::default()
        },
    }
}

fn source_of(backing: &BackingDataset, volume: &Volume) -> MemberSpec {
    MemberSpec {
        volume_id: volume.metadata.name.clone(),
        volume_uid: backing.uid.clone().unwrap_or_default(),
        dataset_path: volume.dataset(),
        volume_mode: volume.spec.volume_mode,
        fs_type: volume.spec.fs_type,
        filesystem_uuid: volume.status.filesystem_uuid,
        vol_block_size: volume.spec.vol_block_size.clone(),
        encryption_key_ref: volume.spec.encryption_key_ref.clone(),
        nfs_root_user: volume.spec.nfs_root_user,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::host::properties::property_name;
    use crate::agent::snapshots::record;
    use crate::model::volume::VolumeType;
    use crate::store::{conformance, full};

    fn backing(handle: &str, snapshots: Vec<zfs::Snapshot>) -> BackingDataset {
        let mut volume = conformance::volume(handle);
        volume.status.pool_guid = Some("7".into());
        BackingDataset {
            is_set_aside: false,
            dataset: format!("tank/csi/block/{handle}"),
            guid: 9,
            createtxg: 100,
            snapshots,
            uid: Some("u".into()),
            received: Default::default(),
            volume: Ok(volume),
            notes: Vec::new(),
            copy: None,
        }
    }

    fn taken(path: &str, createtxg: u64, written: &[(&str, &str)]) -> zfs::Snapshot {
        zfs::Snapshot {
            name: path.into(),
            guid: 5,
            createtxg,
            volsize: Some(1 << 30),
            user_properties: written
                .iter()
                .map(|(key, value)| (property_name(key), (*value).to_owned()))
                .collect(),
            ..zfs::Snapshot::default()
        }
    }

    #[test]
    fn the_members_of_a_group_become_one_object_and_other_snapshots_are_left_out() {
        let group = [
            ("handle", "group-1"),
            ("uid", "old"),
            ("name", "Group 1"),
            ("kind", "group"),
        ];
        let datasets = [
            backing("a", vec![taken("tank/csi/block/a@g", 200, &group)]),
            backing(
                "b",
                vec![
                    taken(
                        "tank/csi/block/b@promoted",
                        50,
                        &[("handle", "s"), ("uid", "1")],
                    ),
                    taken("tank/csi/block/b@g", 200, &group),
                    taken("tank/csi/block/b@clone", 201, &[("clone", "2")]),
                    taken("tank/csi/block/b@sanoid", 202, &[]),
                ],
            ),
        ];
        let found = snapshots(&datasets);
        assert_eq!(found.len(), 1, "{found:?}");
        let snapshot = &found[0].snapshot;
        assert_eq!(snapshot.metadata.name, "group-1");
        assert_eq!(snapshot.spec.snap_name, "Group 1");
        assert_eq!(snapshot.spec.kind, SnapshotKind::Group);
        assert_eq!(snapshot.spec.pool_guid, "7");
        let members = snapshot.status.members.iter();
        let members: Vec<_> = members.map(|m| m.snapshot_path.as_str()).collect();
        assert_eq!(members, ["tank/csi/block/a@g", "tank/csi/block/b@g"]);
        assert!(
            snapshot
                .member("b")
                .is_some_and(|(_, taken)| taken.is_some())
        );
    }

    #[test]
    fn a_replica_gives_only_the_snapshots_that_stayed_on_it() {
        let single = taken("tank/csi/block/a@s", 200, &[("handle", "s"), ("uid", "1")]);
        let group = taken(
            "tank/csi/block/a@g",
            201,
            &[("handle", "g"), ("uid", "2"), ("kind", "group")],
        );
        for (role, expected) in [
            (Role::Replica, "g"),
            (Role::Released, "g"),
            (Role::Diverged, "gs"),
        ] {
            let mut copy = backing("a", vec![single.clone(), group.clone()]);
            copy.copy.get_or_insert_default().role = role;
            let found: String = snapshots(&[copy])
                .into_iter()
                .map(|found| found.snapshot.metadata.name)
                .collect();
            assert_eq!(found, expected);
        }
    }

    #[test]
    fn the_snapshot_of_a_filesystem_is_adopted_with_the_size_that_it_was_reported_with() {
        let mut before = full::snapshot("s");
        before.spec.members[0].dataset_path = "tank/csi/fs/pvc-1".into();
        for (recorded, size) in [(Some(64 << 20), 64 << 20), (None, 4 << 20)] {
            let mut found = taken("tank/csi/fs/pvc-1@s", 200, &[("handle", "s"), ("uid", "1")]);
            (found.volsize, found.referenced) = (None, 4 << 20);
            let property = record::property(&before, &before.spec.members[0], recorded);
            found.user_properties.extend([property]);
            let mut dataset = backing("pvc-1", vec![found]);
            dataset.volume.as_mut().unwrap().spec.volume_type = VolumeType::Filesystem;
            let adopted = snapshots(&[dataset]);
            assert_eq!(adopted[0].snapshot.status.members[0].size, size);
        }
    }

    #[test]
    fn a_snapshot_moved_by_a_promotion_is_adopted_under_its_original_volume() {
        let mut before = full::snapshot("s");
        let mut member = before.spec.members[0].clone();
        member.volume_id = "gone".into();
        member.dataset_path = "former/csi/block/gone".into();
        before.spec.members = vec![member.clone(); 2];
        let mut moved = taken("tank/csi/block/b@s", 50, &[("handle", "s"), ("uid", "1")]);
        let property = record::property(&before, &member, None);
        moved.user_properties.extend([property]);
        let found = snapshots(&[backing("b", vec![moved])]);
        member.dataset_path = "tank/csi/block/gone".into();
        assert_eq!(found[0].snapshot.spec.members, [member]);
        assert_eq!(found[0].group_size, 2);
        let (_, taken) = found[0].snapshot.member("gone").unwrap();
        assert_eq!(taken.unwrap().snapshot_path, "tank/csi/block/b@s");
    }
}
