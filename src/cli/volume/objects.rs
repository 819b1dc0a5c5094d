//! Reads and writes the objects that the commands plan with.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Result, bail};

use super::claim_of;
use crate::agent::adopt::{self, FoundCopy, Role};
use crate::cli::store_options::{OpenStore, with_store};
use crate::model::names;
use crate::model::snapshot::Snapshot;
use crate::model::storage_node::StorageNode;
use crate::model::volume::copies::{CopyState, CopyStatus, Place, format_moment};
use crate::model::volume::{Volume, VolumeStatus};
use crate::store::{self, Objects, Store};

/// Everything that a plan depends on.
#[derive(Debug, Default)]
pub(super) struct Observed {
    pub(super) volumes: Vec<Volume>,
    pub(super) snapshots: Vec<Snapshot>,
    pub(super) hosts: Vec<StorageNode>,
    /// The Volumes that exist, but cannot be parsed.
    pub(super) unreadable: Vec<String>,
    /// The copies on this machine from which no Volume can be rebuilt, with their handles.
    pub(super) incomplete: Vec<(String, CopyStatus)>,
    /// The hosts whose agents are known to be down.
    pub(super) down: BTreeSet<String>,
    pub(super) is_standalone: bool,
    /// The store options that a suggested command ends in.
    pub(super) suffix: String,
}

impl Observed {
    pub(super) async fn read(store: &OpenStore) -> Result<Self> {
        let volumes = with_store!(store, store.volumes().list().await?);
        Ok(Self {
            volumes: volumes.objects,
            unreadable: volumes.unreadable,
            snapshots: with_store!(store, store.snapshots().list().await?.objects),
            hosts: with_store!(store, store.storage_nodes().list().await?.objects),
            is_standalone: store.cluster().is_none(),
            ..Self::default()
        })
    }

    /// Adds the volumes that the store does not know, but of which this machine has copies. Each looks as it would in the store of its own
    /// host, except that it has no uid.
    pub(super) fn with_copies(mut self, copies: &[FoundCopy]) -> Self {
        let mut copies = Vec::from_iter(copies);
        copies.sort_by_key(|found| Reverse((found.record.epoch, found.record.as_of)));
        for found in copies {
            let (record, handle) = (&found.record, found.handle().to_owned());
            let hosts = self.hosts.iter().filter(|host| {
                host.status
                    .pools
                    .iter()
                    .any(|pool| pool.guid == found.pool_guid)
            });
            let Some(host) = hosts.max_by_key(|host| &host.status.observed_at) else {
                continue;
            };
            let known = self
                .volumes
                .iter()
                .position(|volume| volume.metadata.name == handle);
            if known.is_some_and(|at| is_stored(&self.volumes[at]))
                || self.unreadable.contains(&handle)
            {
                continue;
            }
            let mut copy = CopyStatus {
                place: Place {
                    node: host.spec.node_name.clone(),
                    base: names::base_of(&found.backing.dataset).to_owned(),
                },
                state: match record.role {
                    Role::Replica => CopyState::Following,
                    Role::Released => CopyState::MovedAway,
                    Role::Diverged | Role::Served => CopyState::Diverged,
                },
                as_of: record
                    .as_of
                    .filter(|_| record.role == Role::Replica)
                    .map(format_moment),
                group: record.group.clone(),
                ..CopyStatus::default()
            };
            match (&found.backing.volume, &record.source, known) {
                (Ok(_), Some(_), Some(at)) => self.volumes[at].status.copies.push(copy),
                (Ok(rebuilt), Some(source), None) => {
                    let mut volume = rebuilt.clone();
                    volume.spec.owner_node.clone_from(&source.node);
                    volume.spec.set_base(&source.base);
                    volume
                        .spec
                        .network_domain
                        .clone_from(&host.status.network_domain);
                    volume.spec.replica = Some(copy.place.clone());
                    volume.status = VolumeStatus {
                        copies: vec![copy],
                        ..VolumeStatus::default()
                    };
                    volume.status.arrival.number = record.epoch;
                    self.volumes.push(volume);
                }
                (rebuilt, ..) => {
                    copy.message = rebuilt
                        .as_ref()
                        .err()
                        .cloned()
                        .unwrap_or_else(|| "it does not record where the volume is".into());
                    self.incomplete.push((handle, copy));
                }
            }
        }
        self
    }

    /// The volume with this handle, or of this claim.
    pub(super) fn find(&self, name: &str) -> Result<&Volume> {
        let is_named = |volume: &&Volume| {
            volume.metadata.name == name || claim_of(volume).as_deref() == Some(name)
        };
        match Vec::from_iter(self.volumes.iter().filter(is_named))[..] {
            [] => {}
            [volume] => return Ok(volume),
            [one, other, ..] => bail!(
                "both {} and {} were made for a claim {name}: name the volume",
                one.metadata.name,
                other.metadata.name
            ),
        }
        if let Some((_, copy)) = self.incomplete.iter().find(|(handle, _)| handle == name) {
            bail!(
                "the copy of {name} in {} cannot be used: {}",
                copy.place,
                copy.message
            );
        }
        if self.unreadable.iter().any(|handle| handle == name) {
            bail!("volume {name} cannot be read: use the version of zvolt that the agents run");
        }
        match self.is_standalone {
            true => bail!(
                "this host has no volume {name}: run the command on the host that has it now, or pass --namespace for a cluster"
            ),
            false => bail!("there is no volume {name}: see kubectl zvolt volumes -A"),
        }
    }

    pub(super) fn host(&self, node: &str) -> Option<&StorageNode> {
        self.hosts.iter().find(|host| host.spec.node_name == node)
    }

    /// Whether this is another standalone host, of which the store knows nothing.
    pub(super) fn is_peer(&self, node: &str) -> bool {
        self.is_standalone && self.host(node).is_none()
    }

    /// The bytes that are free in a place, if its host has reported them.
    pub(super) fn free_bytes(&self, place: &Place) -> Option<u64> {
        let pool = self
            .host(&place.node)?
            .status
            .pools
            .iter()
            .find(|pool| pool.name == place.pool())?;
        Some(pool.space_below(&place.base).0)
    }

    /// The Snapshots of a volume that are in the pool of this place.
    pub(super) fn snapshots_in(&self, volume: &Volume, place: &Place) -> Vec<&Snapshot> {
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
pub(super) fn is_stored(volume: &Volume) -> bool {
    !volume.metadata.uid.is_empty()
}

/// The copies in the pools of this machine. It need not be a storage host. Blocks.
pub(super) fn local_copies() -> Vec<FoundCopy> {
    if !Path::new("/dev/zfs").exists() {
        return Vec::new();
    }
    let (copies, failures) = adopt::find_copies();
    for failure in failures {
        eprintln!("zvolt: not all pools of this machine were searched for copies: {failure}");
    }
    copies
}

/// Writes the specs in order. Returns false at the first volume that has changed since it was read; the caller must then plan again.
pub(super) async fn write<'a>(
    store: &OpenStore,
    volumes: impl IntoIterator<Item = &'a Volume>,
) -> Result<bool> {
    for volume in volumes {
        let written = match is_stored(volume) {
            true => with_store!(store, store.volumes().update_spec(volume.clone()).await),
            false => with_store!(store, store.volumes().create(volume.clone()).await),
        };
        match written {
            Ok(_) => {}
            Err(store::Error::Conflict(..) | store::Error::Exists(..)) => return Ok(false),
            Err(error) => return Err(error.into()),
        }
    }
    Ok(true)
}
