//! Checks an ext4 between two admissions, if it has errors or was not unmounted cleanly.
//!
//! e2fsck empties the journal even if it could not replay it. So it runs only when the pool has room, and after a snapshot. The zvol is
//! rolled back if a write has failed. If another tool has taken a snapshot meanwhile, ours is copied back instead. After a check that has
//! ended, the snapshot stays until the superblock shows a new mount.
//!
//! The superblock and the snapshot have the whole state. The condition `Checked` shows it, and makes a new agent look at them. The
//! superblock is read after each fence, so that a publish need not do it.

mod plan;
mod steps;
#[cfg(test)]
mod tests;

use std::time::Duration;

pub(super) use self::plan::room_for;
use self::plan::{Next, Verdict};
use self::steps::Check;
use super::plan::observed::ObservedVolume;
use super::plan::{Plan, preconditions, source};
use super::startup_pools::StartupPools;
use super::status;
use crate::agent::host::Host;
use crate::agent::host::checks::CHECKED;
use crate::agent::host::failure::Failure;
use crate::agent::reconcile::filesystems::Known;
use crate::agent::reconcile::object::Planned;
use crate::agent::reconcile::operation;
use crate::agent::reconcile::pass::Pass;
use crate::agent::reconcile::steps::{VolumeStep, Work};
use crate::model::volume::{FsType, Volume, reason};
use crate::ops::clock;
use crate::store::{Store, time};

/// After this time, a check whose writes have failed is tried again even if the pool has no more room than before.
const PAUSE_AFTER_FAILED_WRITES: Duration = Duration::from_secs(300);

/// More than the longest chain of steps: discard an old snapshot, make every attempt, give up, and stop.
const MOST_STEPS: usize = 8;

