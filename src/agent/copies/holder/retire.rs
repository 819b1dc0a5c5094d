//! Ends the life of a copy as the volume, or ends it altogether (rules 15 and 16).

use zvolt_kernel::zfs::{Properties, Snapshot, SnapshotAndClones};

use super::aside::record_for;
use super::{Held, Visit, foreign};
use crate::agent::copies::protocol::Purpose;
use crate::agent::copies::{Copies, deadline, plan};
use crate::agent::host::aside::Cause;
use crate::agent::host::checks::is_for_check;
use crate::agent::host::copies::{CopyHost, ZfsCalls as _};
use crate::agent::host::copy_record::{CopyRecord, Role};
use crate::agent::host::departures;
use crate::agent::host::failure::Failure;
use crate::agent::host::nfs::NfsAct;
use crate::agent::host::real::zfs::bookmarks::is_for_deltas;
use crate::agent::host::real::zfs_errors::zfs_failure;
use crate::agent::host::snapshots::{Dependents, Owner, owner};
use crate::agent::host::zfs::DatasetAct;
use crate::agent::reconcile::steps::VolumeAct;
use crate::agent::volumes::plan::delete::{self, Next};
use crate::model::names;
use crate::model::volume::copies::CopyState;
use crate::store::Store;

impl<S: Store, H: CopyHost> Visit<'_, S, H> {
    fn check_superseded(&self, copy: Option<&Held>) -> Result<(), Failure> {
        let Some((copy, record)) = copy.and_then(|copy| Some((copy, copy.record.as_ref()?))) else {
            return Ok(());
        };
        match plan::is_superseded(record, self.subject)
            && (self.volume.is_some()
                || self.is_from_foreign_peer()
                || self.has_followed(record)?
                || self
                    .copies
                    .reconciler
                    .keys()
                    .is_recorded_as_deleted(&copy.dataset)?)
        {
            true => Ok(()),
            false => Err(foreign(format!(
                "nothing shows that {} is older than the volume, so it stays",
                copy.name
            ))),
        }
    }

    /// Whether a copy has last heard from the peer, or from a pool that has gone to the peer since.
    fn has_followed(&self, record: &CopyRecord) -> Result<bool, Failure> {
        let Some(then) = record
            .source
            .as_ref()
            .filter(|_| record.role != Role::Served)
        else {
            return Ok(false);
        };
        let now = &self.subject.source;
        Ok(then.node == now.node
            || (then.base == now.base
                && self.copies.pools_last_at(then)?.is_empty()
                && !self.copies.pools_last_at(now)?.is_empty()))
    }

    /// Cuts off the copy's nodes, and records that it is not served.
    fn demote(&mut self, copy: Option<&Held>, role: Role) -> Result<(), Failure> {
        let copies = self.copies;
        let _volume = copies
            .reconciler
            .lock_volume(&self.subject.handle, deadline())?;
        let record = self.record_as(role, copy);
        // The record comes first. It keeps a reconcile that has not heard the news from exporting the dataset again.
        if let Some(copy) =
            copy.filter(|copy| copy.record.as_ref().is_some_and(|old| *old != record))
        {
            self.step("copy.demote", |copies| {
                copies.write_record(&copy.name, &record)
            })?;
        }
        self.cut_off()?;
        if role == Role::Diverged
            && copy.is_some()
            && !self.is_from_foreign_peer()
            && let Some(volume) = self.volume.filter(|v| v.pending_arrival().is_none())
        {
            copies.note_last_pool(volume, self.subject.place.pool());
        }
        if let Some((copy, volume)) = copy
            .zip(self.volume.or(self.stand_in.as_ref()))
            .filter(|(copy, _)| copy.dataset.volsize.is_some() && copy.record.is_some())
        {
            copies.act(DatasetAct::CheckUnused {
                dataset: copy.name.clone(),
                mode: volume.spec.volume_mode,
            })?;
            copies.hide(copy)?;
        }
        Ok(())
    }

    /// Removes the Volume from our store, if it now belongs to the store of a foreign peer.
    fn forget_volume(&self) -> Result<(), Failure> {
        match self.volume.is_some() && self.is_from_foreign_peer() {
            true => self.copies.remove_volume_object(&self.subject.handle),
            false => Ok(()),
        }
    }

    pub(super) fn step_down(&mut self, copy: Option<Held>) -> Result<(), Failure> {
        // In a cluster the store has already said so, and nothing is destroyed here.
        if self.is_from_foreign_peer() {
            self.check_superseded(copy.as_ref())?;
        } else if let Some((volume, copy)) = self.volume.zip(copy.as_ref())
            && let Some(record) = &copy.record
            && !plan::is_superseded(record, self.subject)
        {
            let served = record.source.as_ref().unwrap_or(&self.subject.place);
            plan::check_not_repeated(volume, &copy.dataset, served)?;
        }
        self.demote(copy.as_ref(), Role::Diverged)?;
        self.forget_volume()
    }

    /// Cuts off the nodes of a pool that has failed, which is the very reason for many a failover.
    pub(super) fn step_down_without_pool(&mut self) -> Result<(), Failure> {
        let (copies, place) = (self.copies, &self.subject.place);
        let Some(volume) = self.exported_volume() else {
            return Ok(());
        };
        if self.is_from_foreign_peer() && volume.copy_at(&self.subject.source).is_none() {
            return Err(foreign(format!(
                "its volume has no copy in {}",
                self.subject.source
            )));
        }
        let _volume = copies
            .reconciler
            .lock_volume(&self.subject.handle, deadline())?;
        let [fences, _] = copies.plan_cut_off(volume, place)?;
        self.step("copy.cut-off", |copies| {
            fences.into_iter().try_for_each(|act| copies.act(act))
        })?;
        self.forget_volume()
    }

    pub(super) fn follow(&mut self, copy: Option<Held>) -> Result<(), Failure> {
        let copies = self.copies;
        let Some(copy) = self.leave(copy)? else {
            return Ok(());
        };
        if copy.role() == Role::Diverged {
            return Ok(()); // The next round finds that out.
        }
        // A raw increment replaces the key, also for the datasets that share it, or will once a snapshot is restored.
        let mut is_alone = copy.dataset.origin.is_none()
            && copy.dataset.encryption_root.as_ref() == Some(&copy.name);
        for snapshot in copies.host().snapshots(&copy.name)? {
            is_alone = is_alone
                && snapshot.clones.is_empty()
                && (owner(&snapshot) == Owner::Foreign || !copies.stays(&snapshot)?);
            if is_for_check(&snapshot) {
                copies.destroy_snapshot(&snapshot)?;
            }
        }
        if copy.dataset.encryption_root.is_some() && !is_alone {
            return self.step("copy.destroy", |copies| copies.destroy(&copy));
        }
        let mut limits = Properties::from([("refreservation".to_owned(), "none".to_owned())]);
        if copy.dataset.volsize.is_none() {
            limits.insert("refquota".to_owned(), "none".to_owned());
            copies.act(NfsAct::Release)?;
        }
        copies.set_properties(&copy.name, &limits)?;
        copies.destroy_bookmarks(&copy.name)?;
        copies.write_record(&copy.name, &self.record_as(Role::Replica, Some(&copy)))
    }

    pub(super) fn discard(&mut self, copy: Option<Held>) -> Result<(), Failure> {
        // Only a resync gives up a former volume. A restored store can take one for what a move has left (rule 16).
        let listed = self
            .volume
            .filter(|v| !v.is_deleting())
            .and_then(|v| v.copy_at(&self.subject.place));
        let is_unasked = listed.is_some_and(|listed| listed.state != CopyState::Discarded);
        let copy = self.leave(copy)?;
        // This request is not repeated, and it can come before the first round through the trash.
        self.copies
            .reconciler
            .search_trash(self.subject.place.pool())?;
        self.release_outdated()?;
        match copy {
            Some(copy) if is_unasked && copy.role() == Role::Diverged => Err(plan::was_served()),
            Some(copy) if copy.role() == Role::Diverged && self.subject.in_trash_of.is_some() => {
                self.keep_in_trash(&copy)
            }
            Some(copy) => self.step("copy.destroy", |copies| copies.destroy(&copy)),
            None => Ok(()),
        }
    }

    /// Takes a copy out of use. Returns it as it is then, or `None` if nothing is left of it.
    pub(super) fn leave(&mut self, copy: Option<Held>) -> Result<Option<Held>, Failure> {
        self.check_superseded(copy.as_ref())?;
        let role = copy
            .as_ref()
            .map(Held::role)
            .filter(|role| *role != Role::Served);
        self.demote(copy.as_ref(), role.unwrap_or(Role::Diverged))?;
        self.forget_volume()?;
        let Some(copy) = copy else { return Ok(None) };
        // A volume must be able to leave a full pool.
        if copy.role() != Role::Replica
            && let Err(error) = self.copies.note_departure(&copy)
        {
            tracing::warn!(%error, copy.name, "its pool does not remember that the volume has left");
        }
        if self.is_from_foreign_peer() {
            let snapshots = self.copies.host().snapshots(&copy.name)?;
            let mut moved = snapshots
                .iter()
                .filter(|snapshot| self.subject.snapshots.contains(&snapshot.guid));
            moved.try_for_each(|snapshot| self.copies.remove_snapshot_object(snapshot))?;
        }
        self.copies
            .zfs()
            .abort_receive(&copy.name)
            .map_err(zfs_failure)?;
        self.find()
    }
}

