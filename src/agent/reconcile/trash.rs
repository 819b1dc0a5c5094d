//! Remembers what is in the trash, so that a pool has to be searched only when it appears.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::model::names::pool_of;
use crate::ops::{Locked as _, clock};

/// The least time between two rounds through the trash. They follow the reports, of which a busy host makes several a second.
const PAUSE: Duration = Duration::from_secs(10);

/// Why a dataset is still in the trash.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    /// Its time is not up.
    Kept,
    /// It has no time limit.
    Waiting,
    /// Another program's snapshot, hold or clone keeps it.
    Held,
    /// The agent is about to destroy it.
    Deleting,
    /// Only the snapshots of Snapshot objects keep it.
    Snapshots,
}

impl State {
    /// Its name in tables and metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Kept => "kept",
            Self::Waiting => "waiting",
            Self::Held => "held",
            Self::Deleting => "deleting",
            Self::Snapshots => "snapshots",
        }
    }
}

/// A dataset in the trash.
#[derive(Debug, Clone)]
pub(crate) struct Item {
    pub guid: u64,
    /// Up to when its record has counted its time.
    pub counted_at: Instant,
    /// `None` until it was looked at.
    pub state: Option<State>,
    pub used_bytes: u64,
    pub claim: String,
}

/// The trash of all pools.
#[derive(Debug, Default)]
pub(crate) struct Trash(Mutex<Known>);

#[derive(Debug, Default)]
struct Known {
    items: BTreeMap<String, Item>,
    searched_pools: BTreeSet<String>,
    /// How often all pools were to be searched again.
    requests: u64,
    /// The datasets that may have come into the trash since their pool was searched.
    candidates: BTreeSet<String>,
    is_in_round: bool,
    pause_ends: Option<Instant>,
}

impl Trash {
    /// Remembers a dataset, and returns what is known of it.
    pub(crate) fn note(&self, name: &str, guid: u64) -> Item {
        let items = &mut self.0.locked().items;
        if let Some(item) = items.get(name).filter(|item| item.guid == guid) {
            return item.clone();
        }
        let item = Item {
            guid,
            counted_at: clock::now(),
            state: None,
            used_bytes: 0,
            claim: String::new(),
        };
        items.insert(name.to_owned(), item.clone());
        item
    }

    pub(crate) fn update(&self, name: &str, change: impl FnOnce(&mut Item)) {
        if let Some(item) = self.0.locked().items.get_mut(name) {
            change(item);
        }
    }

    pub(crate) fn forget(&self, name: &str) {
        self.0.locked().items.remove(name);
    }

    pub(crate) fn items(&self) -> BTreeMap<String, Item> {
        self.0.locked().items.clone()
    }

    /// The names that begin like this.
    pub(crate) fn names(&self, prefix: &str) -> Vec<String> {
        let known = self.0.locked();
        let names = known.items.range(prefix.to_owned()..).map(|(name, _)| name);
        names
            .take_while(|name| name.starts_with(prefix))
            .cloned()
            .collect()
    }

    pub(crate) fn bytes_in(&self, pool: &str) -> u64 {
        let known = self.0.locked();
        let within = known.items.iter().filter(|(name, _)| pool_of(name) == pool);
        within.map(|(_, item)| item.used_bytes).sum()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.locked().items.is_empty()
    }

    /// The number to give to `note_searched` after a search of the whole pool; `None` if none is due.
    pub(crate) fn due_search(&self, pool: &str) -> Option<u64> {
        let known = self.0.locked();
        (!known.searched_pools.contains(pool)).then_some(known.requests)
    }

    /// A search does not count if another was asked for while it ran.
    pub(crate) fn note_searched(&self, pool: &str, request: u64) {
        let mut known = self.0.locked();
        if known.requests == request {
            known.searched_pools.insert(pool.to_owned());
        }
    }

    /// Has the next search look at a dataset, unless it is known to be in the trash.
    pub(crate) fn add_candidate(&self, name: &str) {
        let mut known = self.0.locked();
        if !known.items.contains_key(name) {
            known.candidates.insert(name.to_owned());
        }
    }

    pub(crate) fn take_candidates(&self, pool: &str) -> Vec<String> {
        let candidates = &mut self.0.locked().candidates;
        let mut taken = Vec::from_iter(candidates.iter().cloned());
        taken.retain(|name| pool_of(name) == pool);
        candidates.retain(|name| pool_of(name) != pool);
        taken
    }

    /// Has all pools searched again, because one may have been on another host.
    pub(crate) fn forget_searches(&self) {
        let mut known = self.0.locked();
        known.searched_pools.clear();
        known.requests += 1;
    }

    /// Forgets all but these pools, and returns whether to begin a round through them.
    pub(crate) fn begin_round(&self, usable: &[String]) -> bool {
        let mut known = self.0.locked();
        known.searched_pools.retain(|pool| usable.contains(pool));
        let is_usable = |name: &String| usable.iter().any(|pool| pool == pool_of(name));
        known.items.retain(|name, _| is_usable(name));
        known.candidates.retain(is_usable);
        let is_due = known.searched_pools.len() < usable.len()
            || !known.candidates.is_empty()
            || (!known.items.is_empty() && known.pause_ends <= Some(clock::now()));
        is_due && !std::mem::replace(&mut known.is_in_round, true)
    }

    pub(crate) fn end_round(&self) {
        let mut known = self.0.locked();
        known.is_in_round = false;
        known.pause_ends = (!known.items.is_empty()).then(|| clock::now() + PAUSE);
    }
}
