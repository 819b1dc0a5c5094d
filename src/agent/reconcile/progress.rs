//! Notices that a pool has come back without writes that it had confirmed (rule 14).
//!
//! A counter in the pool rises after any other write. Only when a value is on disk is it copied to the StorageNode. So neither a power cut,
//! nor a stay on another host, nor a restore of the store can leave the pool with a lower value than the store. ZFS' own transaction groups
//! would not do: a rewind to a checkpoint goes on counting them. The counter misses a rewind by seconds, so the host is asked too.

use std::collections::HashMap;
use std::mem;
use std::ops::BitOr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use zvolt_kernel::zfs::Counts;

use super::{DEADLINE, Reconciler};
use crate::agent::host::Host;
use crate::agent::host::continuity::{FenceRecord, LogDevices};
use crate::agent::host::dataset::pool_of;
use crate::agent::host::failure::Failure;
use crate::agent::host::locks::PoolLocks;
use crate::model::storage_node::{PoolProgress, PoolStatus, StorageNode};
use crate::model::volume::{Volume, reason};
use crate::ops::{Locked as _, clock, threads};
use crate::store::{self, Objects as _, Store};

/// The counter rises no more often than this, unless that was requested.
const RISE_PAUSE: Duration = Duration::from_secs(60);
/// The counter jumps by this much when an agent begins to serve the pool. A smaller lead over the store is only a report that is missing.
pub(crate) const JUMP: u64 = 10_000;

/// What this agent knows of the progress of its pools.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    /// By GUID.
    pools: Mutex<HashMap<u64, Known>>,
    /// A pool is locked while it is compared with the store.
    locks: PoolLocks,
    /// A pool is locked here while its counter is written, so that the counts reach the disk in their order.
    writes: PoolLocks,
}

#[derive(Debug, Default)]
struct Known {
    /// The pool's name at its last check.
    name: String,
    /// Whether the pool was compared with the store since it was imported.
    is_checked: bool,
    /// How often a check was requested.
    requests: u64,
    /// The rollbacks before this count were answered.
    answered: Option<u64>,
    /// The next count is above this one. Neither the pool nor the store is known to have had a higher one.
    highest: u64,
    /// The last count that this agent has brought to disk.
    written: u64,
    /// When the last rise began; `None` if a rise is requested.
    last_rise: Option<Instant>,
    /// How many bytes the pool had written when that rise ended. They include its own, so an idle pool stays idle.
    counted_bytes: u64,
    is_rising: bool,
    /// Whether the last report has found the pool in use, so that the next one has to come soon.
    needs_report: bool,
    /// Namespace IDs below this one may have been assigned twice.
    lowest_namespace_id: u32,
}

impl Known {
    /// Returns whether it is time to write the next count.
    fn begin_rise(&mut self, written_bytes: u64, now: Instant) -> bool {
        let is_pausing = self.last_rise.is_some_and(|at| now < at + RISE_PAUSE);
        let is_due = self.last_rise.is_none() || written_bytes != self.counted_bytes;
        self.needs_report = is_due || is_pausing || self.is_rising;
        if !is_due || is_pausing || self.is_rising || !self.is_checked {
            return false;
        }
        self.is_rising = true;
        self.last_rise = Some(now);
        self.counted_bytes = written_bytes;
        true
    }
}

impl Progress {
    fn with<T>(&self, guid: u64, act: impl FnOnce(&mut Known) -> T) -> T {
        act(self.pools.locked().entry(guid).or_default())
    }

    /// Has each pool compared with the store before its next use, because it may have been away.
    pub(crate) fn request_check(&self) {
        for known in self.pools.locked().values_mut() {
            known.is_checked = false;
            known.requests += 1;
            known.last_rise = None;
        }
    }

    /// Lets the counter of this pool, or of all pools, rise with the next report.
    pub(crate) fn request_rise(&self, only: Option<&str>) {
        for known in self.pools.locked().values_mut() {
            if only.is_none_or(|pool| pool == known.name) {
                known.last_rise = None;
            }
        }
    }

    /// Whether the last report has found a pool whose counter may soon have to rise. It says that only once.
    pub(crate) fn take_report_request(&self) -> bool {
        let mut pools = self.pools.locked();
        let requests = pools
            .values_mut()
            .map(|known| mem::take(&mut known.needs_report));
        requests.fold(false, BitOr::bitor)
    }

    /// Notes that the events up to the write of this count were handled. After a gap in them, only a check can say that.
    pub(crate) fn note_heard(&self, pool: &str, count: u64) {
        for known in self.pools.locked().values_mut() {
            if known.name == pool && known.is_checked {
                known.answered = Some(count).max(known.answered);
            }
        }
    }

