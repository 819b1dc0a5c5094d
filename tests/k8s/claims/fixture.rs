//! A cluster without kubelets: the controllers of the control plane, the chart, and the programs of the chart's pods.

use std::collections::HashMap;
use std::path::Path;
use std::thread;

use serde_json::{Value, json};
use zvolt_lab::chart::{self, Helm};
use zvolt_lab::control_plane::{
    CONTROLLER_MANAGER, CONTROLLERS_IN, SCHEDULER, SIDECARS_IN, SNAPSHOT_CONTROLLER,
};
use zvolt_lab::fleet::{Member, assert_clean, scrub};
use zvolt_lab::orchestrator::Csi;

use super::objects::{GROUPS, Objects, SNAPSHOTS, USERS, VOLUMES, pod_at};
use super::processes::{Process, path_from_env, unprivileged};
pub(crate) use super::replica::Replica;
use super::{Channel, channel, drivers};
use crate::cluster::fixture::{MACHINES, lab};
use crate::plane::{GROUP, plane};
use crate::release::define_snapshots;

pub(crate) const DRIVER: &str = zvolt::model::DRIVER_NAME;
/// The namespace of the release.
pub(crate) const NAMESPACE: &str = "claims";
pub(super) const CONSUMERS: [&str; 2] = ["node0", "node1"];
pub(super) const NODES: &str = "/api/v1/nodes";
pub(super) const CSI_NODES: &str = "/apis/storage.k8s.io/v1/csinodes";
const POLICIES: &str = "/apis/admissionregistration.k8s.io/v1";

/// The path of the driver's own objects of a kind.
pub(crate) fn driver_objects(plural: &str) -> String {
    format!("{GROUP}/namespaces/{NAMESPACE}/{plural}")
}

/// The path of objects of a kind in the namespace of the release.
pub(crate) fn in_release(api: &str, plural: &str) -> String {
    format!("{api}/namespaces/{NAMESPACE}/{plural}")
}

/// The chart's value `attach.mode`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Attach {
    /// No value is given, as in a user's first installation.
    Auto,
    Direct,
    Attacher,
}

/// The cluster with the release. Dropping the value stops everything and removes what is left in the API.
pub(super) struct Cluster {
    pub(super) objects: Objects,
    pub(super) replicas: Vec<Replica>,
    /// It leads every node to the first replica, until a test changes that.
    pub(super) channel: Channel,
    /// The sockets of the drivers on nodes.
    pub(super) nodes: HashMap<&'static str, Csi>,
    /// Those drivers.
    pub(super) drivers: HashMap<&'static str, Member<'static>>,
    pub(super) agent: Member<'static>,
    /// What the CSIDriver says.
    pub(super) is_attach_required: bool,
    /// Kubernetes' own controllers.
    pub(super) controllers: Vec<Process>,
    /// Requests that were forbidden before this test.
    forbidden_before: Vec<String>,
    _folder: tempfile::TempDir,
}

impl Cluster {
    /// Starts everything anew, with this many replicas of the controller.
    pub(super) fn fresh(replicas: usize) -> Self {
        Self::fresh_in(Attach::Auto, replicas)
    }

    /// The same in this mode.
    pub(super) fn fresh_in(mode: Attach, replicas: usize) -> Self {
        Self::fresh_with(mode, replicas, &[])
    }

    /// The same with more arguments for Helm.
    pub(super) fn fresh_with(mode: Attach, replicas: usize, more: &[&str]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let objects = Objects::new();
        for name in ["node0", "node1", "storage0"] {
            scrub(lab().vm(name)).unwrap();
        }
        reset(&objects);
        let forbidden_before = forbidden_requests();
        objects.run(async |api| define_snapshots(api).await);
        for name in MACHINES {
            create_node(&objects, name);
        }
        let replicas_wanted = format!("controller.replicas={replicas}");
        // Tests taint and delete the other nodes, and a token ends with its pod.
        let place = r#"controller.nodeSelector={"kubernetes.io/hostname":"storage0"}"#;
        let values = ["--set", &replicas_wanted, "--set-json", place];
        install(&objects, mode, &[&values, more].concat());
        // Without kubelets no node sends a heartbeat.
        let controllers = start_controllers(
            folder.path(),
            &["--controllers=*,-node-lifecycle-controller"],
        );
        let agent = drivers::prepare_agent(&objects);
        agent.start().unwrap();
        let pods = controller_pods(&objects, replicas);
        let start = |pod| Replica::start(&objects, pod, folder.path());
        let replicas: Vec<Replica> = pods.iter().map(start).collect();
        let driver = objects.get(&format!("/apis/storage.k8s.io/v1/csidrivers/{DRIVER}"));
        let mut cluster = Self {
            channel: channel(&objects, &replicas[0]),
            objects,
            replicas,
            nodes: HashMap::new(),
            drivers: HashMap::new(),
            agent,
            is_attach_required: driver["spec"]["attachRequired"] == true,
            controllers,
            forbidden_before,
            _folder: folder,
        };
        if mode != Attach::Auto {
            assert_eq!(cluster.is_attach_required, mode == Attach::Attacher);
        }
        for name in CONSUMERS {
            cluster.start_node(name);
        }
        cluster
    }

