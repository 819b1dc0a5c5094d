//! Marks the zvols that another node has for itself, so that no pod on the storage host gets them too (rule 4).
//!
//! The store normally ensures that. But a restored one can bring back the admission of such a pod, whose stage needs no agent. A mark is a
//! link to the node's namespace, which spares the stage a search of the whole target. It counts only while that namespace is enabled, so
//! one that an agent has left behind does no harm.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::symlink;
use std::path::Path;

use zvolt_kernel::{SysError, nvmet};

use crate::model::names;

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
    let nguid = nvmet::nguid_if_enabled(&dev.join(MARKS).join(handle))?;
    Ok(nguid.is_some_and(|nguid| names::nguid_tag(&nguid) == names::tag(handle)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::names::Identity;

    #[test]
    fn rule_04_a_mark_counts_only_while_its_namespace_serves_that_volume() {
        let root = tempfile::tempdir().unwrap();
        let (dev, namespace) = (root.path(), &root.path().join("7"));
        let export = |handle: &str, enable: &str| {
            let identity = Identity::of_namespace(handle, 77, 7);
            fs::create_dir_all(namespace).unwrap();
            fs::write(namespace.join("enable"), enable).unwrap();
            fs::write(namespace.join("device_nguid"), identity.nguid_hex()).unwrap();
        };
        assert!(!is_served(dev, "pvc-1").unwrap());
        mark(dev, "pvc-1", &dev.join("earlier")).unwrap();
        mark(dev, "pvc-1", namespace).unwrap();
        for (handle, enable, counts) in [
            ("pvc-1", "0", false),
            ("pvc-2", "1", false),
            ("pvc-1", "1", true),
        ] {
            export(handle, enable);
            unmark_if_gone(dev, "pvc-1").unwrap();
            assert_eq!(is_served(dev, "pvc-1").unwrap(), counts);
        }
        fs::remove_dir_all(namespace).unwrap();
        assert!(!is_served(dev, "pvc-1").unwrap());
        unmark_if_gone(dev, "pvc-1").unwrap();
        assert_eq!(fs::read_dir(dev.join(MARKS)).unwrap().count(), 0);
    }
}
