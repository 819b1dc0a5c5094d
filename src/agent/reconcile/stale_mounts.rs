//! Remembers which mounts are stale, for the reconciles whose Volume does not say so yet. `volumes::plan::stale` ends them.

use std::collections::HashMap;
use std::sync::Mutex;

use super::Reconciler;
use crate::agent::host::dataset::Dataset;
use crate::agent::host::failure::Failure;
use crate::agent::host::properties::{WRITE_CACHE, WRITTEN_BY_HAND};
use crate::agent::host::{Host, ended};
use crate::model::names;
use crate::model::volume::{Admission, Volume};
use crate::model::write_cache::STALE_CONDITION;
use crate::ops::Locked as _;
use crate::store::{Store, stale_mounts};

/// The stale admissions of each volume, and the cause. An admission never comes back, so an old entry does no harm.
#[derive(Debug, Default)]
pub(crate) struct StaleMounts(Mutex<HashMap<String, (Vec<Admission>, String)>>);

impl StaleMounts {
    /// Notes that these admissions of the volume are stale.
    fn add(&self, volume: &Volume, admissions: Vec<Admission>, cause: &str) {
        let entry = (admissions, cause.to_owned());
        self.0.locked().insert(volume.metadata.name.clone(), entry);
    }

    /// Notes the stale mounts that an earlier agent or `zvolt attach` has recorded in the volume's dataset.
    pub(crate) fn recall(&self, volume: &Volume, dataset: &Dataset) {
        let is_stale = |admission: &Admission| dataset.has_ended(&ended::stale_entry(admission));
        let cause = if dataset.property(WRITE_CACHE) == Some(WRITTEN_BY_HAND) {
            "was attached by hand for writing"
        } else if volume.admissions().iter().any(is_stale) {
            "has lost writes"
        } else {
            return;
        };
        if self.cause(volume).is_none() {
            let cause = format!("{} {cause}", volume.dataset());
            self.add(volume, volume.admissions(), &cause);
        }
    }

    pub(crate) fn forget(&self, name: &str) {
        self.0.locked().remove(name);
    }

    /// Why the volume's mounts are stale; `None` if they are not.
    pub(crate) fn cause(&self, volume: &Volume) -> Option<String> {
        if let Some(declared) = volume.condition(STALE_CONDITION) {
            return (!volume.admissions().is_empty()).then(|| declared.message.clone());
        }
        let all = self.0.locked();
        let (stale, cause) = all.get(&volume.metadata.name)?;
        volume
            .admissions()
            .iter()
            .any(|a| stale.contains(a))
            .then(|| cause.clone())
    }
}

impl<S: Store, H: Host> Reconciler<S, H> {
    /// Whether a volume that has lost `status.poolGUID` is in this pool, although it still names the previous host. Its dataset tells.
    pub(crate) fn has_come_without_guid(
        &self,
        volume: &Volume,
        pool: &str,
        guid: u64,
    ) -> Result<bool, Failure> {
        let is_its_own = |found: Dataset| {
            volume.status.device_guid == Some(volume.identity(guid, found.guid).nguid_hex())
        };
        Ok(volume.status.pool_guid.is_none()
            && volume.status.was_ready
            && volume.spec.pool == pool
            && volume.spec.owner_node != self.site.node
            && self
                .host
                .dataset(&volume.dataset())?
                .is_some_and(is_its_own))
    }

    /// Notes stale mounts once the store has them.
    pub(super) fn declare_stale_mounts(&self, volume: Volume, cause: &str) -> Result<(), Failure> {
        let declare = stale_mounts::declare(self.store.volumes(), volume, cause);
        if let Some(volume) = self.runtime.block_on(declare).map_err(Failure::kernel)? {
            self.stale_mounts.add(&volume, volume.admissions(), cause);
        }
        Ok(())
    }

    /// Notes stale mounts, and has the dataset record them. That outlasts this agent, even if the store has not heard of them.
    pub(crate) fn record_stale_mounts(
        &self,
        volume: &Volume,
        admissions: &[Admission],
        cause: &str,
    ) {
        self.stale_mounts.add(volume, admissions.to_vec(), cause);
        // A rewind can have given a volume that is moving here its first name again. A name that does not exist is skipped.
        let first_name = || {
            format!(
                "{}/{}",
                names::replica_parent(&volume.place().base),
                volume.metadata.name
            )
        };
        let first_name = volume.is_incoming().then(first_name);
        for dataset in first_name.into_iter().chain([volume.dataset()]) {
            for admission in admissions {
                for entry in [ended::entry(admission), ended::stale_entry(admission)] {
                    self.host.record_ended(&dataset, entry);
                }
            }
        }
    }
}
