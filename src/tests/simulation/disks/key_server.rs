//! The source of keys for all storage hosts, like OpenBao. The record of a data key stands for its secret.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use tokio::sim::{self, Process};
use zvolt_sim_zfs::Key;

use super::Disks;
use crate::agent::host::copy_record::Role;
use crate::agent::host::failure::Failure;
use crate::agent::host::key_record::KeyRecord;
use crate::agent::host::real::keys::job::{Problem, ProblemKind};
use crate::model::encryption::KeyRef;
use crate::ops::Locked as _;
use crate::tests::simulation::{safety, trash};

#[derive(Debug, Default)]
pub(crate) struct KeyServer(Mutex<Keys>);

#[derive(Debug, Default)]
pub(super) struct Keys {
    /// The data keys that can be recovered, by `encryptionKeyRef`, oldest first.
    records: BTreeMap<String, Vec<KeyRecord>>,
    sealed_for: BTreeSet<String>,
    pools: Vec<Weak<Disks>>,
}

fn is_per_volume(reference: &str) -> bool {
    KeyRef::parse(reference).is_some_and(KeyRef::is_per_volume)
}

fn is_kv(reference: &str) -> bool {
    matches!(KeyRef::parse(reference), Some(KeyRef::Kv(_)))
}

fn key_of(record: &KeyRecord) -> Key {
    Key {
        secret: record.to_string(),
        location: record.location(),
    }
}

impl KeyServer {
    pub(crate) fn new() -> Arc<Self> {
        Arc::default()
    }

    pub(crate) fn set_sealed_for(&self, machine: &str, is_sealed: bool) {
        let sealed_for = &mut self.0.locked().sealed_for;
        match is_sealed {
            true => sealed_for.insert(machine.into()),
            false => sealed_for.remove(machine),
        };
    }

    /// The keys that can still be recovered.
    pub(crate) fn references(&self) -> Vec<String> {
        self.0
            .locked()
            .records
            .values()
            .flatten()
            .map(|record| record.reference.clone())
            .collect()
    }

    /// From now on, destroying a key that this pool needs is a violation.
    pub(super) fn watch(&self, disks: &Arc<Disks>) {
        self.0.locked().pools.push(Arc::downgrade(disks));
    }

    /// Begins a request. Blocks.
    pub(super) fn reach_from(&self, machine: &str) -> Result<MutexGuard<'_, Keys>, Failure> {
        sim::pause(sim::millis(1..20));
        let keys = self.0.locked();
        match keys.sealed_for.contains(machine) || !Process::current().is_alive() {
            true => Err(Problem::new(ProblemKind::Away, "OpenBao is sealed").into()),
            false => Ok(keys),
        }
    }
}

impl Keys {
    /// Makes a data key. A key that belongs to one volume gets a new version for it.
    pub(super) fn generate(&mut self, reference: &str) -> Key {
        let records = self.records.entry(reference.into()).or_default();
        let newest = records.last().and_then(KeyRecord::version);
        let version = newest.filter(|_| is_per_volume(reference)).unwrap_or(0) + 1;
        let wrapped = match is_kv(reference) {
            true => version.to_string(),
            false => format!("vault:v{version}:{:x}", sim::random(0..1 << 32)),
        };
        let record = KeyRecord {
            reference: reference.into(),
            wrapped,
        };
        records.push(record.clone());
        key_of(&record)
    }

    pub(super) fn find(&self, record: &KeyRecord) -> Result<Key, Failure> {
        match self
            .records
            .get(&record.reference)
            .is_some_and(|all| all.contains(record))
        {
            true => Ok(key_of(record)),
            false => Err(Problem::new(
                ProblemKind::Rejected,
                format!("OpenBao does not have {record}"),
            )
            .into()),
        }
    }

    /// Destroys the versions below that of `newest`, except those that are `kept`. The transit engine also keeps all after such a one.
    pub(super) fn retire(
        &mut self,
        newest: &KeyRecord,
        kept: &BTreeSet<u64>,
    ) -> Result<(), Failure> {
        self.find(newest)?;
        let is_kept = |version| match is_kv(&newest.reference) {
            true => kept.contains(&version),
            false => kept.first().is_some_and(|oldest| version >= *oldest),
        };
        let is_old = |record: &KeyRecord| {
            record.version() < newest.version() && !record.version().is_some_and(is_kept)
        };
        self.destroy(&newest.reference, is_old, |_| true);
        Ok(())
    }

    /// The copies of a deleted volume share its fate, so only a served dataset needs the key.
    pub(super) fn shred(&mut self, reference: &str) {
        self.destroy(reference, |_| true, |role| role == Role::Served);
    }

    fn destroy(
        &mut self,
        reference: &str,
        is_meant: impl Fn(&KeyRecord) -> bool,
        needs_key: fn(Role) -> bool,
    ) {
        let Some(records) = self
            .records
            .get_mut(reference)
            .filter(|_| is_per_volume(reference))
        else {
            return;
        };
        for secret in records
            .iter()
            .filter(|it| is_meant(it))
            .map(KeyRecord::to_string)
        {
            sim::note(format_args!("the key {secret} is destroyed"));
            for disks in self.pools.iter().filter_map(Weak::upgrade) {
                let state = disks.state.locked();
                let is_user = |name: &&String| {
                    state.pool.secret_of(name) == Some(&secret)
                        && (needs_key(state.role(name)) || trash::is_diverged(&state.pool, name))
                        && !safety::is_abandoned(&disks.machine, name, state.role(name))
                };
                if let Some(user) = state.pool.datasets().find(is_user) {
                    sim::violate(
                        "rule 15",
                        format_args!("the key {secret} is destroyed, and {user} needs it"),
                    );
                }
            }
        }
        records.retain(|it| !is_meant(it));
    }
}
