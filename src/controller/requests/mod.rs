//! What the requests for moves, failovers and drains share: the objects that they plan with, and how they write them.

mod error;
#[cfg(test)]
pub mod fixtures;

use std::collections::BTreeSet;

pub use self::error::{Error, Result};
pub(crate) use self::error::{refuse, require};
use crate::model::snapshot::Snapshot;
use crate::model::storage_node::StorageNode;
use crate::model::volume::Volume;
use crate::model::volume::copies::{CopyState, CopyStatus, Place};
use crate::store::{self, Objects, Store};

/// What a plan depends on beside the stored objects. The default is a cluster whose agents all run.
#[derive(Debug, Clone, Default)]
pub struct Setting {
    /// The hosts whose agents are known to be down. A controller's drain adds those that may be.
    pub down: BTreeSet<String>,
    /// Whether the store is that of a standalone host.
    pub is_standalone: bool,
    /// The store options that a suggested command ends in.
    pub suffix: String,
}

/// What the administrator has said about a destination.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Destination {
    /// Its pool or dataset.
    pub to: Option<String>,
    /// The CSI node ID of its storage host.
    pub host: Option<String>,
}

impl Destination {
    /// Whether this place fits.
    pub fn allows(&self, place: &Place) -> bool {
        self.to.as_ref().is_none_or(|base| *base == place.base)
            && self.host.as_ref().is_none_or(|node| *node == place.node)
    }
}

/// Everything that a plan depends on.
#[derive(Debug, Default)]
pub struct Observed {
    /// All Volumes.
    pub volumes: Vec<Volume>,
    /// All Snapshots.
    pub snapshots: Vec<Snapshot>,
    /// All StorageNodes. They are read after the Volumes.
    pub hosts: Vec<StorageNode>,
    /// The Volumes that exist, but cannot be parsed.
    pub unreadable: Vec<String>,
    /// The copies on this machine from which no Volume can be rebuilt, with their handles.
    pub incomplete: Vec<(String, CopyStatus)>,
    /// What the store does not say.
    pub setting: Setting,
}

impl Observed {
    /// Lists the objects.
    pub async fn read(store: &impl Store, setting: &Setting) -> Result<Self, store::Error> {
        let volumes = store.volumes().list().await?;
        Ok(Self {
            volumes: volumes.objects,
            unreadable: volumes.unreadable,
            snapshots: store.snapshots().list().await?.objects,
            hosts: store.storage_nodes().list().await?.objects,
            incomplete: Vec::new(),
            setting: setting.clone(),
        })
    }

    /// Whether a recorded failover is about to give this volume another owner.
    pub fn awaits_failover(&self, volume: &Volume) -> bool {
        let intents = self.volumes.iter().flat_map(|v| &v.spec.failovers);
        let mut members = intents
            .filter(|i| !i.is_reassigned)
            .flat_map(|i| &i.members);
        members.any(|member| member.is_due(volume))
    }

    /// The volume with this handle, or of this claim.
    pub fn find(&self, name: &str) -> Result<&Volume> {
        let is_named = |volume: &&Volume| {
            volume.metadata.name == name || claim_of(volume).as_deref() == Some(name)
        };
        match Vec::from_iter(self.volumes.iter().filter(is_named))[..] {
            [] => {}
            [volume] => return Ok(volume),
            [one, other, ..] => refuse!(
                "both {} and {} were made for a claim {name}: name the volume",
                one.metadata.name,
                other.metadata.name
            ),
        }
        if let Some((_, copy)) = self.incomplete.iter().find(|(handle, _)| handle == name) {
            refuse!(
                "the copy of {name} in {} cannot be used: {}",
                copy.place,
                copy.message
            );
        }
        if self.unreadable.iter().any(|handle| handle == name) {
            refuse!("volume {name} cannot be read: use the version of zvolt that the agents run");
        }
        match self.setting.is_standalone {
            true => refuse!(
                "this host has no volume {name}: run the command on the host that has it now, or pass --namespace for a cluster"
            ),
            false => refuse!("there is no volume {name}: see kubectl zvolt volumes -A"),
        }
    }

    /// The StorageNode with this node ID.
    pub fn host(&self, node: &str) -> Option<&StorageNode> {
        self.hosts.iter().find(|host| host.spec.node_name == node)
    }

    /// Whether this is another standalone host, of which the store knows nothing.
    pub fn is_peer(&self, node: &str) -> bool {
        self.setting.is_standalone && self.host(node).is_none()
    }

    /// The bytes that are free in a place, if its host has reported them.
    pub fn free_bytes(&self, place: &Place) -> Option<u64> {
        let pool = self
            .host(&place.node)?
            .status
            .pools
            .iter()
            .find(|pool| pool.name == place.pool())?;
        Some(pool.space_below(&place.base).0)
    }

    /// The Snapshots of a volume that are in the pool of this place.
    pub fn snapshots_in(&self, volume: &Volume, place: &Place) -> Vec<&Snapshot> {
        let there = self
            .snapshots
            .iter()
            .filter(|s| s.spec.owner_node == place.node && s.spec.pool == place.pool());
        there
            .filter(|snapshot| snapshot.member(&volume.metadata.name).is_some())
            .collect()
    }
}

/// Whether the volume is from the store, and not rebuilt from a copy.
pub fn is_stored(volume: &Volume) -> bool {
    !volume.metadata.uid.is_empty()
}

/// Its claim, as `NAMESPACE/CLAIM`.
pub fn claim_of(volume: &Volume) -> Option<String> {
    let claim = volume.spec.claim.as_ref()?;
    Some(format!("{}/{}", claim.namespace, claim.name))
}

/// The handle, with the claim by which people know the volume.
pub fn title(volume: &Volume) -> String {
    let claim = claim_of(volume).map(|claim| format!(" ({claim})"));
    format!("{}{}", volume.metadata.name, claim.unwrap_or_default())
}

/// Whether both have the same `replicaGroup` in the same namespace, wherever they are now.
pub fn have_same_group(one: &Volume, other: &Volume) -> bool {
    one.replica_group()
        .zip(other.replica_group())
        .is_some_and(|(one, other)| one[2..] == other[2..])
}

/// The copies that may have data which the volume lacks.
pub fn diverged(volume: &Volume) -> impl Iterator<Item = &CopyStatus> {
    volume
        .status
        .copies
        .iter()
        .filter(|copy| matches!(copy.state, CopyState::FailedOver | CopyState::Diverged))
}

/// Writes the specs in order. Returns false at the first volume that has changed since it was read; the caller must then plan again.
pub async fn write(
    store: &impl Store,
    volumes: impl IntoIterator<Item = Volume>,
) -> Result<bool, store::Error> {
    for volume in volumes {
        let written = match is_stored(&volume) {
            true => store.volumes().update_spec(volume).await,
            false => store.volumes().create(volume).await,
        };
        match written {
            Ok(_) => {}
            Err(store::Error::Conflict(..) | store::Error::Exists(..)) => return Ok(false),
            Err(error) => return Err(error),
        }
    }
    Ok(true)
}
