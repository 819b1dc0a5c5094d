//! Decides what a new snapshot records, whether an existing one matches a request, and what callers see of it. Pure.

use std::collections::{BTreeSet, HashMap};

use uuid::fmt::Hyphenated;

use crate::model::error::Error;
use crate::model::object::{Metadata, Object};
use crate::model::snapshot::{
    FINALIZER, MemberSpec, MemberStatus, Snapshot, SnapshotKind, SnapshotSpec, SnapshotState,
    SnapshotStatus, check_parameters,
};
use crate::model::volume::Volume;
use crate::model::{names, quote, random_uuid};
use crate::store::time;

/// A checked CreateSnapshot or CreateVolumeGroupSnapshot request.
#[derive(Debug, Clone)]
pub struct WantedSnapshot {
    name: String,
    /// The name of the object in the store.
    pub object: String,
    kind: SnapshotKind,
    /// Volume IDs, sorted and without duplicates.
    pub(super) volumes: Vec<String>,
}

impl WantedSnapshot {
    pub fn single(
        name: &str,
        volume: &str,
        parameters: &HashMap<String, String>,
    ) -> Result<Self, Error> {
        check_parameters(parameters)?;
        Ok(Self {
            object: names::handle_of(name),
            name: name.to_owned(),
            kind: SnapshotKind::Single,
            volumes: vec![volume.to_owned()],
        })
    }

    pub fn group(
        name: &str,
        mut volumes: Vec<String>,
        parameters: &HashMap<String, String>,
    ) -> Result<Self, Error> {
        volumes.sort();
        if let Some(twice) = volumes.windows(2).find(|pair| pair[0] == pair[1]) {
            return Err(Error::invalid(format!(
                "source_volume_ids has {} twice: name each volume once",
                quote(&twice[0])
            )));
        }
        check_parameters(parameters)?;
        Ok(Self {
            // The prefix avoids a collision with the object of a single snapshot that has the same name.
            object: names::handle_of(&format!("group/{name}")),
            name: name.to_owned(),
            kind: SnapshotKind::Group,
            volumes,
        })
    }

    /// Whether Kubernetes has made the name from the UID of its object, and so never uses it again. In another name, a UUID can be that of
    /// the volume.
    pub(super) fn has_unique_name(&self) -> bool {
        let parts = self.name.split_once('-');
        matches!(parts, Some(("snapshot" | "groupsnapshot", uid)) if uid.parse::<Hyphenated>().is_ok())
    }

    /// The request for the object that has this name now. Without one, a snapshot that can be the base of a delta gets an object that no
    /// earlier one has had. The ID names the object, and a delta from the wrong one of two snapshots with the same ID would lack blocks.
    pub(super) fn among(&self, existing: &[Snapshot], can_be_base: bool) -> Self {
        let same = existing
            .iter()
            .find(|s| s.spec.kind == self.kind && s.spec.snap_name == self.name);
        let object = match same {
            Some(same) => same.metadata.name.clone(),
            None if can_be_base => names::handle_of(&format!("{}/{}", self.object, random_uuid())),
            None => self.object.clone(),
        };
        Self {
            object,
            ..self.clone()
        }
    }

    /// Checks that the existing snapshot with this name has the requested kind and source volumes.
    pub(super) fn check_matches(&self, existing: &Snapshot) -> Result<(), Error> {
        let spec = &existing.spec;
        let members: Vec<_> = spec.members.iter().map(|m| m.volume_id.as_str()).collect();
        let difference = if spec.kind != self.kind || spec.snap_name != self.name {
            format!(
                "its kind is {:?} and its name {}",
                spec.kind,
                quote(&spec.snap_name)
            )
        } else if members != self.volumes {
            format!(
                "it is of volume {}, not of {}",
                members.join(", "),
                quote(&self.volumes.join(", "))
            )
        } else {
            return Ok(());
        };
        Err(Error::already_exists(format!(
            "snapshot {} exists and differs from the request: {difference}; use another name",
            existing.metadata.name
        )))
    }

    /// The new snapshot, as it is written into the store. All volumes must be ready, on one host and in one pool.
    pub(super) fn to_object(&self, volumes: &[Volume]) -> Result<Snapshot, Error> {
        let members = volumes
            .iter()
            .map(member_source)
            .collect::<Result<_, _>>()?;
        let first = volumes.first().ok_or_else(|| incomplete(&self.object))?;
        let pool_guid = first.status.pool_guid.clone();
        let pool_guid = pool_guid.ok_or_else(|| incomplete(&self.object))?;
        if let Some(other) = volumes.iter().find(|v| location(v) != location(first)) {
            return Err(Error::failed_precondition(format!(
                "the volumes of a group must be in one pool of one host: {}, and {}",
                describe_location(first),
                describe_location(other)
            )));
        }
        Ok(Snapshot {
            metadata: Metadata {
                name: self.object.clone(),
                finalizers: vec![FINALIZER.to_owned()],
                ..Metadata::default()
            },
            spec: SnapshotSpec {
                has_moved: false,
                snap_name: self.name.clone(),
                kind: self.kind,
                owner_node: first.spec.owner_node.clone(),
                pool: first.spec.pool.clone(),
                pool_guid,
                members,
            },
            status: SnapshotStatus::default(),
        })
    }
}