    /// The lowest namespace ID that a new admission in this pool may have.
    pub(crate) fn lowest_namespace_id(&self, guid: u64) -> u32 {
        self.with(guid, |known| known.lowest_namespace_id)
    }
}

/// The entries to store: the present ones, and those of pools that are away. No count falls.
pub(crate) fn merge(stored: &[PoolProgress], mut present: Vec<PoolProgress>) -> Vec<PoolProgress> {
    for old in stored {
        match present.iter_mut().find(|new| new.guid == old.guid) {
            Some(new) => new.count = new.count.max(old.count),
            None => present.push(old.clone()),
        }
    }
    present.retain(|entry| entry.count > 0);
    present.truncate(PoolProgress::MOST);
    present
}

impl<S: Store, H: Host> Reconciler<S, H> {
    /// Declares the mounts of a pool stale if it has lost writes. This must succeed before anything in the pool is exported. It reads the
    /// pool and the store only once after each import.
    pub(crate) fn check_progress(&self, pool: &str, guid: u64) -> Result<(), Failure> {
        let is_checked = || self.progress.with(guid, |known| known.is_checked);
        if is_checked() {
            return Ok(());
        }
        let lock = self.progress.locks.lock(pool, clock::now() + DEADLINE);
        let _lock = lock.map_err(|_| {
            Failure::kernel(format!(
                "pool {pool} or the store does not answer: it is tried again"
            ))
        })?;
        if is_checked() {
            return Ok(());
        }
        let (requests, answered) = self
            .progress
            .with(guid, |known| (known.requests, known.answered));
        // The store comes first, because the counter may rise in between.
        let stored = self.stored_progress(guid)?;
        let found = self.host.read_progress(pool)?;
        let jumped = stored.count.max(found.unwrap_or_default());
        let jumped = jumped.saturating_add(JUMP);
        // Without a counter, an older release may have admitted nodes since.
        let counts = found.map(|present| Counts {
            present,
            answered: answered.unwrap_or(u64::MAX),
        });
        let rewinds = counts.map(|counts| self.host.rewinds(pool, guid, counts));
        let rewinds = rewinds.transpose()?.unwrap_or_default();
        let (mut written, mut has_declared) = (None, true);
        if let Some(cause) = self.find_loss(pool, found, &stored, rewinds.of_pool)? {
            tracing::warn!("{cause}: the mounts of its volumes are ended");
            self.declare_pool_stale(pool, guid, &cause)?;
            // This removes the evidence, so it comes last.
            written = Some(self.write_next_count(pool, guid, jumped)?);
        } else if self.declare_rolled_back(pool, guid, &rewinds.of_datasets)? {
            written = self.try_next_count(pool, guid, jumped);
        } else {
            has_declared = false;
        }
        let is_checked = self.progress.with(guid, |known| {
            pool.clone_into(&mut known.name);
            known.highest = known.highest.max(jumped);
            known.is_checked = known.requests == requests;
            known.answered = written.filter(|_| known.is_checked).or(found);
            known.is_checked
        });
        // The next check finds these rollbacks again, and would end the mount of a node that is admitted now.
        if !is_checked && has_declared && !rewinds.of_datasets.is_empty() {
            return Err(Failure::kernel(format!(
                "pool {pool} has changed while it was checked: it is tried again"
            )));
        }
        Ok(())
    }

    /// Requests a check if this host has reported a count that this agent has never reached, and returns whether it has. That happens when
    /// a virtual machine is reverted together with its memory: no pool is imported then, and no agent starts.
    pub(crate) fn request_check_if_behind(&self, change: &store::Change<StorageNode>) -> bool {
        let store::Change::Stored(host) = change else {
            return false;
        };
        let is_ahead = |entry: &PoolProgress| {
            let pools = self.progress.pools.locked();
            let known = entry.guid.parse().ok().and_then(|guid| pools.get(&guid));
            known.is_some_and(|known| known.is_checked && entry.count > known.highest)
        };
        let is_behind = host.metadata.name == self.storage_node_name()
            && host.status.progress.iter().any(is_ahead);
        if is_behind {
            self.progress.request_check();
        }
        is_behind
    }

    /// Writes a count that is above all earlier ones, and at least `lowest`. Returns it when it is on disk.
    fn write_next_count(&self, pool: &str, guid: u64, lowest: u64) -> Result<u64, Failure> {
        let lock = self.progress.writes.lock(pool, clock::now() + DEADLINE);
        let _lock = lock.map_err(|_| does_not_finish(pool))?;
        let count = self.progress.with(guid, |known| {
            known.highest = lowest.max(known.highest.saturating_add(1));
            known.highest
        });
        self.host.write_progress(pool, count).map(|()| count)
    }

