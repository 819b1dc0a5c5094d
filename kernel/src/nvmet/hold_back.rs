//! Makes hosts hold back their requests while the device of a namespace is too slow.
//!
//! For hosts this is the same as a pause. But it has an ANA group of its own, and such a namespace is observed as one that serves. So it is
//! independent of fences and moves: those override it, and its end never undoes them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use super::apply::write_and_read_back;
use super::pause::{DEFAULT_ANA_GROUP, PAUSED_ANA_GROUP};
use super::{Error, Outcome, Target};
use crate::attr;

const HELD_BACK_ANA_GROUP: &str = "125";

impl Target {
    /// Makes the target refuse new requests to a namespace until [`Self::stop_holding_back`]. Does nothing unless the namespace serves.
    pub fn hold_back(&self, nqn: &str, nsid: u32) -> Result<Outcome, Error> {
        self.replace_group(nqn, nsid, DEFAULT_ANA_GROUP, HELD_BACK_ANA_GROUP)
    }

    /// Ends the pause of a namespace, but holds its requests back. Does nothing unless it is paused.
    pub fn hold_back_after_pause(&self, nqn: &str, nsid: u32) -> Result<Outcome, Error> {
        self.replace_group(nqn, nsid, PAUSED_ANA_GROUP, HELD_BACK_ANA_GROUP)
    }

    /// Lets a namespace serve again. Does nothing unless it is held back.
    pub fn stop_holding_back(&self, nqn: &str, nsid: u32) -> Result<Outcome, Error> {
        self.replace_group(nqn, nsid, HELD_BACK_ANA_GROUP, DEFAULT_ANA_GROUP)
    }

    /// Whether the namespace exists and is held back.
    pub fn is_held_back(&self, nqn: &str, nsid: u32) -> Result<bool, Error> {
        let group = attr::read_if_present(&self.namespace_dir(nqn, nsid)?.join("ana_grpid"))?;
        Ok(group.as_deref() == Some(HELD_BACK_ANA_GROUP))
    }

    fn replace_group(&self, nqn: &str, nsid: u32, from: &str, to: &str) -> Result<Outcome, Error> {
        with_ana_group(&self.namespace_dir(nqn, nsid)?, |group| {
            if attr::read_if_present(group)?.as_deref() != Some(from) {
                return Ok(Outcome::Unchanged);
            }
            write_and_read_back(group, to).map(|()| Outcome::Changed)
        })
    }
}

/// Calls `change` with the path of the namespace's `ana_grpid`, while no other thread changes that attribute. Otherwise a fence could come
/// between another thread's read and its write, and be undone (rule 4). Each namespace has its own lock, because a write can block.
pub(super) fn with_ana_group<T>(dir: &Path, change: impl FnOnce(&Path) -> T) -> T {
    static LOCKS: Mutex<BTreeMap<PathBuf, Weak<Mutex<()>>>> = Mutex::new(BTreeMap::new());
    let lock = {
        let mut locks = LOCKS.lock().unwrap_or_else(PoisonError::into_inner);
        locks.retain(|_, lock| lock.strong_count() > 0);
        let lock = locks.get(dir).and_then(Weak::upgrade).unwrap_or_default();
        locks.insert(dir.to_owned(), Arc::downgrade(&lock));
        lock
    };
    let _turn = lock.lock().unwrap_or_else(PoisonError::into_inner);
    change(&dir.join("ana_grpid"))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::super::apply::INACCESSIBLE_ANA_GROUP;
    use super::*;

    #[test]
    fn rule_04_holding_back_undoes_no_fence_and_no_pause_of_a_move() {
        const NQN: &str = "nqn.2026-11.example:subsystem";
        let root = tempfile::tempdir().unwrap();
        let target = Target::at(root.path());
        let dir = target.namespace_dir(NQN, 1).unwrap();
        fs::create_dir_all(&dir).unwrap();
        for group in [INACCESSIBLE_ANA_GROUP, PAUSED_ANA_GROUP] {
            fs::write(dir.join("ana_grpid"), group).unwrap();
            assert_eq!(target.hold_back(NQN, 1).unwrap(), Outcome::Unchanged);
            assert_eq!(
                target.stop_holding_back(NQN, 1).unwrap(),
                Outcome::Unchanged
            );
            target.hold_back_after_pause(NQN, 1).unwrap();
            assert_eq!(
                target.is_held_back(NQN, 1).unwrap(),
                group == PAUSED_ANA_GROUP
            );
        }
    }
}
