//! Decides what an expansion or a modification writes into a spec, and what the agent's answer to it means.

use crate::controller::holders::{not_ready, size_of};
use crate::controller::wait::kind_of_reason;
use crate::model::capacity::{self, Range};
use crate::model::error::{Error, ErrorKind};
use crate::model::parameters::{Changes, block_bytes};
use crate::model::storage_node::PoolStatus;
use crate::model::volume::{Condition, State, Volume, VolumeSpec, VolumeType, reason};

/// A change of a volume's spec.
#[derive(Debug, Clone)]
pub enum VolumeChange {
    /// Expand to a size in this range.
    Capacity(Range),
    /// Change these properties.
    Tuning(Box<Changes>),
}

/// The names of a change's steps in the timeline, and the wording of its timeout message.
pub struct StepNames {
    pub write: &'static str,
    pub wait: &'static str,
    pub timeout: &'static str,
}

impl VolumeChange {
    pub fn steps(&self) -> StepNames {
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
    pub fn apply_to(&self, volume: &Volume) -> Result<VolumeSpec, Error> {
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
pub fn target_size(range: Range, volume: &Volume) -> Result<u64, Error> {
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
pub fn rejection(volume: &Volume) -> Option<&Condition> {
    volume
        .refusal()
        .filter(|condition| kind_of_reason(&condition.reason) != ErrorKind::Internal)
}

/// The spec with the rejected change reverted; `None` if there is nothing to revert.
pub fn spec_without_rejected(volume: &Volume) -> Option<VolumeSpec> {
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
pub enum Answer {
    Applied(Volume),
    Rejected(Volume, Error),
}

/// Reads the agent's answer to `generation` from the volume's status; `None` if the caller has to keep waiting.
pub fn answer_to(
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

/// Checks that the pool could hold `target` bytes of this volume if it were empty.
pub fn check_fits_pool(volume: &Volume, pool: &PoolStatus, target: u64) -> Result<(), Error> {
    let name = &volume.metadata.name;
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
