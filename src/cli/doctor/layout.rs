//! Checks of how a pool is built, for `--production`. What they find works, and is usual on a machine for tests.

use std::fs;
use std::path::Path;

use zvolt_kernel::mount;
use zvolt_kernel::preflight::Finding;
use zvolt_kernel::zfs::Vdev;

use super::machine::Machine;
use crate::model::names;

pub(super) fn findings(machine: &Machine) -> Vec<Finding> {
    // In the agent's pod, only the host's first process shows the host's root.
    let mounts = mount::mounts(&machine.roots.proc.join("1")).unwrap_or_default();
    let root = mounts
        .iter()
        .find(|m| m.path == Path::new("/") && m.fs_type == "zfs");
    let mut findings = Vec::new();
    for pool in &machine.pools {
        let name = &pool.name;
        findings.extend(single_disks(name, &pool.vdevs));
        findings.extend(slow_log(name, &pool.vdevs, &|disk| {
            is_rotational(&machine.roots.sys, disk)
        }));
        if root.is_some_and(|root| names::pool_of(&root.source) == name)
            && has_unlimited_volumes(machine, name)
        {
            findings.push(Finding::warning(
                "pool.system",
                format!(
                    "the operating system is on pool {name}, and no quota limits the volumes there"
                ),
                "thin volumes can fill the pool, and then this machine stops working",
                format!("zfs set quota=SIZE {name}/csi"),
            ));
        }
    }
    findings
}

fn has_unlimited_volumes(machine: &Machine, pool: &str) -> bool {
    let Some(Ok(zfs)) = &machine.zfs else {
        return false;
    };
    let has_no_quota = |dataset: &str| {
        let found = zfs.properties(dataset);
        found.is_ok_and(|all| all.get("quota").is_none_or(|bytes| bytes == "0"))
    };
    let mut bases = machine
        .bases
        .iter()
        .filter(|base| names::pool_of(base) == pool);
    bases.any(|base| {
        names::ancestors(&format!("{base}/csi"))
            .filter(|name| *name != pool)
            .all(has_no_quota)
    })
}

fn single_disks(pool: &str, vdevs: &[Vdev]) -> Option<Finding> {
    let single = vdevs.iter().filter(|vdev| vdev.children.is_empty());
    let disks = Vec::from_iter(single.map(|vdev| vdev.name.as_str()));
    let first = disks.first()?;
    Some(Finding::warning(
        "pool.redundancy",
        format!(
            "pool {pool} has disks without a mirror: {}",
            disks.join(", ")
        ),
        "the pool is lost with such a disk; with a log device, its last writes can be",
        format!("zpool attach {pool} {first} NEW_DISK"),
    ))
}

fn slow_log(pool: &str, vdevs: &[Vdev], is_rotational: &dyn Fn(&str) -> bool) -> Option<Finding> {
    let has_log = vdevs.iter().any(|vdev| vdev.is_log);
    let with_log = vdevs.iter().filter(|vdev| vdev.is_log == has_log);
    let mut disks = with_log.flat_map(|vdev| vdev.children.iter().chain([vdev]));
    disks.any(|disk| is_rotational(&disk.name)).then(|| {
        Finding::warning(
            "pool.slow-log",
            format!("pool {pool} keeps its intent log on hard disks"),
            "each write to a block volume waits for a disk to turn",
            format!("zpool add {pool} log mirror SSD1 SSD2  # with power-loss protection"),
        )
    })
}

fn is_rotational(sys: &Path, disk: &str) -> bool {
    let Ok(device) = fs::canonicalize(disk) else {
        return false;
    };
    let folder = sys
        .join("class/block")
        .join(device.file_name().unwrap_or_default());
    // A partition has the queue of its disk.
    let mut files = ["queue/rotational", "../queue/rotational"].into_iter();
    files.any(|file| fs::read_to_string(folder.join(file)).is_ok_and(|text| text.trim() == "1"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn vdev(name: &str, disks: &[&str]) -> Vdev {
        Vdev {
            name: name.into(),
            state: "ONLINE".into(),
            is_log: name.contains("log"),
            children: disks.iter().map(|disk| vdev(disk, &[])).collect(),
        }
    }

    #[test]
    fn a_pool_needs_redundancy_and_a_fast_log() {
        let hard = || vdev("raidz1-0", &["hdd0", "hdd1", "hdd2"]);
        for (vdevs, has_single, is_slow) in [
            (vec![vdev("mirror-0", &["ssd0", "ssd1"])], false, false),
            (vec![hard()], false, true),
            (vec![hard(), vdev("ssd0", &[])], true, true),
            (vec![hard(), vdev("log", &["ssd0", "ssd1"])], false, false),
            (vec![hard(), vdev("hdd-log", &[])], true, true),
        ] {
            assert_eq!(
                single_disks("tank", &vdevs).is_some(),
                has_single,
                "{vdevs:?}"
            );
            let found = slow_log("tank", &vdevs, &|disk| disk.starts_with("hdd"));
            assert_eq!(found.is_some(), is_slow, "{vdevs:?}");
        }
    }
}
