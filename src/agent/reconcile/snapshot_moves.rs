//! Finds snapshots that a promotion or a rename has moved to another dataset.

use std::collections::VecDeque;
use std::sync::Mutex;

use zvolt_kernel::zfs;

use super::pass::Pass;
use crate::agent::host::Host;
use crate::agent::host::failure::Failure;
use crate::model::names;
use crate::ops::Locked as _;
use crate::store::Store;

/// How many moves are remembered. A snapshot that was moved earlier is found by a search through the pool.
const REMEMBERED: usize = 256;

/// The most recent moves as (from, to) pairs of datasets, oldest first.
#[derive(Debug, Default)]
pub(crate) struct SnapshotMoves(Mutex<VecDeque<(String, String)>>);

impl SnapshotMoves {
    pub(crate) fn record(&self, from: &str, to: &str) {
        let mut moves = self.0.locked();
        if moves.len() == REMEMBERED {
            moves.pop_front();
        }
        moves.push_back((from.to_owned(), to.to_owned()));
    }

    /// The datasets to which a snapshot of `dataset` can have been moved, in the order of the moves.
    pub(crate) fn destinations(&self, dataset: &str) -> Vec<String> {
        let moves = self.0.locked();
        let mut reached = vec![dataset.to_owned()];
        for (from, to) in moves.iter() {
            if reached.contains(from) && !reached.contains(to) {
                reached.push(to.clone());
            }
        }
        reached.split_off(1)
    }
}

impl<S: Store, H: Host> Pass<'_, S, H> {
    /// Finds a snapshot at its last known path, or wherever a promotion or a rename has moved it. `is_wanted` distinguishes it from other
    /// snapshots with the same name.
    ///
    /// One that is marked for destruction comes last. After a failback, a clone may keep such a twin with the same GUID in the old copy.
    pub(crate) fn find_snapshot(
        &mut self,
        pool: &str,
        path: &str,
        is_wanted: impl Fn(&zfs::Snapshot) -> bool,
    ) -> Result<Option<zfs::Snapshot>, Failure> {
        let reconciler = self.reconciler;
        let mut deferred = None;
        let mut accept = |found: Option<zfs::Snapshot>| match found.filter(&is_wanted)? {
            found if found.is_deferred => {
                deferred.get_or_insert(found);
                None
            }
            found => Some(found),
        };
        let at = |path: &str| reconciler.host.snapshot(path);
        if let Some(found) = accept(self.operation.timeline.step("zfs.observe", || at(path))?) {
            return Ok(Some(found));
        }
        // Lock the pool so that the snapshot cannot move during the search.
        self.lock_pool(pool)?;
        let (dataset, component) = names::split_snapshot(path);
        let found = self.list(|| {
            let mut datasets = vec![dataset.to_owned()];
            datasets.extend(reconciler.snapshot_moves.destinations(dataset));
            for dataset in datasets {
                if let Some(found) = accept(at(&format!("{dataset}@{component}"))?) {
                    return Ok(Some(found));
                }
            }
            let everywhere = reconciler
                .host
                .snapshots_named(names::base_of(dataset), component)?;
            Ok(everywhere.into_iter().find_map(|one| accept(Some(one))))
        })?;
        Ok(found.or(deferred))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_moves_are_followed_and_earlier_ones_are_not() {
        let moves = SnapshotMoves::default();
        assert!(moves.destinations("a").is_empty());
        for (from, to) in [("b", "x"), ("a", "b"), ("b", "c"), ("a", "d"), ("c", "a")] {
            moves.record(from, to);
        }
        assert_eq!(moves.destinations("a"), ["b", "c", "d"]);
        assert!(moves.destinations("x").is_empty());
        for n in 0..REMEMBERED {
            moves.record("n", &n.to_string());
        }
        assert!(
            moves.destinations("a").is_empty(),
            "the oldest moves are evicted"
        );
    }
}
