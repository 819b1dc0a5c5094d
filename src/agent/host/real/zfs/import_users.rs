//! Checks that nothing else uses a zvol or dataset that is to be imported as a volume. Such a user would be a second writer that zvolt
//! cannot fence (rule 4).
//!
//! A lasting use, such as an export or a mount, is a permanent failure. An open file is a transient failure, because the process may only
//! be probing the device, as udev does.

use std::path::{Path, PathBuf};

use zvolt_kernel::block::{self, Backing, DevId};
use zvolt_kernel::error::Errno;
use zvolt_kernel::process::{self, MountNamespace};
use zvolt_kernel::zfs::Properties;

use crate::agent::host::failure::Failure;
use crate::agent::host::real::KernelHost;
use crate::agent::host::real::zfs_errors::zfs_failure;
use crate::model::share::Share;
use crate::model::volume_import::reason;

/// In a container, `/proc` shows all processes of the host only if the container is in the host's PID namespace.
const PROC: &str = "/proc";

/// Fails while somebody else on this host exports, mounts or uses the zvol or dataset.
pub(crate) fn check(host: &KernelHost, dataset: &str) -> Result<(), Failure> {
    let properties = host.zfs.properties(dataset).map_err(zfs_failure)?;
    match properties.contains_key("volsize") {
        true => check_zvol(host, dataset),
        false => {
            check_no_children(dataset, &host.zfs.children(dataset).map_err(zfs_failure)?)?;
            check_filesystem(dataset, &properties)
        }
    }
}

/// Fails while the dataset is mounted. ZFS would rename it, but could neither destroy it nor roll it back later.
pub(crate) fn check_unmounted(dataset: &str) -> Result<(), Failure> {
    match other_mount(dataset, &[], &process::mount_namespaces(Path::new(PROC))?) {
        Some(why) => refuse(dataset, format!("{why} (zfs unmount {dataset})")),
        None => Ok(()),
    }
}

/// A volume is a single dataset, so pods would find empty folders in place of the datasets below it.
fn check_no_children(dataset: &str, children: &[String]) -> Result<(), Failure> {
    const SHOWN: usize = 3;
    let Some(first) = children.first() else {
        return Ok(());
    };
    let mut listed = children[..children.len().min(SHOWN)].join(", ");
    if children.len() > SHOWN {
        listed = format!("{listed} and {} more", children.len() - SHOWN);
    }
    let message = format!(
        "{dataset} has datasets below it, which pods would not see: {listed}. Move them elsewhere (zfs rename {first} NEW-NAME), \
         and import each one as a volume of its own"
    );
    Err(Failure::permanent(reason::CHILD_DATASETS, message))
}

fn refuse(dataset: &str, why: String) -> Result<(), Failure> {
    let message = format!("{dataset} {why}");
    Err(Failure::permanent(reason::BACKEND_IN_USE, message))
}

fn wait_for_process(dataset: &str, pid: Option<u32>) -> Result<(), Failure> {
    let Some(pid) = pid else {
        return Ok(());
    };
    let message = format!("{dataset} is used by process {pid} of the storage host: stop that");
    Err(Failure::transient(reason::BACKEND_IN_USE, message))
}

fn check_zvol(host: &KernelHost, dataset: &str) -> Result<(), Failure> {
    // Nobody can use a zvol that has no device.
    let found = host.zvols.find(dataset)?;
    let Some((id, device)) = found.map(|zvol| (zvol.id, zvol.device)) else {
        return Ok(());
    };
    let name = block::kernel_name(&host.sys, id)?;
    let parts = block::holders(&host.sys, &name)?;
    let ids: Vec<DevId> = parts.iter().map(|part| part.id).chain([id]).collect();
    for export in block::exports(&host.sys.join("kernel/config"))? {
        let (target, folder) = (export.target, export.folder.display());
        let exported = match &export.backing {
            Backing::Number(id) => *id,
            Backing::Path(path) => match block::dev_id(path) {
                Ok(id) => id,
                // The exported path no longer exists. It may be the old name of this zvol, renamed while it was exported, so refuse.
                Err(error) if error.errno == Errno::ENOENT && path.starts_with("/dev/zvol") => {
                    let why = format!(
                        "may still be exported by {target}: {folder} has a zvol open that was {path:?}, and has another name now. \
                         Remove that export"
                    );
                    return refuse(dataset, why);
                }
                Err(_) => continue,
            },
        };
        if ids.contains(&exported) {
            let why = format!(
                "is still exported by {target}, as {folder}: have its driver remove that export, also from its saved configuration"
            );
            return refuse(dataset, why);
        }
    }
    for (name, below) in block::loops_on_devices(&host.sys, Path::new("/dev"))? {
        if ids.contains(&below) {
            let why = format!("is behind a loop device: losetup --detach /dev/{name}");
            return refuse(dataset, why);
        }
    }
    if block::is_held(&device)? {
        let why = format!(
            "is mounted on the storage host, or held by LVM, md, DRBD or the like: end that (lsblk {})",
            device.display()
        );
        return refuse(dataset, why);
    }
    let openers = process::openers(Path::new(PROC), &ids)?;
    wait_for_process(dataset, openers.first().copied())
}