impl<S: Store, H: Host> Pass<'_, S, H> {
    /// Does what is due before `next` may run. Returns a status to write first, and fails while the volume must not be used.
    pub(super) fn check_filesystem(
        &mut self,
        volume: &Volume,
        seen: &ObservedVolume,
        next: &Plan,
    ) -> Result<Planned<Volume>, Failure> {
        if volume.filesystem_on_zvol() != Some(FsType::Ext4) || volume.is_imported() {
            return Ok(None);
        }
        let filesystems = &self.reconciler.filesystems;
        if !volume.status.was_ready {
            match source::has_source(volume) || volume.is_restored() {
                true => filesystems.set(volume, Known::Used),
                false => filesystems.set(volume, Known::Sound),
            }
            return Ok(None);
        }
        let mut namespaces = seen.export.namespaces.values();
        let is_admitted = !volume.status.published_initiators.is_empty()
            || namespaces.any(|state| state.namespace().is_some());
        if is_admitted {
            filesystems.set(volume, Known::Used);
        }
        // An image that no node has mounted yet stays as it was written.
        if matches!(next, Plan::Run(operation::FENCE, _))
            || volume.can_become_raw()
            || volume.is_held_for_move()
        {
            return Ok(None);
        }
        let may_check = !is_admitted && !volume.is_deleting();
        let is_due = volume.condition(CHECKED).is_some() || (may_check && self.is_in_doubt(volume));
        if !is_due {
            return Ok(None);
        }
        match self.advance_check(volume, is_admitted) {
            Err(error) if !may_check => {
                tracing::debug!(%error, "the snapshot of a check is looked at again later");
                self.needs_retry = true;
                Ok(None)
            }
            outcome => outcome,
        }
    }

    /// Whether an unused filesystem may need a check now.
    fn is_in_doubt(&mut self, volume: &Volume) -> bool {
        let reconciler = self.reconciler;
        match reconciler.filesystems.get(volume) {
            Some(Known::Sound) => false,
            Some(Known::WritesFailed(..)) => true,
            // An agent that starts does not open all idle zvols.
            None => is_awaited(volume),
            Some(Known::Used) => {
                let read = || reconciler.host.superblock(&volume.dataset(), clock::now());
                let Ok(found) = self.operation.timeline.step("zvol.mend", read) else {
                    reconciler.filesystems.forget(&volume.metadata.name);
                    return is_awaited(volume);
                };
                let needs_check = found.as_ref().is_some_and(plan::needs_check);
                if !needs_check {
                    reconciler.filesystems.set(volume, Known::Sound);
                }
                needs_check
            }
        }
    }

    fn advance_check(
        &mut self,
        volume: &Volume,
        is_admitted: bool,
    ) -> Result<Planned<Volume>, Failure> {
        let reconciler = self.reconciler;
        for _ in 0..MOST_STEPS {
            let timeline = &mut self.operation.timeline;
            let observed = reconciler.observe_storage(
                volume,
                ObservedVolume::default(),
                &StartupPools::default(),
                timeline,
            )?;
            let storage = observed.storage.unwrap_or_default();
            let (_, Some(dataset)) =
                preconditions::check_identity(volume, &storage, &reconciler.site)?
            else {
                return Ok(None);
            };
            preconditions::check_served(volume, dataset, &reconciler.site)?;
            let mut check = Check {
                pass: self,
                volume,
                dataset,
            };
            if volume.is_deleting() {
                // A clone that is promoted would inherit the snapshot, and keep it for good.
                if !volume.keeps_data() {
                    check.discard()?;
                }
                return Ok(None);
            }
            // The volume's plan loads a missing key, and a node refuses a device without the volume's filesystem.
            let Some(seen) = check.observe(is_admitted)? else {
                return Ok(None);
            };
            let mut verdict = match plan::next(&seen) {
                Next::Stop(verdict) => verdict,
                // The snapshot has failed, and the journal was left to the next node.
                Next::Begin if reconciler.filesystems.get(volume) == Some(Known::Sound) => {
                    Verdict::Clear
                }
                // The condition comes first, so that the next agent finishes what this one begins.
                Next::Begin if volume.condition(CHECKED).is_none() => {
                    return Ok(report(
                        volume,
                        Some(("Unknown", "Checking", "e2fsck is checking the filesystem")),
                    ));
                }
                next => match check.carry_out(next, &seen)? {
                    Some(verdict) => verdict,
                    None => continue,
                },
            };
            let is_reserved = seen.snapshot.is_some() || check.restore_reservation();
            if verdict == Verdict::Clear && !seen.is_used {
                reconciler.filesystems.set(volume, Known::Sound);
            }
            if verdict == Verdict::Clear && !is_reserved {
                verdict = Verdict::AwaitsReservation;
            }
            let message = check.describe(verdict, &seen);
            return self.conclude(volume, verdict, message);
        }
        Err(Failure::kernel(
            "the check of the filesystem makes no progress, and is tried again",
        ))
    }

    /// Shows the verdict in the status, and fails if it keeps a node waiting.
    fn conclude(
        &mut self,
        volume: &Volume,
        verdict: Verdict,
        message: String,
    ) -> Result<Planned<Volume>, Failure> {
        let (truth, reason) = match verdict {
            Verdict::Clear => return Ok(report(volume, None)),
            Verdict::AwaitsMount => ("True", reason::RECONCILED),
            Verdict::AwaitsRoom | Verdict::AwaitsRoomToUndo | Verdict::AwaitsReservation => {
                ("False", reason::NO_SPACE)
            }
            Verdict::BeyondRepair | Verdict::Unfinished => ("False", reason::NEEDS_REPAIR),
        };
        if let Some(work) = report(volume, Some((truth, reason, &message))) {
            return Ok(Some(work));
        }
        if verdict == Verdict::AwaitsMount {
            // Nothing tells the agent of a mount, so it looks again while a node may write.
            self.needs_retry |= volume.status.mapped_initiators.iter().any(|m| !m.read_only);
        } else if verdict == Verdict::AwaitsReservation {
            self.needs_retry = true;
        } else if matches!(verdict, Verdict::Unfinished | Verdict::AwaitsRoomToUndo)
            || is_awaited(volume)
        {
            return Err(Failure::transient(reason, message));
        }
        self.needs_retry |= verdict == Verdict::AwaitsRoom;
        Ok(None)
    }
}

fn is_awaited(volume: &Volume) -> bool {
    !volume.status.mapped_initiators.is_empty()
}

/// Sets or removes the condition, unless the status is like that already.
fn report(volume: &Volume, verdict: Option<(&str, &str, &str)>) -> Planned<Volume> {
    let mut wanted = volume.status.clone();
    let generation = volume.metadata.generation;
    match verdict {
        Some(verdict) => status::set(
            &mut wanted.conditions,
            CHECKED,
            verdict,
            generation,
            &time::now(),
        ),
        None => wanted.conditions.retain(|c| c.kind != CHECKED),
    }
    (wanted != volume.status).then(|| Work::Run(operation::CHECK, vec![VolumeStep::status(wanted)]))
}
