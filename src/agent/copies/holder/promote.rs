//! Turns a copy into the volume.

use zvolt_kernel::zfs::{Properties, SnapshotAndClones};

use super::foreign_snapshots::{is_pinned, remedy};
use super::{Held, Visit, foreign};
use crate::agent::copies::protocol::Purpose;
use crate::agent::copies::{Copies, busy, plan};
use crate::agent::host::copies::{Children, CopyHost, ZfsCalls as _};
use crate::agent::host::copy_record::{CopyRecord, Role};
use crate::agent::host::failure::Failure;
use crate::agent::host::foreign_snapshots;
use crate::agent::host::properties::{WRITE_CACHE, property_name};
use crate::agent::host::real::zfs_errors::zfs_failure;
use crate::agent::host::zfs::DatasetAct;
use crate::model::names;
use crate::model::volume::copies::ArrivalKind;
use crate::model::volume::{
    FINALIZER, Metadata, NamespaceAdmission, Volume, VolumeSpec, VolumeStatus,
};
use crate::store::{Objects, Store};

impl<S: Store, H: CopyHost> Visit<'_, S, H> {
    /// The volume with this spec, as it would be after its move to this host.
    pub(super) fn moved(&self, spec: VolumeSpec) -> Result<Volume, Failure> {
        let metadata = Metadata {
            name: self.subject.handle.clone(),
            finalizers: vec![FINALIZER.to_owned()],
            ..Metadata::default()
        };
        let mut volume = Volume {
            metadata,
            spec,
            status: VolumeStatus::default(),
        };
        if volume.place() != self.subject.source
            || volume.spec.volume_type != self.subject.volume_type
            || volume.is_imported()
        {
            return Err(foreign(
                "the spec in the request is that of another volume".into(),
            ));
        }
        volume.spec.arrival = None;
        volume
            .relocate(&self.subject.place, ArrivalKind::Move)
            .has_snapshots = true;
        Ok(volume)
    }

    pub(super) fn open(
        &mut self,
        mut copy: Held,
        spec: VolumeSpec,
        admissions: &[NamespaceAdmission],
    ) -> Result<(), Failure> {
        let (volume, mut record) = (self.moved(spec)?, self.record_as(Role::Served, Some(&copy)));
        record.epoch = record.epoch.saturating_add(1);
        match (
            copy.role(),
            copy.record
                .as_ref()
                .is_some_and(|own| own.epoch >= record.epoch),
        ) {
            (Role::Served, true) => {}
            (Role::Replica, false) => {
                self.step("copy.rename", |copies| {
                    copies.expose(&mut copy, &volume.dataset())
                })?;
                self.step("copy.promote", |copies| copies.promote(&copy, &record))?;
            }
            _ => {
                return Err(busy(format!(
                    "{} is not the destination of that move any more",
                    copy.name
                )));
            }
        }
        let stored = self.volume;
        self.step("move.resume", |copies| {
            copies.resume_incoming(stored, &copy, admissions)
        })?;
        if self.volume.is_none() {
            self.copies
                .stored(self.copies.store().volumes().create(volume))?;
        }
        Ok(())
    }
}

impl<S: Store, H: CopyHost> Copies<S, H> {
    /// Fails if somebody's snapshot keeps a replica from going back to the moment of its group.
    pub(in crate::agent::copies) fn check_rollback(
        &self,
        copy: &Held,
        moment: i64,
    ) -> Result<(), Failure> {
        match self.snapshot_in_the_way(copy, moment)? {
            None => Ok(()),
            Some(snapshot) => Err(busy(format!(
                "the snapshot {} keeps the replica from going back to the moment of its group: destroy it, or {}",
                snapshot.name,
                remedy(&snapshot)
            ))),
        }
    }

    fn snapshot_in_the_way(
        &self,
        copy: &Held,
        moment: i64,
    ) -> Result<Option<SnapshotAndClones>, Failure> {
        let snapshots = self.host().snapshots(&copy.name)?;
        let found = Vec::from_iter(snapshots.iter().map(|s| plan::describe(s)));
        let may_destroy = foreign_snapshots::may_destroy(self.host(), &copy.name)?;
        if copy.role() == Role::Replica
            && let Some(at) = plan::position_as_of(&found, moment)
            && let Some(other) = snapshots[at..].iter().find(|s| {
                plan::describe(s).purpose == Purpose::Other && (!may_destroy || is_pinned(s))
            })
            && self
                .zfs()
                .written_since(&copy.name, &snapshots[at].name)
                .map_err(zfs_failure)?
                > 0
        {
            return Ok(Some(other.clone()));
        }
        Ok(None)
    }

