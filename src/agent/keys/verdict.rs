//! Decides whether a key, or a version of it, may be deleted (rule 15 in docs/architecture.md). This module does no I/O.

use std::collections::BTreeSet;

use zvolt_kernel::zfs::KeyUser;

use super::elsewhere::SearchedPool;
use crate::agent::host::key_record::KeyRecord;
use crate::agent::host::snapshots::is_ours;
use crate::model::encryption::retention_seconds;
use crate::model::object::Object;
use crate::model::snapshot::Snapshot;
use crate::model::volume::Volume;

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
pub(crate) fn from_datasets(found: &[KeyUser]) -> Option<Verdict> {
    let first = &found.first()?.dataset;
    // We know only the names of the datasets, so `is_ours` decides by their paths.
    Some(match found.iter().any(|f| is_ours(&f.dataset, None)) {
        true => Verdict::Shared,
        false => Verdict::Keep(format!("{first} is encrypted with it")),
    })
}

/// The verdict after a search of other pools. `noted` are the GUIDs of those that must be among them.
pub(crate) fn from_other_pools(
    searched: &[SearchedPool],
    noted: &[String],
    referrers: &KeyReferrers,
) -> Verdict {
    let mut verdict = Verdict::Delete;
    for pool in searched {
        for user in &pool.users {
            // The copies of a volume that has an object share its fate, and its status says which versions they need.
            let handle = user.dataset.rsplit('/').next().unwrap_or_default();
            // But an object from a backup may not know that its volume was created, or has moved there.
            let is_owner = |v: &Volume| {
                let is_listed = v
                    .status
                    .copies
                    .iter()
                    .any(|copy| copy.place.node == pool.host);
                v.metadata.name == handle
                    && v.status.was_ready
                    && (user.is_copy || is_listed || v.is_deleting())
            };
            if referrers.volumes.iter().any(is_owner) {
                continue;
            }
            let why = format!("{} on {} is encrypted with it", user.dataset, pool.host);
            if !user.is_copy {
                return Verdict::Keep(why);
            }
            verdict = Verdict::Later(why);
        }
    }
    let is_missing = |guid: &&String| searched.iter().all(|pool| pool.guid != **guid);
    match noted.iter().find(is_missing) {
        Some(guid) => Verdict::Later(format!(
            "the pool with GUID {guid} has had a volume with it, and no storage host has imported that pool; if it is gone for good, run zvolt pool forget {guid}"
        )),
        None => verdict,
    }
}

/// The Volumes and Snapshots in the store that refer to one key.
#[derive(Debug, Default)]
pub(crate) struct KeyReferrers {
    pub(crate) volumes: Vec<Volume>,
    pub(crate) snapshots: Vec<Snapshot>,
    /// The names of objects that cannot be read, and so might refer to the key.
    pub(crate) unreadable: Vec<String>,
}

/// A storage host and one of its pools.
pub(crate) type PoolLocation<'a> = (&'a str, &'a str);

impl KeyReferrers {
    /// The verdict on a key that no dataset in the pool uses.
    pub(crate) fn verdict(&self, location: PoolLocation<'_>) -> Verdict {
        let keeps_its_data = |v: &&Volume| !v.is_deleting() || v.keeps_data();
        if let Some(other) = self.first_in_another_pool(location) {
            let why = format!("{other} of another pool names it");
            // Only a volume that stays is sure to take the key with it later. One that is being deleted may be leaving it to us, and a
            // snapshot may be on a former copy, which is destroyed without its key.
            return match self.volumes.iter().find(keeps_its_data) {
                Some(_) => Verdict::Keep(why),
                None => Verdict::Later(why),
            };
        }
        let volumes = self.volumes.iter().filter(keeps_its_data);
        let snapshots = self.snapshots.iter().filter(|s| !Object::is_deleting(*s));
        let remaining: Vec<(String, bool)> = volumes
            .map(|v| (describe(v), v.status.was_ready || v.is_restored()))
            .chain(snapshots.map(|s| (describe(s), s.status.was_ready || s.is_restored())))
            .collect();
        // If an object has ever been Ready, it had data. That data is not in the pool now, but it may come back, so keep the key.
        if let Some((name, _)) = remaining.iter().find(|(_, was_ready)| *was_ready) {
            return Verdict::Keep(format!("{name} names it"));
        }
        // An object that was never Ready must be a clone, restore or snapshot whose source was deleted first. It will fail and be
        // deleted, so check again later.
        if let Some((name, _)) = remaining.first() {
            return Verdict::Later(format!("{name} names it"));
        }
        self.unreadable_object_reason()
            .map_or(Verdict::Delete, Verdict::Later)
    }

    /// Why something outside this pool may need old versions of the key; `None` if only the pool's datasets can need them.
    pub(crate) fn reason_to_keep_old_versions(&self, location: PoolLocation<'_>) -> Option<String> {
        let other = self.first_in_another_pool(location);
        let other = other.map(|other| format!("{other} of another pool names it"));
        let has_unknown_copy = |v: &&Volume| {
            v.is_changing_pools()
                || v.status
                    .copies
                    .iter()
                    .any(|copy| copy.key_version.is_none())
        };
        let copied = self
            .volumes
            .iter()
            .find(has_unknown_copy)
            .map(|v| format!("a copy of {} may need them", describe(v)));
        other.or(copied).or_else(|| self.unreadable_object_reason())
    }

    /// The oldest version that a copy in another pool is known to need.
    pub(crate) fn oldest_version_of_copies(&self) -> Option<u64> {
        self.volumes
            .iter()
            .flat_map(|v| &v.status.copies)
            .filter_map(|copy| copy.key_version)
            .min()
    }

    /// How long a version is kept after it was replaced, in seconds. This is the longest retention that any of the volumes asks for.
    pub(crate) fn retention(&self) -> u64 {
        let retentions = self.volumes.iter().map(|v| &v.spec.tuning.key_retention);
        let retentions = retentions.filter(|text| !text.is_empty());
        // Keep the version forever if the retention cannot be parsed.
        let seconds = retentions.map(|text| retention_seconds(text).unwrap_or(u64::MAX));
        seconds.max().unwrap_or(0)
    }

    fn first_in_another_pool(&self, location: PoolLocation<'_>) -> Option<String> {
        let mut volumes = self.volumes.iter();
        let mut snapshots = self.snapshots.iter();
        let volume = volumes.find(|v| (&*v.spec.owner_node, &*v.spec.pool) != location);
        let snapshot = snapshots.find(|s| (&*s.spec.owner_node, &*s.spec.pool) != location);
        volume.map(describe).or(snapshot.map(describe))
    }

    fn unreadable_object_reason(&self) -> Option<String> {
        let name = self.unreadable.first()?;
        Some(format!("the object {name} cannot be read, and may name it"))
    }
}

fn describe<T: Object>(object: &T) -> String {
    format!("{} {}", T::KIND, object.metadata().name)
}

/// Returns the newest `KeyRecord` that any dataset has for this key, and all key versions in use. The records can differ, because a replica
/// in the same pool may have an older one than its source. `None` if no dataset has a record, or if a record has no version.
pub(crate) fn versions_in_use(
    found: &[KeyUser],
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