fn location(volume: &Volume) -> (&str, &str, Option<&str>) {
    let spec = &volume.spec;
    let guid = volume.status.pool_guid.as_deref();
    (&spec.owner_node, &spec.pool, guid)
}

fn describe_location(volume: &Volume) -> String {
    let (node, pool, _) = location(volume);
    format!(
        "volume {} is in pool {pool} on {node}",
        volume.metadata.name
    )
}

/// Copies the properties of the volume that a restore needs, since the volume may be deleted by then.
fn member_source(volume: &Volume) -> Result<MemberSpec, Error> {
    let (spec, status) = (&volume.spec, &volume.status);
    let has_its_filesystem =
        volume.filesystem_on_zvol().is_none() || status.filesystem_uuid.is_some();
    match &status.dataset_path {
        Some(path) if has_its_filesystem && status.pool_guid.is_some() => Ok(MemberSpec {
            volume_id: volume.metadata.name.clone(),
            volume_uid: volume.metadata.uid.clone(),
            dataset_path: path.clone(),
            volume_mode: spec.volume_mode,
            fs_type: spec.fs_type,
            filesystem_uuid: status.filesystem_uuid,
            vol_block_size: spec.vol_block_size.clone(),
            encryption_key_ref: spec.encryption_key_ref.clone(),
            nfs_root_user: spec.nfs_root_user,
        }),
        _ => Err(incomplete(&volume.metadata.name)),
    }
}

fn incomplete(name: &str) -> Error {
    Error::internal(format!(
        "the status of {name} lacks datasetPath, poolGUID or filesystemUUID: look at its agent's log"
    ))
}

/// Checks the caller's list of a group's snapshots, which must be complete.
pub(super) fn check_members(group: &Snapshot, given: &[String]) -> Result<(), Error> {
    let has: BTreeSet<String> = group
        .spec
        .members
        .iter()
        .map(|member| group.member_id(&member.volume_id))
        .collect();
    let given: BTreeSet<String> = given.iter().cloned().collect();
    if given == has {
        return Ok(());
    }
    let listed = |ids: &BTreeSet<String>| ids.iter().cloned().collect::<Vec<_>>().join(", ");
    Err(Error::invalid(format!(
        "snapshot_ids is [{}], but group snapshot {} has [{}]",
        quote(&listed(&given)),
        group.metadata.name,
        listed(&has)
    )))
}

pub(super) fn snapshot_not_found(id: &str) -> Error {
    Error::not_found(format!("snapshot {} does not exist", quote(id)))
}

pub(super) fn is_ready(snapshot: &Snapshot) -> bool {
    snapshot.status.state == SnapshotState::Ready && !snapshot.is_deleting()
}

/// The snapshot of one volume, alone or in a group. Until it is taken, its size is 0, and its creation time is that of the object.
#[derive(Debug, Clone)]
pub struct Member {
    pub id: String,
    pub volume: String,
    pub bytes: u64,
    /// Seconds since the Unix epoch.
    pub created: Option<i64>,
    pub is_ready: bool,
    /// The ID of its group.
    pub group: Option<String>,
}

impl Member {
    pub(super) fn new(
        snapshot: &Snapshot,
        source: &MemberSpec,
        taken: Option<&MemberStatus>,
    ) -> Self {
        let metadata = &snapshot.metadata;
        Self {
            id: snapshot.member_id(&source.volume_id),
            volume: source.volume_id.clone(),
            bytes: taken.map_or(0, |taken| taken.size),
            created: taken
                .map(|taken| taken.created)
                .or(time::seconds(&metadata.creation_timestamp)),
            is_ready: taken.is_some() && is_ready(snapshot),
            group: (snapshot.spec.kind == SnapshotKind::Group).then(|| metadata.name.clone()),
        }
    }
}

pub fn members(snapshot: &Snapshot) -> impl Iterator<Item = Member> {
    snapshot.spec.members.iter().map(|source| {
        let taken = snapshot.member(&source.volume_id).and_then(|(_, t)| t);
        Member::new(snapshot, source, taken)
    })
}
