//! Rotates and deletes keys (rule 15).
//!
//! To delete a key, the agent writes a [note](notes) to the pool, destroys the dataset, deletes the key, and removes the note. A missing
//! dataset does not prove that it was destroyed, so without the note the key is kept.

use std::sync::Weak;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Instant, UNIX_EPOCH};

use tokio::runtime::Handle;
use zvolt_kernel::zfs::{KeyUser, SUSPENDED};

use super::acts::{DatasetFate, KeyAct, OwnKey, is_own};
use super::elsewhere::{OtherHosts, UNSEARCHED};
use super::holds::HELD;
use super::notes::{self, OldVersions};
use super::verdict::{self, KeyReferrers, Verdict};
use crate::agent::host::Host;
use crate::agent::host::aside::Aside;
use crate::agent::host::copy_record::is_served;
use crate::agent::host::dataset::pool_of;
use crate::agent::host::failure::Failure;
use crate::agent::host::keys::{KEY_WORK_LIMIT, lock_key, notes_dataset};
use crate::agent::host::locks::PoolLocks;
use crate::model::event::{self, Event, Kind, Severity, Subject};
use crate::model::names;
use crate::model::volume::reason;
use crate::ops::clock;
use crate::store::{Objects, Store};

/// The reason that we report for keeping a key, or its old versions, while the pool has a checkpoint.
const CHECKPOINT: &str = "its pool has a checkpoint, whose datasets may need it";

/// The reason that we report for keeping a key, or its old versions, that a standalone peer has got.
const SHARED: &str = "another standalone host may have a copy that needs it";

/// The seconds for which old versions stay at least, if another pool cannot be searched.
const SEARCH_PAUSE: u64 = 600;

/// Whether a pool's notes still ask for any work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Notes {
    Done,
    Left,
}

/// Carries out acts on keys, and finishes what the notes of a pool ask for.
pub(crate) struct KeyKeeper<'a, S, H> {
    pub(crate) store: &'a S,
    pub(crate) host: &'a H,
    pub(crate) runtime: &'a Handle,
    /// The name of this host's node.
    pub(crate) node: &'a str,
    pub(crate) pool_locks: &'a PoolLocks,
    /// `None` on a simulated host.
    pub(crate) other_hosts: Option<&'a Weak<dyn OtherHosts>>,
    /// Set when work is left for a later [`Self::collect`].
    pub(crate) needs_collection: &'a AtomicBool,
}

