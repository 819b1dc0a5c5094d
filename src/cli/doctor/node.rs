//! Checks of a machine that uses volumes: connections, filesystems, registration with kubelet, and the host NQN.

use std::collections::BTreeMap;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use zvolt_kernel::mount::{self, Mount};
use zvolt_kernel::nvme::Controller;
use zvolt_kernel::preflight::Finding;
use zvolt_kernel::{block, cgroup};

use super::machine::{Machine, read_settings};
use super::nfs;
use crate::model::DRIVER_NAME;
use crate::model::names::{self, NQN_PREFIX};
use crate::node::layer;
use crate::serve::registration;

const AUTOCONNECT_RULES: &str = "70-nvmf-autoconnect.rules";
/// The directories of udev rules. Of several files with the same name, udevd uses the first (udev(7)).
const RULES_DIRS: [&str; 4] = [
    "/etc/udev/rules.d",
    "/run/udev/rules.d",
    "/usr/lib/udev/rules.d",
    "/lib/udev/rules.d",
];

pub(super) fn findings(machine: &Machine) -> Vec<Finding> {
    let mut findings = lost_connections(&machine.controllers);
    findings.extend(changed_node_id(&machine.controllers));
    findings.extend(read_only_filesystems(machine));
    findings.extend(ext4_errors(machine));
    findings.extend(unsafe_zeroing(machine));
    findings.extend(missing_registration(&machine.kubelet_dir));
    findings.extend(shared_host_nqn(machine));
    findings.extend(autoconnect(machine));
    findings.extend(nfs::on_node(machine));
    findings
}

/// What keeps limits from working. It is only a note, because volumes without limits do not need control groups.
pub(super) fn limits_note(machine: &Machine) -> Option<Finding> {
    let Some(controllers) = cgroup::controllers(&machine.roots.sys).ok()? else {
        return Some(Finding::warning(
            "limits.cgroup",
            "this machine does not use cgroup v2",
            "limits on the IOPS and the bandwidth of volumes have no effect here",
            "boot with systemd.unified_cgroup_hierarchy=1",
        ));
    };
    let needed = [
        (
            "io",
            "limits on the IOPS and the bandwidth of volumes have no effect here",
        ),
        (
            "memory",
            "the limits of volumes do not hold for buffered writes here",
        ),
    ];
    let (missing, harm) = needed
        .into_iter()
        .find(|(name, _)| !controllers.iter().any(|found| found == name))?;
    Some(Finding::warning(
        "limits.cgroup",
        format!("the cgroup controller {missing} is off"),
        harm,
        format!("boot without cgroup_disable={missing}"),
    ))
}

/// Connections that are not live: one finding for each storage host.
fn lost_connections(controllers: &[Controller]) -> Vec<Finding> {
    let mut by_address = BTreeMap::<_, Vec<&Controller>>::new();
    for controller in controllers {
        if matches!(
            controller.state.as_str(),
            "connecting" | "resetting" | "dead"
        ) {
            let portal = controller.portal().map(|portal| portal.to_string());
            let address = portal.unwrap_or_else(|| controller.address.clone());
            by_address.entry(address).or_default().push(controller);
        }
    }
    let finding = |(address, lost): (String, Vec<&Controller>)| {
        let Controller { name, state, .. } = lost[0];
        let others = match lost.len() {
            1 => String::new(),
            count => format!(", and {} more", count - 1),
        };
        Finding::fault(
            "connection.lost",
            format!("{name} to {address} is {state}{others}"),
            "reads and writes of its volumes wait until the storage host is back",
            format!("journalctl -k -g {name}\nzvolt doctor  # on the storage host"),
        )
    };
    by_address.into_iter().map(finding).collect()
}

/// The host NQN of a connection is derived from the node ID. So connections with different host NQNs mean that the ID
/// was changed while volumes were attached.
fn changed_node_id(controllers: &[Controller]) -> Option<Finding> {
    let mut nodes: Vec<_> = controllers
        .iter()
        .map(|controller| names::node_of(&controller.host_nqn))
        .filter(|node| !node.starts_with("nqn."))
        .collect();
    nodes.sort_unstable();
    nodes.dedup();
    (nodes.len() > 1).then(|| {
        Finding::fault(
            "identity.renamed",
            format!("this machine has volumes under several node IDs: {}", nodes.join(", ")),
            "the driver knows only the volumes of its present --node-id, and never detaches the others",
            "drain the node and reboot it, then keep its --node-id",
        )
    })
}

