//! The observations and the steps of a check.

use zvolt_kernel::format::Repair;
use zvolt_kernel::probe::{FsKind, Superblock};
use zvolt_kernel::zfs::Destroy;

use super::plan::{self, Next, Seen, Verdict};
use super::{CHECKED, PAUSE_AFTER_FAILED_WRITES, is_awaited};
use crate::agent::host::checks::{self, Stage};
use crate::agent::host::dataset::{Dataset, Reserved};
use crate::agent::host::failure::Failure;
use crate::agent::host::snapshots::SnapshotAct;
use crate::agent::host::zfs::DatasetAct;
use crate::agent::host::{Host, reserve};
use crate::agent::reconcile::filesystems::Known;
use crate::agent::reconcile::operation;
use crate::agent::reconcile::pass::Pass;
use crate::agent::reconcile::steps::VolumeAct;
use crate::model::volume::{Provisioning, Volume, reason};
use crate::model::{event, names};
use crate::ops::Step as _;
use crate::ops::clock;
use crate::store::{Store, time};

/// The property that gives the snapshots of a zvol devices.
const SNAPDEV: &str = "snapdev";

pub(super) struct Check<'a, 'p, S, H> {
    pub pass: &'a mut Pass<'p, S, H>,
    pub volume: &'a Volume,
    pub dataset: &'a Dataset,
}

impl<S: Store, H: Host> Check<'_, '_, S, H> {
    fn snapshot(&self) -> String {
        checks::snapshot_name(&self.volume.dataset(), self.dataset.guid)
    }

    fn superblock(&self) -> Result<Option<Superblock>, Failure> {
        let host = &self.pass.reconciler.host;
        let found = host.superblock(&self.volume.dataset(), self.pass.deadline)?;
        Ok(found.filter(|found| {
            found.kind == FsKind::Ext4 && Some(found.uuid) == self.dataset.filesystem()
        }))
    }

    /// `None` if the zvol is locked, or does not hold the filesystem that its format record names.
    pub(super) fn observe(&self, is_admitted: bool) -> Result<Option<Seen>, Failure> {
        if self.dataset.locked_by.is_some() {
            return Ok(None);
        }
        let Some(filesystem) = self.superblock()? else {
            return Ok(None);
        };
        let reconciler = self.pass.reconciler;
        let name = self.volume.dataset();
        let own = self.snapshot();
        let mut snapshots = Vec::new();
        if self.volume.condition(CHECKED).is_some() || reconciler.host.snapshot(&own)?.is_some() {
            // The deletion of an encrypted clone borrows the snapshots of its origin for a moment.
            let must_lock = self.dataset.encryption_root.is_some() && !self.pass.has_pool_lock();
            let lock = || {
                reconciler
                    .pool_locks
                    .lock(&self.volume.spec.pool, self.pass.deadline)
            };
            let _pool = must_lock.then(lock).transpose()?;
            snapshots = reconciler.host.snapshots(&name)?;
        }
        let newest = snapshots.last();
        let can_roll_back =
            newest.is_some_and(|s| s.name == own && s.volsize == self.dataset.volsize);
        let snapshot = snapshots
            .into_iter()
            .map(|s| s.snapshot)
            .find(|s| s.name == own);
        let too_little = match reconciler.filesystems.get(self.volume) {
            Some(Known::WritesFailed(at, free)) if clock::since(at) < PAUSE_AFTER_FAILED_WRITES => {
                Some(free)
            }
            _ => None,
        };
        let restarts = self.volume.status.restarts.as_ref();
        let restarted =
            restarts.and_then(|restarts| u64::try_from(time::seconds(&restarts.last)?).ok());
        let mut space = self.dataset.space;
        // A check that nobody waits for must not use up what was lent to another volume.
        if !is_awaited(self.volume) {
            let lent = reserve::lent_bytes(&reconciler.host, names::base_of(&name))?;
            space.available -= lent.min(space.unreserved());
        }
        // The test opens the zvol exclusively. After the check, that could make the e2fsck fail that a person was asked to run.
        let stage = snapshot
            .as_ref()
            .and_then(|it| Stage::of(it, filesystem.mount_stamp));
        let is_used =
            is_admitted || (stage != Some(Stage::Ended) && reconciler.host.is_held(&name)?);
        Ok(Some(Seen {
            filesystem,
            space,
            snapshot,
            can_roll_back,
            is_used,
            was_healed: restarted.is_some_and(|at| at >= filesystem.mount_stamp),
            too_little,
        }))
    }

