//! Puts the copies that cannot follow their volumes into the trash, so that new ones can be sent (rule 16).

use zvolt_kernel::zfs::SnapshotAndClones;

use super::{Held, Visit, first_name};
use crate::agent::copies::protocol::{Purpose, Subject};
use crate::agent::copies::{Copies, busy, deadline, plan};
use crate::agent::host::aside::{Aside, Cause, is_renamed, is_set_aside};
use crate::agent::host::copies::{CopyHost, ZfsCalls as _};
use crate::agent::host::copy_record::{CopyRecord, Role};
use crate::agent::host::failure::Failure;
use crate::agent::host::locks::PoolLock;
use crate::agent::host::real::zfs_errors::zfs_failure;
use crate::agent::keys::acts::is_own;
use crate::agent::reconcile::Effects;
use crate::model::names;
use crate::model::volume::copies::CopyState;
use crate::store::{Store, time};

impl<S: Store, H: CopyHost> Visit<'_, S, H> {
    pub(super) fn set_aside(&mut self, copy: Option<Held>) -> Result<(), Failure> {
        let subject = self.subject;
        // A request that comes late must not hit the new replica, or outlive a deletion that has taken the key.
        let listed = self
            .volume
            .filter(|v| !v.is_deleting())
            .and_then(|v| v.copy_at(&subject.place));
        if !self.is_from_foreign_peer()
            && listed.is_none_or(|listed| listed.state != CopyState::Diverged)
        {
            return Err(busy("the store does not say that the copy has diverged"));
        }
        match self.leave(copy)? {
            Some(copy) => self.keep_in_trash(&copy),
            None => Ok(()),
        }
    }

    pub(super) fn keep_in_trash(&mut self, copy: &Held) -> Result<(), Failure> {
        let subject = self.subject;
        // No object names the key any more. A purge of this copy must not take it while the volume's pool is away.
        if let Some(guid) = subject.in_trash_of.filter(|_| !self.is_from_foreign_peer())
            && let Some(key) = copy.dataset.key_reference().filter(|key| is_own(key))
        {
            let keys = self.copies.reconciler.keys();
            keys.note_other_pool(subject.place.pool(), key, &guid.to_string())?;
        }
        self.step("copy.set-aside", |copies| copies.set_aside(copy, subject))
    }

    /// Lets the former replicas in this place go, because their successor is complete, or none is wanted any more.
    pub(super) fn release_outdated(&self) -> Result<(), Failure> {
        let Subject {
            handle,
            place,
            volume_type,
            lineage,
            ..
        } = self.subject;
        let reconciler = &self.copies.reconciler;
        let read = |name: &str| {
            let found =
                self.copies.host().dataset(name)?.filter(|found| {
                    CopyRecord::of(found).is_some_and(|copy| copy.lineage == *lineage)
                });
            let record = found
                .as_ref()
                .and_then(Aside::of)
                .filter(|record| record.cause == Cause::Outdated);
            Ok::<_, Failure>(found.zip(record))
        };
        let former_names = [
            volume_type.dataset(&place.base, handle),
            first_name(handle, place),
        ];
        for name in former_names
            .iter()
            .flat_map(|name| reconciler.trash.names(&format!("{name}.")))
        {
            // Most rounds have nothing to release, and must not wait for the lock.
            if read(&name)?.is_none() {
                continue;
            }
            let _pool = self.copies.lock_pool_of(&name)?;
            if let Some((found, mut record)) = read(&name)? {
                let snapshots = self.copies.host().snapshots(&name)?;
                self.copies.destroy_unneeded(&snapshots)?;
                record.cause = Cause::Copy;
                record.seconds_left = Some(0);
                reconciler.write_aside(&name, found.guid, &record, deadline())?;
            }
        }
        Ok(())
    }
}

pub(super) fn is_of_round(snapshot: &SnapshotAndClones) -> bool {
    matches!(plan::describe(snapshot).purpose, Purpose::Round(_))
}

/// The record with which a copy that has these snapshots goes to the trash.
pub(super) fn record_for(cause: Cause, copy: &Held, snapshots: &[SnapshotAndClones]) -> Aside {
    // A replica among the volumes may have been served, but not since the oldest round that it has.
    let served = match copy.role() {
        Role::Replica
            if names::is_below(
                &copy.name,
                &names::replica_parent(names::base_of(&copy.name)),
            ) =>
        {
            &[]
        }
        Role::Replica => snapshots
            .split_inclusive(is_of_round)
            .next()
            .unwrap_or_default(),
        _ => snapshots,
    };
    Aside::new(cause, &copy.name, served, &time::now())
}

impl<S: Store, H: CopyHost> Copies<S, H> {
    pub(super) fn lock_pool_of(&self, dataset: &str) -> Result<PoolLock, Failure> {
        self.reconciler
            .pool_locks
            .lock(names::pool_of(dataset), deadline())
    }

    fn set_aside(&self, copy: &Held, subject: &Subject) -> Result<(), Failure> {
        let pool = self.lock_pool_of(&copy.name)?;
        let snapshots = self.host().snapshots(&copy.name)?;
        let received = snapshots
            .iter()
            .rfind(|s| plan::describe(s).purpose != Purpose::Other);
        let is_untouched = copy.role() == Role::Replica
            && received.is_some_and(|last| {
                matches!(self.zfs().written_since(&copy.name, &last.name), Ok(0))
            });
        let cause = if is_untouched {
            Cause::Outdated
        } else {
            Cause::Diverged
        };
        let record = Aside {
            seconds_left: None,
            ..record_for(cause, copy, &snapshots)
        };
        self.destroy_bookmarks(&copy.name)?;
        for snapshot in &snapshots {
            self.release(snapshot)?;
            // If the volume came back to this pool, the objects of its snapshots could not tell these from their own.
            if subject.snapshots.contains(&snapshot.guid) && !self.stays(snapshot)? {
                self.destroy_snapshot(snapshot)?;
            }
        }
        let name = self.reconciler.set_aside(
            &copy.name,
            &copy.dataset,
            &record,
            deadline(),
            &mut Effects::default(),
        )?;
        drop(pool);
        if !is_renamed(&name) {
            return self.free_name(&name);
        }
        // A missing key must not leave the volume without a replica. The log stays, and ZFS replays it when the copy is restored.
        if copy.role() != Role::Replica
            && let Err(error) = self.replay_hidden(&name)
        {
            tracing::warn!(%error, dataset = name, "a snapshot of it may lack its last writes; zvolt trash restore gets them all");
        }
        Ok(())
    }

    /// Replays the intent log, for which a zvol needs its device. No node looks for one under a name of the trash.
    fn replay_hidden(&self, name: &str) -> Result<(), Failure> {
        if self.read(name)?.dataset.volsize.is_some() {
            self.zfs()
                .set_property(name, "volmode", "dev")
                .map_err(zfs_failure)?;
        }
        let replayed = self.host().replay_log(name);
        replayed.and(self.hide(&self.read(name)?))
    }

    /// Renames a dataset in the trash that still has the name of a copy.
    pub(super) fn free_name(&self, name: &str) -> Result<(), Failure> {
        let _pool = self.lock_pool_of(name)?;
        if let Some(found) = self.host().dataset(name)?.filter(is_set_aside) {
            self.reconciler
                .move_aside(name, &found, deadline(), &mut Effects::default())?;
        }
        Ok(())
    }
}
