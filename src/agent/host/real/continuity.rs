//! Implements `Continuity` on the real kernel. The counter of a pool's progress is a user property of `<pool>/csi`.

use std::fmt::Display;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use zvolt_kernel::zfs::{self, Counts, DebugLog, HistorySearch, Rewinds, Vdev};

use super::KernelHost;
use super::nfs::{RUN, check_clients};
use super::zfs::ended_admissions::WRITE_LIMIT;
use super::zfs::local_use;
use super::zfs_errors::zfs_failure;
use crate::agent::host::continuity::{Activity, Continuity, FenceRecord, LogDevices, Replayed};
use crate::agent::host::failure::Failure;
use crate::agent::host::machine::HostEvent;
use crate::agent::host::nfs::NfsAct;
use crate::agent::host::properties::property_name;
use crate::model::names;
use crate::ops::{Locked as _, threads};

/// The user property with the counter, without its prefix.
pub(super) const PROGRESS: &str = "progress";
/// The user property that says from where on the pool's history is searched for rewinds, as `GUID:OFFSET`.
pub(super) const HISTORY: &str = "history";
/// That offset is written when the history has grown by so many bytes.
const HISTORY_STEP: u64 = 256 << 10;
/// How long ZFS may take to describe a pool's devices.
const ACTIVITY_LIMIT: Duration = Duration::from_secs(5);
/// How long a write of the counter waits for the transaction group before it, and how often it looks.
const GROUP_LIMIT: Duration = Duration::from_secs(20);
const GROUP_PAUSE: Duration = Duration::from_millis(250);

impl Continuity for KernelHost {
    fn read_progress(&self, pool: &str) -> Result<Option<u64>, Failure> {
        let text = self.property_of_container(pool, PROGRESS)?;
        Ok(text.and_then(|text| text.parse().ok()))
    }

    fn write_progress(&self, pool: &str, count: u64) -> Result<(), Failure> {
        self.set_on_container(pool, PROGRESS, &count.to_string())?;
        self.host_events.send(HostEvent::Progress);
        Ok(())
    }

    fn await_next_group(&self, pool: &str) {
        await_change(|| zfs::newest_group(Path::new("/proc"), pool));
    }

    fn rewinds(&self, pool: &str, guid: u64, counts: Counts) -> Result<Rewinds, Failure> {
        let (container, property) = (names::container(pool), property_name(PROGRESS));
        let log = DebugLog::since_set(Path::new("/proc"), &container, &property, counts);
        let mut history = HistorySearch::since_set(&container, &property);
        if !log.is_complete
            && let Some(offset) = self.history_offset(pool, guid)?
        {
            match self
                .zfs
                .read_history(pool, offset, |record| history.read(&record))
            {
                Ok(_) => {}
                Err(error @ (zfs::Error::Stuck { .. } | zfs::Error::Suspended { .. })) => {
                    return Err(zfs_failure(error));
                }
                // A damaged history must not keep the volumes from their nodes. What was read of it may have been answered since.
                Err(error) => {
                    tracing::warn!(%error, pool, "the history of the pool cannot be read, so a rewind can go unnoticed");
                    return Ok(log.rewinds);
                }
            }
        }
        Ok(history.with(log))
    }

    fn skip_history(&self, pool: &str, guid: u64) -> Result<(), Failure> {
        let stored = self.history_offset(pool, guid)?;
        let end = self
            .zfs
            .read_history(pool, stored.unwrap_or_default(), drop);
        let end = end.map_err(zfs_failure)?;
        if stored.is_some_and(|offset| end < offset.saturating_add(HISTORY_STEP)) {
            return Ok(());
        }
        self.set_on_container(pool, HISTORY, &format!("{guid}:{end}"))
    }

    fn predates_failed_replay(
        &self,
        replayed: Replayed<'_>,
        admissions: &[String],
        deadline: Instant,
    ) -> Result<bool, Failure> {
        let dataset = match replayed {
            Replayed::Zvol(dataset) => self.zvols.appear(dataset, deadline).map(|_| dataset)?,
            Replayed::Share(volume) => {
                // If the export failed for this reason, nothing would remove the mount.
                check_clients(&self.access, &NfsAct::Export(volume.clone()))?;
                self.nfs.mount(volume)?;
                &volume.dataset
            }
        };
        let mut replays = self.failed_replays.locked();
        Ok(replays.affects(Path::new(RUN), dataset, admissions)?)
    }