fn read_only_filesystems(machine: &Machine) -> Vec<Finding> {
    let mounts = turned_read_only(&machine.roots.proc.join("self"));
    let findings = mounts.into_iter().filter_map(|Mount { device, path, .. }| {
        let disk = block::kernel_name(&machine.roots.sys, device).ok()?;
        let volume = machine.volume_on(&disk)?;
        Some(Finding::fault(
            "filesystem.read-only",
            format!("the filesystem at {} has turned read-only ({volume})", path.display()),
            "the kernel met an error while writing to it, and its pod can write no more",
            format!("journalctl -k -g {disk}\nkubectl delete pod …  # the next pod mounts the volume again"),
        ))
    });
    findings.collect()
}

/// One mount of each filesystem that the kernel has made read-only after an error. In that case the filesystem is read-only but its mounts
/// are still read-write (ext4 with `errors=remount-ro`, XFS after a shutdown).
fn turned_read_only(process: &Path) -> Vec<Mount> {
    let mut mounts = mount::mounts(process).unwrap_or_default();
    mounts.retain(|m| !m.options.mount_is_read_only() && m.options.filesystem_is_read_only());
    // A volume's staging and target paths are mounts of the same filesystem.
    mounts.sort_by_key(|mount| mount.device);
    mounts.dedup_by_key(|mount| mount.device);
    mounts
}

/// Errors that ext4 has counted. Most kernels do not show in the mount table that such a filesystem refuses writes.
fn ext4_errors(machine: &Machine) -> Vec<Finding> {
    let counts = mount::ext4_with_errors(&machine.roots.sys).unwrap_or_default();
    let findings = counts.into_iter().filter_map(|(disk, count)| {
        let volume = machine.volume_on(&disk)?;
        Some(Finding::fault(
            "filesystem.errors",
            format!("the filesystem on {volume} has recorded {count} errors"),
            "it may refuse writes, and its data may be damaged",
            format!(
                "journalctl -k -g {disk}\nkubectl delete pod …  # it is repaired when no pod uses it\n# an import is not: see docs/import.md"
            ),
        ))
    });
    findings.collect()
}

/// Raw volumes without a working layer. An earlier version has published them, or the node lacks a module.
fn unsafe_zeroing(machine: &Machine) -> Vec<Finding> {
    let roots = &machine.roots;
    let disks = block::list(&roots.sys, "nvme").unwrap_or_default();
    let mut affected = layer::with_unsafe_zeroing(roots, disks).unwrap_or_default();
    affected.retain(|(disk, _)| machine.volume_on(disk).is_some());
    let finding = |(disk, path): (String, PathBuf)| {
        Finding::warning(
            "raw.zeroing",
            format!(
                "the raw volume at {} ({disk}) has no layer that limits its requests",
                path.display()
            ),
            "zeroing more than 32 MiB at once succeeds, but leaves old data",
            "modprobe -a dm-mod dm-delay\nkubectl delete pod …  # all that use it on this node, at the same time",
        )
    };
    affected.into_iter().map(finding).collect()
}

/// kubelet finds a driver by a socket in its directory `plugins_registry`.
fn missing_registration(kubelet_dir: &Path) -> Option<Finding> {
    let dir = kubelet_dir.join("plugins_registry");
    if !dir.is_dir() {
        return None; // kubelet does not run here, or has not started yet.
    }
    let sockets = [
        registration::socket_name(),
        format!("{DRIVER_NAME}-reg.sock"),
    ];
    let answers = |name: &String| UnixStream::connect(dir.join(name)).is_ok();
    (!sockets.iter().any(answers)).then(|| {
        Finding::fault(
            "kubelet.registration",
            format!(
                "no running driver is registered as {DRIVER_NAME} in {}",
                dir.display()
            ),
            "kubelet does not know the driver: pods with its volumes stay in ContainerCreating",
            "kubectl get pods -A -o wide | grep zvolt  # one on this node?\n\
             zvolt node … --kubelet-registration /var/lib/kubelet/plugins_registry",
        )
    })
}

/// nvme-cli must not use the host NQN of the driver: targets could not tell the two apart.
fn shared_host_nqn(machine: &Machine) -> Option<Finding> {
    let file = machine.etc.join("nvme/hostnqn");
    let nqn = read_settings(&file).trim().to_owned();
    nqn.starts_with(NQN_PREFIX).then(|| {
        Finding::fault(
            "identity.borrowed",
            format!("{} contains a host NQN of zvolt, {nqn}", file.display()),
            "nvme connect can then attach volumes without the driver, and they get two users",
            format!("nvme gen-hostnqn > {}", file.display()),
        )
    })
}