    /// Starts the driver of a node, with the token of the pod that the DaemonSet has there now.
    pub(super) fn start_node(&mut self, name: &'static str) {
        let driver = drivers::prepare_node(&self.objects, name);
        let socket = drivers::start_node(&self.objects, &driver);
        self.nodes.insert(name, socket);
        self.drivers.insert(name, driver);
    }

    /// Kills the API server. No account of the release may have lacked a right so far.
    pub(super) fn kill_api_server(&self) {
        assert_eq!(forbidden_requests(), self.forbidden_before);
        plane().kill_api_server().unwrap();
    }

    /// Starts it again. Until it has read the roles it forbids everything, which does not count.
    pub(super) fn start_api_server(&mut self) {
        plane().start_api_server().unwrap();
        self.forbidden_before = forbidden_requests();
    }

    /// Fails when anything is left of a volume, on a machine or in the API, or when an account of the release lacked a right.
    pub(super) fn assert_clean(&self) {
        assert_eq!(forbidden_requests(), self.forbidden_before);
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
            for member in self.drivers.values().chain([&self.agent]) {
                let log = member.log().unwrap_or_default();
                eprintln!("the log on {}:\n{log}", member.vm().name());
            }
        }
        // The agent loses its rights with the release.
        let _ = self.agent.kill();
        self.replicas.clear();
        self.controllers.clear();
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
pub(crate) fn install(objects: &Objects, mode: Attach, values: &[&str]) {
    create_namespace(objects);
    let folder = chart::folder();
    let folder = folder.to_string_lossy();
    let [flag, classes] = chart::values(Path::new("examples/classes.yaml"));
    let mode: &[&str] = match mode {
        Attach::Auto => &[],
        Attach::Direct => &["--set", "attach.mode=direct"],
        Attach::Attacher => &["--set", "attach.mode=attacher"],
    };
    // Tests of upgrades need not wait for each pod longer than until it is ready.
    let common = [flag.as_str(), &classes, "--set=minReadySeconds=0"];
    let values = [&common, mode, values].concat();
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
    // There may be thousands.
    let _ = objects.try_send("DELETE", &format!("{USERS}/pods"), Some(&now));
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
        driver_objects("volumeimports"),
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

/// Requests the token that kubelet would give to this pod. Without audiences it is for the API server. It lasts for a year,
/// so that it needs no renewal in a cluster that is left running.
pub(super) fn token_of(objects: &Objects, pod: &Value, audiences: &[&str]) -> String {
    let metadata = &pod["metadata"];
    let request = json!({
        "apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest",
        "spec": {"audiences": audiences, "expirationSeconds": 365 * 24 * 3600, "boundObjectRef": {
            "apiVersion": "v1", "kind": "Pod", "name": metadata["name"], "uid": metadata["uid"],
        }},
    });
    let account = pod["spec"]["serviceAccountName"].as_str().unwrap();
    let accounts = in_release("/api/v1", "serviceaccounts");
    let answer = objects.create(&format!("{accounts}/{account}/token"), &request);
    answer["status"]["token"].as_str().unwrap().to_owned()
}

/// Deletes a pod that has no kubelet.
pub(super) fn delete_pod(objects: &Objects, name: &str) {
    let now = json!({"gracePeriodSeconds": 0});
    objects
        .try_send("DELETE", &pod_at(name), Some(&now))
        .unwrap();
}
