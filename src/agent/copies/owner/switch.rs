//! The end of a move: the pause, the last increment, and the record from which there is no way back (rule 16).
//!
//! Nodes queue their requests while all their paths are paused, but lose the disk together with its last path. So a path is removed only
//! after the node has confirmed that it has the other one. The pause does not depend on the store.

use std::slice;
use std::time::Duration;

use super::moves::HOLD_LIMIT;
use super::round::next_snapshots;
use super::route::Route;
use super::source::Source;
use super::{Job, TICK};
use crate::agent::copies::holder::PathState;
use crate::agent::copies::protocol::Action;
use crate::agent::copies::{busy, deadline};
use crate::agent::export::nvme::namespaces::namespace_key;
use crate::agent::host::copies::{CopyHost, ZfsCalls as _};
use crate::agent::host::copy_record::{CopyRecord, Role};
use crate::agent::host::failure::Failure;
use crate::agent::host::nvme::NvmeAct;
use crate::agent::host::real::zfs_errors::zfs_failure;
use crate::agent::host::zfs::DatasetAct;
use crate::agent::reconcile::operation;
use crate::agent::volumes::plan::{self, Plan, preconditions};
use crate::model::volume::copies::Place;
use crate::model::volume::{NamespaceAdmission, Volume, reason};
use crate::model::write_cache::LOST_CONDITION;
use crate::ops::fault::{Planted, is_planted};
use crate::ops::{clock, threads};
use crate::store::Store;

/// How long the I/O of pods is paused before the switch is given up.
const PAUSE_LIMIT: Duration = Duration::from_secs(15);