    /// Returns a verdict if no further step can follow.
    pub(super) fn carry_out(
        &mut self,
        next: Next,
        seen: &Seen,
    ) -> Result<Option<Verdict>, Failure> {
        match next {
            Next::Stop(verdict) => return Ok(Some(verdict)),
            Next::Begin => {
                if let Err(error) = self.take_snapshot(seen) {
                    let message = format!(
                        "its ext4 needs a check, but the snapshot before it has failed: {error}"
                    );
                    if seen.filesystem.has_errors {
                        return Err(Failure::transient(error.reason, message));
                    }
                    tracing::warn!(
                        dataset = self.volume.dataset(),
                        "{message}; the next node replays the journal"
                    );
                    return Ok(Some(Verdict::Clear));
                }
                self.run_e2fsck(seen)?;
            }
            Next::Repeat(attempt) => {
                self.undo(seen)?;
                self.record(Stage::Started(attempt), seen)?;
                self.run_e2fsck(seen)?;
            }
            Next::GiveUp => {
                self.undo(seen)?;
                self.record(Stage::Ended, seen)?;
            }
            Next::Undo => {
                self.undo(seen)?;
                self.discard()?;
            }
            Next::Discard => match self.end_copy(seen).and_then(|()| self.discard()) {
                // A hold or a clone of somebody else keeps the snapshot. That must not keep the volume from its pods.
                Err(error) if error.reason == reason::BUSY && !seen.filesystem.has_errors => {
                    return Ok(Some(Verdict::AwaitsMount));
                }
                outcome => outcome?,
            },
        }
        Ok(None)
    }

    fn act(&mut self, act: impl Into<VolumeAct>) -> Result<(), Failure> {
        let act: VolumeAct = act.into();
        let pass = &mut *self.pass;
        pass.operation
            .switch_to(operation::CHECK, &pass.reconciler.journal);
        let run = || pass.reconciler.act(&act, pass.deadline, &mut pass.effects);
        let done = pass.operation.timeline.step(act.name(), run);
        // In the state Error, the volume could not be moved out of a full pool.
        done.map_err(|failure| Failure::transient(failure.reason, failure.message))
    }

    fn take_snapshot(&mut self, seen: &Seen) -> Result<(), Failure> {
        let take = SnapshotAct::Take {
            names: vec![self.snapshot()],
            properties: checks::first_properties(seen.filesystem.mount_stamp),
        };
        let Some(reduced) = plan::reduced_reservation(&seen.space).filter(|_| self.is_thick())
        else {
            return self.act(take);
        };
        self.reserve("none")?;
        let taken = self.act(take);
        let bytes = match taken {
            Ok(()) => reduced,
            Err(_) => seen.space.refreservation,
        };
        if let Err(error) = self.reserve(&bytes.to_string()) {
            tracing::warn!(%error, "the space of this thick volume is reserved again after its check");
        }
        taken
    }

    fn run_e2fsck(&mut self, seen: &Seen) -> Result<(), Failure> {
        let reconciler = self.pass.reconciler;
        let dataset = self.volume.dataset();
        let run = || reconciler.host.repair_ext4(&dataset);
        let outcome = self.pass.operation.timeline.step("zvol.e2fsck", run);
        reconciler.filesystems.set(self.volume, Known::Used);
        self.pass.renew_deadline();
        match outcome? {
            Repair::WritesFailed(error) => {
                tracing::warn!(
                    dataset,
                    error,
                    "the check of its filesystem could not write, and is undone"
                );
                let known = Known::WritesFailed(clock::now(), seen.space.available);
                reconciler.filesystems.set(self.volume, known);
                return self.record(Stage::Spoiled, seen);
            }
            Repair::Replayed => {
                tracing::info!(dataset, "the journal of its filesystem was replayed")
            }
            Repair::Repaired(output) => {
                tracing::info!(
                    dataset,
                    output,
                    "its filesystem had errors, and was repaired"
                );
                for event in event::filesystem_repaired(self.volume) {
                    reconciler.store.publish_event(event);
                }
            }
            Repair::ErrorsLeft(output) => tracing::warn!(
                dataset,
                output,
                "its filesystem has errors that e2fsck -p does not repair"
            ),
        }
        self.record(Stage::Ended, seen)
    }

    fn record(&mut self, stage: Stage, seen: &Seen) -> Result<(), Failure> {
        // The journal may have had a newer superblock.
        let filesystem = self.superblock()?.unwrap_or(seen.filesystem);
        let (property, value) = stage.record(filesystem.mount_stamp);
        self.act(SnapshotAct::Record {
            snapshot: self.snapshot(),
            property,
            value,
        })
    }

