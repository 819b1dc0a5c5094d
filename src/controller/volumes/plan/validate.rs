//! ValidateVolumeCapabilities: confirms the request, or explains how the volume differs from it.

use std::collections::HashMap;

use crate::controller::holders::check_capability;
use crate::controller::placement::replica::may_be_elsewhere;
use crate::model::capability::{Capabilities, agree_on_fs_type};
use crate::model::error::Error;
use crate::model::mount_options::Filesystem;
use crate::model::parameters::{Changes, Parameters, vol_block_size};
use crate::model::volume::Volume;

pub fn check_request(
    volume: &Volume,
    capabilities: &Capabilities,
    parameters: &HashMap<String, String>,
    mutable_parameters: &HashMap<String, String>,
) -> Result<(), Error> {
    let filesystem = Filesystem::of_volume(volume);
    capabilities.check(volume.spec.volume_type, filesystem.as_ref())?;
    for capability in capabilities.all() {
        check_capability(capability, volume)?;
    }
    let changes = Changes::parse(mutable_parameters)?;
    let mut tuning = volume.spec.tuning.clone();
    if !parameters.is_empty() {
        let (parameters, faults) = Parameters::read(parameters, capabilities.implied_type());
        let parameters = faults.or_ok(parameters)?;
        check_parameters(&parameters, capabilities, volume)?;
        tuning = parameters.explicit.apply(&tuning);
    }
    if changes.apply(&tuning) != volume.spec.tuning {
        return Err(Error::invalid(format!(
            "its properties are {:?}",
            volume.spec.tuning
        )));
    }
    Ok(())
}

/// Compares the parameters with the volume. An omitted block size or filesystem is not compared, since a copy inherits these.
fn check_parameters(
    parameters: &Parameters,
    capabilities: &Capabilities,
    volume: &Volume,
) -> Result<(), Error> {
    let spec = &volume.spec;
    if !may_be_elsewhere(spec) && !parameters.pools.iter().any(|base| base == spec.base()) {
        return Err(Error::invalid(format!("its pool is {}", spec.base())));
    }
    if parameters.volume_type != spec.volume_type {
        return Err(Error::invalid(
            "it is of the other type (block, filesystem)",
        ));
    }
    let block = parameters.block.map(vol_block_size);
    if block.is_some_and(|block| block != spec.vol_block_size) {
        return Err(Error::invalid(format!(
            "its volBlockSize is {}",
            spec.vol_block_size
        )));
    }
    if parameters.deletion_policy != spec.deletion_policy {
        return Err(Error::invalid(format!(
            "its reclaimPolicy is {:?}",
            spec.deletion_policy
        )));
    }
    if volume.filesystem_on_zvol().is_none() {
        return Ok(());
    }
    match agree_on_fs_type(capabilities.fs_type(), parameters.fs_type)? {
        Some(asked) if asked != spec.fs_type => Err(Error::invalid(format!(
            "the volume's filesystem is {}",
            spec.fs_type.as_str()
        ))),
        _ => Ok(()),
    }
}
