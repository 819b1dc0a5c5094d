//! Implements `KeyHost` on the real ZFS, and keeps the key records of clones in sync with their encryption roots.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use zvolt_kernel::zfs::{self, CloneSpec, KeyUser, Properties};

use super::job::{Job, NewDataset};
use crate::agent::host::dataset::pool_of;
use crate::agent::host::failure::Failure;
use crate::agent::host::key_record::{KeyRecord, reference_in};
use crate::agent::host::keys::{KEY_WORK_LIMIT, KeyHost, SourceKind, lock_key, notes_dataset};
use crate::agent::host::locks::{PoolLock, PoolLocks};
use crate::agent::host::properties::{KEY, KEY_ROTATION, property_name};
use crate::agent::host::real::KernelHost;
use crate::agent::host::real::zfs_errors::zfs_failure;
use crate::agent::host::zfs::Datasets as _;
use crate::model::names;
use crate::model::volume::reason;
use crate::ops::Locked as _;

/// A search for this text finds all keys, because every reference contains a slash.
const ANY_KEY: &str = "/";
/// How long the sync of a pool may take. It is generous, because a call that is given up blocks all others on the pool.
const SYNC_LIMIT: Duration = Duration::from_secs(900);

impl KeyHost for KernelHost {
    fn key_locks(&self) -> &PoolLocks {
        &self.keys.locks
    }

    fn key_users(&self, pool: &str, reference: &str) -> Result<Vec<KeyUser>, Failure> {
        let found = self.zfs.key_users(pool, &property_name(KEY), reference);
        found.map_err(zfs_failure)
    }

    fn has_checkpoint(&self, pool: &str) -> Result<bool, Failure> {
        Ok(self.zfs.pool(pool).map_err(zfs_failure)?.has_checkpoint)
    }

    fn key_notes(&self, pool: &str) -> Result<Properties, Failure> {
        let found = self.dataset(&notes_dataset(pool))?;
        Ok(found.map(|found| found.own).unwrap_or_default())
    }

    fn write_key_note(&self, pool: &str, name: &str, text: Option<&str>) -> Result<(), Failure> {
        let dataset = notes_dataset(pool);
        let found = self.dataset(&dataset)?;
        if found.as_ref().and_then(|f| f.own.get(name)).map(|t| &**t) == text {
            return Ok(());
        }
        if found.is_none() {
            let made = self.zfs.ensure_parent_filesystem(&dataset);
            made.map_err(zfs_failure)?;
        }
        match text {
            Some(text) => self.zfs.set_property(&dataset, name, text),
            None => self.zfs.inherit_property(&dataset, name),
        }
        .map_err(zfs_failure)
    }

    fn rotate_key(
        &self,
        dataset: &str,
        reference: &str,
        label: &str,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let pool = pool_of(dataset);
        let rotate = || {
            self.change_key_once(dataset, reference, label, deadline)?;
            let found = self.key_users(pool, reference)?;
            outdated(&found).try_for_each(|found| self.record_key(&found.dataset))
        };
        // ZFS may have changed the key or still change it, and the request may be withdrawn before a retry.
        rotate().inspect_err(|failure| {
            if failure.reason == reason::KERNEL {
                self.keys.doubt_records(pool);
            }
        })
    }

    fn label_key(&self, dataset: &str, label: &str) -> Result<(), Failure> {
        let property = property_name(KEY_ROTATION);
        let set = self.zfs.set_property(dataset, &property, label);
        set.map_err(zfs_failure)?;
        self.forget_rotation(dataset);
        Ok(())
    }

    fn retire_key(
        &self,
        record: &str,
        kept: BTreeSet<u64>,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let (source, record) = (SourceKind::of(reference_in(record)), record.to_owned());
        self.keys
            .run(source, Job::Retire { record, kept }, deadline)
    }

    fn shred_key(&self, reference: &str, deadline: Instant) -> Result<(), Failure> {
        let shred = Job::Shred(reference.to_owned());
        self.keys.run(SourceKind::of(reference), shred, deadline)
    }

    fn complete_key_records(&self, pool: &str) -> Result<(), Failure> {
        if !self.keys.has_source() {
            return Ok(());
        }
        let Some(guid) = self.pool(pool)?.map(|pool| pool.guid) else {
            return Ok(());
        };
        // The pool is entered first, so that a rotation that fails meanwhile takes it out again.
        let completed = &self.keys.completed_pools;
        if completed.locked().insert(pool.to_owned(), guid) == Some(guid) {
            return Ok(());
        }
        let outcome = self.repair_key_records(pool);
        outcome.inspect_err(|_| self.keys.doubt_records(pool))
    }

