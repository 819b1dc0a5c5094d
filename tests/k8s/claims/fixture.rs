//! A cluster without kubelets: the controllers of the control plane, the chart, and the programs of the chart's pods.

use std::collections::HashMap;
use std::path::Path;
use std::process::Command;
use std::thread;

use serde_json::{Value, json};
use zvolt_lab::chart::{self, Helm};
use zvolt_lab::control_plane::{
    CONTROLLER_MANAGER, CONTROLLERS_IN, SCHEDULER, SIDECARS_IN, SNAPSHOT_CONTROLLER,
};
use zvolt_lab::fleet::{Member, assert_clean, scrub};
use zvolt_lab::orchestrator::Csi;
use zvolt_lab::tiers::DRIVER_HERE;
use zvolt_proto::csi;

use super::objects::{GROUPS, Objects, SNAPSHOTS, USERS, VOLUMES, pod_at};
use super::processes::{Process, connect, path_from_env, unprivileged, unprivileged_on_host};
use crate::cluster::fixture::{CERTIFICATE, KUBECONFIG, MACHINES, lab};
use crate::plane::{GROUP, plane};
use crate::release::define_snapshots;

pub(crate) const DRIVER: &str = zvolt::model::DRIVER_NAME;
/// The namespace of the release.
pub(crate) const NAMESPACE: &str = "claims";
const CONSUMERS: [&str; 2] = ["node0", "node1"];
const NODES: &str = "/api/v1/nodes";
const CSI_NODES: &str = "/apis/storage.k8s.io/v1/csinodes";
const POLICIES: &str = "/apis/admissionregistration.k8s.io/v1";

/// The path of the driver's own objects of a kind.
pub(crate) fn driver_objects(plural: &str) -> String {
    format!("{GROUP}/namespaces/{NAMESPACE}/{plural}")
}

/// The path of objects of a kind in the namespace of the release.
pub(crate) fn in_release(api: &str, plural: &str) -> String {
    format!("{api}/namespaces/{NAMESPACE}/{plural}")
}

/// A pod of the Deployment, whose containers are processes of this machine.
pub(crate) struct Replica {
    pub(crate) pod: String,
    pub(crate) csi: Csi,
    _processes: Vec<Process>,
}

/// The cluster with the release. Dropping the value stops everything and removes what is left in the API.
pub(super) struct Cluster {
    pub(super) objects: Objects,
    pub(super) replicas: Vec<Replica>,
    pub(super) nodes: HashMap<&'static str, Csi>,
    agent: Member<'static>,
    _controllers: Vec<Process>,
    _folder: tempfile::TempDir,
}

impl Cluster {
    /// Starts everything anew, with this many replicas of the controller.
    pub(super) fn fresh(replicas: usize) -> Self {
        let lab = lab();
        let folder = tempfile::tempdir().unwrap();
        let objects = Objects::new();
        for name in ["node0", "node1", "storage0"] {
            scrub(lab.vm(name)).unwrap();
        }
        reset(&objects);
        objects.run(async |api| define_snapshots(api).await);
        let consumers = CONSUMERS.map(|name| Member::node(lab, name));
        for name in MACHINES {
            create_node(&objects, name);
        }
        let replicas_wanted = format!("controller.replicas={replicas}");
        install(&objects, &["--set", &replicas_wanted]);
        // Without kubelets no node sends a heartbeat.
        let controllers = start_controllers(
            folder.path(),
            &["--controllers=*,-node-lifecycle-controller"],
        );
        for consumer in &consumers {
            consumer.start().unwrap();
        }
        let sockets = consumers.map(|consumer| consumer.csi().unwrap());
        let nodes: HashMap<_, _> = CONSUMERS.into_iter().zip(sockets).collect();
        for (name, csi) in &nodes {
            create_csi_node(&objects, name, csi);
        }
        let agent = start_agent(&objects);
        let mut cluster = Self {
            replicas: Vec::new(),
            objects,
            nodes,
            agent,
            _controllers: controllers,
            _folder: folder,
        };
        let pods = controller_pods(&cluster.objects, replicas);
        let folder = cluster._folder.path();
        cluster.replicas = pods
            .iter()
            .map(|pod| Replica::start(&cluster.objects, pod, folder))
            .collect();
        cluster
    }

