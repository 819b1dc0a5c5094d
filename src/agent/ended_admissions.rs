//! Writes to each dataset which of its admissions have ended; [`plan::ended`](super::plan::ended) says why.
//!
//! A write waits for a transaction group, and a pod that moves must not wait for that. So a thread for each pool writes them, and
//! observations see at once what it has not written yet.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use zvolt_kernel::zfs::{Properties, Zfs};

use super::observe::property_name;
use super::plan::ended::{MAX_BYTES, RECORD};

/// How many entries are kept in memory, whether they are written or not.
const RECENT: usize = 2048;
/// The pause before a pool that has refused a write is asked again.
const RETRY_AFTER: Duration = Duration::from_secs(10);

/// The entries of this agent, and the threads that write them.
#[derive(Debug)]
pub(super) struct EndedAdmissions {
    zfs: Arc<Zfs>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The last entries with their datasets, oldest first.
    recent: VecDeque<(String, String)>,
    /// By the name of each pool that has a thread.
    unwritten: HashMap<String, Batch>,
}

/// The text to put before the record of each dataset.
type Batch = BTreeMap<String, String>;

impl EndedAdmissions {
    pub(super) fn new(zfs: Arc<Zfs>) -> Arc<Self> {
        Arc::new(Self {
            zfs,
            state: Mutex::default(),
        })
    }

    /// Adds an entry to the record of a dataset, without waiting for its pool.
    pub(super) fn add(self: &Arc<Self>, dataset: &str, entry: String) {
        let mut state = self.lock();
        // Several steps of a fence name the same admission.
        if state.recent.iter().any(|(_, known)| *known == entry) {
            return;
        }
        let pool = dataset.split('/').next().unwrap_or_default();
        if !state.unwritten.contains_key(pool) {
            let (this, pool) = (self.clone(), pool.to_owned());
            let writer = thread::Builder::new().name("ended-admissions".into());
            if let Err(error) = writer.spawn(move || this.write_all(&pool)) {
                tracing::warn!(%error, dataset, "the end of an admission is not recorded");
                return;
            }
        }
        let batch = state.unwritten.entry(pool.into()).or_default();
        prepend(batch.entry(dataset.into()).or_default(), &entry);
        if state.recent.len() == RECENT {
            state.recent.pop_front();
        }
        state.recent.push_back((dataset.into(), entry));
    }

    /// Completes the record among the properties of a dataset by what may not be written yet.
    pub(super) fn complete(&self, dataset: &str, properties: &mut Properties) {
        let state = self.lock();
        for (_, entry) in state.recent.iter().filter(|(of, _)| of == dataset) {
            add_to(properties, entry);
        }
    }

    /// Writes the entries of a pool until there are none. All that have come during one write go into the next.
    fn write_all(&self, pool: &str) {
        let property = property_name(RECORD);
        while let Some(batch) = self.take_batch(pool) {
            let write = || {
                self.zfs
                    .prepend_to_lists(pool, &property, &batch, MAX_BYTES)
            };
            if let Err(error) = write() {
                tracing::warn!(%error, pool, "ended admissions are recorded when the pool is back");
                while write().is_err() {
                    thread::park_timeout(RETRY_AFTER);
                }
            }
        }
    }

    fn take_batch(&self, pool: &str) -> Option<Batch> {
        let mut state = self.lock();
        let batch = state.unwritten.remove(pool).filter(|b| !b.is_empty())?;
        state.unwritten.insert(pool.into(), Batch::new());
        Some(batch)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Adds an entry to the record among a dataset's properties.
pub(super) fn add_to(properties: &mut Properties, entry: &str) {
    prepend(properties.entry(property_name(RECORD)).or_default(), entry);
}

fn prepend(record: &mut String, entry: &str) {
    if !record.contains(entry) {
        let longer = format!("{entry} {record}");
        *record = longer.trim_end().chars().take(MAX_BYTES).collect();
    }
}