fn check_filesystem(dataset: &str, properties: &Properties) -> Result<(), Failure> {
    let proc = Path::new(PROC);
    let namespaces = process::mount_namespaces(proc)?;
    if let Some(why) = lasting_use(dataset, properties, &namespaces) {
        return refuse(dataset, why);
    }
    let mounts = namespaces.iter().flat_map(|namespace| &namespace.mounts);
    let mut mounts = mounts.filter(|mount| mount.fs_type == "zfs");
    let Some(mount) = mounts.find(|mount| mount.source == dataset) else {
        return Ok(());
    };
    let holders = process::holders(proc, &[mount.device], &namespaces)?;
    wait_for_process(dataset, holders.first().map(|holder| holder.pid))
}

/// Describes how the dataset is shared or mounted, as a phrase that follows its name in an error message. A mount at its own `mountpoint`
/// is ignored, because ZFS makes that mount at every boot.
fn lasting_use(
    dataset: &str,
    properties: &Properties,
    namespaces: &[MountNamespace],
) -> Option<String> {
    for property in ["sharenfs", "sharesmb"] {
        if properties.get(property).is_some_and(|value| value != "off") {
            return Some(format!(
                "is shared by ZFS: zfs set {property}=off {dataset}"
            ));
        }
    }
    other_mount(dataset, &mount_points(dataset, properties), namespaces)
}

/// Describes a mount of the dataset that is at none of the paths in `own`.
fn other_mount(dataset: &str, own: &[PathBuf], namespaces: &[MountNamespace]) -> Option<String> {
    for namespace in namespaces {
        let mounts = namespace.mounts.iter();
        for mount in mounts.filter(|m| m.fs_type == "zfs" && m.source == dataset) {
            // Compare only the end of the path, because a container may see the host's mounts below a prefix.
            let is_own = own.iter().any(|path| mount.path.ends_with(path));
            // Ignore zvolt's own shares too. Another mount namespace may have kept a copy of a share from an earlier import.
            let name = mount.path.file_name().and_then(|name| name.to_str());
            if !is_own && name.and_then(Share::parse_name).is_none() {
                return Some(format!(
                    "is mounted on {:?}, as process {} of the storage host sees it: stop the pod that has it, or unmount it",
                    mount.path, namespace.pid
                ));
            }
        }
    }
    None
}

/// The paths where ZFS itself may have mounted the dataset, without the leading `/`. For an inherited `mountpoint`, ZFS reports the
/// ancestor's value, so we append each possible suffix of the dataset's name.
fn mount_points(dataset: &str, properties: &Properties) -> Vec<PathBuf> {
    let value = properties.get("mountpoint").map_or("/", String::as_str);
    let Some(base) = value.strip_prefix('/').map(Path::new) else {
        return Vec::new(); // `legacy` or `none`
    };
    let parts: Vec<&str> = dataset.split('/').collect();
    let paths = (0..=parts.len()).map(|first| base.join(parts[first..].join("/")));
    paths.filter(|path| path.iter().next().is_some()).collect()
}

#[cfg(test)]
mod tests {
    use zvolt_kernel::mount::{Mount, Options};

    use super::*;

    const DATASET: &str = "tank/k8s/a";

    fn use_of(properties: &[(&str, &str)], mounted_on: &str) -> Option<String> {
        let pairs = properties.iter();
        let properties = pairs.map(|(k, v)| ((*k).to_owned(), (*v).to_owned()));
        let mount = Mount {
            id: 1,
            device: DevId { major: 0, minor: 9 },
            root: "/".into(),
            path: mounted_on.into(),
            fs_type: "zfs".into(),
            source: DATASET.into(),
            options: Options {
                mount: "rw".into(),
                filesystem: "rw".into(),
            },
            shared: None,
            master: None,
        };
        let namespace = MountNamespace {
            inode: 1,
            pid: 7,
            mounts: vec![mount],
        };
        lasting_use(DATASET, &properties.collect(), &[namespace])
    }

    #[test]
    fn a_dataset_with_datasets_below_it_is_refused_with_their_names() {
        check_no_children(DATASET, &[]).unwrap();
        let children = ["v", "w", "x", "y", "z"].map(|name| format!("{DATASET}/{name}"));
        for (count, words) in [(1, ": tank/k8s/a/v. "), (5, "tank/k8s/a/x and 2 more")] {
            let refused = check_no_children(DATASET, &children[..count]).unwrap_err();
            assert_eq!(refused.reason, reason::CHILD_DATASETS);
            assert!(refused.message.contains(words), "{refused}");
        }
    }

    #[test]
    fn rule_04_a_dataset_that_is_shared_or_mounted_by_somebody_else_is_in_use() {
        let (srv, legacy) = ([("mountpoint", "/srv")], [("mountpoint", "legacy")]);
        for (properties, path) in [
            (&[][..], "/tank/k8s/a"),
            (&[("sharenfs", "off")], "/host/tank/k8s/a"),
            (&srv, "/srv"),
            (&srv, "/srv/k8s/a"),
        ] {
            assert_eq!(use_of(properties, path), None, "{properties:?}, {path}");
        }
        for (properties, path, words) in [
            (&[][..], "/data", "\"/data\", as process 7"),
            (&srv, "/tank/k8s/a", "is mounted on"),
            (&legacy, "/tank/k8s/a", "is mounted on"),
            (
                &[("sharenfs", "rw=@10.0.0.0/8")],
                "/tank/k8s/a",
                "sharenfs=off",
            ),
            (&[("sharesmb", "on")], "/tank/k8s/a", "sharesmb=off"),
        ] {
            let why = use_of(properties, path).unwrap_or_default();
            assert!(why.contains(words), "{properties:?}, {path}: {why}");
        }
    }
}