impl<S: Store, H: CopyHost> Copies<S, H> {
    fn note_departure(&self, copy: &Held) -> Result<(), Failure> {
        let Some(uid) = &copy.dataset.uid else {
            return Ok(());
        };
        let _pool = self.lock_pool_of(&copy.name)?;
        departures::note(self.host(), names::pool_of(&copy.name), uid)
    }

    /// Whether a snapshot is needed in this pool, although its volume has left.
    pub(super) fn stays(&self, snapshot: &Snapshot) -> Result<bool, Failure> {
        Ok(match plan::describe(snapshot).purpose {
            Purpose::Round(_) => false,
            Purpose::Object => self.snapshot_object(snapshot)?.is_some(),
            Purpose::Other => !is_for_check(snapshot),
        })
    }

    /// Destroys those snapshots of an unwanted copy that need not stay in this pool.
    pub(super) fn destroy_unneeded(&self, snapshots: &[SnapshotAndClones]) -> Result<(), Failure> {
        for snapshot in snapshots {
            if !self.stays(snapshot)? {
                self.destroy_snapshot(snapshot)?;
            }
        }
        Ok(())
    }

    pub(super) fn destroy_bookmarks(&self, dataset: &str) -> Result<(), Failure> {
        let all = self
            .zfs()
            .bookmarks(dataset)
            .map_err(zfs_failure)?
            .into_iter();
        let own: Vec<String> = all
            .filter(|bookmark| plan::bookmark_label(bookmark).is_some() || is_for_deltas(bookmark))
            .map(|bookmark| bookmark.name)
            .collect();
        self.zfs().destroy_bookmarks(&own).map_err(zfs_failure)
    }

