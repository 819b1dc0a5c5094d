//! Garbage collection of deleted volumes. Their zvols are kept for their snapshots, and destroyed once no snapshot needs them.
//!
//! The reconcile that deletes a snapshot, or a volume made from one, also collects the zvol that was kept for it. A crash between the two
//! steps leaks the zvol. So the agent searches each pool once at start-up, and again after an unfinished collection. The same search also
//! finishes pending work on keys.

use zvolt_kernel::zfs::PoolState;

use super::plan::delete::{self, Next};
use crate::agent::host::Host;
use crate::agent::host::aside::{Aside, Cause, is_set_aside};
use crate::agent::host::dataset::{Dataset, pool_of};
use crate::agent::host::failure::Failure;
use crate::agent::host::snapshots::{Dependents, Owner, owner};
use crate::agent::keys::acts::OwnKey;
use crate::agent::keys::keeper::Notes;
use crate::agent::reconcile::pass::Pass;
use crate::agent::reconcile::steps::VolumeAct;
use crate::agent::reconcile::{Reconciler, operation};
use crate::model::names;
use crate::ops::Step as _;
use crate::store::{Store, time};

/// The limit on acts for one zvol. Each of its snapshots needs at most one act, which moves or destroys it.
pub(super) const MAX_ACTS: usize = 4096;

impl<S: Store, H: Host> Pass<'_, S, H> {
    /// Collects the zvols that this pass may have made unnecessary. A failure does not fail the pass: a later search retries the zvol.
    pub(crate) fn collect(&mut self) {
        while let Some(dataset) = self.to_collect.pop() {
            if let Err(error) = self.collect_zvol(&dataset) {
                tracing::warn!(%error, dataset, "the zvol of a deleted volume is left for later");
                self.reconciler.request_full_collection();
            }
        }
    }

    /// Removes what depends on a deleted volume's zvol, one act at a time, and then destroys the zvol. Stops if something still needs it.
    fn collect_zvol(&mut self, dataset: &str) -> Result<(), Failure> {
        let pool = pool_of(dataset);
        self.lock_pool(pool)?;
        let host = &self.reconciler.host;
        let Some(pool) = host.pool(pool)? else {
            self.reconciler.request_full_collection();
            return Ok(());
        };
        for _ in 0..MAX_ACTS {
            let read_state = || {
                let found = host.dataset(dataset)?;
                match found.filter(|found| is_set_aside(found) || was_kept(dataset, found)) {
                    Some(found) => Dependents::observe(host, dataset).map(|all| Some((found, all))),
                    None => Ok(None),
                }
            };
            let timeline = &mut self.operation.timeline;
            let Some((found, dependents)) = timeline.step("zfs.observe", read_state)? else {
                return Ok(());
            };
            if is_set_aside(&found) {
                return self.tend(&pool, dataset);
            }
            match delete::next_for_kept(dataset, &dependents) {
                Next::Act(act) => self.act(&act)?,
                Next::Destroy => return self.destroy(&pool, dataset, &found),
                Next::Keep(_) => return Ok(()),
                // The trash shows what holds it back, and looks at it again and again.
                Next::Wait(_) => {
                    let own = dependents
                        .snapshots
                        .iter()
                        .rfind(|s| owner(s) != Owner::Foreign);
                    let record = Aside {
                        served_until_txg: own.map_or(0, |newest| newest.createtxg),
                        ..Aside::new(Cause::Snapshots, dataset, &[], &time::now())
                    };
                    self.act(&VolumeAct::SetAside {
                        dataset: dataset.to_owned(),
                        found: Box::new(found),
                        record,
                    })?;
                }
            }
        }
        Ok(())
    }

    /// Destroys the zvol, and then its key.
    pub(super) fn destroy(
        &mut self,
        pool: &PoolState,
        dataset: &str,
        found: &Dataset,
    ) -> Result<(), Failure> {
        let is_copy = Aside::of(found).is_some_and(|record| record.cause.is_copy());
        let key = found.key_reference().filter(|_| !is_copy);
        let key = key.and_then(|key| OwnKey::new(pool, key, &found.guid.to_string()));
        let acts = delete::destroy(dataset, found, key);
        acts.iter().try_for_each(|act| self.act(act))
    }

    pub(super) fn act(&mut self, act: &VolumeAct) -> Result<(), Failure> {
        let (reconciler, deadline) = (self.reconciler, self.deadline);
        self.operation.name_if_unnamed(operation::COLLECT);
        let (timeline, effects) = (&mut self.operation.timeline, &mut self.effects);
        timeline.step(act.name(), || reconciler.act(act, deadline, effects))
    }
}

/// Whether the dataset's name is the one that deleting its volume would have given it. We check this because someone may have put an
/// unrelated dataset there (rule 15).
fn was_kept(dataset: &str, found: &Dataset) -> bool {
    let base = names::base_of(dataset);
    let uid = dataset.rsplit_once('.').map_or("", |(_, uid)| uid);
    let is_named = |handle: &String| names::deleted_zvol(base, handle, uid) == dataset;
    uid.len() == 8 && found.handle.as_ref().is_some_and(is_named)
}

impl<S: Store, H: Host> Reconciler<S, H> {
    /// Collects the zvols of all deleted volumes in a pool. Returns the datasets from which snapshots were moved.
    pub(crate) fn collect_garbage(&self, pool: &str) -> Vec<String> {
        let mut moved_from = Vec::new();
        let zvols = match self.host.deleted_zvols(pool) {
            Ok(zvols) => zvols,
            Err(error) => {
                tracing::warn!(%error, pool, "the zvols of deleted volumes cannot be listed");
                self.request_full_collection();
                return moved_from;
            }
        };
        for dataset in zvols {
            let name = dataset.rsplit('/').next().unwrap_or_default();
            let mut pass = Pass::start(self, name);
            pass.to_collect.push(dataset.clone());
            pass.collect();
            moved_from.append(&mut pass.effects.moved_from);
            pass.operation.finish(Ok(()), &self.journal);
        }
        // Work on keys keeps the pool busy, so a release of the pool has to wait for it.
        let entered = self.pool_gates.enter(pool);
        if entered.is_none() || self.keys().collect(pool) == Notes::Left {
            self.request_full_collection();
        }
        moved_from
    }
}
