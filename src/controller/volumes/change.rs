//! ControllerExpandVolume and ControllerModifyVolume: write the change into `spec`, and wait until the agent has processed that generation.
//!
//! If ZFS rejects the change, we revert it before we answer the call (rule 7). That way the agent does not retry it behind the caller's
//! back, and the next call writes its change again and gets a fresh answer. If a call times out or its controller dies, a rejected change
//! may remain in `spec`. The next call reverts that change before it writes its own. `capacity` never goes below the zvol's size.

use std::time::Instant;

use zvolt_proto::csi;

use crate::controller::context::{Controller, finish};
use crate::controller::holders::size_of;
use crate::controller::holders::{
    check_capability, check_not_imported, check_ready, not_ready, volume_not_found,
};
use crate::controller::placement::place::pool_in;
use crate::controller::wait::{wait_until, write};
use crate::csi::controller::list::to_i64;
use crate::csi::status::kind_of_reason;
use crate::model::capability::Capability;
use crate::model::capacity::{self, Range};
use crate::model::error::{Error, ErrorKind};
use crate::model::parameters::{Changes, ReplicaChanges, block_bytes};
use crate::model::volume::{Condition, State, Volume, VolumeSpec, VolumeType, reason};
use crate::ops::Timeline;
use crate::store::{Objects, Store};

/// A change of a volume's spec.
#[derive(Debug, Clone)]
pub enum VolumeChange {
    /// Expand to a size in this range.
    Capacity(Range),
    /// Change these properties.
    Tuning(Box<Changes>),
}

/// The names of a change's steps in the timeline, and the wording of its timeout message.
struct StepNames {
    write: &'static str,
    wait: &'static str,
    timeout: &'static str,
}

impl VolumeChange {
    fn steps(&self) -> StepNames {
        match self {
            Self::Capacity(_) => StepNames {
                write: "volume.expand",
                wait: "volume.await-expanded",
                timeout: "has not been expanded",
            },
            Self::Tuning(_) => StepNames {
                write: "volume.modify",
                wait: "volume.await-modified",
                timeout: "has not been modified",
            },
        }
    }

    /// The volume's spec with this change in it.
    fn apply_to(&self, volume: &Volume) -> Result<VolumeSpec, Error> {
        let mut spec = volume.spec.clone();
        // Keep the previous properties until the agent has answered, because the pending change may still need to be reverted.
        let is_unanswered = volume.status.observed_generation < volume.metadata.generation;
        let before = spec.tuning_before.take().filter(|_| is_unanswered);
        match self {
            Self::Capacity(range) => {
                let target = target_size(*range, volume)?;
                if range.limit != 0 && spec.capacity > range.limit {
                    return Err(Error::out_of_range(format!(
                        "capacity_range: volume {} is being expanded to {} bytes, more than limit_bytes {}",
                        volume.metadata.name, spec.capacity, range.limit
                    )));
                }
                spec.capacity = spec.capacity.max(target);
                spec.tuning_before = before;
            }
            Self::Tuning(changes) => {
                let tuning = changes.clone().apply(&spec.tuning);
                if tuning == spec.tuning {
                    return Ok(volume.spec.clone());
                }
                spec.tuning_before = Some(before.unwrap_or(spec.tuning));
                spec.tuning = tuning;
            }
        }
        // An unchanged spec is not written again.
        let is_unchanged =
            spec.capacity == volume.spec.capacity && spec.tuning == volume.spec.tuning;
        Ok(match is_unchanged {
            true => volume.spec.clone(),
            false => spec,
        })
    }

    /// Whether ZFS has applied this change.
    fn is_applied(&self, volume: &Volume) -> bool {
        match self {
            Self::Capacity(range) => size_of(volume) >= range.required,
            Self::Tuning(changes) => changes.is_satisfied_by(&volume.spec.tuning),
        }
    }

    /// The error kind for a rejection by ZFS.
    fn rejection_kind(&self, reason: &str) -> ErrorKind {
        match (self, kind_of_reason(reason)) {
            // CSI requires OUT_OF_RANGE for a size that is not possible: the caller may request less.
            (Self::Capacity(_), ErrorKind::ResourceExhausted) => ErrorKind::OutOfRange,
            (_, kind) => kind,
        }
    }
}

/// The size to expand the volume to, in bytes.
fn target_size(range: Range, volume: &Volume) -> Result<u64, Error> {
    let recorded = match volume.spec.volume_type {
        VolumeType::Filesystem => Some(1),
        VolumeType::Block => block_bytes(&volume.spec.vol_block_size),
    };
    let block = recorded.ok_or_else(|| {
        Error::failed_precondition(format!(
            "no volBlockSize is recorded for volume {}: sizes cannot be rounded to it",
            volume.metadata.name
        ))
    })?;
    let current = size_of(volume);
    Ok(capacity::expanded_size(
        range,
        block,
        volume.filesystem_on_zvol(),
        current,
    )?)
}

