//! Compares stored objects with the contents of the pools, and writes those that are missing or wrong.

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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::volume::copies::{CopyState, CopyStatus};
    use crate::model::volume::{FINALIZER, NamespaceAdmission};
    use crate::store::Store;
    use crate::store::dir::DirStore;
    use crate::store::{conformance, full};

    const DRY_RUN: Adopter = Adopter {
        may_write: false,
        may_use_replicas: false,
        is_served: |_, _| Ok(true),
    };
    const WRITE: Adopter = Adopter {
        may_write: true,
        ..DRY_RUN
    };
    const WRITE_REPLICAS: Adopter = Adopter {
        may_use_replicas: true,
        ..WRITE
    };

    /// A dataset in a pool of the host `owner`.
    fn backing(guid: u64, pool_guid: u64, owner: &str) -> BackingDataset {
        let mut volume = conformance::volume("pvc-1");
        volume.spec.owner_node = owner.into();
        let identity = volume.identity(pool_guid, guid);
        volume.status.device_guid = Some(identity.nguid_hex());
        volume.status.device_uuid = Some(identity.namespace_uuid);
        volume.status.pool_guid = Some(pool_guid.to_string());
        volume.status.was_ready = true;
        BackingDataset {
            is_set_aside: false,
            dataset: "tank/csi/block/pvc-1".into(),
            guid,
            createtxg: 1,
            snapshots: Vec::new(),
            uid: Some("lost".into()),
            received: Default::default(),
            volume: Ok(volume),
            notes: Vec::new(),
            copy: None,
        }
    }

    fn store() -> (tempfile::TempDir, DirStore) {
        let dir = tempfile::tempdir().unwrap();
        let store = DirStore::open(dir.path()).unwrap();
        (dir, store)
    }

    async fn adopt(store: &DirStore, adopter: Adopter, backing: &BackingDataset) -> Outcome {
        let volume = backing.volume.as_ref().unwrap();
        let outcome = adopter.adopt_volume(store.volumes(), backing, volume).await;
        outcome.unwrap()
    }

    async fn stored(store: &DirStore) -> Volume {
        store.volumes().get("pvc-1").await.unwrap().unwrap()
    }

    #[tokio::test]
    async fn a_volume_is_written_once_and_not_in_a_dry_run() {
        let (_dir, store) = store();
        let backing = backing(9, 7, "s0");
        for (adopter, state) in [
            (DRY_RUN, State::Adoptable),
            (WRITE, State::Adopted),
            (WRITE, State::Known),
            (DRY_RUN, State::Known),
        ] {
            assert_eq!(adopt(&store, adopter, &backing).await.state, state);
        }
        let (written, volume) = (stored(&store).await, backing.volume.unwrap());
        assert!(written.metadata.guards_data(true));
        assert_eq!((written.spec, written.status), (volume.spec, volume.status));
    }

    #[tokio::test]
    async fn an_interrupted_adoption_is_finished_and_a_volume_in_creation_left_alone() {
        let (_dir, store) = store();
        let mut backing = backing(9, 7, "s0");
        let volume = backing.volume.clone().unwrap();
        let incomplete = store.volumes().create(volume).await.unwrap();
        backing.uid = Some(incomplete.metadata.uid);
        assert_eq!(adopt(&store, WRITE, &backing).await.state, State::Known);
        assert!(!stored(&store).await.status.was_ready);
        backing.uid = Some("lost".into());
        assert_eq!(adopt(&store, WRITE, &backing).await.state, State::Adopted);
        let mut unmarked = stored(&store).await;
        assert!(unmarked.status.was_ready);

        unmarked.metadata.annotations.had_data = None;
        store.volumes().annotate(unmarked).await.unwrap();
        let own = stored(&store).await.metadata.uid;
        for (adopter, uid, marks) in [
            (WRITE, &*own, false),
            (DRY_RUN, "lost", false),
            (WRITE, "lost", true),
        ] {
            backing.uid = Some(uid.into());
            assert_eq!(adopt(&store, adopter, &backing).await.state, State::Known);
            assert_eq!(stored(&store).await.metadata.had_data(), marks);
        }
    }

    /// CreateVolume takes back the object of a volume whose name a dataset has, again and again.
    #[tokio::test]
    async fn rule_15_a_failed_creation_that_is_being_deleted_gets_no_dataset() {
        let (_dir, store) = store();
        let backing = backing(9, 7, "s0");
        let mut volume = backing.volume.clone().unwrap();
        volume.metadata.finalizers = vec![FINALIZER.into()];
        let failed = store.volumes().create(volume).await.unwrap();
        store.volumes().delete(&failed).await.unwrap();
        assert_eq!(adopt(&store, WRITE, &backing).await.state, State::Refused);
        assert!(!stored(&store).await.status.was_ready);
    }

    #[tokio::test]
    async fn the_dataset_of_an_earlier_object_is_named_also_where_a_new_replica_is_to_go() {
        let (_dir, store) = store();
        let earlier = backing(10, 8, "s1");
        let mut volume = published(&store).await;
        volume.status.copies = vec![CopyStatus {
            place: earlier.volume.as_ref().unwrap().place(),
            state: CopyState::Following,
            ..CopyStatus::default()
        }];
        store.volumes().update_status(volume).await.unwrap();
        let why = adopt(&store, WRITE_REPLICAS, &earlier).await.reason;
        assert!(why.unwrap().contains("an earlier Volume"));
    }

    #[tokio::test]
    async fn a_restored_volume_is_adopted_with_its_replica_and_its_last_move() {
        let (_dir, store) = store();
        let backing = backing(9, 7, "renamed");
        let mut restored = conformance::volume("pvc-1");
        let moved = full::volume("pvc-1").spec;
        restored.metadata.labels.velero_restore = Some("monday".into());
        restored.spec.replica = moved.replica.clone();
        restored.spec.arrival = moved.arrival;
        restored.spec.resyncs = 3;
        store.volumes().create(restored).await.unwrap();
        assert_eq!(adopt(&store, WRITE, &backing).await.state, State::Adopted);
        let adopted = stored(&store).await;
        assert_eq!(adopted.spec.replica, moved.replica);
        assert_eq!(adopted.pending_arrival(), None);
        assert_eq!(adopted.status.resyncs, 3);
        assert_eq!(adopt(&store, WRITE, &backing).await.state, State::Known);
    }

    /// Stores a volume that is published to `node1`: its dataset has GUID 9, in a pool with GUID 7 on `s0`.
    async fn published(store: &DirStore) -> Volume {
        let backing = backing(9, 7, "s0");
        adopt(store, WRITE, &backing).await;
        let mut volume = stored(store).await;
        volume.status.published_initiators = vec!["node1".into()];
        volume.status.admissions = vec![Admission::Namespace(NamespaceAdmission {
            initiator_id: "node1".into(),
            target_nqn: "nqn".into(),
            nsid: 1025,
            device_uuid: volume.status.device_uuid,
            device_guid: volume.status.device_guid.clone(),
            portal: Some("10.0.0.1:4420".into()),
            authentication: None,
            guest: None,
        })];
        store.volumes().update_status(volume).await.unwrap()
    }

    #[tokio::test]
    async fn a_new_pool_guid_is_accepted_and_nodes_stay_admitted() {
        let (_dir, store) = store();
        let before = published(&store).await;
        let backing = backing(9, 8, "s0");
        let planned = adopt(&store, DRY_RUN, &backing).await;
        assert_eq!(planned.state, State::Adoptable);
        assert!(planned.reason.unwrap().contains("zpool reguid"));
        assert_eq!(adopt(&store, WRITE, &backing).await.state, State::Adopted);
        let after = stored(&store).await;
        assert_eq!(after.status.pool_guid.as_deref(), Some("8"));
        assert_eq!(after.status.admissions, before.status.admissions);
        assert_eq!(adopt(&store, WRITE, &backing).await.state, State::Known);
    }

    /// The other half of a split pool has the same datasets, with older data.
    #[tokio::test]
    async fn rule_04_nodes_must_be_admitted_again_after_the_pool_was_exported() {
        let (_dir, store) = store();
        let before = published(&store).await;
        let backing = backing(9, 8, "s0");
        let unknown = Adopter {
            is_served: |_, _| Err("EACCES".into()),
            ..WRITE
        };
        assert_eq!(adopt(&store, unknown, &backing).await.state, State::Refused);
        assert_eq!(stored(&store).await, before);
        let exported = Adopter {
            is_served: |dataset, admissions| {
                assert_eq!((dataset, admissions.len()), ("tank/csi/block/pvc-1", 1));
                Ok(false)
            },
            ..WRITE
        };
        let planned = Adopter {
            may_write: false,
            ..exported
        };
        let reason = adopt(&store, planned, &backing).await.reason.unwrap();
        assert!(reason.contains("VolumeAttachments"), "{reason}");
        assert_eq!(
            adopt(&store, exported, &backing).await.state,
            State::Adopted
        );
        let after = stored(&store).await;
        assert_eq!(after.status.pool_guid.as_deref(), Some("8"));
        assert!(after.status.admissions.is_empty());
        assert!(after.status.published_initiators.is_empty());
    }

    #[tokio::test]
    async fn a_pool_on_another_host_changes_the_owner_and_nodes_stay_admitted() {
        let (_dir, store) = store();
        let before = published(&store).await;
        let backing = backing(9, 7, "s1");
        let planned = adopt(&store, DRY_RUN, &backing).await;
        assert!(planned.reason.unwrap().contains("s0 has served it"));
        assert_eq!(adopt(&store, WRITE, &backing).await.state, State::Adopted);
        let after = stored(&store).await;
        assert_eq!(after.spec.owner_node, "s1");
        assert_eq!(after.status.admissions, before.status.admissions);
        assert_eq!(adopt(&store, DRY_RUN, &backing).await.state, State::Known);
    }

    #[tokio::test]
    async fn rule_03_a_replica_is_adopted_only_when_that_is_allowed() {
        let (_dir, store) = store();
        published(&store).await;
        let backing = backing(10, 8, "s0");
        let refused = adopt(&store, WRITE, &backing).await;
        assert_eq!(refused.state, State::Refused);
        assert!(refused.reason.unwrap().contains("--replica"));
        assert_eq!(
            adopt(&store, WRITE_REPLICAS, &backing).await.state,
            State::Adopted
        );
        let after = stored(&store).await;
        assert!(after.status.admissions.is_empty());
        let expected = backing.volume.as_ref().unwrap();
        assert_eq!(after.status.device_guid, expected.status.device_guid);
        assert_eq!(adopt(&store, DRY_RUN, &backing).await.state, State::Known);
    }

    #[tokio::test]
    async fn a_volume_object_of_another_zvol_is_not_changed() {
        let (_dir, store) = store();
        let before = published(&store).await;
        let mut other = backing(10, 7, "s0");
        if let Ok(volume) = &mut other.volume {
            volume.status.filesystem_uuid = Some(uuid::Uuid::from_u128(1));
        }
        let refused = adopt(&store, WRITE_REPLICAS, &other).await;
        assert!(refused.reason.unwrap().contains("not its dataset"));
        assert_eq!(stored(&store).await, before);
    }

    #[tokio::test]
    async fn an_adopted_snapshot_never_looks_like_a_request_for_a_new_one() {
        let (_dir, store) = store();
        let mut snapshot = full::snapshot("s");
        snapshot.metadata.annotations = Default::default();
        snapshot.metadata.labels = Default::default();
        snapshot.status.was_ready = true;
        let mut watch = store.snapshots().watch(None);
        WRITE
            .adopt_snapshot(store.snapshots(), &snapshot)
            .await
            .unwrap();
        let Some(store::Change::Stored(first)) = watch.next().await else {
            panic!("nothing was stored");
        };
        assert!(first.metadata.had_data());
    }

    #[tokio::test]
    async fn a_lost_snapshot_object_is_written_and_follows_a_new_pool_guid() {
        let (_dir, store) = store();
        let mut snapshot = full::snapshot("s");
        snapshot.status.was_ready = true;
        let adopt = async |adopter: Adopter, snapshot: &Snapshot| {
            let outcome = adopter.adopt_snapshot(store.snapshots(), snapshot).await;
            outcome.unwrap().state
        };
        assert_eq!(adopt(DRY_RUN, &snapshot).await, State::Adoptable);
        assert_eq!(adopt(WRITE, &snapshot).await, State::Adopted);
        assert_eq!(adopt(WRITE, &snapshot).await, State::Known);
        snapshot.spec.pool_guid = "8".into();
        assert_eq!(adopt(WRITE, &snapshot).await, State::Adopted);
        let now = store.snapshots().get("s").await.unwrap().unwrap();
        assert_eq!(now.spec, snapshot.spec);
        snapshot.spec.pool = "split-off".into();
        assert_eq!(adopt(WRITE, &snapshot).await, State::Refused);
    }
}
