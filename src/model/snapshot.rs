//! The Snapshot API: a snapshot of one volume, or of a group of volumes at the same moment.
//!
//! The controller writes `spec`; the agent writes `status`. Each object corresponds to one `lzc_snapshot` call, for one
//! volume or for several in the same pool. The CSI snapshot ID of a member is `<volume>@<object>`. It stays valid when
//! a promotion moves the snapshot to another dataset, because the agent identifies the snapshot by its GUID.

use std::collections::HashMap;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::names::{base_of, is_handle, split_snapshot};
use super::object::{Condition, Metadata, Object, object_parts};
use super::parameters::{BadParameter, check_length};
use super::volume::{FsType, NfsRootUser, VolumeMode, is_default};
use super::{quote, values};

/// Keeps a Snapshot in the store until its agent has destroyed the ZFS snapshots.
pub const FINALIZER: &str = "zfs.csi.randomvariable.co.uk/snapshot-protect";

/// A snapshot of one volume, or of several at the same moment. Do not create, change or delete it by hand; use a VolumeSnapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct Snapshot {
    /// Name, versions and deletion time.
    pub metadata: Metadata,
    /// The desired state. The controller writes it.
    pub spec: SnapshotSpec,
    /// The observed state. The agent writes it.
    #[serde(default)]
    pub status: SnapshotStatus,
}

/// Whether the snapshot is of one volume or of a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub enum SnapshotKind {
    /// CreateSnapshot: one member.
    Single,
    /// CreateVolumeGroupSnapshot: one member or more.
    Group,
}

/// Desired state. Immutable, except for where the snapshot is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct SnapshotSpec {
    /// The name in the CSI request.
    #[cfg_attr(test, schemars(length(min = 1, max = 128)))]
    pub snap_name: String,
    /// Whether the snapshot is of one volume or of a group.
    pub kind: SnapshotKind,
    /// The CSI node ID of the storage host that has all members.
    #[cfg_attr(test, schemars(length(min = 1, max = 256)))]
    pub owner_node: String,
    /// The name of the pool that contains all members.
    #[cfg_attr(test, schemars(length(min = 1, max = 63)))]
    pub pool: String,
    /// The GUID of the pool. Another pool may later have the same name.
    #[serde(rename = "poolGUID")]
    #[cfg_attr(test, schemars(length(max = 20), pattern("^[0-9]{1,20}$")))]
    pub pool_guid: String,
    /// The volumes of which the snapshot is taken, with all that a restore needs after they are deleted.
    #[cfg_attr(test, schemars(length(min = 1, max = 1024)))]
    pub members: Vec<MemberSpec>,
    /// Whether a member may have left the pools of its class before the snapshot was taken. A restore with that class then follows it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_moved: bool,
}

/// A volume of which a snapshot is taken. It is a member only once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct MemberSpec {
    /// The volume's handle.
    #[serde(rename = "volumeID")]
    #[cfg_attr(test, schemars(length(max = 128)))]
    pub volume_id: String,
    /// The Volume's UID. A later volume may have the same name.
    #[serde(rename = "volumeUID")]
    #[cfg_attr(test, schemars(length(max = 64)))]
    pub volume_uid: String,
    /// The full ZFS name of the volume's dataset when the snapshot was requested.
    #[cfg_attr(test, schemars(length(max = 255)))]
    pub dataset_path: String,
    /// Whether the volume is mounted or used as a raw device.
    pub volume_mode: VolumeMode,
    /// The filesystem on the volume.
    pub fs_type: FsType,
    /// The filesystem's UUID; absent for a raw device.
    #[serde(rename = "filesystemUUID", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(length(max = 36)))]
    pub filesystem_uuid: Option<Uuid>,
    /// The volume's `volBlockSize`, such as `16k`.
    #[cfg_attr(test, schemars(length(max = 16), pattern("^([0-9]+[kKmMgG]?)?$")))]
    pub vol_block_size: String,
    /// The volume's `encryptionKeyRef`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(length(max = 512)))]
    pub encryption_key_ref: Option<String>,
    /// Who a node's root user was in a filesystem volume. If absent, `nobody`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub nfs_root_user: NfsRootUser,
}

/// The stages in the life of a snapshot.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub enum SnapshotState {
    /// Requested, but not taken yet.
    #[default]
    Pending,
    /// Taken.
    Ready,
    /// Being destroyed.
    Deleting,
    /// An operator must intervene; the `Ready` condition says why.
    Error,
}

/// Observed state. Only the agent writes it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", default)]
pub struct SnapshotStatus {
    /// The `Ready` condition.
    #[cfg_attr(test, schemars(length(max = 16)))]
    #[cfg_attr(test, schemars(extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["type"])))]
    pub conditions: Vec<Condition>,
    /// The stage in the life of the snapshot.
    pub state: SnapshotState,
    /// The ZFS snapshots, in the order of the spec; empty until the snapshot is Ready.
    #[cfg_attr(test, schemars(length(max = 1024)))]
    pub members: Vec<MemberStatus>,
    /// Whether the snapshot has ever been Ready. Then it is never taken again: the data of that moment is gone.
    pub was_ready: bool,
}

/// A snapshot in ZFS.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct MemberStatus {
    /// The volume's handle.
    #[serde(rename = "volumeID")]
    #[cfg_attr(test, schemars(length(max = 128)))]
    pub volume_id: String,
    /// The full ZFS name when the agent last saw the snapshot. It changes when a clone is promoted.
    #[cfg_attr(test, schemars(length(max = 255)))]
    pub snapshot_path: String,
    /// The ZFS property `guid`, in decimal. It never changes.
    #[cfg_attr(test, schemars(pattern("^[0-9]{1,20}$")))]
    pub guid: String,
    /// The ZFS property `creation`, in seconds since the Unix epoch.
    pub created: i64,
    /// The size of the volume at that moment, in bytes. A volume that is restored from the snapshot is at least as large.
    pub size: u64,
}