    /// Fails when anything is left of a volume, on a machine or in the API, or when an account of the release lacked a right.
    pub(super) fn assert_clean(&self) {
        assert_eq!(forbidden_requests(), [""; 0]);
        assert_clean(lab(), &MACHINES).unwrap();
        let own = ["volumes", "snapshots"].map(driver_objects);
        let contents = "/apis/snapshot.storage.k8s.io/v1/volumesnapshotcontents";
        for target in own.iter().map(String::as_str).chain([VOLUMES, contents]) {
            let left = self.objects.items(target);
            assert!(left.is_empty(), "{target}: {left:#?}");
        }
    }
}

impl Drop for Cluster {
    /// Other tests use the API server next, and expect only what they install themselves.
    fn drop(&mut self) {
        if thread::panicking() {
            eprintln!("the agent's log:\n{}", self.agent.log().unwrap_or_default());
        }
        // The agent loses its rights with the release.
        let _ = self.agent.kill();
        self.replicas.clear();
        self._controllers.clear();
        reset(&self.objects);
    }
}

/// Waits until the Deployment has its pods, and returns them.
pub(crate) fn controller_pods(objects: &Objects, replicas: usize) -> Vec<Value> {
    let pods = in_release("/api/v1", "pods");
    let selector = "labelSelector=app.kubernetes.io/component=controller";
    let target = format!("{pods}?{selector}");
    objects.wait_for(&target, "created by the Deployment", |listed| {
        let items = listed["items"].as_array()?;
        (items.len() == replicas).then(|| items.clone())
    })
}

/// The requests so far that the accounts of the release were not allowed to make.
pub(crate) fn forbidden_requests() -> Vec<String> {
    let account = |name| format!("system:serviceaccount:{NAMESPACE}:zvolt-{name}");
    let audited = ["controller", "agent"].map(|name| plane().audited(&account(name)).unwrap());
    let is_forbidden = |event: &&Value| event["responseStatus"]["code"] == 403;
    let describe = |event: &Value| format!("{} {}", event["verb"], event["requestURI"]);
    audited
        .iter()
        .flatten()
        .filter(is_forbidden)
        .map(describe)
        .collect()
}

fn helm(arguments: &[&str]) -> String {
    let kubeconfig = plane().kubeconfig("tests");
    let kubeconfig = kubeconfig.to_string_lossy();
    let release = ["--namespace", NAMESPACE, "--kubeconfig", &kubeconfig];
    let all = [arguments, &release].concat();
    Helm::from_env().unwrap().run(&all).unwrap()
}

/// Creates the namespace of the release, unless it exists.
pub(crate) fn create_namespace(objects: &Objects) {
    let body = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE}});
    let _ = objects.try_send("POST", "/api/v1/namespaces", Some(&body));
}

/// Installs the chart with the classes of its examples.
pub(crate) fn install(objects: &Objects, values: &[&str]) {
    create_namespace(objects);
    let folder = chart::folder();
    let folder = folder.to_string_lossy();
    let [flag, classes] = chart::values(Path::new("examples/classes.yaml"));
    let defaults = [flag.as_str(), &classes, "--set", "attach.mode=attacher"];
    let values = [&defaults, values].concat();
    // Other tests have created the custom resource definitions without Helm.
    let take_over = ["--take-ownership", "--force-conflicts"];
    helm(&[&["install", "zvolt", &folder], &take_over[..], &values].concat());
}

/// Upgrades the release with other values.
pub(crate) fn upgrade(values: &[&str]) {
    let folder = chart::folder();
    let folder = folder.to_string_lossy();
    helm(&[&["upgrade", "zvolt", &folder, "--reuse-values"], values].concat());
}

