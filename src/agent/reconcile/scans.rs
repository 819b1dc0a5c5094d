//! Keeps the scans for changed blocks out of the way of deletions. ZFS refuses to destroy or move a snapshot while it is being sent.

use std::sync::{Condvar, Mutex};
use std::time::Duration;

use super::steps::VolumeAct;
use crate::agent::host::snapshots::SnapshotAct;
use crate::agent::host::zfs::DatasetAct;
use crate::model::names::pool_of;
use crate::ops::Locked as _;

/// How long an act waits for scans to end. If they take longer, the act fails, and is tried again.
const PATIENCE: Duration = Duration::from_secs(5);

/// The scans of all pools.
#[derive(Debug, Default)]
pub(crate) struct Scans {
    state: Mutex<State>,
    ended: Condvar,
}

#[derive(Debug, Default)]
struct State {
    /// The snapshot of each scan.
    running: Vec<String>,
    /// The snapshot or pool of each pause.
    paused: Vec<String>,
}

impl State {
    fn is_paused(&self, snapshot: &str) -> bool {
        self.paused.iter().any(|scope| covers(scope, snapshot))
    }
}

fn covers(scope: &str, snapshot: &str) -> bool {
    scope == snapshot || scope == pool_of(snapshot)
}

/// A scan, which counts as running until this is dropped.
pub(crate) struct Scan<'a> {
    scans: &'a Scans,
    snapshot: &'a str,
}

/// Keeps scans from beginning until it is dropped.
pub(crate) struct Pause<'a> {
    scans: &'a Scans,
    scope: &'a str,
}

impl Scans {
    /// Begins a scan; `None` during a pause.
    pub(crate) fn begin<'a>(&'a self, snapshot: &'a str) -> Option<Scan<'a>> {
        let mut state = self.state.locked();
        if state.is_paused(snapshot) {
            return None;
        }
        state.running.push(snapshot.to_owned());
        Some(Scan {
            scans: self,
            snapshot,
        })
    }

    /// Stops the scans that would make this act fail, and waits for them. Most acts need no pause.
    pub(crate) fn pause_for<'a>(&'a self, act: &'a VolumeAct) -> Option<Pause<'a>> {
        let scope = match act {
            VolumeAct::Snapshot(SnapshotAct::Destroy { snapshot, .. }) => snapshot.as_str(),
            VolumeAct::Dataset(
                DatasetAct::Promote { from, .. }
                | DatasetAct::KeepDeleted { from, .. }
                | DatasetAct::Rename { from, .. },
            ) => pool_of(from),
            _ => return None,
        };
        let mut state = self.state.locked();
        state.paused.push(scope.to_owned());
        let is_scanned =
            |state: &mut State| state.running.iter().any(|snapshot| covers(scope, snapshot));
        drop(self.ended.wait_timeout_while(state, PATIENCE, is_scanned));
        Some(Pause { scans: self, scope })
    }
}

impl Scan<'_> {
    /// Whether an act is waiting for the end of this scan.
    pub(crate) fn must_stop(&self) -> bool {
        self.scans.state.locked().is_paused(self.snapshot)
    }
}

impl Drop for Scan<'_> {
    fn drop(&mut self) {
        remove_one(&mut self.scans.state.locked().running, self.snapshot);
        self.scans.ended.notify_all();
    }
}

impl Drop for Pause<'_> {
    fn drop(&mut self) {
        remove_one(&mut self.scans.state.locked().paused, self.scope);
    }
}

fn remove_one(names: &mut Vec<String>, name: &str) {
    if let Some(at) = names.iter().position(|other| other == name) {
        names.swap_remove(at);
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[test]
    fn changed_blocks_make_way_for_a_promotion_in_their_pool() {
        let scans = Scans::default();
        let promotion = VolumeAct::from(DatasetAct::Promote {
            from: "tank/a".into(),
            clone: "tank/b".into(),
        });
        let [first, second, elsewhere] =
            ["tank/a@1", "tank/c@1", "tank2/a@1"].map(|name| scans.begin(name).unwrap());
        thread::scope(|scope| {
            let pausing = scope.spawn(|| scans.pause_for(&promotion));
            while !first.must_stop() && !pausing.is_finished() {
                thread::yield_now();
            }
            assert!(second.must_stop() && !elsewhere.must_stop() && !pausing.is_finished());
            drop((first, second));
            let _pause = pausing.join().unwrap();
            assert!(scans.begin("tank/d@1").is_none());
        });
        assert!(scans.begin("tank/d@1").is_some());
    }
}
