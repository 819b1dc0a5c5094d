//! ControllerExpandVolume and ControllerModifyVolume: write the change into `spec`, and wait until the agent has processed that generation.
//!
//! If ZFS rejects the change, we revert it before we answer the call (rule 7). That way the agent does not retry it behind the caller's
//! back, and the next call writes its change again and gets a fresh answer. If a call times out or its controller dies, a rejected change
//! may remain in `spec`. The next call reverts that change before it writes its own. `capacity` never goes below the zvol's size.

use std::time::Instant;

use super::plan::change::{
    Answer, VolumeChange, answer_to, check_fits_pool, rejection, spec_without_rejected, target_size,
};
use crate::controller::context::{Controller, finish};
use crate::controller::holders::{
    check_capability, check_not_imported, check_ready, size_of, volume_not_found,
};
use crate::controller::placement::plan::pool_in;
use crate::controller::wait::wait_until;
use crate::model::capability::Capability;
use crate::model::capacity::Range;
use crate::model::error::Error;
use crate::model::parameters::{Changes, ReplicaChanges};
use crate::model::placement::Commitment;
use crate::model::volume::Volume;
use crate::ops::Timeline;
use crate::store::{Objects, Store};

/// A volume after its expansion.
#[derive(Debug, Clone, Copy)]
pub struct Expanded {
    pub bytes: u64,
    pub needs_node_expansion: bool,
}

impl<S: Store> Controller<S> {
    /// Expands the volume, and returns its size as read back from ZFS. The nodes see the device grow automatically. NodeExpandVolume then
    /// checks its size and grows the filesystem.
    pub async fn expand(
        &self,
        handle: &str,
        range: Range,
        capability: Option<Capability>,
        deadline: Instant,
    ) -> Result<Expanded, Error> {
        let mut timeline = self.timeline("ControllerExpandVolume", handle);
        let outcome = async {
            let volume = self.find_volume(handle, deadline).await?;
            // A restored claim may be expanded before its first pod has caused its conversion.
            if let Some(capability) = &capability
                && !volume.needs_conversion_for(capability.volume_mode)
            {
                check_capability(capability, &volume)?;
            }
            self.check_pool_size(&volume, range, deadline).await?;
            let change = VolumeChange::Capacity(range);
            self.run_change(&mut timeline, handle, &change, deadline)
                .await
        }
        .await;
        let volume = finish(timeline, outcome)?;
        let bytes = size_of(&volume);
        if !range.admits(bytes) {
            return Err(Error::out_of_range(format!(
                "capacity_range: volume {handle} has {bytes} bytes, more than limit_bytes {}: it never shrinks",
                range.limit
            )));
        }
        Ok(Expanded {
            bytes,
            // NFS clients see the new quota without a NodeExpandVolume.
            needs_node_expansion: volume.is_zvol(),
        })
    }

    /// Changes the volume's properties, and returns once they are set in ZFS.
    ///
    /// The replica is changed last, when ZFS has accepted the rest. No revert could bring back a replica that the agent has destroyed.
    pub async fn modify(
        &self,
        handle: &str,
        mut changes: Changes,
        deadline: Instant,
    ) -> Result<(), Error> {
        let mut timeline = self.timeline("ControllerModifyVolume", handle);
        let replica =
            Some(std::mem::take(&mut changes.replica)).filter(|r| *r != ReplicaChanges::default());
        let change = VolumeChange::Tuning(Box::new(changes));
        let outcome = async {
            if let Some(replica) = &replica {
                // A replica that is not possible must be refused before anything is changed.
                let volume = self.find_volume(handle, deadline).await?;
                self.spec_with_replica(&volume, replica, deadline).await?;
            }
            let volume = self
                .run_change(&mut timeline, handle, &change, deadline)
                .await?;
            // Drop the previous properties, so that the rejection of a later change does not revert this one. A conflict can be ignored,
            // because the newer write gets its own answer.
            let mut spec = volume.spec.clone();
            if spec.tuning_before.take().is_some() {
                let write = self.write_spec(volume, spec, deadline);
                timeline.wait("volume.conclude", write).await?;
            }
            if let Some(replica) = &replica {
                let write = Box::pin(self.write_replica(handle, replica, deadline));
                timeline.wait("volume.replica", write).await?;
                // The spec has the change already, so this only waits for the agent.
                self.run_change(&mut timeline, handle, &change, deadline)
                    .await?;
            }
            Ok(())
        }
        .await;
        finish(timeline, outcome)
    }

