//! Compares stored objects with the contents of the pools, and writes those that are missing or wrong.

#[cfg(test)]
mod tests;

use super::{State, restored};
use crate::agent::adopt::BackingDataset;
use crate::model::marks::YES;
use crate::model::object::Object;
use crate::model::snapshot::Snapshot;
use crate::model::volume::{Admission, Volume, VolumeStatus, WriteProtect};
use crate::store::{self, Objects};

/// How many times to try to write an object that another process changes at the same time.
const MAX_ATTEMPTS: usize = 8;

/// Adopts volumes and snapshots, within the limits that `--yes` and `--replica` set.
#[derive(Debug, Clone, Copy)]
pub(super) struct Adopter {
    /// Whether objects may be written; otherwise this is a dry run.
    pub(super) may_write: bool,
    /// Whether a replica may replace a dataset that is lost.
    pub(super) may_use_replicas: bool,
    /// Checks whether this host still serves the dataset to the nodes of all these admissions. An error says why that is unknown.
    pub(super) is_served: fn(&str, &[Admission]) -> Result<bool, String>,
}

/// The result for an object, and the reason for it.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Outcome {
    pub(super) state: State,
    pub(super) reason: Option<String>,
}

impl Outcome {
    fn refused(reason: String) -> Self {
        Self {
            state: State::Refused,
            reason: Some(reason),
        }
    }
}

/// What to do with an object.
enum Action<T> {
    /// Nothing: it exists and is correct.
    Keep,
    /// Leave it alone, for this reason.
    Refuse(String),
    /// Write it as given, for this reason.
    Write(Option<String>, Box<T>),
}

impl Adopter {
    /// Brings the Volume object of a dataset in line with `volume`, which was read from the dataset's properties.
    pub(super) async fn adopt_volume(
        self,
        volumes: &impl Objects<Volume>,
        backing: &BackingDataset,
        volume: &Volume,
    ) -> Result<Outcome, store::Error> {
        let is_replica = !backing.received.is_empty();
        let compare = |stored: Option<&Volume>| match stored {
            None if is_replica && !self.may_use_replicas => Action::Refuse(REPLICA.into()),
            None => Action::Write(None, Box::new(volume.clone())),
            Some(stored) => self.compare_volumes(backing, volume, stored),
        };
        let name = &volume.metadata.name;
        let outcome = self.converge(volumes, name, compare).await?;
        if self.may_write && outcome.state != State::Refused {
            mark(volumes, name, backing, outcome.state).await?;
        }
        Ok(outcome)
    }

    /// Brings the Snapshot object in line with `snapshot`, which was read from the pools.
    pub(super) async fn adopt_snapshot(
        self,
        snapshots: &impl Objects<Snapshot>,
        snapshot: &Snapshot,
    ) -> Result<Outcome, store::Error> {
        // An object is created without its status. Without the mark, a running agent would take a snapshot of today's data for it.
        let mut marked = snapshot.clone();
        marked.metadata.annotations.had_data = Some(YES.to_owned());
        let compare = |stored: Option<&Snapshot>| match stored {
            None => Action::Write(None, Box::new(marked.clone())),
            Some(stored) => compare_snapshots(snapshot, stored),
        };
        self.converge(snapshots, &snapshot.metadata.name, compare)
            .await
    }

    /// Reads the object, calls `compare` to decide what to do, and does it. Starts again when another process has changed the object.
    async fn converge<T: Object + Clone>(
        self,
        objects: &impl Objects<T>,
        name: &str,
        compare: impl Fn(Option<&T>) -> Action<T>,
    ) -> Result<Outcome, store::Error> {
        for _ in 0..MAX_ATTEMPTS {
            let stored = objects.get(name).await?;
            let (reason, next) = match compare(stored.as_ref()) {
                Action::Refuse(reason) => return Ok(Outcome::refused(reason)),
                Action::Keep => {
                    return Ok(Outcome {
                        state: State::Known,
                        reason: None,
                    });
                }
                Action::Write(reason, next) => (reason, next),
            };
            if !self.may_write {
                return Ok(Outcome {
                    state: State::Adoptable,
                    reason,
                });
            }
            let stored = match stored {
                Some(stored) => stored,
                None => objects.create((*next).clone()).await?,
            };
            match write(objects, stored, &next).await {
                // Retry. The agent also writes this object: until our status is stored, it reports the dataset as foreign.
                Err(store::Error::Conflict(..)) => {}
                written => {
                    return written.map(|()| Outcome {
                        state: State::Adopted,
                        reason: None,
                    });
                }
            }
        }
        Err(store::Error::Conflict(T::KIND, name.to_owned()))
    }

