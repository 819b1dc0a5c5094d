//! Reconciles Snapshot objects. This file reads the ZFS state, and `plan` decides what to do.

mod plan;
pub(crate) mod record;
#[cfg(test)]
mod tests;

use self::plan::{Member, ObservedSnapshot};
use crate::agent::host::Host;
use crate::agent::host::copy_record::{CopyRecord, is_served};
use crate::agent::host::failure::Failure;
use crate::agent::host::snapshots::{SnapshotAct, is_taken_for};
use crate::agent::reconcile::error::ReconcileError;
use crate::agent::reconcile::object::{Planned, Reconciled};
use crate::agent::reconcile::operation;
use crate::agent::reconcile::pass::Pass;
use crate::model::event::{self, Event};
use crate::model::forgotten::Forgettable as _;
use crate::model::names;
use crate::model::object::Object as _;
use crate::model::snapshot::{FINALIZER, MemberSpec, Snapshot, SnapshotStatus};
use crate::model::volume::reason;
use crate::store::{Objects, Store, time};

impl Reconciled for Snapshot {
    type Status = SnapshotStatus;
    type Act = SnapshotAct;
    const FINALIZER: &'static str = FINALIZER;

    fn objects<S: Store>(store: &S) -> &impl Objects<Self> {
        store.snapshots()
    }

    fn owner_node(&self) -> &str {
        &self.spec.owner_node
    }

    fn pool(&self) -> &str {
        &self.spec.pool
    }

    fn status_mut(&mut self) -> &mut SnapshotStatus {
        &mut self.status
    }

    fn was_ready(&self) -> bool {
        self.status.was_ready
    }

    fn failed_status(&self, failure: &Failure, now: &str) -> SnapshotStatus {
        plan::failed_status(self, failure, now)
    }

    /// Leaves the status unchanged. A snapshot can be restored even if its record cannot be written, for example in a full pool.
    fn refused_status(&self, _: &Failure, _: &str) -> SnapshotStatus {
        self.status.clone()
    }

    fn is_modification(operation: &str) -> bool {
        operation == operation::FOLLOW_SNAPSHOT
    }

    fn events(&self, before: &Self) -> Vec<Event> {
        event::of_snapshot(before, self)
    }

    fn kept_data(&self) -> Option<Event> {
        event::kept_data::of_snapshot(self)
    }

    fn before_finalize<S: Store, H: Host>(pass: &mut Pass<'_, S, H>) {
        pass.collect();
    }

    fn likely_operation(&self) -> &'static str {
        if self.is_deleting() {
            operation::DELETE_SNAPSHOT
        } else if self.status.was_ready {
            operation::FOLLOW_SNAPSHOT
        } else {
            operation::SNAPSHOT
        }
    }

    fn plan<S: Store, H: Host>(
        &self,
        pass: &mut Pass<'_, S, H>,
    ) -> Result<Planned<Self>, ReconcileError> {
        if self.is_forgotten() {
            return Ok(None);
        }
        let seen = pass.observe_members(self)?;
        Ok(plan::plan(self, &seen, &pass.reconciler.site)?)
    }
}

