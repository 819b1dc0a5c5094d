//! Checks of a storage host's write caches: whether write-back volumes are safe, and write-through volumes fast.

use std::collections::BTreeSet;
use std::path::Path;

use zvolt_kernel::block;
use zvolt_kernel::preflight::{Finding, Severity};
use zvolt_kernel::zfs::{FlushDefect, Pool, SUSPENDED, Vdev};

use super::machine::Machine;
use crate::agent::shutdown;
use crate::cli::write_cache::WriteCache;
use crate::model::names::{self, NQN_PREFIX};
use crate::model::write_cache::CacheMode;

/// The zvols of this host's volumes that are not write-through. Imported zvols are included while they are exported to a node.
pub(super) fn cached_zvols(machine: &Machine) -> Vec<WriteCache> {
    let Some(Ok(zfs)) = &machine.zfs else {
        return Vec::new();
    };
    let parents = machine.bases.iter().map(|base| names::block_parent(base));
    let created = parents.flat_map(|parent| zfs.children(&parent).unwrap_or_default());
    // What a move or a failover has left behind has no device, so nobody writes to it.
    let is_left_behind = |name: &str| {
        zfs.properties(name)
            .is_ok_and(|all| all.get("volmode").is_some_and(|mode| mode == "none"))
    };
    let mut datasets: BTreeSet<String> = created.filter(|name| !is_left_behind(name)).collect();
    datasets.extend(exported_zvols(machine, NQN_PREFIX));
    let caches = datasets.iter().filter_map(|name| WriteCache::of(zfs, name));
    caches
        .filter(|c| c.mode != CacheMode::WriteThrough)
        .collect()
}

/// The zvols of the subsystems whose NQNs begin with `prefix`.
pub(super) fn exported_zvols(machine: &Machine, prefix: &str) -> Vec<String> {
    // Skip this if any pool is suspended, because it opens zvols, which could then hang.
    if machine.pools.iter().any(|pool| pool.health == SUSPENDED) {
        return Vec::new();
    }
    let all = machine.target.subsystems().unwrap_or_default().into_iter();
    let ours = all.filter(|nqn| nqn.starts_with(prefix));
    let subsystems = ours.filter_map(|nqn| machine.target.observe(&nqn).ok()?);
    let namespaces = subsystems.flat_map(|subsystem| subsystem.namespaces);
    namespaces
        .filter_map(|n| block::zvol_name(&block::open(&n.device).ok()?, &n.device).ok())
        .collect()
}

pub(super) fn findings(machine: &Machine, cached: &[WriteCache]) -> Vec<Finding> {
    let sys = &machine.roots.sys;
    let mut findings = Vec::new();
    findings.extend(FlushDefect::find(sys).map(|defect| ignored_flushes(&defect, cached)));
    if !cached.is_empty() && !shutdown::is_installed() {
        findings.push(Finding::warning(
            "write-cache.shutdown",
            "nothing flushes the write-back volumes of this host when it shuts down",
            "a reboot counts as a power cut: their pods get I/O errors",
            format!(
                "# the agent starts it, if the host has systemd:\nsystemctl status {}",
                shutdown::SERVICE
            ),
        ));
    }
    findings.extend(machine.pools.iter().filter_map(|pool| slow_log(sys, pool)));
    findings
}

fn ignored_flushes(defect: &FlushDefect, cached: &[WriteCache]) -> Finding {
    let is_at_risk = cached.iter().any(|c| c.mode == CacheMode::WriteBack);
    Finding {
        severity: match is_at_risk {
            true => Severity::Fault,
            false => Severity::Warning,
        },
        ..Finding::fault(
            "write-cache.flush",
            defect.to_string(),
            "in a power cut, write-back volumes lose what fsync has confirmed; new ones are refused",
            format!("# upgrade ZFS to {} or later, and reboot", defect.mended_in),
        )
    }
}

/// Warns if a pool has hard disks and no log device, so that its intent log is on the hard disks.
fn slow_log(sys: &Path, pool: &Pool) -> Option<Finding> {
    let name = &pool.name;
    let has_log = pool.vdevs.iter().any(|vdev| vdev.is_log);
    let is_slow = !has_log && pool.vdevs.iter().any(|vdev| has_hard_disk(sys, vdev));
    is_slow.then(|| {
        Finding::warning(
            "pool.log",
            format!("pool {name} has hard disks, and no log device"),
            "every write to a write-through volume waits for a disk to turn",
            format!("zpool add {name} log mirror SSD SSD  # with power-loss protection"),
        )
    })
}

fn has_hard_disk(sys: &Path, vdev: &Vdev) -> bool {
    let device = Path::new(&vdev.name).canonicalize().unwrap_or_default();
    let name = device.file_name().unwrap_or_default().to_string_lossy();
    // Ignore virtual disks, which report themselves as rotational whatever backs them.
    let is_physical = name.starts_with("sd") || name.starts_with("dm-");
    let folder = sys.join("class/block").join(&*name);
    // For a partition, `queue` is in the directory of the parent disk.
    let rotational_flag = ["queue/rotational", "../queue/rotational"]
        .into_iter()
        .find_map(|file| std::fs::read_to_string(folder.join(file)).ok());
    is_physical && rotational_flag.is_some_and(|value| value.trim() == "1")
        || vdev.children.iter().any(|child| has_hard_disk(sys, child))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_pool_of_hard_disks_needs_a_log_device() {
        let root = tempfile::tempdir().unwrap();
        let disk = |name: &str, rotational_flag: &str| {
            let queue = root.path().join(format!("class/block/{name}/queue"));
            fs::create_dir_all(&queue).unwrap();
            fs::write(queue.join("rotational"), rotational_flag).unwrap();
            fs::write(root.path().join(name), "").unwrap();
            Vdev {
                name: root.path().join(name).display().to_string(),
                ..Vdev::default()
            }
        };
        let is_slow = |vdevs: &[&Vdev]| {
            let pool = Pool {
                vdevs: vdevs.iter().map(|vdev| (*vdev).clone()).collect(),
                ..Pool::default()
            };
            slow_log(root.path(), &pool).is_some()
        };
        let mirror = Vdev {
            children: vec![disk("sda", "1\n")],
            ..Vdev::default()
        };
        let log = Vdev {
            is_log: true,
            ..disk("sdb", "0\n")
        };
        assert!(is_slow(&[&mirror]));
        assert!(!is_slow(&[&mirror, &log]));
        assert!(!is_slow(&[&disk("sdc", "0\n"), &disk("vda", "1\n")]));
    }
}
