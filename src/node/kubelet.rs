//! Parses kubelet's directories, to find which pod and volume a path belongs to and what kubelet has saved about that volume.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use zvolt_kernel::SysError;

use crate::model::DRIVER_NAME;

/// Where kubelet keeps container logs. The names of its subdirectories are our only local source of pod names. The driver's pod does not
/// mount it, and gets there through the root of the host's first process.
const POD_LOGS: [&str; 2] = ["/var/log/pods", "/proc/1/root/var/log/pods"];
/// The file in which kubelet saves the driver and the handle of a volume, next to the volume's mount point
/// (`pkg/volume/csi/csi_util.go`).
const VOLUME_DATA: &str = "vol_data.json";

/// What a path is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Role {
    /// A filesystem volume is staged there, for all pods of this node.
    Staging,
    /// A raw block volume is staged there, which mounts nothing.
    RawStaging,
    /// The volume is published there for a pod.
    Target,
    /// A path that kubelet does not use for CSI volumes.
    Other,
}

/// A pod of this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Pod {
    /// The pod's UID.
    pub uid: String,
    /// `namespace/name`, if kubelet has logs of the pod.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
}

/// Shows the pod's name if it is known, else its UID.
impl std::fmt::Display for Pod {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name.as_ref().unwrap_or(&self.uid))
    }
}

/// The parts of a path below kubelet's directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct KubeletPath<'a> {
    pub(super) role: Role,
    /// The UID of the pod that the path belongs to.
    pub(super) pod: Option<&'a str>,
    /// The volume's name in the path: the name of the PersistentVolume, or a digest of the volume handle.
    pub(super) name: Option<&'a str>,
}

/// Parses a path below kubelet's directory. The layout is that of `csi_attacher.go`, `csi_mounter.go` and `csi_block.go` in
/// `pkg/volume/csi`.
pub(super) fn parse_path(path: &Path) -> KubeletPath<'_> {
    let mut parts: Vec<_> = path.iter().filter_map(|part| part.to_str()).collect();
    parts.reverse();
    let (role, pod, name) = match parts[..] {
        [
            "mount",
            name,
            "kubernetes.io~csi",
            "volumes",
            pod,
            "pods",
            ..,
        ] => (Role::Target, Some(pod), Some(name)),
        [pod, name, "publish", "volumeDevices", "csi", ..] => (Role::Target, Some(pod), Some(name)),
        ["globalmount", name, _, "csi", ..] => (Role::Staging, None, Some(name)),
        [name, "staging", "volumeDevices", "csi", ..] => (Role::RawStaging, None, Some(name)),
        _ => (Role::Other, None, None),
    };
    KubeletPath { role, pod, name }
}

/// The UID of the pod for which a volume is published on this path.
pub(crate) fn pod_of_path(path: &Path) -> Option<&str> {
    parse_path(path).pod
}

