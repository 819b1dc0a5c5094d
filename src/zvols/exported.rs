//! Marks the zvols that another node has for itself, so that no pod on the storage host gets them too (rule 4).
//!
//! The store normally ensures that. But a restored one can bring back the admission of such a pod, whose stage needs no agent. A mark is a
//! link to the node's namespace, which spares the stage a search of the whole target. It counts only while that namespace is enabled, so
//! one that an agent has left behind does no harm.

use std::ffi::OsStr;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::symlink;
use std::path::Path;

use zvolt_kernel::mount::PrivateMount;
use zvolt_kernel::{SysError, nvmet};

use crate::model::names;
use crate::model::subsystem::Subsystem;

/// The folder in `/dev`, which the host and all of zvolt's pods share, and which a reboot empties.
const MARKS: &str = "zvolt-exported";

/// Marks the volume as used through the namespace that has this folder in configfs.
pub fn mark(dev: &Path, handle: &str, namespace: &Path) -> Result<(), SysError> {
    let folder = dev.join(MARKS);
    let path = folder.join(handle);
    match fs::read_link(&path) {
        Ok(present) if present == namespace => return Ok(()),
        Ok(_) => fs::remove_file(&path),
        Err(_) => fs::create_dir_all(folder),
    }
    .and_then(|()| symlink(namespace, &path))
    .map_err(|error| SysError::io("symlink", &path, &error))
}

/// Removes the volume's mark, unless its namespace still exists.
pub fn unmark_if_gone(dev: &Path, handle: &str) -> Result<(), SysError> {
    let path = dev.join(MARKS).join(handle);
    if !path.is_symlink() || path.exists() {
        return Ok(());
    }
    match fs::remove_file(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(|error| SysError::io("unlink", &path, &error)),
    }
}

/// Whether the target still serves the volume to the node for which it was marked.
pub fn is_served(dev: &Path, handle: &str) -> Result<bool, nvmet::Error> {
    let Some((nqn, nsid)) = marked_namespace(dev, handle)? else {
        return Ok(false);
    };
    // The link may lead nowhere for us: a pod does not see a configfs that the host has mounted after the pod's start.
    let configfs = PrivateMount::of("configfs")?;
    let target = nvmet::Target::at(configfs.join("nvmet"));
    serves(&target, &nqn, nsid, handle)
}

/// The NQN and the ID in the volume's mark, which ends in `NQN/namespaces/ID`.
fn marked_namespace(dev: &Path, handle: &str) -> Result<Option<(String, u32)>, SysError> {
    let path = dev.join(MARKS).join(handle);
    let namespace = match fs::read_link(&path) {
        Ok(namespace) => namespace,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(SysError::io("readlink", &path, &error)),
    };
    let from_end = |n: usize| namespace.iter().nth_back(n).and_then(OsStr::to_str);
    let nsid = from_end(0).and_then(|text| text.parse().ok());
    Ok(from_end(2).map(str::to_owned).zip(nsid))
}

fn serves(
    target: &nvmet::Target,
    nqn: &str,
    nsid: u32,
    handle: &str,
) -> Result<bool, nvmet::Error> {
    let Some(nguid) = nvmet::nguid_if_enabled(&target.namespace_dir(nqn, nsid)?)? else {
        return Ok(false);
    };
    // In format 1, only the NQN of a volume's own subsystem says whose it is.
    let owner = Subsystem::parse(nqn).and_then(|subsystem| subsystem.handle());
    Ok(owner == Some(handle) || names::nguid_tag(&nguid) == names::tag(handle))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::names::{Identity, NQN_PREFIX};
    use crate::model::subsystem;

    #[test]
    fn rule_04_a_mark_counts_only_while_its_namespace_serves_that_volume() {
        let root = tempfile::tempdir().unwrap();
        let (dev, target) = (root.path(), nvmet::Target::at(root.path().join("nvmet")));
        let is_served = || {
            let marked = marked_namespace(dev, "pvc-1").unwrap();
            marked.is_some_and(|(nqn, nsid)| serves(&target, &nqn, nsid, "pvc-1").unwrap())
        };
        let pooled = &format!("{NQN_PREFIX}.pool:77:node0:0");
        let format1 = &subsystem::format1("pvc-1");
        let of = |handle: &str| Identity::of_namespace(handle, 77, 7);
        for (nqn, identity, enable, counts) in [
            (pooled, of("pvc-1"), "0", false),
            (pooled, of("pvc-2"), "1", false),
            (pooled, of("pvc-1"), "1", true),
            (format1, Identity::new(77, 5), "0", false),
            (format1, Identity::new(77, 5), "1", true),
        ] {
            let namespace = &target.namespace_dir(nqn, 7).unwrap();
            mark(dev, "pvc-1", &dev.join("earlier")).unwrap();
            mark(dev, "pvc-1", namespace).unwrap();
            fs::create_dir_all(namespace).unwrap();
            fs::write(namespace.join("enable"), enable).unwrap();
            fs::write(namespace.join("device_nguid"), identity.nguid_hex()).unwrap();
            unmark_if_gone(dev, "pvc-1").unwrap();
            assert_eq!(is_served(), counts, "{nqn}, enable {enable}");

            fs::remove_dir_all(namespace).unwrap();
            assert!(!is_served());
            unmark_if_gone(dev, "pvc-1").unwrap();
            assert_eq!(fs::read_dir(dev.join(MARKS)).unwrap().count(), 0);
        }
    }
}