impl<S: Store, H: CopyHost> Job<'_, S, H> {
    /// Hands the volume over to its copy. The nodes have these admissions there.
    pub(super) fn switch(
        &self,
        route: &mut Route,
        admissions: &[NamespaceAdmission],
    ) -> Result<(), Failure> {
        let (copies, handle) = (self.copies, route.subject.handle.clone());
        copies.note_moving_key(&route.volume, &route.subject.place);
        let _copy = copies.lock_copy(&handle, &route.subject.source)?;
        let _volume = copies.reconciler.lock_volume(&handle, deadline())?;
        self.refresh(&mut route.volume)?;
        route.source = self.observe_source(&route.volume)?;
        self.check_unchanged(route, admissions)?;
        self.check_not_in_repair(&route.source)?;
        self.check_room(&route.source)?;
        self.send_records(route, None)?;
        let (name, mode) = (route.source.name.clone(), route.volume.spec.volume_mode);
        if admissions.is_empty() {
            // An admission may have been exported, and then held back for this move before the status recorded it.
            copies.cut_off(&route.volume, &route.subject.source)?;
            copies.reconciler.namespaces.drop_pending(&route.volume);
            copies.host().replay_log(&name)?;
            if route.volume.is_zvol() {
                copies.act(DatasetAct::CheckUnused {
                    dataset: name.clone(),
                    mode,
                })?;
            }
        }
        // The last close of a zvol is slow, and would be part of the pause.
        let _held = admissions
            .first()
            .and_then(|_| copies.host().hold_zvol(&name));
        let to = route.subject.place.clone();
        while !self.step("move.begin", || {
            self.try_update(&mut route.volume, |v| v.begin_switch(&to, admissions))
        })? {
            self.refresh(&mut route.volume)?;
            self.check_unchanged(route, admissions)?;
        }

        self.has_paused.set(!admissions.is_empty());
        let limit = if admissions.is_empty() {
            HOLD_LIMIT
        } else {
            PAUSE_LIMIT
        };
        self.deadline
            .set(self.deadline.get().or(Some(clock::now() + limit)));
        self.begin_operation(operation::MOVE_PAUSE);
        if let Err(failure) = self.send_the_rest(route) {
            self.resume(&route.volume)?;
            return Err(failure);
        }
        if is_planted(Planted::ServedBeforeRelease) {
            self.hand_over(&mut route.volume, &route.source)?;
        }
        let released = CopyRecord {
            role: Role::Released,
            source: Some(to),
            ..route.source.record.clone()
        };
        self.step("move.release", || copies.write_record(&name, &released))?;
        self.hand_over(&mut route.volume, &route.source)
    }

    /// Fails unless the volume is still as the destination was prepared for, and no fence or admission is under way.
    fn check_unchanged(
        &self,
        route: &Route,
        admissions: &[NamespaceAdmission],
    ) -> Result<(), Failure> {
        let (volume, reconciler) = (&route.volume, &self.copies.reconciler);
        preconditions::check_served(volume, &route.source.dataset, &reconciler.site)?;
        let seen = reconciler.observe_export(volume, &mut self.operation.borrow_mut().timeline)?;
        // A change that ZFS refuses, as in a full pool, must not keep the volume from leaving that pool.
        let seen = reconciler.observe_for_admission(
            volume,
            seen,
            &mut self.operation.borrow_mut().timeline,
        )?;
        let is_settled = matches!(
            plan::plan(volume, &seen, &reconciler.site)?,
            Plan::Nothing | Plan::Refuse(_) | Plan::Run(operation::MODIFY, _)
        );
        let has_same_nodes = volume.status.published_initiators.len() == admissions.len()
            && volume
                .namespaces()
                .iter()
                .map(namespace_key)
                .eq(admissions.iter().map(namespace_key));
        // The destination cannot replace the key of a zvol that is open.
        let has_same_key = admissions.is_empty() || self.key_of(&route.source)? == route.found.key;
        let is_wanted = volume.may_move_to(&route.subject.place) && !volume.is_deleting();
        match is_settled && has_same_nodes && has_same_key && is_wanted {
            true => Ok(()),
            false => Err(busy(
                "the volume was attached, detached or changed just before the switch, which is tried again",
            )),
        }
    }

    fn send_the_rest(&self, route: &mut Route) -> Result<(), Failure> {
        for (nqn, nsid) in route.volume.namespaces().iter().map(namespace_key) {
            self.step("move.pause", || {
                self.copies.act(NvmeAct::Pause {
                    nqn,
                    nsid,
                    dataset: route.source.name.clone(),
                })
            })?;
        }
        // A destination that loses power may come back without its paths, so the nodes keep ours.
        self.copies.set_paths(
            &route.source.name,
            &route.volume.namespaces(),
            PathState::Paused,
        )?;
        if is_planted(Planted::LastIncrementSkipped) {
            return Ok(());
        }
        let (_, names) = next_snapshots(slice::from_ref(route));
        self.step("move.snapshot", || {
            self.copies.with_room(&route.source.name, || {
                self.copies.zfs().snapshot(&names, &[]).map_err(zfs_failure)
            })?;
            route.source.snapshots = self.list_snapshots(&route.source.name)?;
            Ok(())
        })?;
        let last = route.newest().filter(|last| names.contains(&last.name));
        let last =
            last.ok_or_else(|| busy("the last snapshot was destroyed before it was sent"))?;
        self.missing(route, &last)?
            .iter()
            .try_for_each(|snapshot| self.step("move.send", || self.send(route, snapshot, &[])))
    }

    /// Tells the destination and the store that the volume is released. In a cluster, either is enough.
    fn hand_over(&self, volume: &mut Volume, source: &Source) -> Result<(), Failure> {
        let Some(moving) = volume.switch().cloned() else {
            return Ok(());
        };
        self.deadline.set(Some(clock::now() + PAUSE_LIMIT));
        let open = Action::Open {
            spec: Box::new(volume.spec.clone()),
            admissions: moving.admissions,
        };
        let opened = self.step("move.open", || {
            self.tell(&source.subject(volume, &moving.to), open)
        });
        self.finish_operation(&opened);
        self.begin_operation(operation::MOVE);
        self.step("move.report", || self.update(volume, Volume::finish_switch))?;
        opened
    }

    /// Completes a switch that was interrupted after the release, and undoes one that was interrupted before it.
    pub(super) fn recover_switch(&self, volume: &mut Volume) -> Result<(), Failure> {
        let (copies, handle) = (self.copies, volume.metadata.name.clone());
        let _copy = copies.lock_copy(&handle, &volume.place())?;
        let _volume = copies.reconciler.lock_volume(&handle, deadline())?;
        let source = self.observe_source(volume)?;
        match source.record.role {
            Role::Released => return self.hand_over(volume, &source),
            Role::Served => {}
            Role::Replica | Role::Diverged => {
                return preconditions::check_served(
                    volume,
                    &source.dataset,
                    &copies.reconciler.site,
                );
            }
        }
        // Write the record although it seems to be right, because the release of a killed agent may still be on its way to the disk.
        copies.write_record(
            &source.name,
            &CopyRecord {
                role: Role::Served,
                source: None,
                ..source.record
            },
        )?;
        self.resume(volume)?;
        self.update(volume, Volume::undo_switch)
    }

    /// Ends a pause that has led to nothing. A node may have made its path anew meanwhile, and should limit the size of requests on it
    /// first. But its pods do not wait long for that.
    #[expect(
        clippy::disallowed_methods,
        reason = "after a restart of the agent, no event says when a node is back"
    )]
    fn resume(&self, volume: &Volume) -> Result<(), Failure> {
        let (dataset, admissions, end) = (
            volume.dataset(),
            volume.namespaces(),
            clock::now() + PAUSE_LIMIT,
        );
        self.copies
            .set_paths(&dataset, &admissions, PathState::Paused)?;
        for admission in &admissions {
            while self
                .copies
                .host()
                .access()
                .confirm_path(volume, admission, end)
                .is_err()
                && clock::now() < end
            {
                threads::sleep(TICK);
            }
        }
        self.copies
            .set_paths(&dataset, &admissions, PathState::Open)
    }

    /// Removes the paths that an attempt to switch has left at a destination.
    pub(super) fn remove_paths(&self, volume: &mut Volume, place: &Place) -> Result<(), Failure> {
        if volume.copy_at(place).is_some_and(|copy| copy.has_paths) {
            self.confirm_paths(volume, &volume.namespaces())?;
            self.tell(
                &self.observe_source(volume)?.subject(volume, place),
                Action::RemovePaths,
            )?;
            self.update_copy(volume, place, |copy| copy.has_paths = false)?;
        }
        Ok(())
    }

    /// Has these nodes confirm their paths to this host, before others are removed. A node whose mount is from before a lost write cache
    /// has none, and hangs for as long as it has a paused one.
    pub(super) fn confirm_paths(
        &self,
        volume: &Volume,
        admissions: &[NamespaceAdmission],
    ) -> Result<(), Failure> {
        let confirmed = admissions
            .iter()
            .try_for_each(|admission| self.copies.confirm_path(volume, admission));
        match volume
            .condition(LOST_CONDITION)
            .is_some_and(|lost| lost.reason == reason::WRITE_CACHE_LOST)
        {
            true => Ok(()),
            false => confirmed,
        }
    }
}