impl MemberStatus {
    /// Where to look for the snapshot first. If it has followed its volume to another pool, the status may still name the old one.
    pub fn likely_path(&self, spec: &MemberSpec) -> String {
        let (dataset, name) = split_snapshot(&self.snapshot_path);
        match base_of(dataset) == base_of(&spec.dataset_path) {
            true => self.snapshot_path.clone(),
            false => format!("{}@{name}", spec.dataset_path),
        }
    }
}

impl Snapshot {
    /// The CSI snapshot ID for the member `volume`.
    pub fn member_id(&self, volume: &str) -> String {
        format!("{volume}@{}", self.metadata.name)
    }

    /// The member `volume` and its ZFS snapshot, if it has been taken.
    pub fn member(&self, volume: &str) -> Option<(&MemberSpec, Option<&MemberStatus>)> {
        let source = self.spec.members.iter().find(|m| m.volume_id == volume)?;
        let taken = self.status.members.iter().find(|m| m.volume_id == volume);
        Some((source, taken))
    }

    /// The name of the ZFS snapshot, after the `@`. It contains a part of the uid, because an older snapshot with the
    /// same object name may still exist, held by its clones.
    pub fn zfs_name(&self) -> String {
        let uid: String = self.metadata.uid.chars().take(8).collect();
        format!("{}.{uid}", self.metadata.name)
    }

    /// The `Ready` condition.
    pub fn ready_condition(&self) -> Option<&Condition> {
        self.status.conditions.iter().find(|c| c.kind == "Ready")
    }

    /// The reason and the message of the `Ready` condition, unless it is true.
    pub fn why_not_ready(&self) -> Option<(&str, &str)> {
        self.ready_condition()
            .filter(|c| c.status != "True")
            .map(|c| (c.reason.as_str(), c.message.as_str()))
    }
}

/// The parameters that csi-snapshotter adds with `--extra-create-metadata`. They contain names, which the driver does
/// not use. There are no other parameters.
const SNAPSHOTTER_PARAMETERS: [&str; 6] = [
    "csi.storage.k8s.io/volumesnapshot/name",
    "csi.storage.k8s.io/volumesnapshot/namespace",
    "csi.storage.k8s.io/volumesnapshotcontent/name",
    "csi.storage.k8s.io/volumegroupsnapshot/name",
    "csi.storage.k8s.io/volumegroupsnapshot/namespace",
    "csi.storage.k8s.io/volumegroupsnapshotcontent/name",
];

/// The Kubernetes tests of group snapshots repeat the `deletionPolicy` field of the class as a parameter. The field is
/// always present and takes precedence, so the parameter is ignored.
const DELETION_POLICY: &str = "deletionPolicy";

/// Checks the parameters of a snapshot or a group of snapshots. An unknown one is an error that names it.
pub fn check_parameters(map: &HashMap<String, String>) -> Result<(), BadParameter> {
    check_length(map)?;
    let mut keys: Vec<_> = map.keys().collect();
    keys.sort();
    for key in keys {
        if key == DELETION_POLICY {
            continue;
        }
        if !SNAPSHOTTER_PARAMETERS.contains(&key.as_str()) {
            return Err(BadParameter {
                key: quote(key),
                problem: "is not known: snapshots have no parameters".to_owned(),
            });
        }
        if values::parse_object_name(&map[key]).is_none() {
            return Err(BadParameter {
                key: key.clone(),
                problem: format!(
                    "is {}, which is not the name of an object",
                    quote(&map[key])
                ),
            });
        }
    }
    Ok(())
}

/// Splits a CSI snapshot ID into volume and object; `None` if it does not have the form that the driver uses.
pub fn parse_id(id: &str) -> Option<(&str, &str)> {
    id.split_once('@')
        .filter(|(volume, object)| is_handle(volume) && is_handle(object))
}

impl Object for Snapshot {
    const KIND: &'static str = "snapshot";
    const PLURAL: &'static str = "snapshots";

    object_parts!();
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::parameters::MAP_MAX;

    #[test]
    fn only_the_parameters_that_csi_snapshotter_adds_are_accepted() {
        let map = |key: &str, value: &str| HashMap::from([(key.to_owned(), value.to_owned())]);
        for key in SNAPSHOTTER_PARAMETERS {
            check_parameters(&map(key, "snapcontent-1.x")).expect(key);
            for bad in ["", "../x", "A", "a\n"] {
                assert_eq!(check_parameters(&map(key, bad)).unwrap_err().key, key);
            }
        }
        check_parameters(&map(DELETION_POLICY, "Delete")).expect("it repeats the class");
        for key in ["pool", "csi.storage.k8s.io/pv/name", "a\nb"] {
            let error = check_parameters(&map(key, "x")).unwrap_err();
            assert_eq!(error.key, quote(key));
        }
        let long = map(SNAPSHOTTER_PARAMETERS[0], &"a".repeat(MAP_MAX));
        assert!(check_parameters(&long).is_err());
        check_parameters(&HashMap::new()).expect("no parameters are needed");
    }

    #[test]
    fn a_snapshot_id_consists_of_a_volume_and_an_object() {
        assert_eq!(parse_id("pvc-1@snap-2"), Some(("pvc-1", "snap-2")));
        for bad in [
            "", "@", "pvc-1", "pvc-1@", "@snap", "a@b@c", "A@b", "a/b@c", "a@../b",
        ] {
            assert_eq!(parse_id(bad), None, "{bad:?}");
        }
    }
}