    /// Destroys a copy like a deleted volume, but keeps its key. If another program holds it back, it goes to the trash.
    fn destroy(&self, copy: &Held) -> Result<(), Failure> {
        let (host, name) = (self.host(), &copy.name);
        let _pool = self.lock_pool_of(name)?;
        self.destroy_bookmarks(name)?;
        let snapshots = host.snapshots(name)?;
        let record = record_for(Cause::Copy, copy, &snapshots);
        let has_foreign = snapshots.iter().any(|s| owner(s) == Owner::Foreign);
        self.destroy_unneeded(&snapshots)?;
        loop {
            let (found, dependents) = (self.read(name)?.dataset, Dependents::observe(host, name)?);
            let acts = match delete::next_for_volume(name, &found, &dependents) {
                Next::Act(act) if !has_foreign => {
                    self.act(act)?;
                    continue;
                }
                Next::Act(_) | Next::Wait(_) => vec![VolumeAct::SetAside {
                    dataset: name.clone(),
                    found: Box::new(found),
                    record,
                }],
                Next::Keep(newest) => delete::keep_for_snapshots(
                    name,
                    &format!("{:016x}", found.guid),
                    &found,
                    newest,
                ),
                Next::Destroy => delete::destroy(name, &found, None),
            };
            return acts.into_iter().try_for_each(|act| self.act(act));
        }
    }
}