    /// Removes what only a replica needs. With `as_of`, also rolls it back to that moment.
    pub(in crate::agent::copies) fn stop_following(
        &self,
        copy: &mut Held,
        as_of: Option<i64>,
    ) -> Result<(), Failure> {
        self.zfs().abort_receive(&copy.name).map_err(zfs_failure)?;
        let snapshots = self.host().snapshots(&copy.name)?;
        snapshots
            .iter()
            .try_for_each(|snapshot| self.release(snapshot))?;
        // A copy that was served has newer data than any moment of its group, and keeps it.
        let Some(moment) = as_of.filter(|_| copy.role() == Role::Replica) else {
            return Ok(());
        };
        let found = Vec::from_iter(snapshots.iter().map(|s| plan::describe(s)));
        let Some(at) = plan::position_as_of(&found, moment) else {
            // That happens if the old host has gone on copying after the first members of the group had failed over.
            tracing::warn!(
                dataset = copy.name,
                "it has no snapshot as of its group's moment, and so is newer than the others"
            );
            return Ok(());
        };
        if let Some(snapshot) = self.snapshot_in_the_way(copy, moment)? {
            tracing::warn!(
                snapshot = snapshot.name,
                "it prevents a rollback, so its volume is newer than the others of its group"
            );
            return Ok(());
        }
        for newer in snapshots[at + 1..]
            .iter()
            .filter(|s| plan::describe(s).purpose != Purpose::Other)
        {
            self.destroy_snapshot(newer)?;
        }
        if self
            .zfs()
            .written_since(&copy.name, &snapshots[at].name)
            .map_err(zfs_failure)?
            > 0
        {
            for other in snapshots[at..]
                .iter()
                .filter(|s| plan::describe(s).purpose == Purpose::Other)
            {
                self.destroy_snapshot(other)?;
            }
            self.hide(copy)?;
            self.act(DatasetAct::Rollback {
                snapshot: snapshots[at].name.clone(),
            })?;
        }
        *copy = self.read(&copy.name)?;
        Ok(())
    }

    /// Gives a copy the name and the device of a volume. A zvol is write-through until its first reconcile, so that no write cache exists
    /// without its record (rule 14).
    pub(in crate::agent::copies) fn expose(
        &self,
        copy: &mut Held,
        name: &str,
    ) -> Result<(), Failure> {
        let is_zvol = !names::is_filesystem(name);
        if copy.name != name {
            let children = if is_zvol {
                Children::Zvols
            } else {
                Children::Filesystems
            };
            self.host()
                .ensure_parent_of(children, names::base_of(name))?;
            self.zfs().rename(&copy.name, name).map_err(zfs_failure)?;
            name.clone_into(&mut copy.name);
        }
        let mut wanted = Properties::from(
            [("sync", "always"), ("volmode", "dev")]
                .map(|(name, value)| (name.to_owned(), value.to_owned())),
        );
        wanted.retain(|property, value| is_zvol && copy.dataset.own.get(property) != Some(value));
        self.set_properties(name, &wanted)?;
        match copy.dataset.property(WRITE_CACHE) {
            Some(_) => self
                .zfs()
                .inherit_property(name, &property_name(WRITE_CACHE))
                .map_err(zfs_failure),
            None => Ok(()),
        }
    }

    /// Removes the device of a copy. A node finds a zvol of its own machine by the name alone.
    pub(super) fn hide(&self, copy: &Held) -> Result<(), Failure> {
        match copy.dataset.volsize.is_some()
            && copy
                .dataset
                .own
                .get("volmode")
                .is_none_or(|mode| mode != "none")
        {
            true => self
                .zfs()
                .set_property(&copy.name, "volmode", "none")
                .map_err(zfs_failure),
            false => Ok(()),
        }
    }

    /// Records that the copy is served, with the lineage and the epoch of `record`.
    pub(in crate::agent::copies) fn promote(
        &self,
        copy: &Held,
        record: &CopyRecord,
    ) -> Result<(), Failure> {
        let served = CopyRecord {
            role: Role::Served,
            lineage: record.lineage.clone(),
            epoch: record.epoch,
            ..CopyRecord::default()
        };
        match copy.record.as_ref() == Some(&served) {
            true => Ok(()),
            false => self.write_record(&copy.name, &served),
        }
    }
}
