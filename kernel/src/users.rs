//! Names who uses a block device or a ZFS dataset on this machine, for the message of a call that has failed with `EBUSY`.
//!
//! It reads sysfs, configfs and all of `/proc`, and opens no device. What it cannot read is left out, so no decision may rest on it.

use std::path::Path;

use crate::block::{self, Backing, DevId};
use crate::mount::Mount;
use crate::process;

const MOST_NAMED: usize = 4;

/// The users of the device at this path, as a list for a message; `None` if none was found.
pub fn of_device(path: &Path) -> Option<String> {
    let sys = Path::new("/sys");
    let id = block::dev_id(path).ok()?;
    let name = block::kernel_name(sys, id).ok()?;
    let mut ids = vec![id];
    let mut found = Vec::new();
    let mut above = block::holders(sys, &name).unwrap_or_default();
    while let Some(holder) = above.pop() {
        ids.push(holder.id);
        above.extend(block::holders(sys, &holder.name).unwrap_or_default());
        if holder.kind != "partition" {
            found.push(format!("{} (/dev/{})", holder.kind, holder.name));
        }
    }
    // A path outside `/dev` may be on a filesystem that hangs.
    let is_meant = |path: &Path| {
        path.starts_with("/dev") && block::dev_id(path).is_ok_and(|id| ids.contains(&id))
    };
    for (name, file) in block::loops(sys).unwrap_or_default() {
        found.extend(is_meant(&file).then(|| format!("the loop device /dev/{name}")));
    }
    for swap in block::swaps(Path::new("/proc")).unwrap_or_default() {
        found.extend(is_meant(&swap).then(|| format!("swap on {}", swap.display())));
    }
    for export in block::exports(&sys.join("kernel/config")).unwrap_or_default() {
        let is_exported = match &export.backing {
            Backing::Number(id) => ids.contains(id),
            Backing::Path(path) => is_meant(path),
        };
        found.extend(
            is_exported.then(|| format!("{} ({})", export.target, export.folder.display())),
        );
    }
    found.extend(mounts_and_processes(ids.clone(), |mount| {
        ids.contains(&mount.device)
    }));
    list(&found)
}

/// Like [`of_device`], for a zvol or a ZFS filesystem.
pub fn of_dataset(dataset: &str) -> Option<String> {
    let link = Path::new("/dev/zvol").join(dataset);
    match block::dev_id(&link) {
        Ok(_) => of_device(&link),
        Err(_) => list(&mounts_and_processes(Vec::new(), |mount| {
            mount.fs_type == "zfs" && mount.source == dataset
        })),
    }
}

fn mounts_and_processes(mut ids: Vec<DevId>, is_meant: impl Fn(&Mount) -> bool) -> Vec<String> {
    let proc = Path::new("/proc");
    let namespaces = process::mount_namespaces(proc).unwrap_or_default();
    let mut found = Vec::new();
    let mut paths = Vec::new();
    for namespace in &namespaces {
        for mount in &namespace.mounts {
            if is_meant(mount) && !paths.contains(&&mount.path) {
                paths.push(&mount.path);
                ids.push(mount.device);
                found.push(format!(
                    "the mount {:?} (as process {} sees it)",
                    mount.path, namespace.pid
                ));
            }
        }
    }
    if !ids.is_empty() {
        for holder in process::holders(proc, &ids, &namespaces).unwrap_or_default() {
            found.push(format!("process {} ({:?})", holder.pid, holder.command));
        }
    }
    found
}

fn list(found: &[String]) -> Option<String> {
    match found.len() {
        0 => None,
        1..=MOST_NAMED => Some(found.join(", ")),
        _ => Some(format!("{} and others", found[..MOST_NAMED].join(", "))),
    }
}