    /// Runs a separate job for each key source, so that a failing source does not keep the other's keys from being loaded.
    fn load_keys(&self, datasets: Vec<String>, deadline: Instant) -> Result<(), Failure> {
        let mut jobs: BTreeMap<SourceKind, Vec<String>> = BTreeMap::new();
        for dataset in datasets {
            // Ignore the error here. If the dataset cannot be read, the job reports that.
            let reference = self.reference_of(&dataset).ok().flatten();
            let source = SourceKind::of(&reference.unwrap_or_default());
            jobs.entry(source).or_default().push(dataset);
        }
        let load = |(source, datasets)| self.keys.run(source, Job::Load(datasets), deadline);
        let outcomes: Vec<_> = jobs.into_iter().map(load).collect();
        outcomes.into_iter().collect()
    }
}

/// The datasets whose local key record may differ from the record of their encryption root.
pub(crate) fn outdated(found: &[KeyUser]) -> impl Iterator<Item = &KeyUser> {
    let is_root = |found: &KeyUser| found.location != "none";
    // Several roots can share a reference: a replica in the same pool is a root too, and its record may equal the outdated record of its
    // source's clones. So a match proves a record current only if its reference has a single root.
    let mut root_records: BTreeMap<&str, Vec<&String>> = BTreeMap::new();
    for value in found.iter().filter(|f| is_root(f)).flat_map(|f| &f.value) {
        root_records
            .entry(reference_in(value))
            .or_default()
            .push(value);
    }
    found.iter().filter(move |found| {
        let Some(value) = found.value.as_ref().filter(|_| found.is_local) else {
            return false;
        };
        let matches_only_root = root_records.get(reference_in(value)) == Some(&vec![value]);
        KeyRecord::parse(value).is_none() || !(is_root(found) || matches_only_root)
    })
}

/// The encryption roots whose two records name different data keys. ZFS changes a key together with `keylocation`, and the user property
/// follows in a second step.
fn with_two_records(found: &[KeyUser]) -> impl Iterator<Item = (&str, SourceKind)> {
    found.iter().filter(|it| it.is_local).filter_map(|root| {
        let located = KeyRecord::parse(&root.location)?;
        let own = KeyRecord::parse(root.value.as_ref()?)?;
        let differs = own.reference == located.reference && own != located;
        differs.then(|| (root.dataset.as_str(), SourceKind::of(&own.reference)))
    })
}

impl KernelHost {
    /// Repairs the records of the encryption roots, and then those of their clones.
    fn repair_key_records(&self, pool: &str) -> Result<(), Failure> {
        // ZFS runs no channel program in a read-only pool. The next collection looks whether it still is one.
        if self.zfs.pool(pool).map_err(zfs_failure)?.is_read_only {
            self.keys.doubt_records(pool);
            return Ok(());
        }
        if self.key_users(pool, ANY_KEY)?.is_empty() {
            return Ok(());
        }
        // A helper process that has timed out or was killed may have left a change queued.
        let patient = self.zfs.with_deadline(Instant::now() + SYNC_LIMIT);
        patient.sync_pool(pool).map_err(zfs_failure)?;
        let before = self.key_users(pool, ANY_KEY)?;
        let mut outcome = Ok(());
        for (root, source) in with_two_records(&before) {
            let _lock = self.lock_key_of(root)?;
            tracing::info!(root, "ZFS is asked which of the two key records is right");
            let deadline = Instant::now() + KEY_WORK_LIMIT;
            outcome = outcome.and(self.keys.run(source, Job::Repair(root.into()), deadline));
        }
        let after = self.key_users(pool, ANY_KEY)?;
        for found in outdated(&after) {
            let _lock = self.lock_key_of(&found.dataset)?;
            self.record_key(&found.dataset)?;
        }
        // A deletion renames a root, or promotes its clone.
        let tried = BTreeSet::from_iter(with_two_records(&before));
        let left = BTreeSet::from_iter(with_two_records(&after));
        match left.difference(&tried).next() {
            Some((root, _)) => Err(Failure::transient(
                reason::BUSY,
                format!("{root} has changed while the key records were repaired"),
            )),
            None => outcome,
        }
    }

    /// Creates an encrypted dataset.
    pub(crate) fn create_encrypted(
        &self,
        reference: &str,
        dataset: NewDataset,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let (source, reference) = (SourceKind::of(reference), reference.to_owned());
        self.keys
            .run(source, Job::Create { reference, dataset }, deadline)
    }

