//! What the agent needs of its host to keep old mounts away when a pool or the store has gone back in time.

use std::time::Instant;

use zvolt_kernel::zfs::{Counts, Rewinds};

use super::failure::Failure;
use super::nfs::SharedVolume;

/// The state of a pool's separate log devices.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum LogDevices {
    /// The pool has none, or one of them is out of use.
    #[default]
    Unused,
    /// All of them work.
    Working,
    /// One of them cannot be opened. ZFS imports such a pool only by dropping the intent log.
    Missing,
}

/// What a pool's devices have done. ZFS has this in memory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Activity {
    /// The bytes that were written since the import.
    pub written: u64,
    /// The state of the log devices.
    pub logs: LogDevices,
}

/// Whether the fences of a dataset are on its disks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FenceRecord {
    /// They are.
    Written,
    /// The pool has refused the write. It is tried again in the background.
    Refused,
    /// The pool has not answered yet.
    Pending,
}

/// A dataset whose intent log ZFS replays before its first use.
#[derive(Debug, Clone, Copy)]
pub enum Replayed<'a> {
    /// The zvol of this name, before its device appears.
    Zvol(&'a str),
    /// A filesystem, when it is mounted.
    Share(&'a SharedVolume),
}

/// The records that order the states of a pool and of the store. All calls block.
pub trait Continuity {
    /// The counter of the pool's progress; `None` if it has none.
    fn read_progress(&self, pool: &str) -> Result<Option<u64>, Failure>;
    /// Writes that counter, and waits without a limit until it is on disk. Fails instead if the pool is seen to hang.
    fn write_progress(&self, pool: &str, count: u64) -> Result<(), Failure>;
    /// Waits, for some seconds at most, until the pool begins to write the transaction group that is open now.
    fn await_next_group(&self, pool: &str);
    /// What is known to have been taken back in the pool since that counter was last written.
    fn rewinds(&self, pool: &str, guid: u64, counts: Counts) -> Result<Rewinds, Failure>;
    /// Lets later searches for rewinds skip the pool's history up to now. This can take long the first time.
    fn skip_history(&self, pool: &str, guid: u64) -> Result<(), Failure>;
    /// Waits for the replay of a dataset's log. If that has failed, returns whether one of these admissions was already there when this
    /// was first asked. They are named as in the record of ended ones.
    fn predates_failed_replay(
        &self,
        replayed: Replayed<'_>,
        admissions: &[String],
        deadline: Instant,
    ) -> Result<bool, Failure>;
    /// What the pool's devices have done.
    fn activity(&self, pool: &str) -> Result<Activity, Failure>;
    /// Makes the pool assign only namespace IDs above `used`, and above those that this agent has assigned. Returns the lowest such ID.
    fn skip_namespace_ids(&self, pool: &str, guid: u64, used: u32) -> Result<u32, Failure>;
    /// Shuts down the filesystem that this host has mounted from a zvol, if there is one. This call does not wait.
    fn end_local_mount(&self, dataset: &str);
    /// Whether the driver of the node with this label fails to answer at once.
    fn misses_node(&self, node: &str) -> bool;
    /// Waits for the entries that `record_ended` was given for this dataset.
    fn await_ended(&self, dataset: &str, deadline: Instant) -> FenceRecord;
}
