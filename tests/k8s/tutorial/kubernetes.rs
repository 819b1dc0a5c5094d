//! A cluster as users have it before they install zvolt: a control plane, and two machines with containerd and kubelet, one of
//! which has an empty disk.
//!
//! It differs from a user's in this: images are imported before the test, because there is no registry; there is no kube-proxy,
//! so the test forwards the addresses of the two Services that are needed.

use std::fs;
use std::thread;
use std::time::Duration;

use serde_json::json;
use zvolt_lab::chart::{self, Helm};
use zvolt_lab::container::small_image;
use zvolt_lab::control_plane::{SIDECARS_IN, SNAPSHOT_MANIFESTS, SNAPSHOT_MANIFESTS_IN};
use zvolt_lab::kubernetes::{ProgramImage, images_in, write_images};
use zvolt_lab::{Vm, quote};

use crate::fixture::kubernetes::{DRIVER, reset, start_own_controllers};
use crate::fixture::objects::{Objects, USERS};
use crate::fixture::processes::{Process, path_from_env};
use crate::plane::{DEFINITIONS, GROUP, plane, restore_definitions};
use crate::pods::machine::{self, CTR};
use crate::pods::proxy;

/// The disk of storage0 on which the lab has made its own pool.
const DISK: &str = "/dev/vdb";
/// The image of the page's pods, and what replaces it: an image with Debian's busybox.
const BUSYBOX: &str = "docker.io/library/busybox:1.37";
/// containerd prefers this network to that of other tests, because its name comes first.
const NETWORK: &str = "/etc/cni/net.d/05-host.conflist";
const SNAPSHOT_CONTROLLER: &str =
    "/apis/apps/v1/namespaces/kube-system/deployments/snapshot-controller";
const NETWORK_PLUGIN: &str = "/opt/cni/bin/host";
const NETWORK_PLUGIN_SCRIPT: &str = include_str!("../../../vagrant/kubernetes/pod-network.sh");
/// The units on each machine that forward the Service `zvolt-channel`.
const CHANNEL_PROXY: &str = "zvolt-tutorial-channel";
/// Emulated machines are slow.
const TIMEOUT: Duration = Duration::from_secs(300);

/// Dropping the value stops the nodes, and gives the machines and the API server back as other tests expect them.
pub(super) struct Kubernetes {
    objects: Objects,
    controllers: Vec<Process>,
    _folder: tempfile::TempDir,
}

impl Kubernetes {
    pub(super) fn start() -> Self {
        machine::prepare_all();
        let objects = Objects::with_timeout(TIMEOUT);
        reset(&objects);
        forget_driver(&objects);
        let folder = tempfile::tempdir().unwrap();
        let images = folder.path().join("images.tar");
        write_images(&published_images(), &images).unwrap();
        machine::on_all(|vm| {
            vm.put(&images, "/var/tmp/images.tar").unwrap();
            vm.ok(&format!(
                "{CTR} images import --local /var/tmp/images.tar && rm /var/tmp/images.tar && \
                 {CTR} images tag --force {} {BUSYBOX}",
                small_image()
            ))
            .unwrap();
            prepare(vm);
            route_pods(vm);
        });
        let root = format!("--root-ca-file={}", plane().certificate().display());
        // Emulated nodes may be late with their heartbeats.
        let options = [root.as_str(), "--node-monitor-grace-period=30m"];
        let controllers = start_own_controllers(folder.path(), &options);
        machine::start_all_unlabelled();
        proxy::serve();
        for vm in machine::machines() {
            let target = format!("/api/v1/nodes/{}", vm.name());
            objects.wait_for(&target, "ready", |node| {
                node["spec"]["taints"].is_null().then_some(())
            });
        }
        let account = format!("{USERS}/serviceaccounts/default");
        objects.wait_for(&account, "created", |_| Some(()));
        Self {
            objects,
            controllers,
            _folder: folder,
        }
    }

    /// Forwards the address of the Service `zvolt-channel` to a pod of the controller on every machine, as kube-proxy would. Returns
    /// `false` if there is no such Service yet.
    pub(super) fn forward_channel(&self) -> bool {
        let namespace = format!("/api/v1/namespaces/{}", chart::NAMESPACE);
        let service = format!("{namespace}/services/zvolt-channel");
        let Some(service) = self.objects.find(&service) else {
            return false;
        };
        let address = service["spec"]["clusterIP"].as_str().unwrap();
        let port = &service["spec"]["ports"][0]["port"];
        let slices = format!(
            "/apis/discovery.k8s.io/v1/namespaces/{}/endpointslices?labelSelector=kubernetes.io/service-name=zvolt-channel",
            chart::NAMESPACE
        );
        let replica = self.objects.wait_for(&slices, "with a pod", |listed| {
            let slice = &listed["items"][0];
            let pod = slice["endpoints"][0]["addresses"][0].as_str()?;
            Some(format!("{pod}:{}", slice["ports"][0]["port"]))
        });
        machine::on_all(|vm| {
            vm.ok(&format!(
                "ip address replace {address}/32 dev lo && \
                 systemd-run --quiet --collect --unit={CHANNEL_PROXY} --socket-property=ListenStream={address}:{port} \
                 /usr/lib/systemd/systemd-socket-proxyd {replica}"
            ))
            .unwrap();
        });
        true
    }