    /// Compares the stored Volume with `volume`, which was read from the dataset of the same name.
    fn compare_volumes(
        self,
        backing: &BackingDataset,
        volume: &Volume,
        stored: &Volume,
    ) -> Action<Volume> {
        let (old, new) = (&stored.status, &volume.status);
        let pool_guid = old.pool_guid.as_deref().and_then(|guid| guid.parse().ok());
        let is_same_dataset = pool_guid.is_some_and(|guid| {
            Some(stored.identity(guid, backing.guid).nguid_hex()) == old.device_guid
        });
        let is_of_earlier_object = old.was_ready
            && !is_same_dataset
            && backing.received.is_empty()
            && backing.uid.as_ref() != Some(&stored.metadata.uid)
            && stored.place() != volume.place()
            && !stored.former_places().contains(&volume.place());
        if is_of_earlier_object {
            return Action::Refuse(format!(
                "it was made for an earlier Volume of this name, and the present one is in {}. It is an outdated copy of that, or the \
                 first volume of a claim that a restored store has provisioned again (docs/recovery.md)",
                stored.place()
            ));
        }
        // After a failover, the old dataset says that it is served until its host has been told.
        if stored.pending_arrival().is_some() || stored.copy_at(&volume.place()).is_some() {
            return Action::Refuse(format!(
                "the volume has moved or failed over to {}: see zvolt volume copies",
                stored.place()
            ));
        }
        if !old.was_ready && stored.is_deleting() {
            return Action::Refuse(DELETING.into());
        }
        if !old.was_ready {
            return if backing.uid.as_ref() == Some(&stored.metadata.uid) {
                Action::Keep // The agent is creating the volume.
            } else if !backing.received.is_empty() && !self.may_use_replicas {
                Action::Refuse(REPLICA.into())
            } else {
                // The object is from a backup, or an earlier adoption was interrupted.
                match restored::volume(stored, volume) {
                    None => Action::Refuse(FOREIGN.into()),
                    Some(next) => Action::Write(None, Box::new(next)),
                }
            };
        }
        let is_replica = !is_same_dataset
            && (stored.spec.volume_mode, old.filesystem_uuid)
                == (volume.spec.volume_mode, new.filesystem_uuid);
        if !is_same_dataset && !is_replica {
            return Action::Refuse(FOREIGN.into());
        }
        if stored.spec.pool != volume.spec.pool {
            return Action::Refuse(format!(
                "its Volume object names pool {0}. To rename the pool: zpool export {1}, then zpool import {1} {0}",
                stored.spec.pool, volume.spec.pool
            ));
        }
        if stored.spec.base() != volume.spec.base() {
            return Action::Refuse(format!(
                "its Volume object says that it is {0}. If this dataset is to be the volume, run zfs rename {1} {0}",
                stored.dataset(),
                backing.dataset
            ));
        }
        let owner = &stored.spec.owner_node;
        let has_same_owner = *owner == volume.spec.owner_node;
        let mut stay_admitted = false;
        let reason = if is_replica && !self.may_use_replicas {
            return Action::Refuse(REPLICA.into());
        } else if is_replica {
            "a replica, in place of the volume's own dataset".to_owned()
        } else if !has_same_owner {
            // If the pool GUID is unchanged, the nodes see the same volume, and resume I/O once they reach this host.
            stay_admitted = old.pool_guid == new.pool_guid;
            let advice = if stay_admitted { "" } else { EXPORTED };
            format!(
                "{owner} has served it so far: that host must be off, or have exported the pool{advice}"
            )
        } else if old.pool_guid != new.pool_guid {
            stay_admitted = match (self.is_served)(&backing.dataset, &stored.admissions()) {
                Ok(is_served) => is_served,
                Err(why) => {
                    return Action::Refuse(format!(
                        "it is not known whether nodes still use it: {why}"
                    ));
                }
            };
            let guid = old.pool_guid.as_deref().unwrap_or_default();
            let advice = if stay_admitted { "" } else { EXPORTED };
            format!(
                "its pool had GUID {guid}, which zpool reguid or zpool split has changed{advice}"
            )
        } else {
            return Action::Keep;
        };
        let mut next = stored.clone();
        next.spec.owner_node.clone_from(&volume.spec.owner_node);
        next.spec
            .network_domain
            .clone_from(&volume.spec.network_domain);
        next.status = match stay_admitted {
            // Nodes that use the volume keep their connections.
            true => VolumeStatus {
                admissions: stored.admissions(),
                ..old.clone()
            },
            // Nodes must be admitted again: their pending writes for the former dataset must not reach this one.
            false => VolumeStatus {
                admissions: Vec::new(),
                published_initiators: Vec::new(),
                target_nqn: None,
                portal: None,
                write_protect: WriteProtect::Off,
                ..old.clone()
            },
        };
        next.status.pool_guid.clone_from(&new.pool_guid);
        next.status.device_guid.clone_from(&new.device_guid);
        next.status.device_uuid = new.device_uuid;
        Action::Write(Some(reason), Box::new(next))
    }
}

