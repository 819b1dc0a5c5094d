//! Checks for filesystem volumes, which use the kernel's own NFS client and server.

use zvolt_kernel::module;
use zvolt_kernel::preflight::Finding;
use zvolt_kernel::zfs::release_numbers;

use super::machine::Machine;
use crate::agent::{has_nfs_shares, is_nfs_server_taken};
use crate::model::names;

/// How to install the NFS modules on distributions that ship them separately from the kernel package.
const PACKAGE: &str = "apt install linux-modules-extra-$(uname -r)  # Ubuntu\n\
                       dnf install kernel-modules-extra  # Fedora, RHEL";

/// The checks of a node.
pub(super) fn on_node(machine: &Machine) -> Option<Finding> {
    let harm = "volumes of type filesystem cannot be mounted here";
    missing_module(machine, "module.nfsv4", "nfsv4", harm)
}

/// The checks of a storage host.
pub(super) fn on_storage_host(machine: &Machine) -> Vec<Finding> {
    let harm = "volumes of type filesystem cannot be served";
    let mut findings = Vec::new();
    findings.extend(missing_module(machine, "module.nfsd", "nfsd", harm));
    // Another user of the NFS server is a problem only if this host has filesystem volumes.
    let has_volumes = machine
        .bases
        .iter()
        .any(|base| machine.has_dataset(&names::filesystem_parent(base)));
    if has_volumes && is_nfs_server_taken(&machine.roots.proc) {
        findings.push(Finding::fault(
            "nfs.server",
            "somebody else uses the kernel's NFS server",
            "volumes of type filesystem are not served: there is only one such server",
            "systemctl disable --now nfs-server",
        ));
    }
    if let Some(version) = machine.zfs_version()
        && has_nfs_shares()
    {
        findings.extend(coarse_changes(&version.module, &machine.release));
    }
    findings
}

/// Warns if ZFS has no change counter for files (`STATX_CHANGE_COOKIE`), or Linux does not ask for it. An NFS client caches a file until
/// its change attribute changes. Without a counter, the server uses the ctime, which advances only with each tick of the kernel's clock.
fn coarse_changes(version: &str, linux: &str) -> Option<Finding> {
    let is_older = |release, first| release_numbers(release).is_some_and(|found| found < first);
    (is_older(version, [2, 4, 1]) || is_older(linux, [6, 3, 0])).then(|| {
        Finding::warning(
            "nfs.change-attribute",
            format!("ZFS {version} on Linux {linux} may not tell NFS clients of every change of a file"),
            "a node can go on reading the old content of a file that another node has changed twice within some milliseconds",
            "# only where several nodes use the same files:\n\
             upgrade ZFS to 2.4.1 or later, on Linux 6.3 or later",
        )
    })
}

/// Warns if a module is neither loaded nor installed. It need not be loaded, because the kernel loads the NFS modules on demand.
fn missing_module(
    machine: &Machine,
    check: &'static str,
    name: &str,
    harm: &'static str,
) -> Option<Finding> {
    let modules = machine.roots.modules.join(&machine.release);
    let is_missing = !module::is_present(&machine.roots.sys, name)
        && module::is_installed(&modules, name) == Some(false);
    is_missing.then(|| {
        let problem = format!(
            "the kernel module {name} is not installed for Linux {}",
            machine.release
        );
        Finding::warning(check, problem, harm, PACKAGE)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zfs_without_a_change_counter_is_reported() {
        for old in ["2.1.11-1+deb12u1", "2.2.11-1", "2.3.9-1", "2.4.0-rc5"] {
            assert_eq!(
                coarse_changes(old, "6.12.48+deb13-amd64").unwrap().check,
                "nfs.change-attribute"
            );
        }
        for other in ["2.4.1-1", "2.4.10", "3.0.0-1", "unknown"] {
            assert_eq!(coarse_changes(other, "6.3.0"), None, "{other}");
        }
        for old in ["6.1.0-40-amd64", "5.14.0-570.el9.x86_64"] {
            assert!(coarse_changes("2.4.1-1", old).is_some(), "{old}");
        }
    }
}
