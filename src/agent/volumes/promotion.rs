//! Gives a Volume the dataset of the imported volume that it replaces.

use zvolt_kernel::zfs::PoolState;

use super::plan::observed::ObservedVolume;
use super::plan::{preconditions, promotion};
use crate::agent::host::Host;
use crate::agent::host::dataset::Dataset;
use crate::agent::host::failure::Failure;
use crate::agent::reconcile::error::ReconcileError;
use crate::agent::reconcile::object::Planned;
use crate::agent::reconcile::operation;
use crate::agent::reconcile::pass::Pass;
use crate::agent::reconcile::steps::{VolumeStep, Work};
use crate::model::names;
use crate::model::promotion::PromotedFrom;
use crate::model::volume::{Volume, reason};
use crate::store::{Objects, Store};

impl<S: Store, H: Host> Pass<'_, S, H> {
    /// The next steps of a promotion; `None` if there is none, or only its status is missing.
    pub(super) fn promote(
        &mut self,
        volume: &Volume,
        seen: &ObservedVolume,
    ) -> Result<Planned<Volume>, ReconcileError> {
        if !volume.is_restored() || volume.is_deleting() {
            return Ok(None);
        }
        let (Some(from), Some(storage)) = (volume.promoted_from(), &seen.storage) else {
            return Ok(None);
        };
        let pool = preconditions::check_pool(volume, storage, &self.reconciler.site)?;
        match &storage.dataset {
            None => self.rename_import(volume, &from, pool),
            Some(found) if promotion::is_meant(volume, pool, found) => {
                preconditions::check_served(volume, found, &self.reconciler.site)?;
                // The store was restored to a time before the promotion.
                if !from.confirmed {
                    return Err(pending(&from));
                }
                let acts = promotion::properties(volume, &from, found);
                let steps = Vec::from_iter(acts.into_iter().map(VolumeStep::of));
                Ok((!steps.is_empty()).then_some(Work::Run(operation::IMPORT, steps)))
            }
            Some(_) => Ok(None),
        }
    }

    fn rename_import(
        &mut self,
        volume: &Volume,
        from: &PromotedFrom,
        pool: &PoolState,
    ) -> Result<Planned<Volume>, ReconcileError> {
        let reconciler = self.reconciler;
        let name = &from.dataset;
        let Some(handle) = from.handle() else {
            return Ok(None);
        };
        // The dataset must not be imported again meanwhile (rule 4).
        let _lock = reconciler.lock_volume(&handle, self.deadline)?;
        let found = reconciler.host.dataset(name)?;
        let Some(found) = found.filter(|found| promotion::is_meant(volume, pool, found)) else {
            return Ok(None);
        };
        let imported = reconciler
            .runtime
            .block_on(reconciler.store.volumes().get(&handle))?;
        let may_go_ahead = from.confirmed && imported.is_none();
        if may_go_ahead || !volume.can_be_promoted() {
            self.check_promotion(volume, name, &found)?;
        }
        if !may_go_ahead {
            return Err(pending(from));
        }
        for act in promotion::rename(volume, name, &found) {
            self.act(&act.into())?;
        }
        Ok(Some(Work::Run(operation::IMPORT, Vec::new())))
    }

    fn check_promotion(
        &mut self,
        volume: &Volume,
        name: &str,
        found: &Dataset,
    ) -> Result<(), Failure> {
        let host = &self.reconciler.host;
        let site = &self.reconciler.site;
        self.operation.name_if_unnamed(operation::IMPORT);
        preconditions::check_unlocked(Some(found), site)?;
        preconditions::check_base(volume, host.dataset(volume.spec.base())?.as_ref(), site)?;
        let new_name = volume.dataset();
        promotion::check(
            name,
            found,
            &parents(host, name)?,
            &parents(host, &new_name)?,
        )?;
        for act in promotion::checks_on_host(volume, name) {
            self.act(&act.into())?;
        }
        self.renew_deadline();
        Ok(())
    }
}

fn pending(from: &PromotedFrom) -> ReconcileError {
    let message = format!(
        "{} can be promoted, once zvolt volume promote has deleted its imported Volume",
        from.dataset
    );
    Failure::transient(reason::PROMOTION_PENDING, message).into()
}

fn parents<'a>(host: &impl Host, name: &'a str) -> Result<Vec<(&'a str, Dataset)>, Failure> {
    let mut all = Vec::new();
    for parent in names::ancestors(name).skip(1) {
        all.extend(host.dataset(parent)?.map(|found| (parent, found)));
    }
    Ok(all)
}