/// Removes the release, and what an earlier test has left.
pub(crate) fn reset(objects: &Objects) {
    helm(&["uninstall", "zvolt", "--ignore-not-found"]);
    // This policy outlives a release, and would keep the tests from deleting volumes.
    for plural in [
        "validatingadmissionpolicybindings",
        "validatingadmissionpolicies",
    ] {
        objects.delete(&format!("{POLICIES}/{plural}/zvolt-data"));
    }
    let now = json!({"gracePeriodSeconds": 0});
    let unprotected = json!({"metadata": {
        "finalizers": null, "annotations": {format!("{DRIVER}/destroy-data"): "yes"},
    }});
    for target in [
        in_release("/apis/apps/v1", "replicasets"),
        in_release("/apis/apps/v1", "controllerrevisions"),
        in_release("/api/v1", "pods"),
        in_release("/apis/storage.k8s.io/v1", "csistoragecapacities"),
        in_release("/apis/coordination.k8s.io/v1", "leases"),
        format!("{USERS}/pods"),
        "/apis/storage.k8s.io/v1/volumeattachments".into(),
        // The controller manager, which has ended, protects these by a finalizer.
        "/apis/storage.k8s.io/v1/volumeattributesclasses".into(),
        GROUPS.into(),
        SNAPSHOTS.into(),
        "/apis/groupsnapshot.storage.k8s.io/v1/volumegroupsnapshotcontents".into(),
        "/apis/snapshot.storage.k8s.io/v1/volumesnapshotcontents".into(),
        format!("{USERS}/persistentvolumeclaims"),
        VOLUMES.into(),
        driver_objects("volumes"),
        driver_objects("snapshots"),
        driver_objects("storagenodes"),
        format!("{USERS}/events"),
        CSI_NODES.into(),
    ] {
        let listed = objects.find(&target).unwrap_or_default();
        for item in listed["items"].as_array().into_iter().flatten() {
            let one = format!("{target}/{}", item["metadata"]["name"].as_str().unwrap());
            let _ = objects.try_send("PATCH", &one, Some(&unprotected));
            let _ = objects.try_send("DELETE", &one, Some(&now));
        }
    }
    for node in objects.items(NODES) {
        let name = node["metadata"]["name"].as_str().unwrap();
        objects.delete(&format!("{NODES}/{name}"));
    }
}

/// Creates the node of a machine, ready for pods.
pub(crate) fn create_node(objects: &Objects, name: &str) {
    let mut labels = json!({"kubernetes.io/hostname": name});
    if name == "storage0" {
        labels[format!("{DRIVER}/storage")] = "true".into();
    }
    let node = json!({
        "apiVersion": "v1", "kind": "Node",
        "metadata": {
            "name": name, "labels": labels,
            "annotations": {"volumes.kubernetes.io/controller-managed-attach-detach": "true"},
        },
    });
    objects.create(NODES, &node);
    let target = format!("{NODES}/{name}");
    // The API server taints every new node as not ready.
    objects.patch(&target, &json!({"spec": {"taints": null}}));
    let resources = json!({"cpu": "4", "memory": "4Gi", "pods": "2000"});
    let status = json!({"status": {
        "capacity": resources, "allocatable": resources,
        "conditions": [{"type": "Ready", "status": "True", "reason": "Simulated"}],
    }});
    objects.patch(&format!("{target}/status"), &status);
}

/// Creates the CSINode that kubelet writes when a driver has registered itself.
fn create_csi_node(objects: &Objects, name: &str, node: &Csi) {
    let request = node.request(csi::NodeGetInfoRequest {});
    let info = node.call(node.node().node_get_info(request)).unwrap();
    assert_eq!(info.node_id, name);
    assert!(
        info.accessible_topology.is_none(),
        "without network domains a node has no topology"
    );
    let csi_node = json!({
        "apiVersion": "storage.k8s.io/v1", "kind": "CSINode", "metadata": {"name": name},
        "spec": {"drivers": [{
            "name": DRIVER, "nodeID": info.node_id, "topologyKeys": null,
            "allocatable": {"count": info.max_volumes_per_node},
        }]},
    });
    objects.create(CSI_NODES, &csi_node);
}

/// Starts the controller manager, with these options, the scheduler and the snapshot controller.
pub(crate) fn start_controllers(folder: &Path, manager_options: &[&str]) -> Vec<Process> {
    let mut controllers = start_own_controllers(folder, manager_options);
    controllers.push(start_controller(
        SIDECARS_IN,
        SNAPSHOT_CONTROLLER,
        &[],
        folder,
    ));
    controllers
}

/// Starts the controllers that every cluster has: the controller manager, with these options, and the scheduler.
pub(crate) fn start_own_controllers(folder: &Path, manager_options: &[&str]) -> Vec<Process> {
    let single = ["--leader-elect=false", "--secure-port=0"];
    let manager_options = [&single[..], manager_options].concat();
    vec![
        start_controller(CONTROLLERS_IN, CONTROLLER_MANAGER, &manager_options, folder),
        start_controller(CONTROLLERS_IN, SCHEDULER, &single, folder),
    ]
}

fn start_controller(from: &str, name: &str, arguments: &[&str], folder: &Path) -> Process {
    let mut command = unprivileged(&path_from_env(from).join(name));
    command.arg("--kubeconfig").arg(plane().kubeconfig("tests"));
    command.args(arguments);
    Process::start(name, command, folder)
}

