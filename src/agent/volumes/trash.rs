//! Counts down the time of the datasets in the trash, destroys them, and gives them back to volumes. All that happens under the pool's
//! lock, so a restore gets either the whole dataset or nothing.

use std::time::Duration;

use zvolt_kernel::zfs::{self, Destroy, PoolState, SUSPENDED};

use super::collect::MAX_ACTS;
use super::plan::delete::{self, Next};
use super::plan::observed::ObservedVolume;
use super::plan::trash::{self, LateSnapshots};
use crate::agent::host::aside::{Aside, Cause, can_be_in_trash, is_set_aside};
use crate::agent::host::dataset::{Dataset, Storage};
use crate::agent::host::failure::Failure;
use crate::agent::host::snapshots::{
    Dependents, Owner, SnapshotAct, is_named_in, owner, user_property,
};
use crate::agent::host::zfs::DatasetAct;
use crate::agent::host::{Host, foreign_snapshots};
use crate::agent::reconcile::pass::Pass;
use crate::agent::reconcile::steps::VolumeAct;
use crate::agent::reconcile::trash::State;
use crate::agent::reconcile::{Reconciler, operation};
use crate::model::names;
use crate::model::snapshot::Snapshot;
use crate::model::volume::Volume;
use crate::ops::clock;
use crate::store::{Objects, Store};

/// The most seconds that pass before they are recorded. A restart of the agent keeps a dataset that much longer.
const LONGEST_UNCOUNTED: u64 = 3600;
/// How long the deletion of one dataset keeps the pool's lock, which calls and moves need too. The rest is left to the next round.
const TURN: Duration = Duration::from_secs(10);

impl<S: Store, H: Host> Reconciler<S, H> {
    /// Looks after everything in the trash of these pools. Returns the datasets from which snapshots were moved.
    pub(crate) fn tend_trash(&self, pools: &[String]) -> Vec<String> {
        let mut moved_from = Vec::new();
        for pool in pools {
            let Some(_entered) = self.pool_gates.enter(pool) else {
                continue;
            };
            if let Err(error) = self.search_trash(pool) {
                tracing::warn!(%error, pool, "its trash is searched later");
            }
            for dataset in self.trash.names(&format!("{pool}/")) {
                let mut pass = Pass::start(self, dataset.rsplit('/').next().unwrap_or_default());
                let outcome = pass
                    .lock_pool(pool)
                    .and_then(|()| match self.host.pool(pool)? {
                        Some(pool) => pass.tend(&pool, &dataset),
                        None => Ok(()),
                    });
                if let Err(error) = outcome {
                    tracing::warn!(%error, dataset, "it stays in the trash for now");
                    // The dataset may be gone, and only its key left.
                    self.request_full_collection();
                }
                moved_from.append(&mut pass.effects.moved_from);
                pass.operation.finish(Ok(()), &self.journal);
            }
        }
        self.trash.end_round();
        moved_from
    }

    /// Finds what is in a pool's trash, as far as that is not known.
    pub(crate) fn search_trash(&self, pool: &str) -> Result<(), Failure> {
        let mut names = self.trash.take_candidates(pool);
        // A backup or a user's dataset can have the property too.
        names.retain(|name| can_be_in_trash(name));
        let whole_search = self.trash.due_search(pool);
        if whole_search.is_some() {
            names = self.host.own_datasets(pool)?;
        }
        for name in names {
            match self
                .host
                .dataset(&name)
                .map(|found| found.filter(is_set_aside))
            {
                Ok(None) => {}
                Ok(Some(found)) => drop(self.trash.note(&name, found.guid)),
                // One damaged dataset must not hide the others. Each round tries it again.
                Err(_) => drop(self.trash.note(&name, 0)),
            }
        }
        if let Some(request) = whole_search {
            self.trash.note_searched(pool, request);
        }
        Ok(())
    }

    fn read_aside(&self, name: &str) -> Result<Option<(Dataset, Aside)>, Failure> {
        let found = self.host.dataset(name)?;
        let record = found.as_ref().and_then(Aside::of);
        if record.is_none() {
            self.trash.forget(name);
        }
        Ok(found.zip(record))
    }
}