/// Where kubelet stages the filesystem of a volume (`makeDeviceMountPath`).
pub(super) fn staging_path(kubelet_dir: &Path, volume: &str) -> PathBuf {
    let digest = Sha256::digest(volume);
    let digits: Vec<_> = digest.iter().map(|byte| format!("{byte:02x}")).collect();
    let drivers = kubelet_dir.join("plugins/kubernetes.io/csi");
    drivers
        .join(DRIVER_NAME)
        .join(digits.concat())
        .join("globalmount")
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct VolumeData {
    driver_name: String,
    volume_handle: String,
}

/// Where kubelet's `vol_data.json` for the volume on `path` is.
fn volume_data_file(path: &Path) -> Option<PathBuf> {
    let mut above = path.ancestors().skip(1);
    let parsed = parse_path(path);
    match (parsed.role, parsed.name) {
        (Role::RawStaging, Some(name)) => {
            Some(above.nth(1)?.join(name).join("data").join(VOLUME_DATA))
        }
        _ => Some(above.next()?.join(VOLUME_DATA)),
    }
}

/// The handle that kubelet has saved for the volume on `path`; `None` if there is none or if it is another driver's volume.
pub(super) fn saved_handle(path: &Path) -> Option<String> {
    let text = std::fs::read(volume_data_file(path)?).ok()?;
    let data: VolumeData = serde_json::from_slice(&text).ok()?;
    (data.driver_name == DRIVER_NAME).then_some(data.volume_handle)
}

/// Whether kubelet has saved anything about a volume on `path`.
pub(super) fn has_volume_data(path: &Path) -> bool {
    volume_data_file(path).is_some_and(|file| file.exists())
}

/// Removes kubelet's `vol_data.json` next to a pod's path, and then the volume's directory, which must be empty.
pub(super) fn remove_volume_data(path: &Path) -> Result<(), SysError> {
    let Some(file) = volume_data_file(path).filter(|file| file.exists()) else {
        return Ok(());
    };
    std::fs::remove_file(&file).map_err(|e| SysError::io("unlink", &file, &e))?;
    match file.parent() {
        Some(volume) => std::fs::remove_dir(volume).map_err(|e| SysError::io("rmdir", volume, &e)),
        None => Ok(()),
    }
}

/// Lists kubelet's paths for CSI volumes, whether or not anything is mounted on them. The cost grows with the number of pods.
///
/// Symbolic links to the kubelet directory are resolved, so that the paths compare equal to those in the mount table.
pub(super) fn csi_paths(kubelet_dir: &Path) -> Vec<PathBuf> {
    let canonical = kubelet_dir.canonicalize();
    let kubelet_dir = canonical.as_deref().unwrap_or(kubelet_dir);
    let csi = kubelet_dir.join("plugins/kubernetes.io/csi");
    let targets = entries(kubelet_dir.join("pods"))
        .flat_map(|pod| entries(pod.join("volumes/kubernetes.io~csi")))
        .map(|volume| volume.join("mount"));
    let staged = entries(csi.join(DRIVER_NAME)).map(|volume| volume.join("globalmount"));
    let raw = entries(csi.join("volumeDevices/staging"));
    targets.chain(staged).chain(raw).collect()
}

/// The UIDs of the pods that have a control group. Every pod has one from before its volumes are mounted until after they
/// are unmounted. `None` if kubelet's control groups cannot be seen.
pub(super) fn living_pods(sys: &Path) -> Option<HashSet<String>> {
    let below = |directory: &Path| entries(directory.to_owned()).filter(|path| path.is_dir());
    let is_kubelets = |path: &PathBuf| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        name.starts_with("kubepods")
    };
    let groups = sys.join("fs/cgroup");
    // After a change of kubelet's cgroup driver, there are two until the next boot.
    let tops: Vec<_> = below(&groups).filter(is_kubelets).collect();
    if tops.is_empty() {
        return None;
    }
    let classes: Vec<_> = tops.iter().flat_map(|top| below(top)).collect();
    let pods = classes
        .iter()
        .flat_map(|class| below(class))
        .chain(classes.clone());
    let uids = pods.filter_map(|path| pod_of_cgroup(path.file_name()?.to_str()?));
    Some(uids.collect())
}

/// The names of pods by UID, as `namespace/name`.
pub(super) fn pod_names() -> HashMap<String, String> {
    let logs = POD_LOGS.iter().flat_map(|logs| entries(logs.into()));
    let names = logs.filter_map(|path| pod_name(path.file_name()?.to_str()?));
    names.collect()
}

/// The entries of a directory. Empty if it cannot be read.
fn entries(directory: PathBuf) -> impl Iterator<Item = PathBuf> {
    let entries = std::fs::read_dir(directory).into_iter().flatten();
    entries.flatten().map(|entry| entry.path())
}

/// Extracts the pod's UID from a cgroup path. The path is either `…/pod<uid>/…` or, with systemd, `…/kubepods-burstable-pod<uid>.slice/…`,
/// where the UID has `_` in place of `-`.
pub(super) fn pod_of_cgroup(cgroup: &str) -> Option<String> {
    cgroup.split('/').find_map(|part| {
        let (_, uid) = part.trim_end_matches(".slice").rsplit_once("pod")?;
        let uid = uid.replace('_', "-");
        uuid::Uuid::try_parse(&uid).ok().map(|_| uid)
    })
}

