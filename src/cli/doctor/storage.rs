//! Checks of a storage host: ZFS, its pools, the addresses of its portals, and whether LVM scans zvols.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;

use zvolt_kernel::preflight::Finding;
use zvolt_kernel::zfs::{self, Pool, Version, Zfs, ZvolThreads, locked_by};
use zvolt_kernel::{block, net, process, udev};

use super::auto_assembled::LVM_FILTER;
use super::machine::{Machine, read_settings};
use super::write_caches::exported_zvols;
use super::{imports, nfs, space};
use crate::model::names;
use crate::serve::scratch;

pub(super) fn findings(machine: &Machine) -> Vec<Finding> {
    let mut findings = Vec::new();
    match &machine.zfs {
        Some(Ok(zfs)) => {
            let pools = &machine.pools;
            findings.extend(machine.zfs_version().as_ref().and_then(version_mismatch));
            findings.extend(pools.iter().flat_map(pool_findings));
            let bases = machine.bases.iter();
            let locked: BTreeSet<_> = bases.filter_map(|base| locked_root(zfs, base)).collect();
            findings.extend(locked.iter().map(|root| missing_key(root)));
            let zvols = exported_zvols(machine, names::NQN_PREFIX);
            findings.extend(space::findings(zfs, &machine.bases, &zvols));
            findings.extend(imports::findings(machine, zfs, &zvols));
            findings.extend(pools.is_empty().then(no_pool));
            findings.extend(few_zvol_threads(machine));
            findings.extend(unlinked_zvols(machine));
            findings.extend(benchmark_leftovers(machine, zfs));
        }
        Some(Err(error @ zfs::Error::NotInstalled { .. })) => findings.push(Finding::fault(
            "zfs.userland",
            error.to_string(),
            "the driver can neither read nor change pools",
            "apt install zfsutils-linux  # or what brings libzfs elsewhere",
        )),
        Some(Err(error @ zfs::Error::SingleFile)) => findings.push(Finding::warning(
            "zfs.userland",
            error.to_string(),
            "the pools of this host, and the volumes in them, are not checked",
            "apt install ./zvolt_*.deb  # then run zvolt doctor again",
        )),
        // Preflight has reported it already.
        Some(Err(_)) | None => {}
    }
    for (_, portal) in machine.served() {
        findings.extend(portal_finding(portal));
    }
    findings.extend(lvm_scans_zvols(machine));
    findings.extend(hidden_processes(&machine.roots.proc));
    findings.extend(nfs::on_storage_host(machine));
    findings
}

/// Reports the scratch zvols of a `zvolt bench --io --pool` that was killed. Below a dataset without volumes, only their exports show them.
fn benchmark_leftovers(machine: &Machine, zfs: &Zfs) -> Vec<Finding> {
    let exported = exported_zvols(machine, scratch::NQN_PREFIX);
    let mut parents: BTreeSet<&str> = machine.bases.iter().map(String::as_str).collect();
    parents.extend(
        exported
            .iter()
            .filter_map(|zvol| Some(zvol.rsplit_once('/')?.0)),
    );
    let mut findings = Vec::new();
    for parent in parents {
        let mut left = Vec::from(scratch::zvols_in(parent));
        left.retain(|zvol| {
            zfs.properties(zvol)
                .is_ok_and(|all| all.contains_key(scratch::MARK))
        });
        if !left.is_empty() && !scratch::is_running() {
            findings.push(Finding::warning(
                "bench.leftover",
                format!("zvolt bench --io has left {}", left.join(" and ")),
                "they take space, and the pool cannot be exported while the NVMe target has one open",
                format!("zvolt bench --io --pool {parent} --clean"),
            ));
        }
    }
    findings
}

/// Warns in a PID namespace other than the machine's first one. There, the agent cannot tell whether a process has a zvol open.
fn hidden_processes(proc: &Path) -> Option<Finding> {
    (!process::sees_all_processes(proc).ok()?).then(|| {
        Finding::warning(
            "pid.private",
            "not all processes of this machine are visible from here",
            "an agent that runs here cannot release a raw block volume that was used on this host itself. At a fence, it \
             sees the NFS server's copies only with debugfs, and its requests only since Linux 6.7",
            "in a pod: hostPID: true\non Talos: workloadIsolation: false, and reboot",
        )
    })
}

