//! Pools: identity, health, space and devices.

use std::ffi::CStr;
use std::path::Path;
use std::time::{Duration, Instant};

use nix::errno::Errno;

use super::dataset::{check_size, if_found};
use super::ffi::Libraries;
use super::ffi::handle::Handle;
use super::ffi::nvlist::{NvList, NvRef, Value};
use super::ffi::pool::PoolHandle;
use super::worker::{Lane, PendingCall};
use super::{Error, PROC, Zfs, error, name};
use crate::attr;
use crate::error::SysError;

/// A pool.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Pool {
    /// Name.
    pub name: String,
    /// GUID.
    pub guid: u64,
    /// `ONLINE`, `DEGRADED`, `SUSPENDED`, `FAULTED`, …
    pub health: String,
    /// Size of all top-level vdevs in bytes, with parity; 0 when unknown. Datasets cannot use all
    /// of this: see the `available` property of a dataset.
    pub size: u64,
    /// The part of `size` that is in use, in bytes.
    pub allocated: u64,
    /// The part of `size` that is free, in bytes.
    pub free: u64,
    /// Whether the pool has permanent data errors, which `zpool status -v` lists.
    pub has_errors: bool,
    /// Whether it was imported read-only.
    pub is_read_only: bool,
    /// Whether it can be rewound to a checkpoint (`zpool checkpoint`).
    pub has_checkpoint: bool,
    /// The bytes that were written to its devices since it was imported.
    pub written: u64,
    /// The top-level vdevs.
    pub vdevs: Vec<Vdev>,
}

/// The identity and health of a pool. This is enough to check that it is the expected pool, and that calls on it can succeed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PoolState {
    /// Name.
    pub name: String,
    /// GUID.
    pub guid: u64,
    /// `ONLINE`, `DEGRADED`, `SUSPENDED`, `FAULTED`, …
    pub health: String,
}

/// A device of a pool, or a group of them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Vdev {
    /// The path of a device, or the name that `zpool status` gives a group, such as `mirror-0` or
    /// `raidz1-0`.
    pub name: String,
    /// `ONLINE`, `DEGRADED`, `OFFLINE`, `FAULTED`, `UNAVAIL`, `REMOVED`; empty when unknown.
    pub state: String,
    /// Whether it is a separate device for the intent log.
    pub is_log: bool,
    /// The members of a group.
    pub children: Vec<Vdev>,
}

/// The health of a pool that has suspended all I/O.
pub const SUSPENDED: &str = "SUSPENDED";

/// The state that the kernel reports while a pool is being imported or exported
/// (`spa_state_to_name`).
const TRANSITIONING: &str = "TRANSITIONING";

/// How long [`Zfs::pools`] waits for the details of all pools. The kernel has them in memory.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);

impl Zfs {
    /// An imported pool; [`Error::NotFound`] when no pool of this name is imported. For a [`SUSPENDED`] one, only name, GUID and health are
    /// set, except on ZFS 2.1: its kstats lack the GUID, so we call libzfs, which may time out.
    pub fn pool(&self, name: &str) -> Result<Pool, Error> {
        self.submit_pool(name)?.wait(self.deadline())
    }

    /// The identity and health of an imported pool; `None` when no pool of this name is imported. Takes no ZFS lock in most cases, so it
    /// answers even when the pool hangs.
    pub fn pool_state(&self, name: &str) -> Result<Option<PoolState>, Error> {
        let pool = name::dataset(name)?;
        match kstat_state(Path::new(PROC), name)? {
            KstatState::NotImported => Ok(None),
            KstatState::Complete(state) => Ok(Some(state)),
            KstatState::Incomplete => {
                let pending = self.submit("zpool_open_canfail", name, move |handle| {
                    let pool_handle = if_found(open_pool(handle, &pool))?;
                    pool_handle.as_ref().map(state).transpose()
                })?;
                pending.wait(self.deadline())
            }
        }
    }

    /// All imported pools, sorted by name. For a pool that is suspended, or does not answer within a few seconds, only name, GUID and
    /// health are set. Such a pool does not delay the others. A pool that does not answer is left out if its GUID cannot be read from the
    /// kstats: on ZFS 2.1, and during an import or export.
    pub fn pools(&self) -> Result<Vec<Pool>, Error> {
        let deadline = self.deadline().min(Instant::now() + LIST_TIMEOUT);
        let replies: Vec<_> = imported_pools(Path::new(PROC))?
            .into_iter()
            .map(|name| (self.submit_pool(&name), name))
            .collect();
        let mut pools = Vec::new();
        for (reply, name) in replies {
            match reply.and_then(|reply| reply.wait(deadline)) {
                Ok(pool) => pools.push(pool),
                // It was exported in the meantime.
                Err(Error::NotFound { .. }) => {}
                Err(Error::Stuck { .. }) => {
                    if let KstatState::Complete(state) = kstat_state(Path::new(PROC), &name)? {
                        pools.push(state.into());
                    }
                }
                Err(error) => return Err(error),
            }
        }
        Ok(pools)
    }