    /// The same where a failure does no harm.
    fn try_next_count(&self, pool: &str, guid: u64, lowest: u64) -> Option<u64> {
        let written = self.write_next_count(pool, guid, lowest);
        written.inspect_err(|error| tracing::debug!(%error, pool, "the progress of the pool is written with the next report")).ok()
    }

    /// Other hosts' entries do not count. A host that has lost a pool without noticing would take them for a rewind.
    fn stored_progress(&self, guid: u64) -> Result<PoolProgress, Failure> {
        let name = self.storage_node_name();
        let host = match self.runtime.block_on(self.store.storage_nodes().get(&name)) {
            Err(store::Error::Unreadable { .. }) => None,
            found => found.map_err(Failure::kernel)?,
        };
        let mut entries = host.into_iter().flat_map(|host| host.status.progress);
        Ok(entries
            .find(|entry| entry.guid == guid.to_string())
            .unwrap_or_default())
    }

    /// How the pool has lost writes; `None` if nothing shows that it has. A missing counter shows nothing, because its dataset can be
    /// destroyed while volumes elsewhere in the pool are in use.
    fn find_loss(
        &self,
        pool: &str,
        found: Option<u64>,
        stored: &PoolProgress,
        was_rewound: bool,
    ) -> Result<Option<String>, Failure> {
        if was_rewound || found.is_some_and(|count| count < stored.count) {
            return Ok(Some(format!("pool {pool} has gone back to an older state")));
        }
        // A log device that fails under a running host loses nothing. A jump of the count means that the pool was served since.
        let has_rebooted = stored
            .log_worked_in
            .as_ref()
            .is_some_and(|boot| *boot != self.site.boot_id);
        let is_dropped = has_rebooted
            && found.is_some_and(|count| count - stored.count < JUMP)
            && self.host.activity(pool)?.logs == LogDevices::Missing;
        Ok(is_dropped.then(|| format!("pool {pool} was imported without its log device")))
    }

    fn declare_pool_stale(&self, pool: &str, guid: u64, cause: &str) -> Result<(), Failure> {
        let listed = self.runtime.block_on(self.store.volumes().list());
        let listed = listed.map_err(Failure::kernel)?;
        let mut volumes = listed.objects;
        let mut incoming = Vec::from_iter(
            volumes
                .iter()
                .filter_map(|v| v.as_incoming_to(&self.site.node, pool)),
        );
        for volume in &volumes {
            if self.has_come_without_guid(volume, pool, guid)? {
                incoming.push(volume.clone());
            }
        }
        volumes.retain(|volume| volume.is_in_pool(&self.site.node, (pool, guid)));
        // The counter of namespace IDs has gone back too, and an old mount would write to whatever gets its ID.
        let namespaces = volumes.iter().chain(&incoming).flat_map(Volume::namespaces);
        let used = namespaces
            .filter(|a| a.guest.is_none())
            .map(|a| a.nsid)
            .max();
        // Otherwise each retry would use up more IDs.
        if listed.unreadable.is_empty() {
            let lowest = self
                .host
                .skip_namespace_ids(pool, guid, used.unwrap_or_default())?;
            self.progress
                .with(guid, |known| known.lowest_namespace_id = lowest);
        }
        for volume in volumes {
            self.declare_stale_mounts(volume, cause)?;
        }
        // Nodes may already have written to a volume that is moving here, but only its old host may write its status.
        for volume in incoming {
            self.declare_in_dataset(&volume, cause)?;
        }
        // Even a volume of another pool may be moving here.
        check_readable(pool, listed.unreadable.first())
    }

    /// Declares stale mounts in the dataset of a volume whose status this host may not write.
    pub(super) fn declare_in_dataset(&self, volume: &Volume, cause: &str) -> Result<(), Failure> {
        self.record_stale_mounts(volume, &volume.admissions(), cause);
        let deadline = clock::now() + DEADLINE;
        match self.host.await_ended(&volume.dataset(), deadline) {
            FenceRecord::Written => Ok(()),
            _ => Err(does_not_finish(pool_of(&volume.dataset()))),
        }
    }