    /// Refuses a size that the pool could not hold even if it were empty: an expansion can never be undone.
    async fn check_pool_size(
        &self,
        volume: &Volume,
        range: Range,
        deadline: Instant,
    ) -> Result<(), Error> {
        let target = target_size(range, volume)?;
        let nodes = self.storage_nodes(deadline).await?;
        let Some(pool) = pool_in(&nodes, volume) else {
            return Ok(());
        };
        check_fits_pool(volume, pool, target)?;
        if let Some(limit) = pool
            .commit_limit
            .filter(|_| target > volume.spec.capacity.max(size_of(volume)))
        {
            let (_, claims) = self.pools_and_claims(deadline).await?;
            Commitment::check(volume, target, limit, claims)?;
        }
        Ok(())
    }

    async fn run_change(
        &self,
        timeline: &mut Timeline,
        handle: &str,
        change: &VolumeChange,
        deadline: Instant,
    ) -> Result<Volume, Error> {
        let steps = change.steps();
        let mut watch = self.store.volumes().watch(Some(handle));
        let mut volume = timeline
            .wait(steps.write, self.write_change(handle, change, deadline))
            .await?;
        let (uid, generation) = (volume.metadata.uid.clone(), volume.metadata.generation);
        loop {
            let judge = |volume: Option<&Volume>| match volume {
                Some(volume) if volume.metadata.uid == uid => answer_to(volume, generation, change),
                _ => Some(Err(volume_not_found(handle))),
            };
            let answer = wait_until(&mut watch, Some(volume), deadline, steps.timeout, judge);
            let (rejecting, refusal) = match timeline.wait(steps.wait, answer).await? {
                Answer::Applied(volume) => return Ok(volume),
                Answer::Rejected(volume, refusal) => (volume, refusal),
            };
            let reverted = timeline
                .wait(
                    "volume.take-back",
                    self.revert_rejected(rejecting, deadline),
                )
                .await;
            match reverted {
                Ok(None) => return Err(refusal),
                // The agent has applied the change after all.
                Ok(Some(newer)) => volume = newer,
                Err(error) => return Err(refusal.with_cleanup(Err(error))),
            }
        }
    }

    /// Writes the change unless the spec already contains it, and returns the updated volume. First reverts any earlier rejected change.
    async fn write_change(
        &self,
        handle: &str,
        change: &VolumeChange,
        deadline: Instant,
    ) -> Result<Volume, Error> {
        let mut volume = self.find_volume(handle, deadline).await?;
        loop {
            check_ready(&volume)?;
            if let VolumeChange::Tuning(changes) = change {
                check_not_imported(&volume, "keeps its properties", "change them with zfs set")?;
                changes.check_type(volume.spec.volume_type)?;
            }
            let reverted = spec_without_rejected(&volume);
            let is_revert = reverted.is_some();
            let spec = match reverted {
                Some(spec) => spec,
                None => change.apply_to(&volume)?,
            };
            if spec == volume.spec {
                return Ok(volume);
            }
            volume = match self.write_spec(volume, spec, deadline).await? {
                Some(written) if !is_revert => return Ok(written),
                // Only the revert was written, so loop to write the change. After a conflict (`None`), read the volume again.
                Some(written) => written,
                None => self.find_volume(handle, deadline).await?,
            };
        }
    }

    /// Reverts a rejected change. If the change turns out to be no longer rejected, reverts nothing and returns the current volume.
    pub async fn revert_rejected(
        &self,
        mut volume: Volume,
        deadline: Instant,
    ) -> Result<Option<Volume>, Error> {
        loop {
            let Some(spec) = spec_without_rejected(&volume) else {
                return Ok(rejection(&volume).is_none().then_some(volume));
            };
            let handle = volume.metadata.name.clone();
            match self.write_spec(volume, spec, deadline).await? {
                Some(_) => return Ok(None),
                None => volume = self.find_volume(&handle, deadline).await?,
            }
        }
    }
}
