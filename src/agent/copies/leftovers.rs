//! Removes what this host has kept because it has missed a deletion. Only a [record](crate::model::deletions) allows that (rule 15).

use zvolt_kernel::zfs::{Destroy, PoolState, Snapshot};

use super::{Copies, busy, deadline};
use crate::agent::host::aside::Aside;
use crate::agent::host::copies::CopyHost;
use crate::agent::host::dataset::{Dataset, Format};
use crate::agent::host::departures;
use crate::agent::host::failure::Failure;
use crate::agent::host::properties::property_name;
use crate::agent::host::snapshots::{Owner, SnapshotAct, is_named_in, owner};
use crate::agent::host::zfs::DatasetAct;
use crate::agent::keys::acts::{DatasetFate, KeyAct, OwnKey};
use crate::agent::reconcile::Effects;
use crate::model::deletions::{Deleted, Withdrawn};
use crate::model::names;
use crate::model::volume::Volume;
use crate::model::volume::copies::Place;
use crate::store::{Objects as _, Store, time};

/// The note with the UID of the last withdrawn volume that a pool has dealt with.
const LAST_WITHDRAWN: &str = "last-withdrawn";

impl<S: Store, H: CopyHost> Copies<S, H> {
    /// Destroys the deleted snapshots that a move or a failover has brought back to the volume.
    pub(super) fn remove_deleted_snapshots(
        &self,
        volume: &Volume,
        snapshots: &[Snapshot],
    ) -> Result<(), Failure> {
        if !volume.spec.has_relocated() || volume.awaits_snapshots() {
            return Ok(());
        }
        let records = volume.metadata.deletions();
        for snapshot in snapshots
            .iter()
            .filter(|s| owner(s) == Owner::Object && !s.is_deferred)
        {
            // One whose object is in this pool goes with that, which also leaves its bookmark.
            if is_named_in(&records, snapshot) && self.snapshot_object(snapshot)?.is_none() {
                self.act(SnapshotAct::Destroy {
                    snapshot: snapshot.name.clone(),
                    when: Destroy::Deferred,
                })?;
            }
        }
        Ok(())
    }

    /// Removes the datasets and keys of the volumes that were placed elsewhere while this host was creating them in this pool.
    pub(super) fn remove_withdrawn(&self, pool: &PoolState) -> Result<(), Failure> {
        let mut all = Vec::new();
        for record in self.reconciler.keys().recorded_deletions()? {
            if let Deleted::Withdrawn(volume) = record
                && volume.pool_guid == pool.guid.to_string()
                && names::is_handle(&volume.handle)
                && names::is_base(&volume.base)
                && names::pool_of(&volume.base) == pool.name
            {
                all.push(volume);
            }
        }
        let note = property_name(LAST_WITHDRAWN);
        let last = self.host().key_notes(&pool.name)?.remove(&note);
        let done = all
            .iter()
            .position(|volume| Some(&volume.uid) == last.as_ref());
        let mut outcome = Ok(());
        for volume in &all[done.map_or(0, |at| at + 1)..] {
            outcome = outcome
                .and(self.remove_one_withdrawn(pool, volume))
                .and_then(|()| {
                    self.host()
                        .write_key_note(&pool.name, &note, Some(&volume.uid))
                });
        }
        outcome
    }

    fn remove_one_withdrawn(&self, pool: &PoolState, volume: &Withdrawn) -> Result<(), Failure> {
        let Withdrawn {
            handle, uid, base, ..
        } = volume;
        let _volume = self.reconciler.lock_volume(handle, deadline())?;
        let stored = self.stored(self.store().volumes().get(handle))?;
        if stored
            .as_ref()
            .is_some_and(|stored| stored.metadata.uid == *uid)
        {
            return Err(busy(format!("volume {handle} is not withdrawn yet")));
        }
        let place = Place {
            node: self.node().to_owned(),
            base: base.clone(),
        };
        let name = volume.volume_type.dataset(base, handle);
        let key = volume
            .key
            .as_ref()
            .and_then(|key| OwnKey::new(pool, key, uid));
        if let Some(found) = self.host().dataset(&name)?
            && found
                .uid
                .as_ref()
                .map_or_else(|| is_bare(&found), |own| own == uid)
        {
            // `zvolt adopt` has given it another object, or is about to complete that.
            let is_adopted = |v: Volume| {
                v.place() == place
                    && (v.status.was_ready || v.metadata.annotations.requested_at.is_none())
            };
            if stored.is_some_and(is_adopted) {
                return Ok(());
            }
            self.remove_unfinished(&name, &found)?;
        }
        let Some(key) = key else { return Ok(()) };
        // A volume that has moved since a backup of the store needs its key in a pool that may be away.
        let fate = match departures::includes(self.host(), &pool.name, uid)? {
            true => DatasetFate::Missing,
            false => DatasetFate::NeverUsed,
        };
        self.act(KeyAct::Shred(key, fate))
    }

    fn remove_unfinished(&self, name: &str, found: &Dataset) -> Result<(), Failure> {
        let reconciler = &self.reconciler;
        let _pool = reconciler
            .pool_locks
            .lock(names::pool_of(name), deadline())?;
        let snapshots = self.host().snapshots(name)?;
        // No node gets a dataset before it is formatted.
        if found.format == Format::Pending && snapshots.is_empty() {
            return self.act(DatasetAct::Destroy {
                dataset: name.to_owned(),
                guid: found.guid,
            });
        }
        let record = Aside::of_unfinished(name, &snapshots, &time::now());
        reconciler.set_aside(name, found, &record, deadline(), &mut Effects::default())?;
        reconciler.request_full_collection();
        Ok(())
    }
}

/// Whether a power cut may have left the dataset, between its creation and that of its properties.
fn is_bare(found: &Dataset) -> bool {
    found.format == Format::Absent
        && found.origin.is_none()
        && found.own.keys().all(|property| !property.contains(':'))
}
