//! Finds zvols and the bases of volumes among udev's links below `/dev/zvol`, for those who cannot ask ZFS.

use std::fs;
use std::path::Path;

use crate::model::names;

/// The datasets in `pool` that have volumes below them, without the pool itself. The search does not enter zvolt's containers, so it takes
/// no longer when there are many volumes.
pub fn linked_bases(dev: &Path, pool: &str) -> Vec<String> {
    let (mut bases, mut folders) = (Vec::new(), vec![pool.to_owned()]);
    while let Some(folder) = folders.pop() {
        let entries = fs::read_dir(dev.join("zvol").join(&folder));
        for entry in entries.into_iter().flatten().flatten() {
            if !entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                continue;
            }
            let child = format!("{folder}/{}", entry.file_name().to_string_lossy());
            if names::is_base(&child) {
                folders.push(child);
            } else if folder != pool && child == names::container(&folder) {
                bases.push(folder.clone());
            }
        }
    }
    bases
}

/// The first wanted zvol that has a link, at any depth below the dataset `below`. If that is empty, it searches all pools.
pub(super) fn find_linked(
    dev: &Path,
    below: &str,
    is_wanted: impl Fn(&str) -> bool,
) -> Option<String> {
    let root = dev.join("zvol");
    let mut folders = vec![root.join(below)];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
            let path = entry.path();
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                folders.push(path);
                continue;
            }
            let dataset = path.strip_prefix(&root).ok().and_then(Path::to_str);
            if let Some(dataset) = dataset.filter(|dataset| is_wanted(dataset)) {
                return Some(dataset.to_owned());
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bases_are_found_at_any_depth_and_their_replicas_are_not() {
        let dev = tempfile::tempdir().unwrap();
        let mut parents = Vec::from(["tank", "tank/k8s", "tank/k8s/a/b"].map(names::block_parent));
        parents.push(parents[1].replace("tank/k8s", "tank/copy"));
        for parent in parents {
            fs::create_dir_all(dev.path().join("zvol").join(parent)).unwrap();
        }
        assert_eq!(
            linked_bases(dev.path(), "tank"),
            ["tank/k8s", "tank/k8s/a/b"]
        );
        assert!(linked_bases(dev.path(), "other").is_empty());
    }
}
