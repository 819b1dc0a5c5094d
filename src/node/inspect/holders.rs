//! Finds what keeps a volume busy on this machine: processes, mounts in other mount namespaces, swap, and block devices
//! that are stacked on its device.

use std::collections::HashSet;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use serde::Serialize;
use zvolt_kernel::SysError;
use zvolt_kernel::block::{self, DevId};
use zvolt_kernel::mount::{self, Mount};
use zvolt_kernel::preflight::Roots;
use zvolt_kernel::process::{self, Hold, MountNamespace, Process};

use crate::node::devices::layer::Layer;
use crate::node::kubelet::{self, Pod, Role};

/// Something that keeps a volume busy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(
    tag = "kind",
    rename_all = "camelCase",
    rename_all_fields = "camelCase"
)]
pub enum Holder {
    /// A process.
    Process {
        /// Process ID.
        pid: u32,
        /// Name of its command.
        command: String,
        /// The pod that it belongs to.
        pod: Option<Pod>,
        /// How it uses the first path: `open`, `working directory`, `root`, `mapped`.
        how: &'static str,
        /// The first of the paths that it uses.
        path: PathBuf,
        /// Number of paths that it uses.
        paths: usize,
    },
    /// A mount that survives kubelet's unmount, because kubelet did not request it or because it is in another mount namespace.
    Mount {
        /// Its path, as that mount namespace sees it.
        path: PathBuf,
        /// A process in that mount namespace.
        pid: u32,
        /// The pod that the process belongs to.
        pod: Option<Pod>,
    },
    /// A block device that is stacked on the volume's device.
    Device {
        /// Kernel name, `dm-0`, `loop3`.
        name: String,
        /// Description of it, such as `LVM vg-data` or `loop device`.
        what: String,
    },
    /// Swap space on the volume.
    Swap {
        /// The swap device or file.
        path: PathBuf,
    },
}

impl Holder {
    /// The holder, and what it holds.
    pub fn describe(&self) -> [String; 2] {
        let of_pod = |pod: &Option<Pod>| match pod {
            Some(pod) => format!(" of pod {pod}"),
            None => String::new(),
        };
        match self {
            Self::Process {
                pid,
                command,
                pod,
                how,
                path,
                paths: path_count,
            } => {
                let more = match path_count - 1 {
                    0 => String::new(),
                    more => format!(", and {more} more"),
                };
                [
                    format!("process {pid}, {command}{}", of_pod(pod)),
                    format!("{how} {}{more}", path.display()),
                ]
            }
            Self::Mount { path, pid, pod } => [
                format!("mount namespace of process {pid}{}", of_pod(pod)),
                format!("mounted {}", path.display()),
            ],
            Self::Device { name, what } => [format!("/dev/{name}"), what.clone()],
            Self::Swap { path } => ["swap".into(), path.display().to_string()],
        }
    }
}

/// Finds what uses the block devices `names` (kernel names), or the filesystems mounted on `paths`. Returns `None` if
/// none of these devices or mounts exists.
pub fn holders(
    roots: &Roots,
    names: &[String],
    paths: &[PathBuf],
) -> Result<Option<Vec<Holder>>, SysError> {
    let our_mounts = mount::mounts(&roots.proc.join("self"))?;
    let mut devices = Vec::new();
    for name in names {
        devices.extend(block::number(&roots.sys, name)?);
    }
    // A raw volume is a bind mount of a device node, so its mount belongs to devtmpfs. Skip it, or every user of /dev would match.
    let devtmpfs = mount::filesystem_of(&roots.dev)?;
    let mounted = our_mounts.iter().filter(|m| paths.contains(&m.path));
    devices.extend(mounted.map(|m| m.device).filter(|id| *id != devtmpfs));
    if devices.is_empty() {
        return Ok(None);
    }
    holders_of(roots, devices).map(Some)
}

/// Finds what uses the block devices or the filesystems with these numbers.
pub(crate) fn holders_of(roots: &Roots, mut devices: Vec<DevId>) -> Result<Vec<Holder>, SysError> {
    let namespaces = process::mount_namespaces(&roots.proc)?;
    let our_mounts = mount::mounts(&roots.proc.join("self"))?;
    let mut found = stacked_devices(roots, &mut devices)?;
    for path in block::swaps(&roots.proc)? {
        if is_on(&path, &devices) {
            found.push(Holder::Swap { path });
        }
    }
    let pods = kubelet::pod_names();
    let pod = |cgroup: &str| {
        kubelet::pod_of_cgroup(cgroup).map(|uid| Pod {
            name: pods.get(&uid).cloned(),
            uid,
        })
    };
    found.extend(
        remaining_mounts(&namespaces, &devices, &our_mounts).map(|(path, pid)| {
            let pod = pod(&process::cgroup(&roots.proc, pid));
            Holder::Mount { path, pid, pod }
        }),
    );
    let processes = process::holders(&roots.proc, &devices, &namespaces)?;
    found.extend(processes.into_iter().map(|process| {
        let pod = pod(&process.cgroup);
        process_holder(process, pod)
    }));
    Ok(found)
}

