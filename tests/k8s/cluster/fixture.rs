//! The machines and the processes of a cluster, and the calls of a volume's life.

use std::collections::HashMap;
use std::net::{Ipv4Addr, SocketAddr};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tonic::Status;
use zvolt_lab::Vm;
use zvolt_lab::chart::NAMESPACE;
use zvolt_lab::durability::Writer;
use zvolt_lab::fleet::{Member, assert_clean, staging_path, target_path};
use zvolt_lab::kubernetes::test_groups::DRIVER_HERE;
use zvolt_lab::orchestrator::{Csi, Wanted};

use crate::fixture::Suite;
use crate::fixture::drivers::{CHANNEL_DIR, write_channel_files};
use crate::fixture::machines::{
    CONSUMERS, KUBECONFIG, MACHINES, filesystem_bytes, lab, put_kubeconfig, read_data,
    scrub_machines, write_data,
};
use crate::fixture::processes::{Process, connect, free_port, path_from_env, unprivileged};
use crate::plane::{Api, GROUP, block_on};
use crate::release::fixture::{Release, kubeconfig_of};

pub(super) const FS: &str = "ext4";

/// A controller, which runs as a process of this machine without capabilities.
pub(super) struct Controller {
    process: Process,
    pub(super) csi: Csi,
    _folder: tempfile::TempDir,
}

impl Controller {
    pub(super) fn start(release: &Release) -> Self {
        Self::start_with(release, &[])
    }

    pub(super) fn start_with(release: &Release, arguments: &[&str]) -> Self {
        let token = block_on(release.token("controller"));
        let folder = tempfile::tempdir().unwrap();
        let socket = folder.path().join("controller.sock");
        let mut command = unprivileged(&path_from_env(DRIVER_HERE));
        command.args(["controller", "--namespace", NAMESPACE, "--kubeconfig"]);
        command.arg(kubeconfig_of(&token));
        command
            .arg("--endpoint")
            .arg(&socket)
            .args(arguments)
            .env("RUST_LOG", "warn");
        let mut process = Process::start("controller", command, folder.path());
        Self {
            csi: connect(&socket, &mut process),
            process,
            _folder: folder,
        }
    }

    pub(super) fn pid(&self) -> u32 {
        self.process.id()
    }

    /// Runs `scene` while the controller does nothing.
    pub(super) fn while_paused(&self, scene: impl FnOnce()) {
        let pid = Pid::from_raw(self.pid().try_into().unwrap()).unwrap();
        kill_process(pid, Signal::STOP).unwrap();
        scene();
        kill_process(pid, Signal::CONT).unwrap();
    }
}

/// A driver on every machine and one controller, with the rights of a closed release of the chart.
pub(super) type Cluster = crate::fixture::Cluster<Calls>;

/// No controller of Kubernetes runs, so the tests make all calls themselves.
pub(super) struct Calls {
    pub(super) controller: Controller,
    pub(super) release: Release,
    /// Where the first controller serves tickets. The nodes have the same port on their own loopback.
    tickets: SocketAddr,
}

impl Suite for Calls {
    const NAMESPACE: &str = NAMESPACE;
}

impl Cluster {
    /// Removes what earlier tests have left, and starts everything.
    pub(super) fn fresh() -> Self {
        scrub_machines();
        // The tests make the calls of the attacher, and delete volumes.
        let values = "--set=attach.mode=attacher,access.mode=closed,dataPolicy.enabled=false,node.kubeletDir=/var/lib/kubelet";
        let release = block_on(Release::install_with(NAMESPACE, &[values]));
        block_on(delete_all_objects());
        let tickets = SocketAddr::from((Ipv4Addr::LOCALHOST, free_port()));
        let mut cluster = Self::new(Calls {
            controller: Controller::start_with(&release, &[&format!("--channel={tickets}")]),
            release,
            tickets,
        });
        install_kubeconfig(cluster.agent.vm(), &cluster.release);
        cluster.start_agent(agent_on("storage0"));
        for name in CONSUMERS {
            cluster.vm(name).reverse_forward(tickets.port()).unwrap();
            cluster.register(name);
            cluster.start_driver(Member::node(lab(), name).with_tickets_from(CHANNEL_DIR));
        }
        cluster
    }

    /// Does kubelet's part: creates the Node unless it exists, and writes the files with which its driver gets tickets.
    pub(super) fn register(&self, name: &str) {
        let objects = &self.objects;
        let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}});
        objects.run(async |api| api.apply(&node, "").await).unwrap();
        let map = format!("/api/v1/namespaces/{NAMESPACE}/configmaps/zvolt-channel");
        let key = objects.wait_for(&map, "filled in by the controller", |map| {
            map["data"]["key"].as_str().map(str::to_owned)
        });
        let token = block_on(self.release.channel_token_on(name));
        let files = [
            ("address", self.tickets.to_string()),
            ("key", key),
            ("token", token),
        ];
        write_channel_files(self.vm(name), &files);
    }

    pub(super) fn vm(&self, name: &str) -> &'static Vm {
        lab().vm(name)
    }

    pub(super) fn create(&self, name: &str) -> Volume<'_> {
        let made = self.controller.csi.create(&Wanted::named(name)).unwrap();
        self.volume(&made.volume_id)
    }

    pub(super) fn volume(&self, id: &str) -> Volume<'_> {
        self.volume_with(id, FS)
    }

    /// A volume that is used in another way than with [`FS`].
    pub(super) fn volume_with(&self, id: &str, fs_type: &'static str) -> Volume<'_> {
        Volume {
            cluster: self,
            id: id.to_owned(),
            fs_type,
        }
    }

    /// Fails when anything is left of a volume, on a machine or in the API.
    pub(super) fn assert_clean(&self) {
        assert_clean(lab(), &MACHINES).unwrap();
        self.assert_no_objects(&[]);
    }
}

