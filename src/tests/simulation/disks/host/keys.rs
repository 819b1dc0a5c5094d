//! Loads, rotates and destroys keys, and keeps their records.

use std::collections::BTreeSet;
use std::sync::MutexGuard;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use zvolt_kernel::zfs::{KeyUser, Properties};
use zvolt_sim_zfs::Change;

use crate::agent::host::dataset::Dataset;
use crate::agent::host::failure::Failure;
use crate::agent::host::key_record::KeyRecord;
use crate::agent::host::keys::{KEY_WORK_LIMIT, KeyHost, lock_key, notes_dataset};
use crate::agent::host::locks::{PoolLock, PoolLocks};
use crate::agent::host::properties::{KEY, KEY_ROTATION, property_name};
use crate::agent::host::real::keys::datasets::outdated;
use crate::agent::host::real::keys::helper::find_records;
use crate::agent::host::real::keys::job::{Problem, ProblemKind};
use crate::agent::host::real::zfs_errors::zfs_failure;
use crate::agent::host::zfs::Datasets as _;
use crate::model::names;
use crate::ops::clock;
use crate::tests::simulation::disks::key_server::Keys;
use crate::tests::simulation::storage::SimHost;

fn not_ours(root: &str) -> Failure {
    Problem::new(
        ProblemKind::Refused,
        format!("zvolt has not made the key of {root}"),
    )
    .into()
}

impl KeyHost for SimHost {
    fn key_locks(&self) -> &PoolLocks {
        &self.zfs.key_locks
    }

    fn key_users(&self, pool: &str, reference: &str) -> Result<Vec<KeyUser>, Failure> {
        Ok(self
            .zfs
            .disks
            .look(pool)
            .map_err(zfs_failure)?
            .pool
            .key_users(&property_name(KEY), reference))
    }

    fn has_checkpoint(&self, pool: &str) -> Result<bool, Failure> {
        self.zfs
            .disks
            .imported(pool)
            .map(|_| false)
            .map_err(zfs_failure)
    }

    fn key_notes(&self, pool: &str) -> Result<Properties, Failure> {
        Ok(self
            .dataset(&notes_dataset(pool))?
            .map(|found| found.own)
            .unwrap_or_default())
    }

    fn write_key_note(&self, pool: &str, name: &str, text: Option<&str>) -> Result<(), Failure> {
        if self.key_notes(pool)?.get(name).map(String::as_str) == text {
            return Ok(());
        }
        let dataset = notes_dataset(pool);
        let change = match text {
            Some(text) => Change::set(&dataset, name, text),
            None => Change::Inherit(dataset.clone(), name.into()),
        };
        let disks = &self.zfs.disks;
        disks
            .ensure_filesystem(&dataset, &[])
            .and_then(|()| disks.change(pool, change))
            .map_err(zfs_failure)
    }

    fn rotate_key(
        &self,
        dataset: &str,
        reference: &str,
        _: &str,
        _: Instant,
    ) -> Result<(), Failure> {
        let root = &self
            .existing(dataset)?
            .encryption_root
            .ok_or_else(|| not_ours(dataset))?;
        let old = self.records_of(root)?.pop().ok_or_else(|| not_ours(root))?;
        let key = self.key_server()?.generate(&old.reference);
        self.zfs
            .disks
            .change(root, Change::ChangeKey(root.clone(), key.clone()))
            .map_err(Problem::from)?;
        self.zfs.set(root, &property_name(KEY), &key.secret)?;
        let found = self.key_users(names::pool_of(dataset), reference)?;
        outdated(&found).try_for_each(|user| self.record_key(&user.dataset))
    }

    fn label_key(&self, dataset: &str, label: &str) -> Result<(), Failure> {
        self.zfs.set(dataset, &property_name(KEY_ROTATION), label)
    }

    fn retire_key(&self, record: &str, kept: BTreeSet<u64>, _: Instant) -> Result<(), Failure> {
        self.key_server()?
            .retire(&KeyRecord::parse(record).unwrap(), &kept)
    }

    fn shred_key(&self, reference: &str, _: Instant) -> Result<(), Failure> {
        self.key_server().map(|mut keys| keys.shred(reference))
    }

    fn complete_key_records(&self, pool: &str) -> Result<(), Failure> {
        if self.zfs.has_complete_key_records.load(Relaxed) || self.pool(pool)?.is_none() {
            return Ok(());
        }
        for user in outdated(&self.key_users(pool, "/")?) {
            let _lock = self.lock_key_of(&user.dataset)?;
            self.record_key(&user.dataset)?;
        }
        self.zfs.has_complete_key_records.store(true, Relaxed);
        Ok(())
    }

    fn load_keys(&self, datasets: Vec<String>, _: Instant) -> Result<(), Failure> {
        let outcomes = Vec::from_iter(datasets.iter().map(|dataset| self.load_key_of(dataset)));
        outcomes.into_iter().collect()
    }
}

impl SimHost {
    pub(super) fn key_server(&self) -> Result<MutexGuard<'_, Keys>, Failure> {
        self.zfs.disks.keys.reach_from(&self.zfs.disks.machine)
    }

    /// The records of an encryption root: that of the user property, and then that of `keylocation`.
    fn records_of(&self, root: &str) -> Result<Vec<KeyRecord>, Failure> {
        Ok(find_records(&self.existing(root)?.own, &Properties::new()))
    }

    fn load_key_of(&self, dataset: &str) -> Result<(), Failure> {
        let Some(root) = &self.existing(dataset).map_err(Failure::kernel)?.locked_by else {
            return Ok(());
        };
        let load = |record: &KeyRecord| -> Result<(), Failure> {
            let key = self.key_server()?.find(record)?;
            Ok(self
                .zfs
                .disks
                .change(root, Change::LoadKey(root.clone(), key))
                .map_err(Problem::from)?)
        };
        let mut records = self.records_of(root)?;
        match load(&records.pop().ok_or_else(|| not_ours(root))?) {
            Err(_) if records.iter().any(|record| load(record).is_ok()) => Ok(()),
            outcome => outcome,
        }
    }

    pub(super) fn lock_key_of(&self, dataset: &str) -> Result<Option<PoolLock>, Failure> {
        let lock = |reference| lock_key(self, reference, clock::now() + KEY_WORK_LIMIT);
        let found = self.dataset(dataset)?;
        found
            .as_ref()
            .and_then(Dataset::key_reference)
            .map(lock)
            .transpose()
    }

    pub(super) fn record_of_root(&self, dataset: &Dataset) -> Result<Option<KeyRecord>, Failure> {
        match &dataset.encryption_root {
            Some(root) => Ok(self.records_of(root)?.into_iter().next()),
            None => Ok(None),
        }
    }

    /// Copies the record of a dataset's encryption root to the dataset.
    pub(super) fn record_key(&self, name: &str) -> Result<(), Failure> {
        let Some(dataset) = self.dataset(name)? else {
            return Ok(());
        };
        match (
            dataset.property(KEY),
            self.record_of_root(&dataset)?.map(|it| it.to_string()),
        ) {
            (Some(own), Some(record)) if own != record => {
                self.zfs.set(name, &property_name(KEY), &record)
            }
            _ => Ok(()),
        }
    }
}