/// nvme-cli's udev rule connects to every subsystem that a discovery controller reports. It has no effect while no
/// discovery is configured or connected.
fn autoconnect(machine: &Machine) -> Option<Finding> {
    let rule = RULES_DIRS
        .iter()
        .map(|dir| Path::new(dir).join(AUTOCONNECT_RULES))
        .find(|rule| rule.exists())?;
    // A rule is masked by an empty file or a link to /dev/null.
    let is_masked =
        std::fs::metadata(&rule).is_ok_and(|found| !found.is_file() || found.len() == 0);
    let discoveries =
        ["nvme/discovery.conf", "nvme/config.json"].map(|name| machine.etc.join(name));
    let configured = discoveries
        .iter()
        .find(|file| !read_settings(file).trim().is_empty());
    let discovery = match configured {
        Some(file) => file.display().to_string(),
        None => machine.discovery.clone()?,
    };
    (!is_masked).then(|| {
        Finding::warning(
            "udev.autoconnect",
            format!(
                "{} connects to every subsystem that is found by {discovery}",
                rule.display()
            ),
            "such connections keep devices busy, and detaching them takes minutes",
            format!(
                "ln -sf /dev/null /etc/udev/rules.d/{AUTOCONNECT_RULES}\nudevadm control --reload"
            ),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn controller(name: &str, state: &str, node: &str) -> Controller {
        Controller {
            name: name.into(),
            state: state.into(),
            transport: "tcp".into(),
            address: "traddr=192.0.2.1,trsvcid=4420,src_addr=192.0.2.7".into(),
            subsystem_nqn: crate::model::subsystem::format1("pvc-1"),
            host_nqn: names::host_nqn(node),
        }
    }

    #[test]
    fn lost_connections_give_one_finding_for_each_storage_host() {
        let one = controller("nvme1", "connecting", "n");
        let many = [controller("nvme0", "live", "n"), one.clone(), one];
        let findings = lost_connections(&many);
        assert_eq!(findings.len(), 1);
        assert_eq!(
            findings[0].problem,
            "nvme1 to 192.0.2.1:4420 is connecting, and 1 more"
        );
        assert!(lost_connections(&many[..1]).is_empty());
    }

    #[test]
    fn a_node_id_that_was_changed_while_volumes_were_attached_is_found() {
        let one = controller("nvme0", "live", "node0");
        let other = controller("nvme1", "live", "node0.example");
        let mut with_login = one.clone();
        with_login.host_nqn.push_str(":key-1f");
        assert_eq!(changed_node_id(&[one.clone(), with_login]), None);
        let found = changed_node_id(&[one, other]).unwrap();
        assert!(
            found.problem.ends_with("node0, node0.example"),
            "{}",
            found.problem
        );
    }

    #[test]
    fn a_filesystem_that_has_turned_read_only_is_reported_once() {
        let process = tempfile::tempdir().unwrap();
        let table = "\
            1 0 259:1 / /k/staged/1 rw - ext4 /dev/x ro\n\
            2 0 259:2 / /k/staged/2 rw - ext4 /dev/y ro\n\
            3 0 259:3 / /k/staged/3 ro - ext4 /dev/z ro\n\
            4 0 259:1 / /k/pod/1 rw - ext4 /dev/x ro\n";
        std::fs::write(process.path().join("mountinfo"), table).unwrap();
        let found = turned_read_only(process.path());
        let paths: Vec<_> = found.iter().map(|mount| &*mount.path).collect();
        assert_eq!(paths, [Path::new("/k/staged/1"), Path::new("/k/staged/2")]);
    }

    #[test]
    fn a_missing_registration_is_reported_only_where_kubelet_runs() {
        let kubelet = tempfile::tempdir().unwrap();
        assert_eq!(missing_registration(kubelet.path()), None);
        let dir = kubelet.path().join("plugins_registry");
        std::fs::create_dir(&dir).unwrap();
        assert!(missing_registration(kubelet.path()).is_some());
        let socket = dir.join(registration::socket_name());
        let listener = std::os::unix::net::UnixListener::bind(&socket).unwrap();
        assert_eq!(missing_registration(kubelet.path()), None);
        drop(listener);
        assert!(
            missing_registration(kubelet.path()).is_some(),
            "nothing listens on a socket file that was left behind"
        );
    }
}