impl<S: Store, H: Host> KeyKeeper<'_, S, H> {
    pub(crate) fn act(&self, act: &KeyAct, deadline: Instant) -> Result<(), Failure> {
        match act {
            KeyAct::Change {
                dataset,
                reference,
                label,
            } => {
                let outcome = self.change_key(dataset, reference, label, deadline);
                // The change may be half done. The collection repairs the key's records even if no retry comes.
                if outcome.as_ref().is_err_and(|e| e.reason == reason::KERNEL) {
                    self.needs_collection.store(true, Ordering::Relaxed);
                }
                outcome
            }
            KeyAct::Note(key) => {
                self.note_unused(key);
                Ok(())
            }
            KeyAct::Hold(key, seconds) => {
                let _lock = lock_key(self.host, &key.reference, deadline)?;
                self.hold(key, *seconds)
            }
            KeyAct::Retain { pool, owner } => match self.host.pool(pool)? {
                Some(found) if found.health != SUSPENDED => {
                    self.host
                        .write_key_note(pool, &notes::unused_name(owner), None)
                }
                // The pool is missing or suspended. When it is back, `collect` finds the dataset and removes the note.
                _ => Ok(()),
            },
            KeyAct::Shred(key, fate) => self.shred(key, fate, deadline),
        }
    }

    /// Notes that a host with another store may need a key. We cannot search that host, so the key and its versions are kept for good.
    pub(crate) fn note_shared(&self, pool: &str, reference: &str) -> Result<(), Failure> {
        match is_own(reference) {
            true => self
                .host
                .write_key_note(pool, &notes::shared_name(reference), Some(reference)),
            false => Ok(()),
        }
    }

    fn is_shared(&self, pool: &str, reference: &str) -> Result<bool, Failure> {
        Ok(self
            .host
            .key_notes(pool)?
            .contains_key(&notes::shared_name(reference)))
    }

    /// Destroys the versions of a key that nothing needs any more.
    pub(crate) fn retire_unused(
        &self,
        pool: &str,
        reference: &str,
        deadline: Instant,
    ) -> Result<(), Failure> {
        if !is_own(reference) {
            return Ok(());
        }
        let _lock = lock_key(self.host, reference, deadline)?;
        let old = self.old_versions(pool, reference)?;
        self.retire(pool, old, &self.referrers(reference)?)
    }

    /// Writes the note for a key. A failure is only logged, because a volume must be deletable even on a full pool. At worst the key is
    /// kept.
    fn note_unused(&self, key: &OwnKey) {
        let (pool, reference) = (&key.pool, key.reference.as_str());
        let write = |()| self.host.write_key_note(pool, &key.note, Some(reference));
        if let Err(error) = self.check_pool_of(key).and_then(write) {
            tracing::warn!(%error, reference, "the key stays if it cannot be deleted right after its dataset");
        }
    }

    fn shred(&self, key: &OwnKey, fate: &DatasetFate, deadline: Instant) -> Result<(), Failure> {
        let OwnKey {
            pool, reference, ..
        } = key;
        self.check_pool_of(key)?;
        let is_noted = self.host.key_notes(pool)?.get(&key.note) == Some(reference);
        let verdict = match fate {
            DatasetFate::NeverCopied if !is_noted => return Ok(()),
            DatasetFate::ForeignRoot(root) => Verdict::Keep(format!("{root} is encrypted with it")),
            DatasetFate::Missing if !is_noted => {
                let found = self.host.key_users(pool, reference).unwrap_or_default();
                let why = "its dataset is missing, and nothing says that zvolt has destroyed it";
                verdict::from_datasets(&found).unwrap_or(Verdict::Keep(why.to_owned()))
            }
            _ => self.judge(key)?,
        };
        if let Verdict::Later(why) = &verdict {
            if why != HELD {
                self.report_kept(reference, &format!("is not deleted yet: {why}"));
            }
            self.note_unused(key);
            self.needs_collection.store(true, Ordering::Relaxed);
            return Ok(());
        }
        match self.carry_out(key, &verdict, deadline) {
            // The source refuses to delete the key, and has most likely refused to create it too. So do not block the volume's deletion.
            Err(failure)
                if *fate == DatasetFate::NeverUsed && failure.reason == reason::KEY_REFUSED =>
            {
                self.report_kept(reference, &format!("stays, if it was made: {failure}"));
                Ok(())
            }
            outcome => outcome,
        }
    }

    /// Decides whether a key may be deleted, by searching the whole pool, the store and then all other pools for its users.
    fn judge(&self, key: &OwnKey) -> Result<Verdict, Failure> {
        let found = self.host.key_users(&key.pool, &key.reference);
        self.check_pool_of(key)?;
        // The note is read after the search, because a deletion writes it before its dataset goes.
        if self.is_held(&key.pool, &key.reference)? {
            return Ok(Verdict::Later(HELD.to_owned()));
        }
        if let Ok(users) = &found
            && let Some(verdict) = self.judge_copies(key, users)?
        {
            return Ok(verdict);
        }
        let referrers = match found.map(|found| verdict::from_datasets(&found)) {
            // Postpone the decision instead of failing, so that one damaged dataset does not block the deletion of all other volumes.
            Err(error) => {
                return Ok(Verdict::Later(format!(
                    "its pool cannot be searched: {error}"
                )));
            }
            Ok(Some(verdict)) => return Ok(verdict),
            Ok(None) => self.referrers(&key.reference)?,
        };
        let verdict = referrers.verdict((self.node, &key.pool));
        if verdict != Verdict::Delete {
            return Ok(verdict);
        }
        if self.is_shared(&key.pool, &key.reference)? {
            return Ok(Verdict::Keep(SHARED.to_owned()));
        }
        if self.host.has_checkpoint(&key.pool)? {
            return Ok(Verdict::Later(CHECKPOINT.to_owned()));
        }
        self.judge_elsewhere(&key.pool, &key.reference, &referrers)
    }

    /// Copies are destroyed without their key. So if the pool has no other user, and no volume stays to take the key along, we wait for them.
    fn judge_copies(&self, key: &OwnKey, users: &[KeyUser]) -> Result<Option<Verdict>, Failure> {
        let is_copy = |user: &KeyUser| match self.host.dataset(&user.dataset) {
            Ok(Some(found)) => {
                Aside::of(&found).map_or(!is_served(&found), |record| record.cause.is_copy())
            }
            Ok(None) => true,
            Err(_) => false,
        };
        let Some(first) = users.first().filter(|_| users.iter().all(is_copy)) else {
            return Ok(None);
        };
        let volumes = self.referrers(&key.reference)?.volumes;
        let is_last = volumes.iter().all(|v| v.is_deleting() && !v.keeps_data())
            && !self.is_shared(&key.pool, &key.reference)?;
        Ok(is_last.then(|| Verdict::Later(format!("{} is encrypted with it", first.dataset))))
    }

    fn carry_out(&self, key: &OwnKey, verdict: &Verdict, deadline: Instant) -> Result<(), Failure> {
        let (pool, reference) = (&key.pool, &key.reference);
        match verdict {
            Verdict::Later(_) => return Ok(()),
            Verdict::Shared => {}
            Verdict::Keep(why) => self.report_kept(reference, &format!("is not deleted: {why}")),
            Verdict::Delete => {
                self.host.shred_key(reference, deadline)?;
                let old = notes::old_name(reference);
                self.host.write_key_note(pool, &old, None)?;
                self.host
                    .write_key_note(pool, &notes::held_name(reference), None)?;
                self.forget_other_pools(pool, reference)?;
            }
        }
        self.host.write_key_note(pool, &key.note, None)
    }

    fn change_key(
        &self,
        dataset: &str,
        reference: &str,
        label: &str,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let pool = pool_of(dataset);
        let _lock = lock_key(self.host, reference, deadline)?;
        if !is_own(reference) {
            self.host
                .rotate_key(dataset, reference, label, job_deadline())?;
            return self.host.label_key(dataset, label);
        }
        let referrers = self.referrers(reference)?;
        let mut old = self.old_versions(pool, reference)?;
        // Search before the rotation. Afterwards, nothing shows which versions replicas use, and a failed search would cause a second
        // rotation.
        let found = self.host.key_users(pool, reference)?;
        if referrers.retention() > 0 {
            let in_use = verdict::versions_in_use(&found, reference).into_iter();
            let until = now().saturating_add(referrers.retention());
            let versions = in_use.flat_map(|(_, versions)| versions);
            old.until.extend(versions.map(|version| (version, until)));
            self.write_old_versions(pool, &old)?;
        }
        self.host
            .rotate_key(dataset, reference, label, job_deadline())?;
        self.retire(pool, old, &referrers)?;
        self.host.label_key(dataset, label)
    }

    /// Destroys the versions of a key that no dataset in the pool uses, and whose retention time is over. The caller must hold the key's
    /// lock.
    fn retire(
        &self,
        pool: &str,
        mut old: OldVersions,
        referrers: &KeyReferrers,
    ) -> Result<(), Failure> {
        let now = now();
        old.until
            .retain(|version, until| *version != 0 && *until > now);
        let reference = &old.reference;
        let found = self.host.key_users(pool, reference)?;
        let checkpoint = self
            .host
            .has_checkpoint(pool)?
            .then(|| CHECKPOINT.to_owned());
        if let Some(why) = referrers
            .reason_to_keep_old_versions((self.node, pool))
            .or(checkpoint)
            .or(self.is_held(pool, reference)?.then(|| HELD.to_owned()))
            .or(self.is_shared(pool, reference)?.then(|| SHARED.to_owned()))
        {
            self.report_kept(reference, &format!("keeps its old versions: {why}"));
        } else if let Some((newest, mut kept)) = verdict::versions_in_use(&found, reference) {
            kept.extend(old.until.keys());
            if let Some((oldest, newest)) =
                referrers.oldest_version_of_copies().zip(newest.version())
            {
                kept.extend(oldest..newest);
            }
            match self.judge_elsewhere(pool, reference, referrers)? {
                Verdict::Delete => {
                    let record = newest.to_string();
                    self.host.retire_key(&record, kept, job_deadline())?;
                }
                Verdict::Shared => {}
                Verdict::Keep(why) => {
                    self.report_kept(reference, &format!("keeps its old versions: {why}"))
                }
                Verdict::Later(why) => {
                    self.report_kept(reference, &format!("keeps its old versions for now: {why}"));
                    // No key has the version 0. When its time is over, all versions are looked at again.
                    old.until.insert(0, now + SEARCH_PAUSE);
                }
            }
        }
        self.write_old_versions(pool, &old)?;
        // Some versions are still retained, so ask for another garbage collection to check them again.
        if !old.until.is_empty() {
            self.needs_collection.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    fn old_versions(&self, pool: &str, reference: &str) -> Result<OldVersions, Failure> {
        let name = notes::old_name(reference);
        let notes = self.host.key_notes(pool)?;
        let text = notes.get(&name).map_or(reference, String::as_str);
        let old = OldVersions::parse(text).filter(|old| old.reference == reference);
        old.ok_or_else(|| {
            let dataset = notes_dataset(pool);
            Failure::permanent(
                reason::BAD_PROPERTY,
                format!(
                    "{name} of {dataset} does not say which versions of {reference} are kept: zfs inherit {name} {dataset} gives \
                     all old ones up"
                ),
            )
        })
    }

    fn write_old_versions(&self, pool: &str, old: &OldVersions) -> Result<(), Failure> {
        let text = (!old.until.is_empty()).then(|| old.to_string());
        let name = notes::old_name(&old.reference);
        self.host.write_key_note(pool, &name, text.as_deref())
    }

    /// Does the work in a pool's notes that is due, and repairs the key records of its datasets.
    pub(crate) fn collect(&self, pool: &str) -> Notes {
        let mut left = Notes::Done;
        let mut count = |outcome: Result<Notes, Failure>| {
            if let Err(error) = &outcome {
                tracing::warn!(%error, pool, "work on the keys of this pool is left for later");
            }
            if outcome != Ok(Notes::Done) {
                left = Notes::Left;
            }
        };
        count(self.host.complete_key_records(pool).map(|()| Notes::Done));
        match self.host.key_notes(pool) {
            Err(error) => count(Err(error)),
            Ok(notes) => {
                // A search of the other pools that fails for one key would fail for all.
                let mut can_search = true;
                for (name, text) in notes {
                    if notes::is_unused(&name) && can_search {
                        let outcome = self.collect_unused(pool, &name);
                        can_search = !outcome.as_ref().is_err_and(|e| e.reason == reason::PEER);
                        count(outcome);
                    } else if notes::is_old(&name) {
                        count(self.collect_old(pool, &text));
                    }
                }
            }
        }
        left
    }

    fn collect_unused(&self, pool: &str, note: &str) -> Result<Notes, Failure> {
        let deadline = job_deadline();
        // Lock the pool. The garbage collection of a deleted volume's zvol holds this lock from writing the note until the zvol is
        // destroyed.
        let _lock = self.pool_locks.lock(pool, deadline)?;
        let pool_guid = self.pool_guid(pool)?;
        let Some(reference) = self.host.key_notes(pool)?.remove(note) else {
            return Ok(Notes::Done);
        };
        if self.is_held(pool, &reference)? {
            return Ok(Notes::Left);
        }
        let volumes = self.referrers(&reference)?.volumes;
        let mut owners = volumes.iter().map(|v| notes::unused_name(&v.metadata.uid));
        if owners.any(|owner| owner == note) {
            return Ok(Notes::Done); // That volume's own reconcile handles the note.
        }
        let key = OwnKey {
            pool: pool.to_owned(),
            pool_guid,
            reference,
            note: note.to_owned(),
        };
        let verdict = self.judge(&key)?;
        self.carry_out(&key, &verdict, deadline)?;
        Ok(match verdict {
            Verdict::Later(why) if why.starts_with(UNSEARCHED) => {
                return Err(Failure::transient(reason::PEER, why));
            }
            Verdict::Later(why) => {
                self.report_kept(&key.reference, &format!("is not deleted yet: {why}"));
                Notes::Left
            }
            _ => Notes::Done,
        })
    }

    fn collect_old(&self, pool: &str, text: &str) -> Result<Notes, Failure> {
        // Skip a note that cannot be parsed. The next rotation of the key reports it.
        let Some(OldVersions { reference, until }) = OldVersions::parse(text) else {
            return Ok(Notes::Done);
        };
        if until.values().all(|until| *until > now()) {
            return Ok(Notes::Left);
        }
        self.retire_unused(pool, &reference, job_deadline())?;
        Ok(Notes::Done)
    }

    fn referrers(&self, reference: &str) -> Result<KeyReferrers, Failure> {
        let list_failure = |error| Failure::kernel(format!("the store: {error}"));
        let volumes = self.runtime.block_on(self.store.volumes().list());
        let mut volumes = volumes.map_err(list_failure)?;
        let snapshots = self.runtime.block_on(self.store.snapshots().list());
        let mut snapshots = snapshots.map_err(list_failure)?;
        let matches_key = |key: &Option<String>| key.as_deref() == Some(reference);
        volumes
            .objects
            .retain(|v| matches_key(&v.spec.encryption_key_ref));
        snapshots.objects.retain(|snapshot| {
            let mut members = snapshot.spec.members.iter();
            members.any(|member| matches_key(&member.encryption_key_ref))
        });
        Ok(KeyReferrers {
            volumes: volumes.objects,
            snapshots: snapshots.objects,
            unreadable: [volumes.unreadable, snapshots.unreadable].concat(),
        })
    }

    pub(super) fn pool_guid(&self, pool: &str) -> Result<u64, Failure> {
        let found = self.host.pool(pool)?;
        found.map(|found| found.guid).ok_or_else(|| went_away(pool))
    }

    /// Fails if the key's pool is gone, or another pool was imported under its name. That the other pool lacks a dataset proves nothing.
    fn check_pool_of(&self, key: &OwnKey) -> Result<(), Failure> {
        match self.pool_guid(&key.pool)? == key.pool_guid {
            true => Ok(()),
            false => Err(went_away(&key.pool)),
        }
    }

    /// Reports that a key was kept. The Event is attached to the storage host, because the volume is gone or about to go.
    fn report_kept(&self, reference: &str, what: &str) {
        let note = format!("the key {reference} {what}");
        tracing::warn!("{note}");
        self.store.publish_event(Event {
            severity: Severity::Warning,
            reason: event::reason::KEY_KEPT.to_owned(),
            action: "DeleteKey",
            note,
            subject: Subject {
                kind: Kind::StorageNode,
                name: names::handle_of(self.node),
                uid: String::new(),
            },
            node: None,
        });
    }
}

/// The deadline of a job that starts now. The jobs of a rotation do not share one: on a slow pool the first would use it up.
fn job_deadline() -> Instant {
    clock::now() + KEY_WORK_LIMIT
}

fn went_away(pool: &str) -> Failure {
    Failure::transient(
        reason::POOL_NOT_FOUND,
        format!("pool {pool} went away while the users of a key were looked for"),
    )
}

/// Seconds since the Unix epoch.
pub(super) fn now() -> u64 {
    let since = clock::wall().duration_since(UNIX_EPOCH);
    since.unwrap_or_default().as_secs()
}
