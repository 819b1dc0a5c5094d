//! Tells systemd to unmount the volumes before it stops the network at a shutdown.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use zvolt_kernel::mount;

/// We reach the host's /run through PID 1, because a container has its own /run.
const UNITS: &str = "/proc/1/root/run/systemd/system";
/// Where kubelet publishes and stages volumes, below its directory.
const KUBELET_FOLDERS: [&str; 2] = ["pods", "plugins/kubernetes.io/csi"];
/// The types of Nomad's plugins that mount volumes. Nomad stages and publishes them below `client/csi/TYPE/PLUGIN`, and creates that
/// folder before it starts the plugin.
const NOMAD_TYPES: [&str; 2] = ["node", "monolith"];

/// Covers all volumes that the orchestrator will mount below `kubelet_dir`.
pub(super) fn unmount_before_network(kubelet_dir: &Path) -> Result<()> {
    let dir = kubelet_dir
        .canonicalize()
        .context("resolve the kubelet directory")?;
    for folder in volume_folders(&dir) {
        if let Err(error) = mount::unmount_before_network(Path::new(UNITS), &folder) {
            tracing::warn!(%error, "at a shutdown, systemd may stop the network before it unmounts the volumes");
        }
    }
    Ok(())
}

/// The folders below which volumes are mounted. We do not take all of `dir`, because it may have other mounts that the network needs.
/// On Nomad, `dir` can be any folder from the clients' `data_dir` down to that of the plugin.
fn volume_folders(dir: &Path) -> Vec<PathBuf> {
    let mut folders = KUBELET_FOLDERS.map(|folder| dir.join(folder)).to_vec();
    for kind in NOMAD_TYPES {
        let of_kind = Path::new("csi").join(kind);
        if dir.ancestors().take(2).any(|d| d.ends_with(&of_kind)) {
            folders.push(dir.to_owned());
        }
        let below = ["", "csi", "client/csi"].map(|between| dir.join(between).join(kind));
        folders.extend(below.into_iter().filter(|folder| folder.is_dir()));
    }
    folders
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mounts_of_nomad_are_covered_from_every_folder_above_them() {
        for kind in NOMAD_TYPES {
            let data = tempfile::tempdir().unwrap();
            let plugin = data.path().join(format!("client/csi/{kind}/zvolt"));
            std::fs::create_dir_all(&plugin).unwrap();
            for dir in plugin.ancestors().take(5) {
                let folders = volume_folders(dir);
                let is_covered = |path: &Path| folders.iter().any(|f| path.starts_with(f));
                for mount in ["staging/default/data/rw", "per-alloc/1/data/rw"] {
                    assert!(is_covered(&plugin.join(mount)), "{dir:?}: {folders:?}");
                }
                assert!(!is_covered(&data.path().join("alloc/1/secrets")), "{dir:?}");
            }
        }
    }

    #[test]
    fn a_kubelet_has_only_its_own_folders() {
        let dir = tempfile::tempdir().unwrap();
        let expected = KUBELET_FOLDERS.map(|folder| dir.path().join(folder));
        assert_eq!(volume_folders(dir.path()), expected);
    }
}