impl<S: Store, H: Host> Pass<'_, S, H> {
    /// Does what is due for one dataset in the trash. The pool is locked.
    pub(super) fn tend(&mut self, pool: &PoolState, name: &str) -> Result<(), Failure> {
        let reconciler = self.reconciler;
        let Some((found, mut record)) = reconciler.read_aside(name)? else {
            return Ok(());
        };
        let moved = reconciler.move_aside(name, &found, self.deadline, &mut self.effects);
        let name = moved.as_deref().unwrap_or(name);
        self.count_down(name, found.guid, &mut record);
        let state = match trash::state_if_kept(&found, &record) {
            Some(state) => Ok(state),
            None => self.delete_from_trash(pool, name),
        };
        reconciler.trash.update(name, |item| {
            item.state = Some(*state.as_ref().unwrap_or(&State::Deleting));
            item.used_bytes = found.space.used;
            found
                .property("claim")
                .unwrap_or_default()
                .clone_into(&mut item.claim);
        });
        state.map(drop)
    }

    /// Takes the time that has passed off the record. If that cannot be written, the dataset still expires, because that frees space.
    fn count_down(&self, name: &str, guid: u64, record: &mut Aside) {
        let trash = &self.reconciler.trash;
        let passed = clock::since(trash.note(name, guid).counted_at).as_secs();
        let Some(left) = record
            .seconds_left
            .filter(|left| *left > 0 && passed > LONGEST_UNCOUNTED.min(left / 8))
        else {
            return;
        };
        record.seconds_left = Some(left.saturating_sub(passed));
        let written = self
            .reconciler
            .write_aside(name, guid, record, self.deadline);
        // A write that has failed may still take effect, and no time may be counted twice.
        let is_refused = written.is_err()
            && matches!(self.reconciler.read_aside(name), Ok(Some((_, stored))) if stored != *record);
        if !is_refused {
            trash.update(name, |item| item.counted_at += Duration::from_secs(passed));
        }
    }

    /// Takes the usual steps of a deletion, as far as they go.
    fn delete_from_trash(&mut self, pool: &PoolState, name: &str) -> Result<State, Failure> {
        let reconciler = self.reconciler;
        let late = match foreign_snapshots::may_destroy(&reconciler.host, name)? {
            true => LateSnapshots::MayGo,
            false => LateSnapshots::Stay,
        };
        let began = clock::now();
        for round in 0..MAX_ACTS {
            let Some((found, mut record)) = reconciler.read_aside(name)? else {
                break;
            };
            if round == 0 {
                self.drop_duplicates(pool, name, &record, |_| true)?;
            }
            let dependents = Dependents::observe(&reconciler.host, name)?;
            match trash::next(name, &found, &record, &dependents, late) {
                // If the turn ended here, the clone could be promoted back before this dataset is destroyed.
                (Next::Act(act @ VolumeAct::Dataset(DatasetAct::Promote { .. })), _) => {
                    self.act(&act)?;
                    continue;
                }
                (Next::Act(act), _) => self.act(&act)?,
                (Next::Destroy, _) => self.destroy(pool, name, &found)?,
                (Next::Wait(_), state) => return Ok(state),
                // The record comes before the rollback, so that older data is never restored as the newest.
                (Next::Keep(_), _) if record.cause != Cause::Snapshots => {
                    record.cause = Cause::Snapshots;
                    record.seconds_left = Some(0);
                    reconciler.write_aside(name, found.guid, &record, self.deadline)?;
                }
                (Next::Keep(newest), state) => {
                    if reconciler.trash.note(name, found.guid).state != Some(state) {
                        delete::roll_back(name, &found, newest)
                            .iter()
                            .try_for_each(|act| self.act(act))?;
                    }
                    return Ok(state);
                }
            }
            if clock::since(began) > TURN {
                break;
            }
        }
        Ok(State::Deleting)
    }

    /// Destroys the snapshots of a former copy's rounds, and those whose objects are deleted or have followed the volume. `is_given_up`
    /// decides about one that has no object.
    fn drop_duplicates(
        &mut self,
        pool: &PoolState,
        name: &str,
        record: &Aside,
        is_given_up: impl Fn(&zfs::Snapshot) -> bool,
    ) -> Result<(), Failure> {
        if !matches!(record.cause, Cause::Diverged | Cause::Outdated) {
            return Ok(());
        }
        let reconciler = self.reconciler;
        let is_here = |Snapshot { spec, .. }: &Snapshot| {
            spec.pool_guid == pool.guid.to_string()
                || (spec.pool == pool.name && spec.owner_node == reconciler.site.node)
        };
        let has_member = |object: &Snapshot, guid: u64| {
            let mut members = object.status.members.iter();
            members.any(|member| member.guid == guid.to_string())
        };
        for snapshot in reconciler.host.snapshots(name)? {
            let is_unneeded = match (owner(&snapshot), user_property(&snapshot, "handle")) {
                _ if snapshot.is_deferred => false,
                (Owner::Copy, _) => true,
                (Owner::Object, Some(handle)) => {
                    let object = reconciler
                        .runtime
                        .block_on(reconciler.store.snapshots().get(handle));
                    match object.map_err(Failure::kernel)? {
                        Some(object) if is_here(&object) => false,
                        // A restored store may have taken another snapshot under the same name.
                        Some(object) if has_member(&object, snapshot.guid) => true,
                        _ => is_given_up(&snapshot.snapshot),
                    }
                }
                _ => false,
            };
            if is_unneeded {
                self.act(
                    &SnapshotAct::Destroy {
                        snapshot: snapshot.name.clone(),
                        when: Destroy::Deferred,
                    }
                    .into(),
                )?;
            }
        }
        Ok(())
    }

    /// Gives a Volume without a status the dataset in the trash that its mark names. Returns whether there was one.
    pub(super) fn take_from_trash(
        &mut self,
        volume: &Volume,
        seen: &ObservedVolume,
    ) -> Result<bool, Failure> {
        let Some(Storage {
            pool: Some(pool),
            dataset,
        }) = &seen.storage
        else {
            return Ok(false);
        };
        if !volume.is_restored()
            || volume.is_deleting()
            || pool.health == SUSPENDED
            || !dataset.as_ref().is_none_or(is_set_aside)
        {
            return Ok(false);
        }
        let reconciler = self.reconciler;
        self.lock_pool(&pool.name)?;
        reconciler.search_trash(&pool.name)?;
        let is_meant = |guid| {
            volume.metadata.annotations.had_data
                == Some(volume.identity(pool.guid, guid).nguid_hex())
        };
        for (name, item) in reconciler.trash.items() {
            if names::base_of(&name) == volume.spec.base()
                && is_meant(item.guid)
                && let Some((found, record)) = reconciler.read_aside(&name)?
                && is_meant(found.guid)
                && found.volume_type() == volume.spec.volume_type
                && record.cause.is_restorable()
                // A Volume from a backup must not bring a former copy back as the volume (rule 16).
                && (record.cause == Cause::Deleted || record.handle != volume.metadata.name)
            {
                self.operation.name_if_unnamed(operation::CONVERGE);
                // A missing object is no evidence, and a restore gives nothing up (rule 15).
                let former = match names::is_handle(&record.handle) {
                    true => reconciler
                        .runtime
                        .block_on(reconciler.store.volumes().get(&record.handle))
                        .map_err(Failure::kernel)?,
                    false => None,
                };
                let deletions = former.map(|v| v.metadata.deletions()).unwrap_or_default();
                self.drop_duplicates(pool, &name, &record, |snapshot| {
                    is_named_in(&deletions, snapshot)
                })?;
                reconciler.trash.note(&volume.dataset(), found.guid);
                for act in trash::take_out(volume, &name, &found) {
                    self.act(&act.into())?;
                }
                reconciler.trash.forget(&name);
                reconciler.trash.forget(&volume.dataset());
                return Ok(true);
            }
        }
        Ok(false)
    }
}
