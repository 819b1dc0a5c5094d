//! Tests the survey on plain directories that imitate sysfs, the mount table and kubelet's directories. The lab tests
//! cover it against a real kernel.

use std::fmt::Write as _;
use std::fs;
use std::os::unix::fs::symlink;

use super::*;
use crate::model::{DRIVER_NAME, names};
use crate::node::Roots;
use crate::node::tests::fixtures::{pooled_nqn, write_volume_data};

/// A node with pooled volumes, each of them staged and published to a pod.
struct Tree {
    root: tempfile::TempDir,
    roots: Roots,
}

const MANY: u32 = 1000;

fn handle(number: u32) -> String {
    format!("pvc-{number:04}")
}

impl Tree {
    fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        let at = |name: &str| root.path().join(name);
        let roots = Roots {
            sys: at("sys"),
            dev: at("dev"),
            proc: at("proc"),
            modules: at("modules"),
        };
        fs::create_dir_all(roots.proc.join("self")).unwrap();
        fs::create_dir_all(&roots.dev).unwrap();
        let tree = Self { root, roots };
        let nqn = pooled_nqn();
        tree.put("nvme-subsys0", &[("subsysnqn", &nqn)]);
        let host = names::host_nqn("node0");
        let controller = [
            ("state", "live"),
            ("transport", "tcp"),
            ("subsysnqn", &nqn),
            ("hostnqn", &host),
        ];
        tree.put("class/nvme/nvme0", &controller);
        fs::create_dir_all(tree.roots.sys.join("dev/block")).unwrap();
        let mut mounts = String::new();
        for number in 1..=MANY {
            tree.namespace(number);
            let csi = "kubernetes.io~csi";
            let volume = handle(number);
            for path in [
                format!("/k/plugins/kubernetes.io/csi/d/{volume}/globalmount"),
                format!("/k/pods/uid-{number}/volumes/{csi}/{volume}/mount"),
            ] {
                writeln!(
                    mounts,
                    "{number} 1 259:{number} / {path} rw shared:1 - ext4 /dev/x rw"
                )
                .unwrap();
            }
        }
        fs::write(tree.roots.proc.join("self/mountinfo"), mounts).unwrap();
        tree
    }

    fn put(&self, directory: &str, attributes: &[(&str, &str)]) {
        let directory = self.roots.sys.join(directory);
        fs::create_dir_all(&directory).unwrap();
        for (name, value) in attributes {
            fs::write(directory.join(name), format!("{value}\n")).unwrap();
        }
    }

    fn namespace(&self, number: u32) {
        let identity = names::Identity::new(1, number.into()).tagged(&handle(number));
        let block = format!("block/nvme0n{number}");
        let attributes = [
            ("nsid", &*number.to_string()),
            ("hidden", "0"),
            ("uuid", &identity.namespace_uuid.to_string()),
            ("nguid", &Uuid::from_bytes(identity.nguid).to_string()),
            ("size", "2048"),
            ("ro", "0"),
            ("dev", &format!("259:{number}")),
        ];
        self.put(&block, &attributes);
        let sys = &self.roots.sys;
        symlink("../../nvme-subsys0", sys.join(&block).join("device")).unwrap();
        let by_number = sys.join(format!("dev/block/259:{number}"));
        symlink(format!("../../{block}"), by_number).unwrap();
    }

    fn survey(&self) -> Survey {
        survey(&self.roots, &self.root.path().join("kubelet"), &[]).unwrap()
    }
}

#[test]
fn pooled_volumes_get_their_handles_from_their_mount_paths() {
    let tree = Tree::new();
    let found = tree.survey();
    let named: Vec<_> = found
        .volumes
        .iter()
        .filter_map(|v| v.volume.clone())
        .collect();
    assert_eq!(named, (1..=MANY).map(handle).collect::<Vec<_>>());
    let last = &found.volumes[MANY as usize - 1];
    let roles: Vec<_> = last.places.iter().map(|place| place.role).collect();
    assert_eq!(roles, [Role::Staging, Role::Target]);
    let pod = last.places[1].pod.as_ref().unwrap();
    assert_eq!(pod.uid, "uid-1000");
    let device = last.device.as_ref().unwrap();
    assert_eq!((&*device.name, device.bytes), ("nvme0n1000", 1 << 20));
    assert!(!device.is_dead());
    assert_eq!(found.connections.len(), 1);
}

#[test]
fn dead_mounts_and_unmounted_paths_get_their_handles_from_kubelets_volume_data() {
    let tree = Tree::new();
    let kubelet = tree.root.path().join("kubelet");
    let path = |pod: &str| {
        let volume = kubelet.join(format!("pods/{pod}/volumes/kubernetes.io~csi/pv"));
        write_volume_data(&volume, DRIVER_NAME, &format!("pvc-{pod}"));
        volume.join("mount")
    };
    let (lost, _waits) = (path("lost"), path("waits"));
    let line = format!("1 1 259:9999 / {} rw - xfs /dev/x rw\n", lost.display());
    fs::write(tree.roots.proc.join("self/mountinfo"), line).unwrap();
    let found = tree.survey();
    let state = |name: &str| {
        let mut volumes = found.volumes.iter();
        let volume = volumes.find(|v| v.volume.as_deref() == Some(name)).unwrap();
        (volume.device.is_some(), volume.places[0].state)
    };
    assert_eq!(state("pvc-lost"), (false, State::Gone));
    assert_eq!(state("pvc-waits"), (false, State::Empty));
    let unnamed = found.volumes.iter().filter(|v| v.volume.is_none()).count();
    assert_eq!(unnamed, MANY as usize, "nothing tells their handles now");
}
