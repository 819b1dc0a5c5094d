//! The controller's part in the [conversion](crate::model::volume::conversion) of a raw volume that a node is to mount.

use std::time::Instant;

use super::plan::conversion::next_spec;
use crate::controller::context::Controller;
use crate::controller::holders::volume_not_found;
use crate::controller::wait::wait_until;
use crate::model::capability::Capability;
use crate::model::error::Error;
use crate::model::volume::Volume;
use crate::store::{Objects, Store};

impl<S: Store> Controller<S> {
    /// Converts a volume for ControllerPublishVolume, and returns its new state.
    pub async fn convert(
        &self,
        handle: &str,
        capability: &Capability,
        deadline: Instant,
    ) -> Result<Volume, Error> {
        loop {
            let watch = &mut self.store.volumes().watch(Some(handle));
            let volume = self.find_volume(handle, deadline).await?;
            if !volume.needs_conversion_for(capability.volume_mode) {
                return Ok(volume);
            }
            match next_spec(&volume, capability) {
                Ok(Some(spec)) => {
                    self.write_spec(volume, spec, deadline).await?;
                }
                Ok(None) => {
                    let version = volume.metadata.resource_version.clone();
                    let has_changed = |volume: Option<&Volume>| match volume {
                        Some(volume) => {
                            (volume.metadata.resource_version != version).then_some(Ok(()))
                        }
                        None => Some(Err(volume_not_found(handle))),
                    };
                    let what = "has not been searched for a filesystem";
                    wait_until(watch, Some(volume), deadline, what, has_changed).await?;
                }
                Err(refusal) if volume.spec.wants_filesystem => {
                    // Withdraw the question, so that the next call gets a fresh answer.
                    let mut spec = volume.spec.clone();
                    spec.wants_filesystem = false;
                    let withdrawn = self.write_spec(volume, spec, deadline).await;
                    return Err(refusal.with_cleanup(withdrawn.map(drop)));
                }
                Err(refusal) => return Err(refusal),
            }
        }
    }
}