/// The condition that reports a permanent rejection of a change by ZFS. The agent retries after any other failure.
fn rejection(volume: &Volume) -> Option<&Condition> {
    volume
        .refusal()
        .filter(|condition| kind_of_reason(&condition.reason) != ErrorKind::Internal)
}

/// The spec with the rejected change reverted; `None` if there is nothing to revert.
fn spec_without_rejected(volume: &Volume) -> Option<VolumeSpec> {
    rejection(volume)?;
    let mut spec = volume.spec.clone();
    if let Some(before) = spec.tuning_before.take() {
        spec.tuning = before;
    }
    if let Some(actual) = volume.status.actual_capacity {
        spec.capacity = spec.capacity.min(actual);
    }
    (spec != volume.spec).then_some(spec)
}

/// The agent's answer to one generation.
enum Answer {
    Applied(Volume),
    Rejected(Volume, Error),
}

/// Reads the agent's answer to `generation` from the volume's status; `None` if the caller has to keep waiting.
fn answer_to(
    volume: &Volume,
    generation: i64,
    change: &VolumeChange,
) -> Option<Result<Answer, Error>> {
    if volume.is_deleting() || volume.status.state == State::Error {
        return Some(Err(not_ready(volume)));
    }
    let is_answered =
        volume.metadata.generation >= generation && volume.status.observed_generation >= generation;
    if !is_answered {
        return None;
    }
    if let Some(condition) = rejection(volume) {
        let refusal = Error::new(
            change.rejection_kind(&condition.reason),
            format!(
                "volume {} on {}: {}",
                volume.metadata.name, volume.spec.owner_node, condition.message
            ),
        );
        return Some(Ok(Answer::Rejected(volume.clone(), refusal)));
    }
    // An expansion that ZFS has made does not wait for another change that the agent has put off, such as one of `sync`.
    if let VolumeChange::Capacity(_) = change
        && volume.refusal().is_some_and(|c| c.reason == reason::BUSY)
        && volume.status.actual_capacity >= Some(volume.spec.capacity)
        && change.is_applied(volume)
    {
        return Some(Ok(Answer::Applied(volume.clone())));
    }
    // Success needs both: no condition reports a failure, and one condition reports that this generation is applied.
    let is_confirmed = volume.refusal().is_none()
        && ["Applied", "Ready"].iter().any(|kind| {
            volume
                .condition(kind)
                .is_some_and(|c| c.status == "True" && c.observed_generation >= generation)
        });
    (is_confirmed && change.is_applied(volume)).then(|| Ok(Answer::Applied(volume.clone())))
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
    ) -> Result<csi::ControllerExpandVolumeResponse, Error> {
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
        Ok(csi::ControllerExpandVolumeResponse {
            capacity_bytes: to_i64(handle, bytes)?,
            // NFS clients see the new quota without a NodeExpandVolume.
            node_expansion_required: volume.is_zvol(),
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
        let (name, target) = (&volume.metadata.name, target_size(range, volume)?);
        let nodes = self.storage_nodes(deadline).await?;
        let Some(pool) = pool_in(&nodes, volume) else {
            return Ok(());
        };
        let block = block_bytes(&volume.spec.vol_block_size).unwrap_or(1);
        let base = volume.spec.base_dataset.as_deref().unwrap_or(&pool.name);
        let (available, used) = pool.space_below(base);
        let mut max = pool.largest_zvol(available.saturating_add(used), block);
        // `used` leaves out a pool's filesystem volumes and imported volumes, and all volumes below a dataset that is not reported.
        let is_counted = match base == pool.name {
            true => volume.is_zvol() && !volume.is_imported(),
            false => pool.dataset(base).is_some(),
        };
        if !is_counted {
            max = max.saturating_add(size_of(volume));
        }
        if target <= max.max(size_of(volume)) {
            return Ok(());
        }
        Err(Error::out_of_range(format!(
            "capacity_range: {target} bytes are more than pool {base} of volume {name} could hold, were it empty: \
             {max} at most"
        )))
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

    /// Writes the spec; `None` on a conflict with another write.
    pub async fn write_spec(
        &self,
        volume: Volume,
        spec: VolumeSpec,
        deadline: Instant,
    ) -> Result<Option<Volume>, Error> {
        let volume = Volume { spec, ..volume };
        write(deadline, self.store.volumes().update_spec(volume)).await
    }
}
