//! Keeps a replica up to date.

use std::collections::BTreeSet;
use std::os::fd::OwnedFd;

use zvolt_kernel::zfs::{Destroy, Properties, Snapshot, SnapshotAndClones};

use super::aside::is_of_round;
use super::bookings::Stage;
use super::incoming::Note;
use super::{HOLD, Held, Visit, first_name};
use crate::agent::copies::protocol::{Found, Increment, Purpose, Records};
use crate::agent::copies::{Copies, busy, plan};
use crate::agent::host::copies::{Children, CopyHost, ZfsCalls as _};
use crate::agent::host::copy_record::{COPY, CopyRecord, Role};
use crate::agent::host::failure::Failure;
use crate::agent::host::key_record::{KeyRecord, reference_in};
use crate::agent::host::properties::{KEY, property_name};
use crate::agent::host::real::zfs_errors::zfs_failure;
use crate::agent::host::snapshots::{SnapshotAct, is_ours};
use crate::model::volume::reason;
use crate::store::Store;

/// After an interrupted round, the snapshot of the one before still has what was deleted since.
fn logical_bytes(copy: &Held, snapshots: &[SnapshotAndClones]) -> u64 {
    let oldest = snapshots.iter().find(|s| is_of_round(s));
    oldest
        .map_or(0, |s| s.logical)
        .max(copy.dataset.space.logical)
}

impl<S: Store, H: CopyHost> Visit<'_, S, H> {
    pub(super) fn observe(&self, copy: Option<Held>) -> Result<Found, Failure> {
        let (host, base) = (self.copies.host(), &self.subject.place.base);
        let trash_bytes = self
            .copies
            .reconciler
            .trash
            .bytes_in(self.subject.place.pool());
        let Some(copy) = copy else {
            let missing = || {
                Failure::permanent(
                    reason::BASE_MISSING,
                    format!("the dataset {base} does not exist: zfs create -p {base}"),
                )
            };
            let name = first_name(&self.subject.handle, &self.subject.place);
            let space = self.copies.free_and_margin(&name)?;
            return Ok(Found {
                inherited_key: host.dataset(base)?.ok_or_else(missing)?.encryption_root,
                available: self.available(&name, space, Stage::New),
                trash_bytes,
                ..Found::default()
            });
        };
        let Held {
            name,
            dataset,
            record,
        } = &copy;
        let snapshots = host.snapshots(name)?;
        let partial = host.zfs().resume_point(name).map_err(zfs_failure)?;
        if partial.is_some() {
            self.note_interrupted();
        }
        let space = self.copies.free_and_margin(name)?;
        Ok(Found {
            record: record.clone(),
            snapshots: snapshots.iter().map(|s| plan::describe(s)).collect(),
            partial: partial.map(Into::into),
            properties: plan::shared_properties(&dataset.own),
            key: dataset.property(KEY).map(str::to_owned),
            available: self.available(name, space, partial.map_or(Stage::New, |_| Stage::Begun)),
            available_to_shrink: self.available(name, space, Stage::Shrinking),
            logical_bytes: logical_bytes(&copy, &snapshots),
            trash_bytes,
            raw_obstacle: self.copies.raw_obstacle(&copy, &snapshots)?,
            inherited_key: None,
        })
    }

    fn available(&self, name: &str, (free, margin): (u64, u64), stage: Stage) -> u64 {
        self.copies.bookings.fitting(name, stage.room(free, margin))
    }

    fn note_interrupted(&self) {
        let subject = self.subject;
        self.copies
            .bookings
            .note_interrupted(&subject.handle, subject.volume_type, &subject.place);
    }

    pub(super) fn abort(&mut self, copy: &Held) -> Result<(), Failure> {
        self.step("copy.abort", |copies| {
            copies.zfs().abort_receive(&copy.name).map_err(zfs_failure)
        })
    }

    pub(super) fn receive(
        &mut self,
        copy: Option<Held>,
        increment: Increment,
        stream: Option<OwnedFd>,
    ) -> Result<(), Failure> {
        let (copies, place) = (self.copies, &self.subject.place);
        let stream = stream.ok_or_else(|| busy("the request has no stream"))?;
        let name = copy.as_ref().map_or_else(
            || first_name(&self.subject.handle, place),
            |copy| copy.name.clone(),
        );
        if copy.is_none() {
            copies
                .host()
                .ensure_parent_of(Children::Replicas, &place.base)?;
        }
        let mut record = self.record_as(Role::Replica, copy.as_ref());
        let known = copy.as_ref().filter(|copy| copy.record.is_some());
        let new_key = increment
            .key
            .clone()
            .filter(|key| known.is_none_or(|copy| copy.dataset.property(KEY) != Some(key)));
        if let Some(key) = new_key.as_ref().filter(|_| self.is_from_foreign_peer()) {
            copies
                .reconciler
                .keys()
                .note_shared(place.pool(), reference_in(key))?;
        }
        if let Some(key) = new_key.clone().filter(|_| known.is_some()) {
            // The stream replaces the key on disk, but not one that is loaded.
            copies.zfs().unload_key(&name).map_err(zfs_failure)?;
            record.next_key = Some((increment.guid, key));
            copies.write_record(&name, &record)?;
        }
        let properties = plan::shared_properties(&increment.properties);
        let note = (!properties.is_empty()).then(|| Note::of(&name, known));
        if let Some(note) = &note {
            note.write(copies.host(), increment.guid, &properties)?;
        }
        let received = self.step("copy.receive", |copies| {
            copies.take_stream(&name, copy.as_ref(), &increment, &stream)
        });
        if received.is_ok() {
            copies.set_properties(&format!("{name}@{}", increment.name), &properties)?;
        } else {
            self.note_interrupted();
        }
        received.and(note.map_or(Ok(()), |note| note.remove(copies.host())))?;
        if known.is_none() || new_key.is_some() {
            copies.write_key(&name, record, new_key.as_deref())?;
        }
        Ok(())
    }

    pub(super) fn record(&mut self, copy: &Held, records: Records) -> Result<(), Failure> {
        let mut record = self.record_as(Role::Replica, Some(copy));
        if let Some((moment, group)) = records.moment {
            (record.as_of, record.group) = (Some(moment), group);
        }
        let (own, mut wanted) = (
            &copy.dataset.own,
            plan::shared_properties(&records.properties),
        );
        self.step("copy.record", |copies| {
            let snapshots = copies.host().snapshots(&copy.name)?;
            for snapshot in &snapshots {
                if let Some(properties) = records.snapshots.get(&snapshot.guid) {
                    copies.set_properties(&snapshot.name, &plan::shared_properties(properties))?;
                }
            }
            if let Some(newest) = snapshots
                .iter()
                .rfind(|s| matches!(plan::describe(s).purpose, Purpose::Round(_)))
                .filter(|s| s.holds == 0)
            {
                copies.zfs().hold(&newest.name, HOLD).map_err(zfs_failure)?;
            }
            for name in plan::shared_properties(own)
                .keys()
                .filter(|name| !wanted.contains_key(*name))
            {
                copies
                    .zfs()
                    .inherit_property(&copy.name, name)
                    .map_err(zfs_failure)?;
            }
            wanted.insert(property_name(COPY), record.to_text());
            wanted.retain(|name, value| own.get(name) != Some(value));
            copies.set_properties(&copy.name, &wanted)
        })
    }

    pub(super) fn prune(
        &mut self,
        copy: &Held,
        keep: &BTreeSet<u64>,
        as_of: Option<i64>,
    ) -> Result<(), Failure> {
        self.step("copy.prune", |copies| {
            let snapshots = copies.host().snapshots(&copy.name)?;
            let unneeded = plan::unneeded(
                &Vec::from_iter(snapshots.iter().map(|s| plan::describe(s))),
                keep,
                as_of,
            );
            snapshots
                .iter()
                .filter(|s| unneeded.contains(&s.guid))
                .try_for_each(|s| {
                    // A former volume can have got the snapshots of its deleted origin, whose objects are still in this pool.
                    match is_ours(&copy.name, None) && copies.stays(s)? {
                        true => Ok(()),
                        false => copies.destroy_snapshot(s),
                    }
                })
        })
    }
}

