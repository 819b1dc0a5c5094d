//! The objects that replace those of an imported volume. Pure.

use std::collections::HashMap;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use uuid::Uuid;

use crate::model::parameters::{Parameters, vol_block_size};
use crate::model::promotion::PromotedFrom;
use crate::model::volume::{
    DeletionPolicy, FINALIZER, Metadata, Tuning, Volume, VolumeSpec, VolumeStatus, VolumeType,
};
use crate::model::{DRIVER_NAME, names, trim};

/// Fails while a node has the volume, or is to get it.
pub(super) fn check_unused(volume: &Volume) -> Result<()> {
    let status = &volume.status;
    ensure!(
        status.mapped_initiators.is_empty() && status.published_initiators.is_empty(),
        "a node still has the volume {}: stop its pods, and try again",
        volume.metadata.name
    );
    Ok(())
}

/// The parameters of a StorageClass; `None` if it is another driver's, or for the other type of volume.
pub(super) fn parameters_of(class: &Value, volume: &Volume) -> Result<Option<Parameters>> {
    if class["provisioner"] != DRIVER_NAME {
        return Ok(None);
    }
    let mut map: HashMap<String, String> =
        serde_json::from_value(class["parameters"].clone()).unwrap_or_default();
    map.retain(|key, _| !key.starts_with("csi.storage.k8s.io/"));
    let (parameters, faults) = Parameters::read(&map, volume.spec.volume_type);
    // Without `type`, a class for zvols shows by its faults.
    let is_for_zvols = !volume.is_zvol() && Parameters::parse(&map).is_ok();
    match faults.or_ok(parameters) {
        Ok(found) => Ok((found.volume_type == volume.spec.volume_type).then_some(found)),
        Err(_) if is_for_zvols => Ok(None),
        Err(faults) => Err(faults).context("correct its StorageClass"),
    }
}

/// It is the same each time, so that two commands cannot make two Volumes.
pub(super) fn new_handle(imported: &Volume) -> String {
    format!(
        "pvc-{}",
        Uuid::new_v5(&Uuid::NAMESPACE_OID, imported.metadata.uid.as_bytes())
    )
}

/// The ordinary Volume. It has the settings of the class, as far as they can change in an existing dataset.
pub(super) fn successor(
    imported: &Volume,
    handle: &str,
    class: Option<&Parameters>,
    to: Option<&String>,
) -> Result<Volume> {
    let old = &imported.spec;
    let is_in_pool = |base: &&String| names::pool_of(base) == old.pool;
    let of_class = class.and_then(|class| class.pools.iter().find(is_in_pool));
    let base = to.or(of_class).unwrap_or(&old.pool);
    ensure!(
        is_in_pool(&base),
        "--to must be in the pool {}: zvolt volume move takes the volume to another one afterwards",
        old.pool
    );
    ensure!(
        !names::is_within(base, &old.backend_path),
        "--to must not be the volume's own dataset"
    );
    let mut spec = VolumeSpec {
        backend_path: String::new(),
        vol_name: handle.to_owned(),
        volume_id: handle.to_owned(),
        capacity: imported.status.actual_capacity.unwrap_or(old.capacity),
        deletion_policy: DeletionPolicy::Delete,
        tuning: Tuning {
            provisioning: old.tuning.provisioning,
            ..Tuning::default()
        },
        ..old.clone()
    };
    spec.set_base(base);
    if let Some(class) = class {
        spec.deletion_policy = class.deletion_policy;
        spec.tuning = class.tuning.clone();
        spec.attach = class.attach_with(&class.tuning);
    }
    spec.tuning = trim::with_default(&spec.tuning, old.volume_type);
    let mut metadata = Metadata {
        name: handle.to_owned(),
        finalizers: vec![FINALIZER.to_owned()],
        ..Metadata::default()
    };
    let from = PromotedFrom {
        dataset: old.backend_path.clone(),
        filesystem: imported.status.filesystem_uuid,
        confirmed: false,
    };
    let identity = imported
        .status
        .device_uuid
        .context("its import has not ended")?;
    metadata.annotations.had_data = Some(identity.to_string());
    metadata.annotations.promoted_from = Some(serde_json::to_string(&from)?);
    Ok(Volume {
        metadata,
        spec,
        status: VolumeStatus::default(),
    })
}

/// The parameters of its class that the volume does not have.
pub(super) fn unmet(class: &Parameters, spec: &VolumeSpec) -> Vec<&'static str> {
    let is_other_block = |block| {
        spec.volume_type == VolumeType::Block && vol_block_size(block) != spec.vol_block_size
    };
    let all = [
        ("pool", class.pools.iter().all(|base| base != spec.base())),
        ("block size", class.block.is_some_and(is_other_block)),
        ("encryption", class.encryption.is_some()),
        ("authentication", class.authentication.is_some()),
    ];
    all.into_iter()
        .filter_map(|(name, differs)| differs.then_some(name))
        .collect()
}

/// The same PersistentVolume with another handle. It keeps the UID of its claim, so Kubernetes binds the two again.
pub(super) fn with_handle(persistent: &Value, handle: &str) -> Value {
    let mut new =
        json!({"apiVersion": "v1", "kind": "PersistentVolume", "spec": persistent["spec"]});
    for field in ["name", "labels", "annotations"] {
        new["metadata"][field] = persistent["metadata"][field].clone();
    }
    new["spec"]["csi"]["volumeHandle"] = handle.into();
    new
}