/// Finds the block devices that are stacked on `devices`, directly or indirectly. Also appends them to `devices`, because whatever uses a
/// stacked device uses the volume too.
fn stacked_devices(roots: &Roots, devices: &mut Vec<DevId>) -> Result<Vec<Holder>, SysError> {
    let mut found = Vec::new();
    let loops = block::loops(&roots.sys)?;
    let on_devices = block::loops_on_devices(&roots.sys, &roots.dev)?;
    let mut next = 0;
    while let Some(id) = devices.get(next).copied() {
        next += 1;
        let mut stacked = Vec::new();
        if let Ok(name) = block::kernel_name(&roots.sys, id) {
            let holders = block::holders(&roots.sys, &name)?;
            stacked.extend(holders.into_iter().map(|h| (h.id, h.name, h.kind)));
        }
        for (name, file) in &loops {
            if (on_devices.contains(&(name.clone(), id)) || is_on(file, &[id]))
                && let Some(id) = block::number(&roots.sys, name)?
            {
                stacked.push((
                    id,
                    name.clone(),
                    format!("loop device of {}", file.display()),
                ));
            }
        }
        for (id, name, what) in stacked {
            if !devices.contains(&id) {
                devices.push(id);
                // Our own layer keeps nothing busy by itself.
                if Layer::identify(&roots.sys, &name)?.is_none() {
                    found.push(Holder::Device { name, what });
                }
            }
        }
    }
    Ok(found)
}

/// Whether `path` is the device node of one of these devices, or a file on one of them.
fn is_on(path: &Path, devices: &[DevId]) -> bool {
    let Ok(file) = std::fs::metadata(path) else {
        return false;
    };
    let number = match file.file_type().is_block_device() {
        true => file.rdev(),
        false => file.dev(),
    };
    let (major, minor) = (rustix::fs::major(number), rustix::fs::minor(number));
    devices.contains(&DevId { major, minor })
}

/// The mounts of these devices that would survive kubelet's unmounts. In our mount namespace, these are the mounts that kubelet did not
/// request. In other mount namespaces, they are the mounts to which our unmounts do not propagate.
fn remaining_mounts<'a>(
    namespaces: &'a [MountNamespace],
    devices: &'a [DevId],
    our_mounts: &'a [Mount],
) -> impl Iterator<Item = (PathBuf, u32)> + 'a {
    let our_mount_ids: HashSet<u64> = our_mounts.iter().map(|m| m.id).collect();
    let device_mounts = our_mounts.iter().filter(|m| devices.contains(&m.device));
    let peer_groups: HashSet<u32> = device_mounts.filter_map(|m| m.shared).collect();
    let remains = move |m: &&Mount| match our_mount_ids.contains(&m.id) {
        true => kubelet::parse_path(&m.path).role == Role::Other,
        false => ![m.shared, m.master]
            .into_iter()
            .flatten()
            .any(|group| peer_groups.contains(&group)),
    };
    namespaces.iter().flat_map(move |namespace| {
        let here = namespace
            .mounts
            .iter()
            .filter(|m| devices.contains(&m.device));
        let remaining: Vec<_> = here.filter(&remains).collect();
        remaining
            .into_iter()
            .map(|m| (m.path.clone(), namespace.pid))
    })
}

fn process_holder(process: Process, pod: Option<Pod>) -> Holder {
    let paths = process.holds.len();
    let first = process.holds.into_iter().next();
    let (hold, path) = first.unwrap_or((Hold::Open, PathBuf::new()));
    Holder::Process {
        pid: process.pid,
        command: process.command,
        pod,
        how: match hold {
            Hold::Open => "open",
            Hold::WorkingDirectory => "working directory",
            Hold::Root => "root",
            Hold::Mapped => "mapped",
        },
        path,
        paths,
    }
}

#[cfg(test)]
mod tests {
    use zvolt_kernel::mount::Options;

    use super::*;

    #[test]
    fn mounts_that_go_away_with_kubelets_unmount_are_not_holders() {
        const DISK: DevId = DevId {
            major: 259,
            minor: 0,
        };
        let mount = |id, path: &str, shared, master| Mount {
            id,
            device: DISK,
            root: "/".into(),
            path: path.into(),
            fs_type: "ext4".into(),
            source: "/dev/sda".into(),
            options: Options {
                mount: "rw".into(),
                filesystem: "rw".into(),
            },
            shared,
            master,
        };
        let kubelets = "/k/pods/1/volumes/kubernetes.io~csi/pvc-1/mount";
        let own = [
            mount(1, kubelets, Some(7), None),
            mount(2, "/mnt", None, None),
        ];
        let namespace = |pid: u32, mounts: &[Mount]| MountNamespace {
            inode: pid.into(),
            pid,
            mounts: mounts.to_vec(),
        };
        let namespaces = [
            namespace(1, &own),
            namespace(20, &[mount(3, kubelets, None, Some(7))]),
            namespace(30, &[mount(4, "/data", None, None)]),
        ];
        let found: Vec<_> = remaining_mounts(&namespaces, &[DISK], &own).collect();
        let expected = [("/mnt", 1), ("/data", 30)].map(|(path, pid)| (PathBuf::from(path), pid));
        assert_eq!(found, expected);
        assert_eq!(remaining_mounts(&namespaces, &[], &own).count(), 0);
    }
}