const REPLICA: &str = "it is a replica. If the volume's own dataset is lost, --replica adopts the replica instead; what was written \
                       after it was sent is lost";
const EXPORTED: &str = ". This host does not serve it to its nodes any more, and it may be older than what they hold: delete the pods \
                        that use it, and their VolumeAttachments; with direct attach, start them again only when no node has the volume \
                        (docs/recovery.md)";
const DELETING: &str = "a Volume object of this name is being deleted, and would take the data with it: try again when it is gone";
const FOREIGN: &str = "a Volume object of this name exists, and this is not its dataset";

/// Compares the stored Snapshot with `snapshot`, which was read from the pools.
fn compare_snapshots(snapshot: &Snapshot, stored: &Snapshot) -> Action<Snapshot> {
    if stored.is_restored() && stored.spec.pool == snapshot.spec.pool {
        return Action::Write(None, Box::new(restored::snapshot(stored, snapshot)));
    }
    if !stored.status.was_ready {
        // Either the agent is taking the snapshot, or an earlier adoption was interrupted.
        return match snapshot.metadata.uid == stored.metadata.uid {
            true => Action::Keep,
            false => Action::Write(None, Box::new(snapshot.clone())),
        };
    }
    let has = |snapshot: &Snapshot, guid: &str| {
        let mut members = snapshot.status.members.iter();
        members.any(|member| member.guid == guid)
    };
    let mut members = snapshot.status.members.iter();
    if !members.all(|member| has(stored, &member.guid)) {
        return Action::Refuse("another Snapshot object has this name".into());
    }
    if stored.spec.pool != snapshot.spec.pool {
        let pool = &stored.spec.pool;
        return Action::Refuse(format!("its Snapshot object names pool {pool}"));
    }
    let mut next = stored.clone();
    next.spec.owner_node.clone_from(&snapshot.spec.owner_node);
    next.spec.pool_guid.clone_from(&snapshot.spec.pool_guid);
    match next.spec == stored.spec {
        true => Action::Keep,
        false => Action::Write(None, Box::new(next)),
    }
}

/// Guards the data of an adopted Volume, which the controller would take for one from before an upgrade. The status comes first: an agent
/// that found the mark without it would serve the volume without its nodes.
async fn mark(
    volumes: &impl Objects<Volume>,
    name: &str,
    backing: &BackingDataset,
    state: State,
) -> Result<(), store::Error> {
    // An earlier run may have been interrupted. Other known Volumes are left to the controller, which may be waiting for a rollout.
    let was_adopted =
        |v: &Volume| state == State::Adopted || backing.uid.as_ref() != Some(&v.metadata.uid);
    let is_unmarked =
        |v: &Volume| v.status.was_ready && !v.is_deleting() && !v.metadata.guards_data(true);
    for _ in 0..MAX_ATTEMPTS {
        let Some(mut volume) = volumes
            .get(name)
            .await?
            .filter(is_unmarked)
            .filter(was_adopted)
        else {
            return Ok(());
        };
        volume.metadata.annotations.had_data = volume.status.device_guid.clone();
        match volumes.annotate(volume).await {
            Err(store::Error::Conflict(..)) => {}
            written => return written.map(drop),
        }
    }
    Err(store::Error::Conflict(Volume::KIND, name.to_owned()))
}

/// Writes the status before the spec. If this is interrupted in between, the spec still differs from the pool, so the
/// next run finds the object and finishes it.
async fn write<T: Object>(
    objects: &impl Objects<T>,
    mut stored: T,
    next: &T,
) -> Result<(), store::Error> {
    stored.take_status(next);
    let mut stored = objects.update_status(stored).await?;
    if stored.take_spec(next) {
        objects.update_spec(stored).await?;
    }
    Ok(())
}
