//! Records ended admissions in user properties of each dataset. `volumes::plan::ended` explains why.
//!
//! A write waits for a transaction group, which must not delay a pod that moves. So one background thread for each pool does the writes,
//! and observations include the entries that are not written yet.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};
use std::{fmt, io};

use zvolt_kernel::zfs::{self, Properties, Zfs};

use crate::agent::host::continuity::FenceRecord;
use crate::agent::host::dataset::pool_of;
use crate::agent::host::ended;
use crate::agent::host::properties::{ENDED, ENDED_MAX_BYTES, property_name};
use crate::ops::{Locked as _, clock, threads};

/// How many entries are kept in memory, whether they are written or not.
const RECENT: usize = 2048;
/// How long we wait before retrying a write that failed.
const RETRY_AFTER: Duration = Duration::from_secs(10);
/// The time limit of a write, which is practically infinite. A write that timed out would make all other calls for its pool fail until it
/// returns.
pub(crate) const WRITE_LIMIT: Duration = Duration::from_secs(365 * 24 * 3600);

/// A dataset, and the digest ("word") of an ended admission to add to its record.
type Entry = (String, String);

/// The text to prepend to the record of each dataset.
pub(crate) type Batch = BTreeMap<String, String>;

/// The storage of the records: ZFS, or a mock in tests.
pub(crate) trait Records: fmt::Debug + Send + Sync + 'static {
    fn write(&self, pool: &str, batch: &Batch) -> Result<(), zfs::Error>;
}

impl Records for Zfs {
    fn write(&self, pool: &str, batch: &Batch) -> Result<(), zfs::Error> {
        let zfs = self.with_deadline(Instant::now() + WRITE_LIMIT);
        zfs.prepend_to_lists(pool, &property_name(ENDED), batch, ENDED_MAX_BYTES)
    }
}

/// The entries of this agent, and the threads that write them.
#[derive(Debug)]
pub(crate) struct EndedAdmissions {
    records: Arc<dyn Records>,
    state: Mutex<State>,
    /// Notified when a write has returned, and when a failed write should be retried at once.
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    /// The most recent entries, oldest first.
    recent: VecDeque<Entry>,
    /// The state of each running writer thread, by pool name.
    writers: HashMap<String, Writer>,
    /// The entries for which no thread could be started. The next thread of their pool writes them.
    dropped: HashSet<Entry>,
}

#[derive(Debug, Default)]
struct Writer {
    /// Oldest first.
    unwritten: Vec<Entry>,
    /// Whether the last write failed, so that the thread is waiting before it retries.
    is_pausing: bool,
}

impl EndedAdmissions {
    pub(crate) fn new(records: Arc<dyn Records>) -> Arc<Self> {
        Arc::new(Self {
            records,
            state: Mutex::default(),
            changed: Condvar::new(),
        })
    }

    /// Adds an entry to the record of a dataset, without waiting for its pool.
    pub(crate) fn add(self: &Arc<Self>, dataset: &str, word: String) {
        let (this, pool) = (self.clone(), pool_of(dataset).to_owned());
        self.queue(dataset, word, || {
            threads::spawn("ended-admissions", move || this.write_all(&pool))
        });
    }

    fn queue(&self, dataset: &str, word: String, start_writer: impl FnOnce() -> io::Result<()>) {
        let (mut state, entry) = (self.state.locked(), (dataset.to_owned(), word));
        // Skip duplicates, because several steps of a fence report the same admission.
        if state.recent.contains(&entry) {
            return;
        }
        let pool = pool_of(dataset);
        if !state.writers.contains_key(pool)
            && let Err(error) = start_writer()
        {
            tracing::warn!(%error, dataset, "the end of an admission is not recorded");
            state.dropped.insert(entry);
            return;
        }
        state.dropped.remove(&entry);
        let dropped = Vec::from_iter(state.dropped.extract_if(|(of, _)| pool_of(of) == pool));
        let writer = state.writers.entry(pool.into()).or_default();
        writer.unwritten.extend(dropped);
        writer.unwritten.push(entry.clone());
        if state.recent.len() == RECENT {
            state.recent.pop_front();
        }
        state.recent.push_back(entry);
    }