/// Parses `namespace_name_uid` into the UID and `namespace/name`. None of the three parts can contain a `_`.
fn pod_name(directory: &str) -> Option<(String, String)> {
    let mut parts = directory.split('_');
    let (namespace, name, uid) = (parts.next()?, parts.next()?, parts.next()?);
    Some((uid.to_owned(), format!("{namespace}/{name}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::tests::fixtures::write_volume_data;

    #[test]
    fn a_path_says_which_volume_and_pod_it_is_for() {
        let of = |path: &'static str| {
            let parsed = parse_path(Path::new(path));
            (parsed.role, parsed.pod, parsed.name)
        };
        assert_eq!(
            of("/var/lib/kubelet/pods/1-2/volumes/kubernetes.io~csi/pvc-1/mount"),
            (Role::Target, Some("1-2"), Some("pvc-1"))
        );
        assert_eq!(
            of("/k/plugins/kubernetes.io/csi/volumeDevices/publish/pvc-1/1-2"),
            (Role::Target, Some("1-2"), Some("pvc-1"))
        );
        assert_eq!(
            of("/k/plugins/kubernetes.io/csi/some.driver/0f3a/globalmount"),
            (Role::Staging, None, Some("0f3a"))
        );
        assert_eq!(
            of("/k/plugins/kubernetes.io/csi/volumeDevices/staging/pvc-1"),
            (Role::RawStaging, None, Some("pvc-1"))
        );
        for other in ["/", "/mnt", "/k/pods/1-2/volumes/kubernetes.io~nfs/x/mount"] {
            assert_eq!(of(other), (Role::Other, None, None), "{other}");
        }
    }

    #[test]
    fn volume_data_of_other_drivers_is_ignored() {
        let kubelet = tempfile::tempdir().unwrap();
        let put = |pod: &str, driver: &str| {
            let volume = kubelet
                .path()
                .join(format!("pods/{pod}/volumes/kubernetes.io~csi/pv"));
            write_volume_data(&volume, driver, "pvc-1");
            volume.canonicalize().unwrap().join("mount")
        };
        let (own, other) = (put("1", DRIVER_NAME), put("2", "other"));
        assert_eq!(saved_handle(&own).as_deref(), Some("pvc-1"));
        assert_eq!(saved_handle(&other), None);
        assert_eq!(saved_handle(Path::new("/")), None);
        let link = kubelet.path().join("link");
        std::os::unix::fs::symlink(kubelet.path(), &link).unwrap();
        for dir in [kubelet.path(), &link] {
            let mut found = csi_paths(dir);
            found.sort();
            assert_eq!(found, [own.clone(), other.clone()]);
        }
    }

    #[test]
    fn the_volume_data_of_a_raw_volume_is_found_from_its_staging_path() {
        let kubelet = tempfile::tempdir().unwrap();
        let devices = kubelet
            .path()
            .join("plugins/kubernetes.io/csi/volumeDevices");
        std::fs::create_dir_all(devices.join("staging/pv")).unwrap();
        write_volume_data(&devices.join("pv/data"), DRIVER_NAME, "pvc-1");
        let found = csi_paths(kubelet.path());
        assert_eq!(found, [devices.join("staging/pv")]);
        assert_eq!(saved_handle(&found[0]).as_deref(), Some("pvc-1"));
    }

    #[test]
    fn pods_are_found_in_the_control_groups_of_both_drivers() {
        let sys = tempfile::tempdir().unwrap();
        for group in [
            "kubepods/pod6f2a4c1e-0000-4000-8000-000000000001",
            "kubepods.slice/kubepods-pod6f2a4c1e_0000_4000_8000_000000000002.slice",
        ] {
            std::fs::create_dir_all(sys.path().join("fs/cgroup").join(group)).unwrap();
        }
        assert_eq!(living_pods(sys.path()).unwrap().len(), 2);
    }

    #[test]
    fn a_pod_is_alive_while_it_has_a_control_group() {
        let sys = tempfile::tempdir().unwrap();
        let groups = sys.path().join("fs/cgroup");
        std::fs::create_dir_all(groups.join("system.slice")).unwrap();
        assert_eq!(living_pods(sys.path()), None, "no kubelet: nobody can tell");
        let uids = [
            "6f2a4c1e-0000-4000-8000-000000000001",
            "6f2a4c1e-0000-4000-8000-000000000002",
        ];
        let group = |uid: &str| format!("pod{}.slice", uid.replace('-', "_"));
        let top = groups.join("kubepods.slice");
        std::fs::create_dir_all(top.join(format!("kubepods-{}", group(uids[0])))).unwrap();
        let class = top.join("kubepods-burstable.slice");
        std::fs::create_dir_all(class.join(format!("kubepods-burstable-{}", group(uids[1]))))
            .unwrap();
        let expected = HashSet::from(uids.map(str::to_owned));
        assert_eq!(living_pods(sys.path()), Some(expected));
    }

    #[test]
    fn the_pod_uid_is_parsed_from_its_cgroup() {
        let uid = "6f2a4c1e-0000-4000-8000-000000000001";
        let escaped = uid.replace('-', "_");
        for group in [
            format!("/kubepods.slice/kubepods-pod{escaped}.slice/cri-containerd-0f.scope"),
            format!("/kubepods/burstable/pod{uid}/0f"),
        ] {
            assert_eq!(pod_of_cgroup(&group).as_deref(), Some(uid), "{group}");
        }
        for other in ["", "/", "/system.slice/podman.service", "/kubepods.slice"] {
            assert_eq!(pod_of_cgroup(other), None, "{other}");
        }
    }

    #[test]
    fn the_pod_name_is_parsed_from_its_log_directory() {
        let expected = ("1-2".to_owned(), "default/web-0".to_owned());
        assert_eq!(pod_name("default_web-0_1-2"), Some(expected));
        assert_eq!(pod_name("lost+found"), None);
    }
}
