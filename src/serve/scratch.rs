//! Finds and removes the scratch zvols of `zvolt bench --io --pool`, and their exports. The command does that when it ends, and the agent
//! after a run that was killed.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use tokio::task::spawn_blocking;
use tokio::time::sleep_until;
use zvolt_bench::rounds::NVMET;
use zvolt_kernel::nvme;
use zvolt_kernel::nvmet::Target;
use zvolt_kernel::zfs::{self, Zfs};

use crate::ops::clock;

const SYS: &str = "/sys";
/// How often the agent looks for leftovers.
const SWEEP_PERIOD: Duration = Duration::from_secs(300);
/// The user property without which no zvol is destroyed (rule 15).
pub const MARK: &str = "zvolt-bench:scratch";
/// How the NQNs of the subsystems and hosts begin.
pub const NQN_PREFIX: &str = "nqn.2014-08.org.nvmexpress:zvolt-bench-io:";
/// The address of the ports: a loopback address that nobody else is likely to use.
pub const ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 122, 118, 1);
/// How long a device may take to appear, and udev to close one.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// The names of the scratch zvols in a pool or dataset: the raw one, and the one with a filesystem.
pub fn zvols_in(pool: &str) -> [String; 2] {
    ["raw", "ext4"].map(|kind| format!("{pool}/zvolt-bench-{kind}"))
}

/// Opens what a run keeps locked. This folder is the same one in every container, and locking it leaves no file behind.
pub fn open_lock() -> std::io::Result<File> {
    File::open(Path::new(NVMET).join("ports"))
}

/// Whether a benchmark is using scratch zvols on this machine.
pub fn is_running() -> bool {
    open_lock().is_ok_and(|lock| lock.try_lock_shared().is_err())
}

/// Removes whatever exists of a run. The caller holds the lock. Returns the zvols that it has destroyed.
pub fn remove(zfs: &Zfs, parent: &str) -> Result<Vec<String>> {
    let target = Target::at(NVMET);
    for controller in nvme::controllers(Path::new(SYS))? {
        if controller.host_nqn.starts_with(NQN_PREFIX) {
            nvme::delete_observed(Path::new(SYS), &controller)?;
        }
    }
    for nqn in target.subsystems()? {
        if nqn.starts_with(NQN_PREFIX) {
            target.remove_subsystem(&nqn)?;
        }
    }
    for (id, portal) in target.tcp_ports()? {
        if portal.ip() == ADDRESS {
            target.remove_port(id)?;
        }
    }
    let mut destroyed = Vec::new();
    for dataset in &zvols_in(parent) {
        if !zfs.exists(dataset)? {
            continue;
        }
        ensure!(
            zfs.properties(dataset)?.contains_key(MARK),
            "{dataset} exists, and is not marked as a scratch zvol: rename or destroy it, or give another --pool"
        );
        ensure!(
            zfs.snapshots(dataset)?.is_empty(),
            "another program has taken snapshots of {dataset}: remove it with zfs destroy -r"
        );
        // udev opens a device for a moment after a writer has closed it.
        repeat_while(
            TIMEOUT,
            || zfs.destroy(dataset),
            |outcome| matches!(outcome, Err(zfs::Error::Busy { .. })),
        )?;
        destroyed.push(dataset.clone());
    }
    Ok(destroyed)
}

/// Repeats an attempt while its outcome `is_early`, for at most `limit`. Returns the last outcome.
pub fn repeat_while<T>(
    limit: Duration,
    attempt: impl Fn() -> T,
    is_early: impl Fn(&T) -> bool,
) -> T {
    let started = Instant::now();
    loop {
        let outcome = attempt();
        if !is_early(&outcome) || started.elapsed() >= limit {
            return outcome;
        }
        thread::park_timeout(Duration::from_millis(100));
    }
}

/// Removes what two looks in a row have found while no benchmark ran, for ever.
pub(super) async fn keep_sweeping() {
    let mut suspects = BTreeSet::new();
    loop {
        sleep_until((clock::now() + SWEEP_PERIOD).into()).await;
        suspects = spawn_blocking(move || sweep(&suspects))
            .await
            .unwrap_or_default();
    }
}

fn sweep(suspects: &BTreeSet<String>) -> BTreeSet<String> {
    let found = parents_below(Path::new("/dev/zvol"), Path::new(""));
    if found.is_empty()
        || !zfs::suspended_pools(Path::new("/proc")).is_ok_and(|pools| pools.is_empty())
    {
        return found;
    }
    let Some(_lock) = open_lock().ok().filter(|lock| lock.try_lock().is_ok()) else {
        return BTreeSet::new();
    };
    for parent in found.intersection(suspects) {
        match Zfs::load()
            .map_err(Into::into)
            .and_then(|zfs| remove(&zfs, parent))
        {
            Ok(zvols) => tracing::info!(?zvols, "removed what a killed zvolt bench had left"),
            Err(error) => tracing::warn!(%error, "what zvolt bench has left stays for now"),
        }
    }
    found
}

/// The datasets that have a zvol with the name of a scratch zvol. udev's links show that without a call to ZFS, which could hang.
fn parents_below(links: &Path, dataset: &Path) -> BTreeSet<String> {
    let name = dataset.to_string_lossy();
    let scratch = zvols_in(&name);
    let mut found = BTreeSet::new();
    for entry in fs::read_dir(links.join(dataset))
        .into_iter()
        .flatten()
        .flatten()
    {
        let child = dataset.join(entry.file_name());
        if scratch.iter().any(|zvol| child == Path::new(zvol)) {
            found.insert(name.to_string());
        } else if !child.ends_with("csi/block") && entry.file_type().is_ok_and(|kind| kind.is_dir())
        {
            found.extend(parents_below(links, &child));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scratch_zvols_are_found_below_any_dataset_but_not_among_volumes() {
        let links = tempfile::tempdir().unwrap();
        for zvol in [
            "tank/zvolt-bench-raw",
            "tank/a/b/zvolt-bench-ext4",
            "tank/csi/block/zvolt-bench-raw",
            "other/vm",
        ] {
            let link = links.path().join(zvol);
            fs::create_dir_all(link.parent().unwrap()).unwrap();
            std::os::unix::fs::symlink("zd0", link).unwrap();
        }
        assert_eq!(
            Vec::from_iter(parents_below(links.path(), Path::new(""))),
            ["tank", "tank/a/b"]
        );
    }
}