/// Starts the program of the agent's pod on storage0 in the machine of that name.
fn start_agent(objects: &Objects) -> Member<'static> {
    let vm = lab().vm("storage0");
    let pods = in_release("/api/v1", "pods");
    let pod = objects.wait_for(
        &format!("{pods}?labelSelector=app.kubernetes.io/component=agent"),
        "scheduled to storage0",
        |listed| {
            let mut items = listed["items"].as_array()?.iter();
            items
                .find(|pod| pod["spec"]["nodeName"] == vm.name())
                .cloned()
        },
    );
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("kubeconfig");
    let text = plane().kubeconfig_of(&token_of(objects, &pod), Path::new(CERTIFICATE));
    std::fs::write(&file, text).unwrap();
    vm.put(&file, KUBECONFIG).unwrap();
    vm.put(&plane().certificate(), CERTIFICATE).unwrap();
    let agent = Member::agent(lab(), vm.name(), NAMESPACE, KUBECONFIG);
    agent.start().unwrap();
    agent
}

/// Requests the token that kubelet would give to this pod.
fn token_of(objects: &Objects, pod: &Value) -> String {
    let metadata = &pod["metadata"];
    let request = json!({
        "apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest",
        "spec": {"boundObjectRef": {
            "apiVersion": "v1", "kind": "Pod", "name": metadata["name"], "uid": metadata["uid"],
        }},
    });
    let account = pod["spec"]["serviceAccountName"].as_str().unwrap();
    let accounts = in_release("/api/v1", "serviceaccounts");
    let answer = objects.create(&format!("{accounts}/{account}/token"), &request);
    answer["status"]["token"].as_str().unwrap().to_owned()
}

impl Replica {
    /// Runs every container of a pod as a process.
    pub(crate) fn start(objects: &Objects, pod: &Value, folder: &Path) -> Self {
        let name = pod["metadata"]["name"].as_str().unwrap();
        let folder = folder.join(name);
        std::fs::create_dir(&folder).unwrap();
        let kubeconfig = folder.join("kubeconfig");
        let text = plane().kubeconfig_of(&token_of(objects, pod), &plane().certificate());
        std::fs::write(&kubeconfig, text).unwrap();
        let socket = folder.join("csi.sock");
        let mut processes = Vec::new();
        for container in pod["spec"]["containers"].as_array().unwrap() {
            let program = match container["name"].as_str().unwrap() {
                "zvolt" => path_from_env(DRIVER_HERE),
                sidecar => path_from_env(SIDECARS_IN).join(sidecar),
            };
            let mut command = unprivileged_on_host(name, &program);
            configure(&mut command, container, pod, &socket);
            command.arg("--kubeconfig").arg(&kubeconfig);
            let container = container["name"].as_str().unwrap();
            processes.push(Process::start(container, command, &folder));
        }
        let csi = connect(&socket, &mut processes[0]);
        Self {
            pod: name.into(),
            csi,
            _processes: processes,
        }
    }
}

/// Adds the arguments and the variables of a container. The socket is in a folder of this machine.
fn configure(command: &mut Command, container: &Value, pod: &Value, socket: &Path) {
    for argument in container["args"].as_array().unwrap() {
        let argument = argument.as_str().unwrap();
        let argument = argument.replace("/csi/csi.sock", &socket.to_string_lossy());
        // The pods share the network of this machine, where their ports would collide.
        match argument.split_once('=') {
            Some(("--http-endpoint", _)) => command.arg("--http-endpoint=127.0.0.1:0"),
            Some(("--healthz", _)) => continue,
            _ => command.arg(argument),
        };
    }
    for variable in container["env"].as_array().into_iter().flatten() {
        let value = match variable["valueFrom"]["fieldRef"]["fieldPath"].as_str() {
            Some("metadata.name") => &pod["metadata"]["name"],
            Some("metadata.namespace") => &pod["metadata"]["namespace"],
            Some(other) => panic!("field {other} is not simulated"),
            None => &variable["value"],
        };
        let name = variable["name"].as_str().unwrap();
        command.env(name, value.as_str().unwrap());
    }
}

/// Deletes a pod that has no kubelet.
pub(super) fn delete_pod(objects: &Objects, name: &str) {
    let now = json!({"gracePeriodSeconds": 0});
    objects
        .try_send("DELETE", &pod_at(name), Some(&now))
        .unwrap();
}