    /// Starts to read all details of a pool.
    fn submit_pool(&self, name: &str) -> Result<PoolReply, Error> {
        let pool = name::dataset(name)?;
        if let KstatState::Complete(state) = kstat_state(Path::new(PROC), name)?
            && state.health == SUSPENDED
        {
            return Ok(PoolReply::Known(state.into()));
        }
        let pending = self.submit("zpool_open_canfail", name, move |handle| {
            read_pool(&mut open_pool(handle, &pool)?, handle.libraries())
        });
        pending.map(PoolReply::Pending)
    }

    /// Queues `job` in `Lane::Pool`, so that it does not wait behind calls on datasets.
    pub(super) fn submit<T: Send + 'static>(
        &self,
        call: &'static str,
        pool: &str,
        job: impl FnOnce(&Handle) -> Result<T, Error> + Send + 'static,
    ) -> Result<PendingCall<T, Handle>, Error> {
        let worker = self.workers.of(pool, Lane::Pool);
        worker.submit(format!("{call} {pool}"), |handle| job(handle.get()?))
    }

    /// The space that a fully written zvol takes from `available` in this pool, in bytes. It
    /// includes metadata, and the parity and padding of raidz (`zvol_volsize_to_reservation`). A
    /// thick zvol gets this as `refreservation`. Assumes `copies=1`.
    pub fn reservation_for(
        &self,
        pool: &str,
        volsize: u64,
        volblocksize: u64,
    ) -> Result<u64, Error> {
        check_size(pool, volsize, volblocksize)?;
        if volsize > VOLSIZE_MAX {
            let (size, why) = (volsize.to_string(), "is more than 1 EiB");
            return Err(Error::bad_property(pool, "volsize", &size, why));
        }
        let name = name::dataset(pool)?;
        refuse_suspended(Path::new(PROC), pool)?;
        let mut list = NvList::new(self.libraries, pool)?;
        list.add_u64(pool, c"volblocksize", volblocksize)?;
        let pending = self.submit("zvol_volsize_to_reservation", pool, move |handle| {
            Ok(open_pool(handle, &name)?.reservation(volsize, &mut list))
        })?;
        pending.wait(self.deadline())
    }
}

/// Opens an imported pool.
pub(super) fn open_pool<'h>(handle: &'h Handle, name: &CStr) -> Result<PoolHandle<'h>, Error> {
    let failed = |e| error::libzfs_failed("zpool_open_canfail", &name.to_string_lossy(), e);
    handle.open_pool(name).map_err(failed)
}

/// The details of a pool: either known already, or the result of a call that is still running.
enum PoolReply {
    Known(Pool),
    Pending(PendingCall<Pool, Handle>),
}

impl PoolReply {
    fn wait(self, deadline: Instant) -> Result<Pool, Error> {
        match self {
            Self::Known(answer) => Ok(answer),
            Self::Pending(call) => call.wait(deadline),
        }
    }
}

impl From<PoolState> for Pool {
    fn from(state: PoolState) -> Self {
        let PoolState { name, guid, health } = state;
        Self {
            name,
            guid,
            health,
            ..Self::default()
        }
    }
}

/// The largest size that we pass to libzfs, which does not check its multiplications for overflow.
const VOLSIZE_MAX: u64 = 1 << 60;

fn read_pool(pool_handle: &mut PoolHandle<'_>, libraries: &Libraries) -> Result<Pool, Error> {
    let [size, allocated, free, read_only] = [c"size", c"allocated", c"free", c"readonly"]
        .map(|name| pool_handle.number(name).unwrap_or(0));
    let state = state(pool_handle)?;
    let config = config(pool_handle)?;
    let root = config.list("vdev_tree");
    Ok(Pool {
        size,
        allocated,
        free,
        has_errors: config.number("error_count").is_some_and(|count| count > 0),
        is_read_only: read_only != 0,
        has_checkpoint: root.is_some_and(has_checkpoint),
        written: root.and_then(written_bytes).unwrap_or_default(),
        vdevs: root.map_or_else(Vec::new, |root| children(root, libraries)),
        ..state.into()
    })
}

fn written_bytes(root: NvRef<'_>) -> Option<u64> {
    // The index of `vs_bytes[ZIO_TYPE_WRITE]` in `vdev_stat_t`.
    const WRITTEN: usize = 16;
    match root.get("vdev_stats")? {
        Value::Numbers(stats) => stats.get(WRITTEN).copied(),
        _ => None,
    }
}