    /// Adds the recent entries, which may not be on disk yet, to the record in a dataset's `properties`.
    pub(crate) fn complete(&self, dataset: &str, properties: &mut Properties) {
        let state = self.state.locked();
        for (_, word) in state.recent.iter().filter(|(of, _)| of == dataset) {
            ended::add_to(properties, word);
        }
    }

    /// Waits until the entries of this pool, or of all pools, are written or one more attempt has failed.
    pub(crate) fn flush(&self, only: Option<&str>, deadline: Instant) {
        let is_meant = |pool: &String| only.is_none_or(|only| only == pool);
        let mut state = self.state.locked();
        for (_, writer) in state.writers.iter_mut().filter(|(pool, _)| is_meant(pool)) {
            writer.is_pausing = false;
        }
        self.changed.notify_all();
        drop(state);
        let is_writing = |state: &State| {
            let mut writers = state.writers.iter();
            writers.any(|(pool, writer)| is_meant(pool) && !writer.is_pausing)
        };
        drop(threads::wait_while(
            &self.state,
            &self.changed,
            deadline,
            is_writing,
        ));
    }

    /// Waits until the entries of one dataset are written, or one more attempt has failed.
    pub(crate) fn wait_for(&self, dataset: &str, deadline: Instant) -> FenceRecord {
        let pool = pool_of(dataset);
        let outcome = |state: &State| {
            let has_entry = |writer: &&Writer| writer.unwritten.iter().any(|(of, _)| of == dataset);
            match state.writers.get(pool).filter(has_entry) {
                None if state.dropped.iter().any(|(of, _)| of == dataset) => FenceRecord::Refused,
                None => FenceRecord::Written,
                Some(writer) if writer.is_pausing => FenceRecord::Refused,
                Some(_) => FenceRecord::Pending,
            }
        };
        let mut state = self.state.locked();
        if let Some(writer) = state.writers.get_mut(pool) {
            writer.is_pausing = false;
            self.changed.notify_all();
        }
        drop(state);
        let is_pending = |state: &State| outcome(state) == FenceRecord::Pending;
        outcome(&threads::wait_while(
            &self.state,
            &self.changed,
            deadline,
            is_pending,
        ))
    }

    /// Drops the unwritten entries of a pool that this host must not write to any more.
    pub(crate) fn abandon(&self, pool: &str) {
        let mut state = self.state.locked();
        state.dropped.retain(|(of, _)| pool_of(of) != pool);
        if let Some(writer) = state.writers.get_mut(pool) {
            writer.unwritten.clear();
        }
    }

    /// Writes a pool's entries until none are left. Entries that arrive during one write are batched into the next.
    fn write_all(&self, pool: &str) {
        let mut has_warned = false;
        while let Some(entries) = self.next_entries(pool) {
            let mut batch = Batch::new();
            for (dataset, word) in entries.iter().rev() {
                let append = |text: &mut String| text.extend([" ", word]);
                batch
                    .entry(dataset.clone())
                    .and_modify(append)
                    .or_insert_with(|| word.clone());
            }
            let outcome = self.records.write(pool, &batch);
            if let Err(error) = &outcome
                && !std::mem::replace(&mut has_warned, true)
            {
                tracing::warn!(%error, pool, "ended admissions are recorded when the pool is back");
            }
            let mut state = self.state.locked();
            let writer = state.writers.entry(pool.into()).or_default();
            match outcome {
                Ok(()) => writer.unwritten.retain(|entry| !entries.contains(entry)),
                Err(_) => writer.is_pausing = true,
            }
            self.changed.notify_all();
            drop(state);
            let is_pausing = |s: &State| s.writers.get(pool).is_some_and(|w| w.is_pausing);
            let retry = clock::now() + RETRY_AFTER;
            drop(threads::wait_while(
                &self.state,
                &self.changed,
                retry,
                is_pausing,
            ));
        }
    }