/// The agent of a closed storage host, which is not started yet.
pub(super) fn agent_on(name: &str) -> Member<'static> {
    Member::agent(lab(), name, NAMESPACE, KUBECONFIG).with_access(Some("closed"))
}

/// Installs the kubeconfig file of an agent, with a token that is bound to a pod on its node.
pub(super) fn install_kubeconfig(vm: &Vm, release: &Release) {
    put_kubeconfig(vm, &block_on(release.token_on(vm.name())));
}

/// The path of the driver's own objects of a kind.
pub(super) fn driver_objects(kind: &str) -> String {
    format!("{GROUP}/namespaces/{NAMESPACE}/{kind}")
}

/// The names of all objects of a kind.
pub(super) async fn names_of(kind: &str) -> Vec<String> {
    let listed = Api::new().await.get(&driver_objects(kind)).await;
    let items = listed["items"].as_array().unwrap();
    let name = |item: &Value| item["metadata"]["name"].as_str().unwrap().to_owned();
    items.iter().map(name).collect()
}

/// Deletes all objects of the driver, without waiting for their finalizers.
pub(super) async fn delete_all_objects() {
    let api = Api::new().await;
    for kind in crate::plane::KINDS {
        for name in names_of(kind).await {
            let target = format!("{}/{name}", driver_objects(kind));
            let without_finalizers = json!({"metadata": {"finalizers": null}});
            api.send("PATCH", &target, &without_finalizers).await;
            let _ = api.try_send("DELETE", &target, None).await;
        }
    }
}

/// A volume, and the calls that an orchestrator makes for it.
pub(super) struct Volume<'a> {
    cluster: &'a Cluster,
    pub(super) id: String,
    fs_type: &'static str,
}

impl Volume<'_> {
    pub(super) fn target(&self) -> String {
        target_path(&self.id, "pod-1")
    }

    /// Attaches, stages and publishes the volume on `node`.
    pub(super) fn attach_and_mount(&self, node: &str) {
        let context = self.attach(node).unwrap();
        let (staging, target) = (staging_path(&self.id), self.target());
        let (parent, _) = target.rsplit_once('/').unwrap();
        let vm = self.cluster.vm(node);
        vm.ok(&format!("mkdir -p {staging} {parent}")).unwrap();
        let csi = &self.cluster.nodes[node];
        csi.stage(&self.id, &context, &staging, self.fs_type)
            .unwrap();
        csi.publish(&self.id, &context, &staging, &target, self.fs_type, false)
            .unwrap();
    }

    pub(super) fn attach(&self, node: &str) -> Result<HashMap<String, String>, Status> {
        let csi = &self.cluster.controller.csi;
        csi.controller_publish(&self.id, node, self.fs_type)
    }

    /// Unpublishes, unstages and detaches the volume.
    pub(super) fn unmount_and_detach(&self, node: &str) {
        self.unmount_on(node);
        self.detach(node);
    }

    pub(super) fn detach(&self, node: &str) {
        let csi = &self.cluster.controller.csi;
        csi.controller_unpublish(&self.id, node).unwrap();
    }

    /// Unpublishes and unstages the volume.
    pub(super) fn unmount_on(&self, node: &str) {
        let csi = &self.cluster.nodes[node];
        csi.unpublish(&self.id, &self.target()).unwrap();
        csi.unstage(&self.id, &staging_path(&self.id)).unwrap();
    }

    pub(super) fn delete(&self) {
        self.cluster.controller.csi.delete(&self.id).unwrap();
    }

    /// Writes 8 MiB through `node`, synced; returns their checksum.
    pub(super) fn write(&self, node: &str) -> String {
        write_data(self.cluster.vm(node), &self.target())
    }

    /// The checksum of what [`Volume::write`] wrote, read through `node`.
    pub(super) fn read(&self, node: &str) -> String {
        read_data(self.cluster.vm(node), &self.target())
    }

    /// The size of the filesystem that a pod on `node` sees.
    pub(super) fn bytes(&self, node: &str) -> u64 {
        filesystem_bytes(self.cluster.vm(node), &self.target())
    }

    /// Calls NodeExpandVolume.
    pub(super) fn expand_on(&self, node: &str) {
        let csi = &self.cluster.nodes[node];
        let request = zvolt_proto::csi::NodeExpandVolumeRequest {
            volume_id: self.id.clone(),
            volume_path: self.target(),
            staging_target_path: staging_path(&self.id),
            ..Default::default()
        };
        csi.call(csi.node().node_expand_volume(csi.request(request)))
            .unwrap();
    }

    /// Starts a process on `node` that writes to the volume all the time.
    pub(super) fn writer(&self, node: &str) -> Writer<'static> {
        Writer::resume(self.cluster.vm(node), &self.id, &self.target()).unwrap()
    }
}
