//! Plans for a Volume that a backup tool has restored without its status. It gets its own dataset back, and never a new one (rule 2).

use super::{Plan, preconditions, promotion};
use crate::agent::host::dataset::Storage;
use crate::agent::host::failure::Failure;
use crate::agent::host::site::Site;
use crate::agent::reconcile::operation;
use crate::agent::reconcile::steps::VolumeStep;
use crate::model::volume::{Volume, reason};

/// Writes as much of the status as the next plan needs to recognize the dataset.
pub(super) fn plan(volume: &Volume, storage: &Storage, site: &Site) -> Result<Plan, Failure> {
    let pool = preconditions::check_pool(volume, storage, site)?;
    let place = format!("{} on {}", volume.dataset(), site.node);
    let Some(dataset) = &storage.dataset else {
        let message = format!(
            "this Volume was restored from a backup or the trash, but its data, {place}, is missing, and no empty volume is created in its place: \
             bring that dataset back, or delete the volume and restore its files to a new claim"
        );
        return Err(Failure::permanent(reason::DATASET_MISSING, message));
    };
    preconditions::check_served(volume, dataset, site)?;
    let identity = volume.identity(pool.guid, dataset.guid);
    if volume.metadata.annotations.had_data != Some(identity.nguid_hex())
        && !promotion::is_meant(volume, pool, dataset)
    {
        let message = format!(
            "this Volume was restored from a backup, and nothing proves that {place} is its data: if it is, run zvolt adopt {}",
            pool.name
        );
        return Err(Failure::permanent(reason::DATASET_FOREIGN, message));
    }
    let mut found = volume.clone();
    found.settle_restored_requests();
    found.status.was_ready = true;
    found.status.pool_guid = Some(pool.guid.to_string());
    found.status.device_guid = Some(identity.nguid_hex());
    found.status.device_uuid = Some(identity.namespace_uuid);
    found.status.filesystem_uuid = dataset.filesystem();
    Ok(Plan::Run(
        operation::CONVERGE,
        vec![VolumeStep::status(found.status)],
    ))
}