/// The first field of `pool_checkpoint_stat_t` is the state.
fn has_checkpoint(root: NvRef<'_>) -> bool {
    const CS_CHECKPOINT_EXISTS: u64 = 1;
    let stats = root.get("checkpoint_stats");
    matches!(stats, Some(Value::Numbers(stats)) if stats.first() == Some(&CS_CHECKPOINT_EXISTS))
}

/// Reads the state from the configuration that libzfs fetched when it opened the pool. Makes no call to the kernel.
fn state(pool_handle: &PoolHandle<'_>) -> Result<PoolState, Error> {
    let guid = config(pool_handle)?.number("pool_guid");
    Ok(PoolState {
        guid: guid.ok_or_else(|| unreadable(pool_handle, "the configuration has no GUID"))?,
        health: pool_handle.health().unwrap_or_default(),
        name: pool_handle.name(),
    })
}

fn config<'h>(pool_handle: &'h PoolHandle<'_>) -> Result<NvRef<'h>, Error> {
    Ok(pool_handle
        .config()
        .ok_or_else(|| unreadable(pool_handle, "the pool has no configuration"))?)
}

fn unreadable(pool_handle: &PoolHandle<'_>, what: &str) -> SysError {
    SysError::new("zpool_get_config", pool_handle.name(), Errno::EBADMSG).with_detail(what)
}

fn children(vdev: NvRef<'_>, libraries: &Libraries) -> Vec<Vdev> {
    let Some(Value::Lists(children)) = vdev.get("children") else {
        return Vec::new();
    };
    children
        .into_iter()
        .filter(|&child| !REMOVED_VDEV_TYPES.contains(&text(child, "type").as_str()))
        .map(|child| describe(child, libraries))
        .collect()
}

/// The types of the placeholders that removed top-level vdevs leave behind.
const REMOVED_VDEV_TYPES: [&str; 3] = ["hole", "indirect", "missing"];

pub(super) fn describe(vdev: NvRef<'_>, libraries: &Libraries) -> Vdev {
    // Indexes into `vdev_stat_t` (`sys/fs/zfs.h`), which only grows at its end.
    const STATE: usize = 1;
    const AUX: usize = 2;
    let stats = match vdev.get("vdev_stats") {
        Some(Value::Numbers(stats)) => stats,
        _ => Vec::new(),
    };
    let stat = |at: usize| stats.get(at).copied();
    Vdev {
        name: vdev_name(vdev),
        state: stat(STATE).map_or_else(String::new, |state| {
            libraries.vdev_state(state, stat(AUX).unwrap_or_default())
        }),
        is_log: vdev.number("is_log").is_some_and(|is_log| is_log != 0),
        children: children(vdev, libraries),
    }
}

fn vdev_name(vdev: NvRef<'_>) -> String {
    if let Some(path) = vdev.text("path") {
        return path;
    }
    let kind = text(vdev, "type");
    let parity = vdev
        .number("nparity")
        .map_or_else(String::new, |parity| parity.to_string());
    match vdev.number("id") {
        Some(id) => format!("{kind}{parity}-{id}"),
        None => kind,
    }
}

/// The string `name` in a configuration nvlist, or an empty string.
pub(super) fn text(list: NvRef<'_>, name: &str) -> String {
    list.text(name).unwrap_or_default()
}

/// The state of a pool, from `<proc>/spl/kstat/zfs/<pool>/state`: `ONLINE`, `DEGRADED`,
/// `SUSPENDED`, …; empty when no such pool is imported. Works even when the library or the pool
/// hangs.
pub fn imported_state(proc: &Path, pool: &str) -> Result<String, SysError> {
    read_kstat(proc, pool, "state")
}

fn read_kstat(proc: &Path, pool: &str, name: &str) -> Result<String, SysError> {
    if pool.is_empty() || pool.starts_with('.') || pool.contains('/') {
        return Err(SysError::new("open", format!("{pool:?}"), Errno::EINVAL));
    }
    Ok(attr::read_if_present(&proc.join(KSTATS).join(pool).join(name))?.unwrap_or_default())
}

pub(super) const KSTATS: &str = "spl/kstat/zfs";

/// What `/proc/spl/kstat/zfs` says about a pool. Reading it takes no ZFS lock.
#[derive(Debug, PartialEq, Eq)]
enum KstatState {
    /// No such pool is imported.
    NotImported,
    /// A libzfs call is needed: the pool is being imported or exported, or this is ZFS 2.1, whose kstats lack the GUID.
    Incomplete,
    Complete(PoolState),
}