    /// Fails if the page leaves a volume behind.
    pub(super) fn assert_clean(&self) {
        for target in ["volumes", "snapshots"].map(|kind| format!("{GROUP}/{kind}")) {
            self.objects.wait_for(&target, "empty", |listed| {
                listed["items"].as_array()?.is_empty().then_some(())
            });
        }
    }
}

impl Drop for Kubernetes {
    fn drop(&mut self) {
        if thread::panicking() {
            eprintln!("{}", machine::logs());
        }
        let kubeconfig = plane().kubeconfig("tests");
        let uninstall = [
            "uninstall",
            "zvolt",
            "--ignore-not-found",
            "--namespace",
            chart::NAMESPACE,
            "--kubeconfig",
            &kubeconfig.to_string_lossy(),
        ];
        Helm::from_env().unwrap().run(&uninstall).unwrap();
        self.objects.delete(SNAPSHOT_CONTROLLER);
        machine::stop_all();
        self.controllers.clear();
        reset(&self.objects);
        restore_definitions();
        machine::on_all(|vm| {
            // The page has made a pool with other properties.
            vm.ok(&format!(
                "systemctl stop {CHANNEL_PROXY}.socket {CHANNEL_PROXY}.service; rm -f {NETWORK}; {}; systemctl restart zvolt-lab-pool systemd-modules-load",
                empty_disk()
            ))
            .unwrap();
        });
    }
}

/// The images that a user's cluster pulls: the sidecars, and the snapshot controller. Their programs are built from source.
fn published_images() -> Vec<ProgramImage> {
    let programs = path_from_env(SIDECARS_IN);
    let folder = path_from_env(SNAPSHOT_MANIFESTS_IN).join(SNAPSHOT_MANIFESTS);
    let mut manifests = String::new();
    for entry in fs::read_dir(folder).unwrap() {
        manifests += &fs::read_to_string(entry.unwrap().path()).unwrap();
    }
    let mut images = images_in(&manifests, &programs);
    let helm = Helm::from_env().unwrap();
    let rendered = helm.template(chart::NAMESPACE, &["--set=pool=tank"]);
    images.extend(images_in(&rendered.unwrap(), &programs));
    assert_eq!(images.len(), 5, "{images:?}");
    images
}

/// Removes what the API server knows of zvolt and of snapshots.
fn forget_driver(objects: &Objects) {
    for definition in objects.items(DEFINITIONS) {
        let name = definition["metadata"]["name"].as_str().unwrap();
        if name.ends_with(DRIVER) || name.ends_with("snapshot.storage.k8s.io") {
            objects.delete_and_wait(&format!("{DEFINITIONS}/{name}"));
        }
    }
}

/// Makes a machine of the lab one that knows nothing of zvolt, and gives its pods a network.
fn prepare(vm: &Vm) {
    let network = json!({"cniVersion": "0.4.0", "name": "host", "plugins": [{"type": "host"}]});
    vm.ok(&format!(
        "{CTR} images ls -q | grep '^localhost/zvolt[-:]' | grep -v lab | xargs -r {CTR} images rm; \
         echo {} > {NETWORK_PLUGIN} && chmod +x {NETWORK_PLUGIN} && echo {} > {NETWORK}; \
         {}; \
         rm -f /etc/modules-load.d/zvolt.conf; modprobe -r nvme-loop nvmet-tcp nvmet nvme-tcp nvme-fabrics; true",
        quote(NETWORK_PLUGIN_SCRIPT),
        quote(&network.to_string()),
        empty_disk(),
    ))
    .unwrap();
}

/// Lets a machine reach the pods of the others, whose addresses `pod-network.sh` derives from those of their machines.
fn route_pods(vm: &Vm) {
    vm.ok("echo 1 > /proc/sys/net/ipv4/ip_forward").unwrap();
    for other in machine::machines().filter(|other| other.name() != vm.name()) {
        let address = other.ipv4().to_string();
        let (_, number) = address.rsplit_once('.').unwrap();
        vm.ok(&format!(
            "ip route replace 10.{number}.0.0/16 via {address}"
        ))
        .unwrap();
    }
}

/// The commands that remove the pool of a storage host, and all that ZFS has written to its disk.
fn empty_disk() -> String {
    format!(
        "[ ! -e {DISK} ] || {{ zpool destroy -f tank; zpool labelclear -f {DISK}1; \
         wipefs --all --quiet {DISK}; dd if=/dev/zero of={DISK} bs=1M count=4 status=none; }}"
    )
}