    /// The entries that a pool's thread writes next; `None` if the thread should exit.
    fn next_entries(&self, pool: &str) -> Option<Vec<Entry>> {
        let mut state = self.state.locked();
        let writer = state.writers.get_mut(pool)?;
        writer.is_pausing = false;
        if !writer.unwritten.is_empty() {
            return Some(writer.unwritten.clone());
        }
        state.writers.remove(pool);
        self.changed.notify_all();
        None
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

    use zvolt_kernel::SysError;
    use zvolt_kernel::error::Errno;

    use super::*;

    #[derive(Debug, Default)]
    struct Pool {
        is_full: AtomicBool,
        written: Mutex<Vec<Batch>>,
    }

    impl Records for Pool {
        fn write(&self, pool: &str, batch: &Batch) -> Result<(), zfs::Error> {
            if self.is_full.load(SeqCst) {
                return Err(SysError::new("write", pool, Errno::ENOSPC).into());
            }
            self.written.lock().unwrap().push(batch.clone());
            Ok(())
        }
    }

    fn flush(ended: &EndedAdmissions) {
        ended.flush(None, Instant::now() + Duration::from_secs(60));
    }

    /// A full pool that has failed to write two entries, one of which was added twice.
    fn after_a_refusal() -> (Arc<Pool>, Arc<EndedAdmissions>) {
        let pool = Arc::new(Pool::default());
        pool.is_full.store(true, SeqCst);
        let ended = EndedAdmissions::new(pool.clone());
        for word in ["one", "two", "one"] {
            ended.add("tank/a", word.into());
        }
        flush(&ended);
        (pool, ended)
    }

    #[test]
    fn entries_that_a_pool_has_refused_are_seen_at_once_and_written_later() {
        let (pool, ended) = after_a_refusal();
        let mut seen = Properties::new();
        ended.complete("tank/a", &mut seen);
        assert_eq!(seen[&property_name(ENDED)], "two one");
        pool.is_full.store(false, SeqCst);
        flush(&ended);
        let batch = Batch::from([("tank/a".into(), "two one".into())]);
        assert_eq!(*pool.written.lock().unwrap(), [batch]);
        assert!(
            ended.state.locked().writers.is_empty(),
            "the writer thread has exited"
        );
    }

    #[test]
    fn nothing_is_written_to_a_pool_that_has_left() {
        let (pool, ended) = after_a_refusal();
        ended.abandon("tank");
        pool.is_full.store(false, SeqCst);
        flush(&ended);
        assert_eq!(*pool.written.lock().unwrap(), []);
        assert!(
            ended.state.locked().writers.is_empty(),
            "the writer thread has exited"
        );
    }

    #[test]
    fn a_wait_for_one_dataset_says_whether_its_entries_are_written() {
        let (pool, ended) = after_a_refusal();
        let wait_for = |dataset| ended.wait_for(dataset, Instant::now() + Duration::from_secs(60));
        assert_eq!(wait_for("tank/a"), FenceRecord::Refused);
        pool.is_full.store(false, SeqCst);
        assert_eq!(wait_for("tank/a"), FenceRecord::Written);
    }

    #[test]
    fn rule_04_an_entry_that_got_no_thread_does_not_count_as_written() {
        let pool = Arc::new(Pool::default());
        let ended = EndedAdmissions::new(pool.clone());
        let wait = || ended.wait_for("tank/a", Instant::now() + Duration::from_secs(60));
        ended.queue("tank/a", "one".into(), || {
            Err(io::ErrorKind::WouldBlock.into())
        });
        assert_eq!(wait(), FenceRecord::Refused);
        ended.add("tank/a", "two".into());
        assert_eq!(wait(), FenceRecord::Written);
        assert_eq!(pool.written.lock().unwrap()[0]["tank/a"], "two one");
    }
}
