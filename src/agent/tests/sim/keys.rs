//! Simulates the encryption keys of the host, and the key source.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::Instant;

use zvolt_kernel::zfs::{KeyUser, Properties};

use super::{SimHost, Zvol};
use crate::agent::host::failure::Failure;
use crate::agent::host::keys::KeyHost;
use crate::agent::host::locks::PoolLocks;
use crate::agent::host::properties::{KEY, KEY_ROTATION, property_name};

/// The key state of the simulated host. The set of existing keys is in `World::keys`.
#[derive(Default)]
pub(crate) struct SimKeys {
    locks: PoolLocks,
    pub(crate) notes: Mutex<BTreeMap<String, Properties>>,
    /// The key versions that were destroyed, for all keys together.
    pub(crate) retired: Mutex<BTreeSet<u64>>,
    /// Zvols whose key cannot be loaded, and the failure to return.
    pub(crate) missing: Mutex<Vec<(String, Failure)>>,
    pub(crate) has_checkpoint: Mutex<bool>,
    /// Whether a dataset of the pool is damaged, so that every search fails.
    pub(crate) is_damaged: Mutex<bool>,
}

/// The version in a key record, which has the form `<reference>#<version>`.
fn version_of(record: &str) -> u64 {
    record.split_once('#').unwrap().1.parse().unwrap()
}

impl KeyHost for SimHost {
    fn key_locks(&self) -> &PoolLocks {
        &self.keys.locks
    }

    fn key_users(&self, pool: &str, reference: &str) -> Result<Vec<KeyUser>, Failure> {
        if *self.keys.is_damaged.lock().unwrap() {
            return Err(Failure::kernel("tank/damaged cannot be read"));
        }
        let world = self.world.lock().unwrap();
        let mention = |(dataset, zvol): (&String, &Zvol)| KeyUser {
            dataset: dataset.clone(),
            location: zvol
                .properties
                .get("keylocation")
                .cloned()
                .unwrap_or_default(),
            value: zvol.properties.get(&property_name(KEY)).cloned(),
            is_local: true,
        };
        let matches_reference = |found: &KeyUser| {
            let mut texts = found.value.iter().chain([&found.location]);
            found.dataset.starts_with(&format!("{pool}/")) && texts.any(|t| t.contains(reference))
        };
        Ok(world
            .zvols
            .iter()
            .map(mention)
            .filter(matches_reference)
            .collect())
    }

    fn has_checkpoint(&self, _pool: &str) -> Result<bool, Failure> {
        Ok(*self.keys.has_checkpoint.lock().unwrap())
    }

    fn key_notes(&self, pool: &str) -> Result<Properties, Failure> {
        let pools = self.keys.notes.lock().unwrap();
        Ok(pools.get(pool).cloned().unwrap_or_default())
    }

    fn write_key_note(&self, pool: &str, name: &str, text: Option<&str>) -> Result<(), Failure> {
        self.record("key.note".into())?;
        let mut pools = self.keys.notes.lock().unwrap();
        let notes = pools.entry(pool.to_owned()).or_default();
        match text {
            Some(text) => notes.insert(name.to_owned(), text.to_owned()),
            None => notes.remove(name),
        };
        Ok(())
    }

    /// Rotates all zvols with this key reference together, as one clone family. Zvols that have their own `keylocation` are left out.
    fn rotate_key(
        &self,
        _dataset: &str,
        reference: &str,
        _: &str,
        _: Instant,
    ) -> Result<(), Failure> {
        self.record("zfs.change-key".into())?;
        let mut world = self.world.lock().unwrap();
        let zvols = world.zvols.values_mut();
        let family = zvols.filter(|zvol| !zvol.properties.contains_key("keylocation"));
        let records = family.filter_map(|zvol| zvol.properties.get_mut(&property_name(KEY)));
        let records: Vec<_> = records.filter(|r| r.starts_with(reference)).collect();
        let versioned = records.iter().filter(|record| record.contains('#'));
        let next = versioned.map(|record| version_of(record)).max().unwrap() + 1;
        for record in records {
            *record = format!("{reference}#{next}");
        }
        Ok(())
    }

    fn label_key(&self, dataset: &str, label: &str) -> Result<(), Failure> {
        self.record("label key".into())?;
        let mut world = self.world.lock().unwrap();
        let zvol = world.zvols.get_mut(dataset).unwrap();
        zvol.set(&property_name(KEY_ROTATION), label);
        Ok(())
    }

    fn retire_key(&self, record: &str, kept: BTreeSet<u64>, _: Instant) -> Result<(), Failure> {
        self.record("retire key".into())?;
        let old = (1..version_of(record)).filter(|version| !kept.contains(version));
        self.keys.retired.lock().unwrap().extend(old);
        Ok(())
    }

    fn shred_key(&self, reference: &str, _deadline: Instant) -> Result<(), Failure> {
        self.record("key.shred".into())?;
        self.world.lock().unwrap().keys.remove(reference);
        Ok(())
    }

    fn complete_key_records(&self, _pool: &str) -> Result<(), Failure> {
        Ok(())
    }

    fn load_keys(&self, datasets: Vec<String>, _deadline: Instant) -> Result<(), Failure> {
        self.record("load keys".into())?;
        let mut world = self.world.lock().unwrap();
        if let Some(failure) = &world.key_failure {
            return Err(failure.clone());
        }
        let missing = self.keys.missing.lock().unwrap();
        let mut outcome = Ok(());
        for dataset in datasets {
            match missing.iter().find(|(name, _)| *name == dataset) {
                Some((_, failure)) => outcome = Err(failure.clone()),
                None => drop(world.locked.remove(&dataset)),
            }
        }
        outcome
    }
}