/// A module and libraries of different ZFS releases, as after an upgrade without a reboot.
fn version_mismatch(version: &Version) -> Option<Finding> {
    let Version { userland, module } = version;
    (!version.agree()).then(|| {
        Finding::fault(
            "zfs.version",
            format!("the kernel module zfs has version {module}, the ZFS libraries {userland}"),
            "calls can fail in unexpected ways: both must be of the same release",
            "reboot  # if ZFS was upgraded since the last boot\nin a pod: set the chart's agent.sets[].zfs to the module's release",
        )
    })
}

/// Warns if a host with several pools has few zvol threads. The zvols of all pools share these threads (`zvol_threads`,
/// `module/os/linux/zfs/zvol_os.c`).
fn few_zvol_threads(machine: &Machine) -> Option<Finding> {
    (machine.pools.len() > 1 && ZvolThreads::find(&machine.roots.sys).are_few()).then(|| {
        Finding::warning(
            "zfs.zvol-threads",
            "ZFS has few threads for zvols (zvol_threads)",
            "a pool that hangs can block all of them, and with them the volumes of other pools",
            "# from the next boot on:\n\
             echo options zfs zvol_threads=1024 zvol_num_taskqs=1 \\\n  > /etc/modprobe.d/zvolt.conf",
        )
    })
}

fn no_pool() -> Finding {
    Finding::fault(
        "pool.none",
        "no pool is imported",
        "no volume can be created, and existing ones are unavailable",
        "zpool import  # lists the pools that can be imported",
    )
}

fn pool_findings(pool: &Pool) -> Vec<Finding> {
    let Pool { name, health, .. } = pool;
    let mut findings = Vec::new();
    let status = format!("zpool status -v {name}");
    match health.as_str() {
        "ONLINE" => {}
        "DEGRADED" => findings.push(Finding::warning(
            "pool.degraded",
            format!("pool {name} is DEGRADED"),
            "it has lost disks, and may not survive the loss of another",
            format!("{status}\nzpool replace {name} OLD NEW"),
        )),
        _ => findings.push(Finding::fault(
            "pool.state",
            format!("pool {name} is {health}"),
            "reads and writes of its volumes fail or wait",
            format!("{status}\nzpool clear {name}  # when its disks are back, unless another host has the pool"),
        )),
    }
    if pool.has_errors {
        findings.push(Finding::fault(
            "pool.errors",
            format!("pool {name} has lost data"),
            "some blocks of its volumes cannot be read",
            format!("{status}  # lists the volumes to restore"),
        ));
    }
    if pool.is_read_only {
        findings.push(Finding::fault(
            "pool.read-only",
            format!("pool {name} was imported read-only"),
            "its volumes cannot be created, written to or deleted",
            format!("zpool export {name} && zpool import {name}"),
        ));
    }
    findings
}

/// The encryption root whose key the volumes of a base lack. Checks the parent dataset of the volumes, or the base if that parent does not
/// exist yet.
fn locked_root(zfs: &Zfs, base: &str) -> Option<String> {
    let parent = zfs.properties(&names::block_parent(base));
    let properties = parent.or_else(|_| zfs.properties(base)).ok()?;
    locked_by(&properties).cloned()
}

fn missing_key(root: &str) -> Finding {
    Finding::fault(
        "pool.key",
        format!("the key of {root} is not loaded"),
        "its volumes cannot be read; they come back by themselves when the key is loaded",
        format!("zfs load-key {root}"),
    )
}

/// Detects missing or broken ZFS udev rules: udevd has processed zvols, but has created no link in `/dev/zvol` for any of them.
fn unlinked_zvols(machine: &Machine) -> Option<Finding> {
    let zvols = block::list(&machine.roots.sys, "zd").ok()?;
    let handled: Vec<_> = zvols
        .iter()
        .filter_map(|disk| udev::links(disk).ok()?)
        .collect();
    let links = machine.roots.dev.join("zvol");
    let is_any_linked = handled
        .iter()
        .flatten()
        .any(|link| link.starts_with(&links));
    (!handled.is_empty() && !is_any_linked).then(|| {
        Finding::warning(
            "udev.zvols",
            format!("udev makes no links below {}", links.display()),
            "an agent that starts asks every zvol of this host for its name",
            "# both files are in zfsutils-linux:\n\
             ls /lib/udev/rules.d/60-zvol.rules /lib/udev/zvol_id\n\
             udevadm trigger --subsystem-match=block",
        )
    })
}

