//! Decides whether a key, or a version of it, may be deleted (rule 15). Pure.

use std::collections::BTreeSet;

use zvolt_kernel::zfs::KeyMention;

use crate::agent::host::key_record::KeyRecord;
use crate::agent::host::snapshots::is_ours;
use crate::model::encryption::retention_seconds;
use crate::model::object::Object;
use crate::model::snapshot::Snapshot;
use crate::model::volume::{DeletionPolicy, Volume};

/// What to do with a key after a dataset that used it is gone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Nothing needs it.
    Delete,
    /// Other zvolt datasets use it. It is deleted with the last of them.
    Shared,
    /// Keep it for now, for this reason, and check again later.
    Later(String),
    /// Keep it permanently, for this reason.
    Keep(String),
}

/// The verdict if any dataset in the pool uses the key; `None` if none does.
pub(crate) fn by_datasets(found: &[KeyMention]) -> Option<Verdict> {
    let first = &found.first()?.dataset;
    Some(match found.iter().any(|f| is_ours(&f.dataset, None)) {
        true => Verdict::Shared,
        false => Verdict::Keep(format!("{first} is encrypted with it")),
    })
}

/// The Volumes and Snapshots in the store that refer to one key.
#[derive(Debug, Default)]
pub(crate) struct Naming {
    pub(crate) volumes: Vec<Volume>,
    pub(crate) snapshots: Vec<Snapshot>,
    /// The names of objects that cannot be read, and so might refer to the key.
    pub(crate) unreadable: Vec<String>,
}

/// A storage host and one of its pools.
pub(crate) type Place<'a> = (&'a str, &'a str);

impl Naming {
    /// The verdict on a key that no dataset in the pool uses.
    pub(crate) fn verdict(&self, place: Place<'_>) -> Verdict {
        if let Some(other) = self.elsewhere(place) {
            return Verdict::Keep(format!("{other} of another pool names it"));
        }
        let stays =
            |v: &&Volume| !v.is_deleting() || v.spec.deletion_policy == DeletionPolicy::Retain;
        let volumes = self.volumes.iter().filter(stays);
        let snapshots = self.snapshots.iter().filter(|s| !Object::is_deleting(*s));
        let staying: Vec<(String, bool)> = volumes
            .map(|v| (describe(v), v.status.was_ready))
            .chain(snapshots.map(|s| (describe(s), s.status.was_ready)))
            .collect();
        // An object that was Ready once has data, which was moved out of the pool and may come back. Keep the key.
        if let Some((lost, _)) = staying.iter().find(|(_, was_ready)| *was_ready) {
            return Verdict::Keep(format!("{lost} names it"));
        }
        // An object that was never Ready is a copy whose source is gone. It will fail and be deleted, so check again later.
        if let Some((new, _)) = staying.first() {
            return Verdict::Later(format!("{new} names it"));
        }
        self.doubt().map_or(Verdict::Delete, Verdict::Later)
    }

    /// Why something outside this pool may need old versions of the key; `None` if only the pool's datasets can need them.
    pub(crate) fn other_users(&self, place: Place<'_>) -> Option<String> {
        let other = self.elsewhere(place);
        let other = other.map(|other| format!("{other} of another pool names it"));
        other.or_else(|| self.doubt())
    }

    /// How long a version is kept after it was replaced, in seconds. This is the longest retention that any of the volumes asks for.
    pub(crate) fn retention(&self) -> u64 {
        let asked = self.volumes.iter().map(|v| &v.spec.tuning.key_retention);
        let asked = asked.filter(|text| !text.is_empty());
        let seconds = asked.map(|text| retention_seconds(text).unwrap_or(u64::MAX));
        seconds.max().unwrap_or(0)
    }

    fn elsewhere(&self, place: Place<'_>) -> Option<String> {
        let mut volumes = self.volumes.iter();
        let mut snapshots = self.snapshots.iter();
        let volume = volumes.find(|v| (&*v.spec.owner_node, &*v.spec.pool) != place);
        let snapshot = snapshots.find(|s| (&*s.spec.owner_node, &*s.spec.pool) != place);
        volume.map(describe).or(snapshot.map(describe))
    }

    fn doubt(&self) -> Option<String> {
        let name = self.unreadable.first()?;
        Some(format!("the object {name} cannot be read, and may name it"))
    }
}

fn describe<T: Object>(object: &T) -> String {
    format!("{} {}", T::KIND, object.metadata().name)
}

/// The newest record of this key among the datasets, and all versions that they use. The records can differ, because a replica in the same
/// pool may have an older one than its source.
pub(crate) fn versions_in_use(
    found: &[KeyMention],
    reference: &str,
) -> Option<(KeyRecord, BTreeSet<u64>)> {
    let texts = found
        .iter()
        .flat_map(|f| [&f.location].into_iter().chain(&f.value));
    let records = texts.filter_map(|text| KeyRecord::parse(text));
    let records: Vec<_> = records.filter(|r| r.reference == reference).collect();
    let versions = records.iter().map(KeyRecord::version);
    let versions = versions.collect::<Option<_>>()?;
    Some((
        records.into_iter().max_by_key(KeyRecord::version)?,
        versions,
    ))
}