fn kstat_state(proc: &Path, pool: &str) -> Result<KstatState, SysError> {
    let health = read_kstat(proc, pool, "state")?;
    let guid = read_kstat(proc, pool, "guid")?.parse();
    Ok(match (health.as_str(), guid) {
        ("", _) => KstatState::NotImported,
        (TRANSITIONING, _) | (_, Err(_)) => KstatState::Incomplete,
        (_, Ok(guid)) => KstatState::Complete(PoolState {
            name: pool.to_owned(),
            guid,
            health,
        }),
    })
}

/// The names of the imported pools, sorted. Skips pools that `zpool import` is only examining: their names contain a `$`, so they fail the
/// name check.
fn imported_pools(proc: &Path) -> Result<Vec<String>, SysError> {
    pools_in_state(proc, |state| !state.is_empty())
}

fn pools_in_state(proc: &Path, is_wanted: fn(&str) -> bool) -> Result<Vec<String>, SysError> {
    let stats = proc.join(KSTATS);
    let failed = |e: std::io::Error| SysError::io("readdir", &stats, &e);
    let mut names = Vec::new();
    for entry in std::fs::read_dir(&stats).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        // Each pool has a directory; the files are about ZFS itself.
        if entry.file_type().is_ok_and(|kind| kind.is_dir())
            && let Some(name) = entry.file_name().to_str()
            && name::dataset(name).is_ok()
            && is_wanted(&imported_state(proc, name)?)
        {
            names.push(name.to_owned());
        }
    }
    names.sort_unstable();
    Ok(names)
}

/// The imported pools that have suspended all I/O, sorted by name; none when ZFS is not loaded. Takes no ZFS lock.
pub fn suspended_pools(proc: &Path) -> Result<Vec<String>, SysError> {
    match pools_in_state(proc, |state| state == SUSPENDED) {
        Err(error) if error.errno == Errno::ENOENT => Ok(Vec::new()),
        suspended => suspended,
    }
}

/// Returns [`Error::Suspended`] for a suspended pool, on which a call would block.
pub(super) fn refuse_suspended(proc: &Path, pool: &str) -> Result<(), Error> {
    match imported_state(proc, pool)? == SUSPENDED {
        true => Err(Error::Suspended {
            pool: pool.to_owned(),
        }),
        false => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A `/proc` with the given pools as `(name, state, guid)`. Next to their directories is `arcstats`, which belongs to no pool.
    fn proc(pools: &[(&str, &str, Option<&str>)]) -> tempfile::TempDir {
        let proc = tempfile::tempdir().unwrap();
        let stats = proc.path().join(KSTATS);
        std::fs::create_dir_all(&stats).unwrap();
        std::fs::write(stats.join("arcstats"), "").unwrap();
        for (name, state, guid) in pools {
            std::fs::create_dir(stats.join(name)).unwrap();
            std::fs::write(stats.join(name).join("state"), format!("{state}\n")).unwrap();
            if let Some(guid) = guid {
                std::fs::write(stats.join(name).join("guid"), format!("{guid}\n")).unwrap();
            }
        }
        proc
    }

    #[test]
    fn rule_10_pool_state_is_read_from_kstats_without_libzfs() {
        let proc = proc(&[
            ("tank", "ONLINE", Some("18446744073709551615")),
            ("sick", SUSPENDED, Some("7")),
            ("old", "ONLINE", None),
            ("comes", TRANSITIONING, Some("0")),
            ("$import", "ONLINE", Some("9")),
        ]);
        let proc = proc.path();
        assert_eq!(
            imported_pools(proc).unwrap(),
            ["comes", "old", "sick", "tank"]
        );
        let state = |pool| kstat_state(proc, pool).unwrap();
        assert_eq!(
            state("tank"),
            KstatState::Complete(PoolState {
                name: "tank".to_owned(),
                guid: u64::MAX,
                health: "ONLINE".to_owned(),
            })
        );
        assert_eq!(state("none"), KstatState::NotImported);
        assert_eq!(state("old"), KstatState::Incomplete);
        assert_eq!(state("comes"), KstatState::Incomplete);
        assert!(kstat_state(proc, "../tank").is_err());
        assert_eq!(suspended_pools(proc).unwrap(), ["sick"]);
        refuse_suspended(proc, "tank").unwrap();
        let error = refuse_suspended(proc, "sick").unwrap_err();
        assert!(error.to_string().contains("zpool clear sick"), "{error}");
    }

    #[test]
    fn without_zfs_no_pool_is_suspended_and_pools_cannot_be_listed() {
        let proc = tempfile::tempdir().unwrap();
        assert!(imported_pools(proc.path()).is_err());
        assert!(suspended_pools(proc.path()).unwrap().is_empty());
    }
}