    /// Gives the zvol the content that it had before the check.
    fn undo(&mut self, seen: &Seen) -> Result<(), Failure> {
        let snapshot = self.snapshot();
        if seen.can_roll_back {
            self.end_copy(seen)?;
            return self.act(DatasetAct::Rollback { snapshot });
        }
        self.set(SNAPDEV, "visible")?;
        let (host, deadline) = (&self.pass.reconciler.host, self.pass.deadline);
        let copy = || host.copy_back(&snapshot, deadline);
        let copied = self.pass.operation.timeline.step("zvol.copy-back", copy);
        self.pass.renew_deadline();
        let hidden = self.set(SNAPDEV, "");
        copied.map_err(|error| {
            let spec = &self.volume.spec;
            let message = format!(
                "the check of its ext4 is not undone yet: {}; if this goes on although pool {} has room, run zfs rollback -r {snapshot} \
                 on {}, which destroys the newer snapshots",
                error.message, spec.pool, spec.owner_node
            );
            Failure::transient(reason::NEEDS_REPAIR, message)
        })?;
        hidden
    }

    /// Takes the devices from the snapshots, in case an agent was killed while it copied one back.
    fn end_copy(&mut self, seen: &Seen) -> Result<(), Failure> {
        let is_unfinished = seen.snapshot.as_ref().is_some_and(checks::is_unfinished);
        match is_unfinished && self.dataset.own.contains_key(SNAPDEV) {
            true => self.set(SNAPDEV, ""),
            false => Ok(()),
        }
    }

    pub(super) fn discard(&mut self) -> Result<(), Failure> {
        self.act(SnapshotAct::Destroy {
            snapshot: self.snapshot(),
            when: Destroy::Now,
        })
    }

    fn is_thick(&self) -> bool {
        self.volume.spec.tuning.provisioning == Provisioning::Thick
    }

    fn reserve(&mut self, value: &str) -> Result<(), Failure> {
        self.set("refreservation", value)
    }

    /// An empty value makes the zvol inherit the property.
    fn set(&mut self, property: &str, value: &str) -> Result<(), Failure> {
        self.act(DatasetAct::Set {
            dataset: self.volume.dataset(),
            guid: self.dataset.guid,
            property: property.into(),
            value: value.into(),
        })
    }

    /// Gives a thick zvol back what it has lent to the snapshot. Returns whether nothing is owed any more.
    pub(super) fn restore_reservation(&mut self) -> bool {
        let is_owed = self.is_thick()
            && self.dataset.reserved != Reserved::All
            && self.volume.condition(CHECKED).is_some();
        let host = &self.pass.reconciler.host;
        // It must not take what the working reserve has lent.
        !is_owed
            || (reserve::lent_bytes(host, self.volume.spec.base()) == Ok(0)
                && self.reserve("auto").is_ok())
    }

    /// The message of the condition. It has no figure that changes, because each change is a write to the store.
    pub(super) fn describe(&self, verdict: Verdict, seen: &Seen) -> String {
        let dataset = self.volume.dataset();
        let snapshot = self.snapshot();
        let pool = &self.volume.spec.pool;
        let host = &self.volume.spec.owner_node;
        match verdict {
            Verdict::Clear => String::new(),
            Verdict::AwaitsMount => format!(
                "the filesystem was checked; {snapshot} has its earlier state until a mount has worked"
            ),
            Verdict::AwaitsReservation => format!(
                "this thick volume is not fully reserved since its check, so its writes can fail: free space in pool {pool} on {host}, \
                 or destroy the snapshots of {dataset} that were taken meanwhile"
            ),
            Verdict::AwaitsRoom if seen.too_little.is_some() => format!(
                "the check of its ext4 could not write, and was undone: pool {pool} on {host}, or a quota in it, is full, or its \
                 disks fail (zpool status {pool}); free more space, and the check is repeated"
            ),
            Verdict::AwaitsRoom => format!(
                "pool {pool} on {host}, or a quota in it, is full, and the ext4 on {dataset} needs a check before it is mounted: free \
                 at least {} MiB (zfs list -r -o space,quota {pool}), and the check starts by itself",
                plan::room_for(seen.filesystem.size_bytes).div_ceil(1 << 20)
            ),
            Verdict::BeyondRepair => format!(
                "its ext4 has errors that e2fsck -p has not repaired: on {host}, run e2fsck -f /dev/zvol/{dataset}, and waiting pods \
                 start by themselves; or restore a backup; {snapshot} has the state before the check, and the agent's log its output"
            ),
            Verdict::Unfinished => format!(
                "the check of its ext4 was interrupted, and goes on when nothing uses {dataset} any more: see zvolt holders on {host}; that \
                 undoes any repair by hand"
            ),
            Verdict::AwaitsRoomToUndo => format!(
                "the check of its ext4 lacked space or was interrupted, and undoing it needs room, because {dataset} has a newer snapshot \
                 or has grown: free space in pool {pool} on {host} (zfs list -r -o space,quota {pool}), and it goes on by itself; that \
                 undoes any repair by hand"
            ),
        }
    }
}