impl<S: Store, H: CopyHost> Copies<S, H> {
    pub(super) fn set_properties(
        &self,
        name: &str,
        properties: &Properties,
    ) -> Result<(), Failure> {
        match properties.is_empty() {
            true => Ok(()),
            false => self
                .zfs()
                .set_properties(name, properties)
                .map_err(zfs_failure),
        }
    }

    /// Writes a copy's record, together with that of the key that now opens it.
    fn write_key(&self, name: &str, record: CopyRecord, key: Option<&str>) -> Result<(), Failure> {
        let record = CopyRecord {
            next_key: None,
            ..record
        };
        let mut properties = Properties::from([(property_name(COPY), record.to_text())]);
        if let Some(key) = key.and_then(KeyRecord::parse) {
            properties.extend([
                (property_name(KEY), key.to_string()),
                ("keylocation".to_owned(), key.location()),
            ]);
        }
        self.set_properties(name, &properties)
    }

    /// Records the new key of a copy if an agent was killed right after the stream that brought it.
    pub(super) fn settle_key(&self, copy: &mut Held) -> Result<(), Failure> {
        if let Some(record) = copy.record.clone()
            && let Some((guid, key)) = record.next_key.clone()
            && self
                .host()
                .snapshots(&copy.name)?
                .iter()
                .any(|snapshot| snapshot.guid == guid)
        {
            self.write_key(&copy.name, record, Some(&key))?;
            *copy = self.read(&copy.name)?;
        }
        Ok(())
    }

    pub(super) fn release(&self, snapshot: &Snapshot) -> Result<(), Failure> {
        match snapshot.holds {
            0 => Ok(()),
            _ => self
                .zfs()
                .release(&snapshot.name, HOLD)
                .map_err(zfs_failure),
        }
    }

    pub(super) fn destroy_snapshot(&self, snapshot: &Snapshot) -> Result<(), Failure> {
        self.release(snapshot)?;
        self.act(SnapshotAct::Destroy {
            snapshot: snapshot.name.clone(),
            when: Destroy::Deferred,
        })
    }
}