    /// The progress of the pools that this host serves. Counters that are due rise in the background, for a later report.
    pub(crate) fn observe_progress(self: &Arc<Self>, pools: &[PoolStatus]) -> Vec<PoolProgress> {
        let is_served = |pool: &&PoolStatus| {
            pool.is_usable() && pool.tenure > 0 && !self.pool_gates.is_closed(&pool.name)
        };
        let observe = |pool: &PoolStatus| {
            let observed = self.progress_of(&pool.name, pool.guid.parse().ok()?);
            observed.inspect_err(|error| tracing::warn!(%error, pool = pool.name, "the progress of the pool is not reported")).ok()
        };
        pools.iter().filter(is_served).filter_map(observe).collect()
    }

    fn progress_of(self: &Arc<Self>, pool: &str, guid: u64) -> Result<PoolProgress, Failure> {
        self.check_progress(pool, guid)?;
        let activity = self.host.activity(pool)?;
        let count = self.progress.with(guid, |known| known.written);
        let begin = |known: &mut Known| {
            let is_requested = known.last_rise.is_none();
            known
                .begin_rise(activity.written, clock::now())
                .then_some(is_requested)
        };
        if let Some(is_requested) = self.progress.with(guid, begin) {
            let this = self.clone();
            let pool = pool.to_owned();
            let rise = move || this.rise(&pool, guid, is_requested);
            if let Err(error) = threads::spawn("pool-progress", rise) {
                self.progress.with(guid, |known| known.is_rising = false);
                return Err(Failure::kernel(error));
            }
        }
        Ok(PoolProgress {
            guid: guid.to_string(),
            count,
            log_worked_in: (activity.logs == LogDevices::Working)
                .then(|| self.site.boot_id.clone()),
        })
    }

    /// Writes the next count, unless the pool may have been away meanwhile.
    pub(crate) fn rise(&self, pool: &str, guid: u64, is_requested: bool) {
        // If the disks have just begun to hang, the volumes' writes run into that first, and ours is not sent.
        let may_write = is_requested || {
            self.host.await_next_group(pool);
            self.progress.with(guid, |known| known.is_checked)
        };
        let entered = may_write.then(|| self.pool_gates.enter(pool)).flatten();
        let written = entered
            .as_ref()
            .and_then(|_| self.try_next_count(pool, guid, 0));
        self.progress.with(guid, |known| match written {
            Some(count) => known.written = count,
            None => known.last_rise = None,
        });
        let activity = written.and_then(|_| self.host.activity(pool).ok());
        self.progress.with(guid, |known| {
            known.is_rising = false;
            known.counted_bytes = activity.map_or(known.counted_bytes, |now| now.written);
        });
        if written.is_some()
            && let Err(error) = self.host.skip_history(pool, guid)
        {
            tracing::warn!(%error, pool, "the history of the pool, which shows rewinds, was not followed to its end: it is tried again");
        }
    }
}

/// Fails if there is an unreadable volume that may have lost writes in `pool`. The evidence then stays until its mounts can be ended.
pub(super) fn check_readable(pool: &str, unreadable: Option<&String>) -> Result<(), Failure> {
    let Some(name) = unreadable else {
        return Ok(());
    };
    Err(Failure::transient(
        reason::BUSY,
        format!(
            "pool {pool} has lost writes, and volume {name} may have stale mounts but cannot be read: run the version of zvolt that \
             wrote it, or correct the object"
        ),
    ))
}

fn does_not_finish(pool: &str) -> Failure {
    Failure::kernel(format!(
        "pool {pool} is full or does not finish its writes: see zpool status {pool}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_14_the_counter_rises_after_any_write_and_rests_in_an_idle_pool() {
        let (progress, start) = (Progress::default(), Instant::now());
        let begin = |bytes, pauses| {
            let now = start + pauses * RISE_PAUSE;
            let has_begun = progress.with(1, |known| known.begin_rise(bytes, now));
            (has_begun, progress.take_report_request())
        };
        progress.with(1, |known| known.is_checked = true);
        assert_eq!(begin(0, 0), (true, true), "the rise may fail");
        assert_eq!(begin(512, 1), (false, true), "the pool hangs");
        progress.with(1, |known| known.is_rising = false);
        assert_eq!(begin(0, 0), (false, true), "more writes may follow");
        assert_eq!(begin(0, 100), (false, false));
        assert_eq!(begin(512, 0), (false, true));
        assert!(!progress.take_report_request());
        assert_eq!(begin(512, 1), (true, true));
    }

    #[test]
    fn a_stored_count_outlives_a_new_agent_and_the_absence_of_its_pool() {
        let entry = |guid: &str, count| PoolProgress {
            guid: guid.into(),
            count,
            log_worked_in: None,
        };
        let stored = [entry("1", 5), entry("2", 7)];
        assert_eq!(merge(&stored, vec![entry("1", 0)]), stored);
    }
}