    fn activity(&self, pool: &str) -> Result<Activity, Failure> {
        let zfs = self.zfs.with_deadline(Instant::now() + ACTIVITY_LIMIT);
        let found = zfs.pool(pool).map_err(Failure::kernel)?;
        Ok(Activity {
            written: found.written,
            logs: log_devices(&found.vdevs),
        })
    }

    fn skip_namespace_ids(&self, pool: &str, guid: u64, used: u32) -> Result<u32, Failure> {
        self.namespace_ids.skip_past(pool, guid, used)
    }

    fn end_local_mount(&self, dataset: &str) {
        let warn = |dataset: &str, error: &dyn Display| {
            tracing::warn!(%error, dataset, "its filesystem on this host could not be shut down: stop its pods");
        };
        let (zvols, name) = (self.zvols.clone(), dataset.to_owned());
        let end = move || local_use::shut_down(&zvols, &name).unwrap_or_else(|e| warn(&name, &e));
        threads::spawn("end-mount", end).unwrap_or_else(|error| warn(dataset, &error));
    }

    fn misses_node(&self, node: &str) -> bool {
        self.access.misses_driver(node)
    }

    fn await_ended(&self, dataset: &str, deadline: Instant) -> FenceRecord {
        self.ended_admissions.wait_for(dataset, deadline)
    }
}

impl KernelHost {
    /// An offset that came from another pool, as with `zfs send --props`, does not count.
    fn history_offset(&self, pool: &str, guid: u64) -> Result<Option<u64>, Failure> {
        let text = self.property_of_container(pool, HISTORY)?;
        Ok(text.and_then(|text| text.strip_prefix(&format!("{guid}:"))?.parse().ok()))
    }

    fn property_of_container(&self, pool: &str, key: &str) -> Result<Option<String>, Failure> {
        match self.zfs.properties(&names::container(pool)) {
            Ok(mut found) => Ok(found.remove(&property_name(key))),
            Err(zfs::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(Failure::kernel(error)),
        }
    }

    fn set_on_container(&self, pool: &str, key: &str, value: &str) -> Result<(), Failure> {
        await_unwritten_group(pool)?;
        let zfs = self.zfs.with_deadline(Instant::now() + WRITE_LIMIT);
        zfs.set_property(&names::container(pool), &property_name(key), value)
            .map_err(zfs_failure)
    }
}

/// Fails if the pool does not finish the transaction group that it is writing. No signal ends a write to a hung pool, so this process
/// could not be restarted, and the host's other pools would be left without an agent.
fn await_unwritten_group(pool: &str) -> Result<(), Failure> {
    if await_change(|| zfs::unwritten_group(Path::new("/proc"), pool)) {
        return Ok(());
    }
    Err(Failure::kernel(format!(
        "pool {pool} does not finish its writes: see zpool status {pool}"
    )))
}

/// Waits until `group` returns another transaction group, or none. Returns false if the time is up first.
#[expect(
    clippy::disallowed_methods,
    reason = "no event says that a transaction group has advanced"
)]
fn await_change(group: impl Fn() -> Option<u64>) -> bool {
    let deadline = Instant::now() + GROUP_LIMIT;
    let first = group();
    while first.is_some() && group() == first {
        if Instant::now() >= deadline {
            return false;
        }
        thread::sleep(GROUP_PAUSE);
    }
    true
}

fn log_devices(vdevs: &[Vdev]) -> LogDevices {
    let logs = vdevs.iter().filter(|vdev| vdev.is_log);
    let states: Vec<&str> = logs.map(|log| log.state.as_str()).collect();
    if states.contains(&"UNAVAIL") {
        LogDevices::Missing
    } else if !states.is_empty()
        && states
            .iter()
            .all(|state| ["ONLINE", "DEGRADED"].contains(state))
    {
        LogDevices::Working
    } else {
        LogDevices::Unused
    }
}