    /// Adds the full key record to the spec of a new clone, so that a replica of just the clone can be unlocked. Also loads the key if
    /// necessary: ZFS cannot clone without it, and the keys of deleted volumes are not loaded at start-up.
    pub(crate) fn prepare_key_of_clone(
        &self,
        clone: &mut CloneSpec,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let mut properties = clone.user_properties.iter_mut();
        let Some((_, value)) = properties.find(|(name, _)| *name == property_name(KEY)) else {
            return Ok(());
        };
        let (origin, _) = names::split_snapshot(&clone.origin);
        let found = self.zfs.properties(origin).map_err(zfs_failure)?;
        if zfs::locked_by(&found).is_some() {
            self.load_keys(vec![origin.to_owned()], deadline)?;
        }
        if let Some(record) = self.record_of_root(&found)? {
            *value = record.to_string();
        }
        Ok(())
    }

    /// Corrects the key record of a new clone, in case the key was rotated while the clone was being created.
    pub(crate) fn confirm_key_of_clone(&self, clone: &CloneSpec) {
        let mut properties = clone.user_properties.iter();
        if !properties.any(|(name, _)| *name == property_name(KEY)) {
            return;
        }
        let lock = self.lock_key_of(&clone.dataset);
        if let Err(error) = lock.and_then(|_lock| self.record_key(&clone.dataset)) {
            tracing::warn!(%error, dataset = clone.dataset, "the record of its key is checked at the next start");
        }
    }

    /// Locks the key of a dataset; `None` if the dataset has no key that zvolt manages.
    pub(crate) fn lock_key_of(&self, dataset: &str) -> Result<Option<PoolLock>, Failure> {
        let lock = |reference: String| lock_key(self, &reference, Instant::now() + KEY_WORK_LIMIT);
        self.reference_of(dataset)?.map(lock).transpose()
    }

    /// Copies the key record of a dataset's encryption root to the dataset's user property, if zvolt manages its key. ZFS has the record in
    /// the root's `keylocation`, but a replica can rely only on user properties. The caller must hold the key's lock.
    pub(crate) fn record_key(&self, dataset: &str) -> Result<(), Failure> {
        let found = match self.zfs.properties(dataset) {
            Err(zfs::Error::NotFound { .. }) => return Ok(()),
            found => found.map_err(zfs_failure)?,
        };
        let property = property_name(KEY);
        let Some(now) = found.get(&property) else {
            return Ok(());
        };
        match self.record_of_root(&found)?.map(|r| r.to_string()) {
            Some(record) if record != *now => {
                let set = self.zfs.set_property(dataset, &property, &record);
                set.map_err(zfs_failure)
            }
            _ => Ok(()),
        }
    }

    /// The key record of the encryption root of the dataset with these properties. If the root's user property and its `keylocation`
    /// differ, either may be the right one. We prefer the user property: a promotion transfers only the `keylocation`, so a promoted clone
    /// then has both records.
    fn record_of_root(&self, found: &Properties) -> Result<Option<KeyRecord>, Failure> {
        let Some(root) = found.get("encryptionroot").filter(|root| !root.is_empty()) else {
            return Ok(None);
        };
        let root = self.zfs.properties(root).map_err(zfs_failure)?;
        let record = |property: &str| KeyRecord::parse(root.get(property)?);
        Ok(record(&property_name(KEY)).or_else(|| record("keylocation")))
    }

    fn reference_of(&self, dataset: &str) -> Result<Option<String>, Failure> {
        let found = self.dataset(dataset)?;
        Ok(found.and_then(|found| found.key_reference().map(str::to_owned)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_is_outdated_unless_it_matches_the_only_root_of_its_key() {
        let outdated = |all: &[(&str, &str, &str)]| -> Vec<String> {
            let mention = |(dataset, location, value): &(&str, &str, &str)| KeyUser {
                dataset: (*dataset).to_owned(),
                location: (*location).to_owned(),
                value: Some((*value).to_owned()),
                is_local: !dataset.starts_with("replica"),
            };
            let found: Vec<_> = all.iter().map(mention).collect();
            outdated(&found).map(|f| f.dataset.clone()).collect()
        };
        let root = ("root", "file:///zvolt/1/kv/a#2", "kv/a#2");
        let (current, old) = (("current", "none", "kv/a#2"), ("old", "none", "kv/a#1"));
        let bare = ("bare", "none", "kv/a");
        assert_eq!(outdated(&[root, current, old, bare]), ["old", "bare"]);
        let replica = ("replica", "prompt", "kv/a#1");
        assert_eq!(outdated(&[root, replica, old]), ["old"]);
    }
}