/// A portal of this host that other hosts cannot reach.
fn portal_finding(portal: SocketAddr) -> Option<Finding> {
    let ip = portal.ip();
    if net::can_listen(portal).is_ok_and(|can| !can) {
        return Some(Finding::fault(
            "portal.address",
            format!("no interface has the address of portal {portal}"),
            "no other host reaches the volumes of this one",
            format!("ip address  # then add {ip} to its interface"),
        ));
    }
    net::is_blackholed(portal).unwrap_or(false).then(|| {
        Finding::warning(
            "portal.held",
            format!("the kernel drops the answers of portal {portal}"),
            "other hosts wait for their volumes: an agent that starts sets this until it has exported them all",
            format!("zpool import  # the agent waits for pools\nip rule del priority 1 from {ip}  # only if no agent runs"),
        )
    })
}

/// At boot, LVM activates logical volumes that it finds on the volumes of pods, unless it is told not to scan zvols.
fn lvm_scans_zvols(machine: &Machine) -> Option<Finding> {
    let lvm = machine.etc.join("lvm");
    let conf = lvm.join("lvm.conf");
    let has_devices = lvm.join("devices/system.devices").exists();
    (conf.exists() && may_scan_zvols(&read_settings(&conf), has_devices)).then(|| {
        Finding::warning(
            "lvm.filter",
            "LVM scans zvols for its own volumes",
            "it activates what it finds on the disks of pods: such a volume cannot be deleted, and has two users",
            LVM_FILTER,
        )
    })
}

/// Whether LVM's settings allow it to scan zvols. A devices file prevents that, and so does a filter that mentions zvols or rejects all
/// other devices.
fn may_scan_zvols(conf: &str, has_devices: bool) -> bool {
    let is_set = |setting: &str| {
        let mut words = conf
            .lines()
            .map(|line| line.split_whitespace().collect::<String>());
        words.any(|line| line == setting)
    };
    if has_devices && !is_set("use_devicesfile=0") {
        return false;
    }
    let mut filters = conf.split("filter").skip(1);
    !filters.any(|filter| {
        let list = filter.split(']').next().unwrap_or_default();
        list.contains("zd") || list.contains("r|.*|") || list.contains("r/.*/")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checks(pool: Pool) -> Vec<&'static str> {
        pool_findings(&pool)
            .into_iter()
            .map(|finding| finding.check)
            .collect()
    }

    fn pool() -> Pool {
        Pool {
            name: "tank".into(),
            health: "ONLINE".into(),
            ..Pool::default()
        }
    }

    #[test]
    fn each_problem_of_a_pool_has_its_check() {
        assert_eq!(checks(pool()), Vec::<&str>::new());
        let changed = |change: fn(&mut Pool)| {
            let mut pool = pool();
            change(&mut pool);
            checks(pool)
        };
        assert_eq!(changed(|p| p.health = "DEGRADED".into()), ["pool.degraded"]);
        assert_eq!(changed(|p| p.health = "SUSPENDED".into()), ["pool.state"]);
        assert_eq!(changed(|p| p.has_errors = true), ["pool.errors"]);
        assert_eq!(changed(|p| p.is_read_only = true), ["pool.read-only"]);
    }

    #[test]
    fn a_filter_or_a_devices_file_stops_lvm_from_scanning_zvols() {
        for (conf, has_devices, expected) in [
            ("", false, true),
            ("", true, false),
            ("use_devicesfile = 0", true, true),
            ("global_filter = [ \"r|^/dev/zd|\" ]", false, false),
            (
                "filter = [\n \"a|^/dev/sda|\",\n \"r|.*|\"\n]",
                false,
                false,
            ),
            ("global_filter = [ \"r|^/dev/loop|\" ]", false, true),
        ] {
            assert_eq!(may_scan_zvols(conf, has_devices), expected, "{conf:?}");
        }
    }

    #[test]
    fn a_pid_namespace_that_hides_processes_is_reported() {
        for (namespace, is_reported) in [("pid:[4026531836]", false), ("pid:[4026532501]", true)] {
            let proc = tempfile::tempdir().unwrap();
            let links = proc.path().join("self/ns");
            std::fs::create_dir_all(&links).unwrap();
            std::os::unix::fs::symlink(namespace, links.join("pid")).unwrap();
            assert_eq!(hidden_processes(proc.path()).is_some(), is_reported);
        }
    }

    #[test]
    fn a_module_and_libraries_of_different_releases_are_a_fault() {
        let version = |module: &str| Version {
            userland: "2.3.9-1".into(),
            module: module.into(),
        };
        assert_eq!(version_mismatch(&version("2.3.2-1")), None);
        let mismatch = version_mismatch(&version("2.2.2-1"));
        assert_eq!(mismatch.unwrap().check, "zfs.version");
    }
}