impl<S: Store, H: Host> Pass<'_, S, H> {
    fn observe_members(&mut self, snapshot: &Snapshot) -> Result<ObservedSnapshot, Failure> {
        let (host, spec) = (&self.reconciler.host, &snapshot.spec);
        let timeline = &mut self.operation.timeline;
        let mut seen = ObservedSnapshot {
            pool: timeline.step("zfs.observe", || host.pool(&spec.pool))?,
            members: vec![Member::default(); spec.members.len()],
            strays: Vec::new(),
            now: time::now(),
        };
        // Stop if the pool is suspended, because ZFS calls would hang. Also stop if it is a different pool with the same name, which does
        // not contain our snapshots.
        let is_usable = seen.pool.as_ref().is_some_and(|p| {
            p.health != zvolt_kernel::zfs::SUSPENDED && p.guid.to_string() == spec.pool_guid
        });
        if !is_usable {
            return Ok(seen);
        }
        if snapshot.is_deleting() {
            // Deleting a volume moves its snapshots to another dataset. Lock the pool so that no snapshot moves while we look for it.
            // Otherwise we would think it was already destroyed, and leak it.
            self.lock_pool(&spec.pool)?;
        }
        for (member, source) in seen.members.iter_mut().zip(&spec.members) {
            *member = self.observe_member(snapshot, source)?;
        }
        if snapshot.is_deleting() && snapshot.status.was_ready {
            // A damaged dataset of another volume must not stop the deletion.
            match self.find_twins(snapshot, &seen.members) {
                Ok(twins) => seen.strays = twins,
                Err(error) => {
                    tracing::warn!(%error, snapshot = snapshot.metadata.name, "if the pool has this snapshot twice, one stays")
                }
            }
        }
        if seen.members.iter().any(|m| m.found.is_none()) {
            if snapshot.is_deleting() && !snapshot.status.was_ready {
                seen.strays = self.find_strays(snapshot)?;
            }
            self.check_pool_still_imported(&spec.pool, &spec.pool_guid)?;
        }
        Ok(seen)
    }

    /// Finds a member's ZFS snapshot. If the status does not record one yet, looks only on the source dataset, and also returns that.
    fn observe_member(
        &mut self,
        snapshot: &Snapshot,
        source: &MemberSpec,
    ) -> Result<Member, Failure> {
        let (pool, volume) = (&snapshot.spec.pool, &source.volume_id);
        let is_wanted = |found: &_| plan::is_member(snapshot, volume, found);
        if let Some((_, Some(taken))) = snapshot.member(volume) {
            return Ok(Member {
                found: self.find_snapshot(pool, &taken.likely_path(source), is_wanted)?,
                source: None,
            });
        }
        if !names::is_dataset_of(&source.dataset_path, pool, volume) {
            return Ok(Member::default());
        }
        let host = &self.reconciler.host;
        self.operation.timeline.step("zfs.observe", || {
            let dataset = host.dataset(&source.dataset_path)?;
            let found = match dataset {
                Some(_) => host.snapshot(&plan::initial_path(snapshot, source))?,
                None => None,
            };
            Ok(Member {
                found: found.filter(is_wanted),
                source: dataset,
            })
        })
    }

    /// Finds the object's ZFS snapshots that were moved to another dataset before they were recorded in its status.
    fn find_strays(
        &mut self,
        snapshot: &Snapshot,
    ) -> Result<Vec<zvolt_kernel::zfs::Snapshot>, Failure> {
        self.lock_pool(&snapshot.spec.pool)?;
        let host = &self.reconciler.host;
        let bases = snapshot
            .spec
            .members
            .iter()
            .map(|m| names::base_of(&m.dataset_path));
        let bases = bases.filter(|base| names::pool_of(base) == snapshot.spec.pool);
        let mut found = Vec::new();
        for base in std::collections::BTreeSet::from_iter(bases) {
            let search = || host.snapshots_named(base, &snapshot.zfs_name());
            found.extend(self.list(search)?);
        }
        found.retain(|s| is_taken_for(s, &snapshot.metadata.uid));
        Ok(found)
    }

    /// Finds all ZFS snapshots with the member's GUID. A pool can receive one twice: with a copy of its volume, and with the volume that
    /// was restored from the trash in its place. The search grows with the pool, so it is left out where that cannot have happened.
    fn find_twins(
        &mut self,
        snapshot: &Snapshot,
        members: &[Member],
    ) -> Result<Vec<zvolt_kernel::zfs::Snapshot>, Failure> {
        // The members of a group are not copied.
        let [
            Member {
                found: Some(member),
                ..
            },
        ] = members
        else {
            return Ok(Vec::new());
        };
        let (name, component) = names::split_snapshot(&member.name);
        let is_source = snapshot.spec.members.iter().any(|m| m.dataset_path == name);
        let host = &self.reconciler.host;
        let dataset = host.dataset(name)?;
        if dataset.is_none_or(|it| CopyRecord::of(&it).is_none() || (is_source && is_served(&it))) {
            return Ok(Vec::new());
        }
        let search = || host.snapshots_named(names::base_of(name), component);
        let mut found = self.list(search)?;
        found.retain(|twin| twin.guid == member.guid);
        Ok(found)
    }

    /// Fails if the pool was exported or replaced while we were searching it. A snapshot that we did not find may then still exist.
    fn check_pool_still_imported(&mut self, pool: &str, guid: &str) -> Result<(), Failure> {
        let host = &self.reconciler.host;
        let timeline = &mut self.operation.timeline;
        let now = timeline.step("zfs.observe", || host.pool(pool))?;
        if now.is_some_and(|now| now.guid.to_string() == guid) {
            return Ok(());
        }
        Err(Failure::transient(
            reason::POOL_NOT_FOUND,
            format!("pool {pool} went away while its snapshots were looked for"),
        ))
    }
}
