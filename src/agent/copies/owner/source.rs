//! The dataset of a volume that is being copied, with its snapshots and bookmarks.
//!
//! Between rounds the dataset has only bookmarks for its copies, which take no space. A snapshot stays until it was sent, so that an
//! interrupted transfer can resume, but only while the pool can spare the space.

use zvolt_kernel::zfs::{Bookmark, Destroy, Properties, Snapshot};

use super::Job;
use crate::agent::copies::protocol::Subject;
use crate::agent::copies::{Copies, deadline, plan};
use crate::agent::host::checks;
use crate::agent::host::copies::{CopyHost, ZfsCalls as _};
use crate::agent::host::copy_record::{CopyRecord, Role, label, parse_snapshot};
use crate::agent::host::dataset::Dataset;
use crate::agent::host::failure::Failure;
use crate::agent::host::key_record::KeyRecord;
use crate::agent::host::properties::{KEY, SIZE, property_name};
use crate::agent::host::real::zfs_errors::zfs_failure;
use crate::agent::host::snapshots::SnapshotAct;
use crate::agent::volumes::plan::preconditions;
use crate::model::volume::copies::Place;
use crate::model::volume::{Volume, reason};
use crate::ops::Locked;
use crate::ops::clock;
use crate::store::Store;

pub(super) struct Source {
    pub name: String,
    pub dataset: Dataset,
    pub record: CopyRecord,
    /// Oldest first.
    pub snapshots: Vec<Snapshot>,
    pub bookmarks: Vec<Bookmark>,
}

impl Source {
    pub(super) fn subject(&self, volume: &Volume, place: &Place) -> Subject {
        Subject::new(volume, &self.record, place)
    }

    /// The properties that its copies should have.
    pub(super) fn properties(&self) -> Properties {
        let mut properties = plan::shared_properties(&self.dataset.own);
        let size = self
            .dataset
            .size()
            .filter(|_| self.dataset.volsize.is_none());
        properties.extend(size.map(|bytes| (property_name(SIZE), bytes.to_string())));
        properties
    }
}

impl<S: Store, H: CopyHost> Job<'_, S, H> {
    /// Observes the volume's dataset, whatever its role.
    pub(super) fn observe_source(&self, volume: &Volume) -> Result<Source, Failure> {
        let (copies, name) = (self.copies, volume.dataset());
        let storage = copies.host().storage(&name)?;
        let (_, dataset) =
            preconditions::check_identity(volume, &storage, &copies.reconciler.site)?;
        let dataset = dataset.cloned().ok_or_else(|| {
            Failure::permanent(reason::DATASET_MISSING, format!("{name} does not exist"))
        })?;
        let first = || CopyRecord {
            role: Role::Served,
            lineage: volume.metadata.uid.clone(),
            ..CopyRecord::default()
        };
        // The deletion of an encrypted clone borrows the snapshots and bookmarks of its origin for a moment.
        let lock = |_| {
            copies
                .reconciler
                .pool_locks
                .lock(&volume.spec.pool, deadline())
        };
        let _pool = dataset.encryption_root.as_ref().map(lock).transpose()?;
        Ok(Source {
            record: CopyRecord::of(&dataset).unwrap_or_else(first),
            snapshots: self.list_snapshots(&name)?,
            bookmarks: copies.zfs().bookmarks(&name).map_err(zfs_failure)?,
            name,
            dataset,
        })
    }

    pub(super) fn list_snapshots(&self, dataset: &str) -> Result<Vec<Snapshot>, Failure> {
        Ok(self
            .copies
            .host()
            .snapshots(dataset)?
            .into_iter()
            .map(|s| s.snapshot)
            .collect())
    }

    /// The record of the key that opens the dataset now; `None` if zvolt does not manage its key.
    pub(super) fn key_of(&self, source: &Source) -> Result<Option<String>, Failure> {
        let root = source.dataset.encryption_root.as_ref();
        let Some(root) = root.filter(|_| source.dataset.key_reference().is_some()) else {
            return Ok(None);
        };
        let found = self.copies.zfs().properties(root).map_err(zfs_failure)?;
        let record = |property: &str| KeyRecord::parse(found.get(property)?);
        Ok(record("keylocation")
            .or_else(|| record(&property_name(KEY)))
            .map(|record| record.to_string()))
    }

    pub(super) fn bookmark(
        &self,
        source: &mut Source,
        snapshot: &Snapshot,
        label: &str,
    ) -> Result<(), Failure> {
        let name = plan::bookmark_name(&source.name, label, snapshot.guid);
        if source
            .bookmarks
            .iter()
            .all(|bookmark| bookmark.name != name)
        {
            self.step("copy.bookmark", || {
                self.copies.with_room(&source.name, || {
                    self.copies
                        .zfs()
                        .bookmark(&snapshot.name, &name)
                        .map_err(zfs_failure)
                })
            })?;
            source.bookmarks.push(Bookmark {
                name,
                guid: snapshot.guid,
                createtxg: snapshot.createtxg,
            });
        }
        Ok(())
    }

    /// Destroys those of zvolt's bookmarks for whose label and GUID `is_unneeded` holds.
    pub(super) fn destroy_bookmarks(
        &self,
        source: &mut Source,
        is_unneeded: impl Fn(&str, u64) -> bool,
    ) -> Result<(), Failure> {
        let unneeded = source.bookmarks.extract_if(.., |b| {
            plan::bookmark_label(b).is_some_and(|label| is_unneeded(label, b.guid))
        });
        let names: Vec<String> = unneeded.map(|bookmark| bookmark.name).collect();
        match names.is_empty() {
            true => Ok(()),
            false => self
                .copies
                .zfs()
                .destroy_bookmarks(&names)
                .map_err(zfs_failure),
        }
    }

    /// Removes the snapshots and bookmarks that no copy in `places` needs.
    pub(super) fn tidy(
        &self,
        handle: &str,
        source: &mut Source,
        places: &[&Place],
    ) -> Result<(), Failure> {
        let labels: Vec<String> = places.iter().map(|place| label(handle, place)).collect();
        let is_known = |label: &str| labels.iter().any(|known| known == label);
        for snapshot in source.snapshots.clone() {
            let Some((_, label)) = parse_snapshot(&snapshot.name) else {
                continue;
            };
            // The snapshots that the volume has arrived with are what it has in common with its replica.
            if !labels.is_empty() {
                self.bookmark(source, &snapshot, label)?;
            }
            match is_known(label) {
                true => {
                    // An earlier agent may have been sending it, so its break counts from now.
                    self.copies.attempts.note(handle, label, |tally| {
                        tally.advanced_at.get_or_insert_with(clock::now);
                    });
                    self.copies.unsent.locked().insert(snapshot.name.clone());
                }
                false => self.copies.destroy_sent(&snapshot.name)?,
            }
        }
        self.destroy_bookmarks(source, |_, _| labels.is_empty())
    }

    /// Fails while e2fsck works on the zvol. A copy must not get that state, and a newer snapshot would make the check slow to undo.
    pub(super) fn check_not_in_repair(&self, source: &Source) -> Result<(), Failure> {
        checks::allow_snapshot(self.copies.host(), &source.name, source.dataset.guid)
    }
}

impl<S: Store, H: CopyHost> Copies<S, H> {
    /// Destroys the snapshot of a round.
    pub(super) fn destroy_sent(&self, snapshot: &str) -> Result<(), Failure> {
        self.act(SnapshotAct::Destroy {
            snapshot: snapshot.to_owned(),
            when: Destroy::Deferred,
        })?;
        self.unsent.locked().remove(snapshot);
        Ok(())
    }
}
