//! The cluster: the control plane on this machine, kubelets in the lab's machines, and the chart.

use std::thread;
use std::time::Duration;

use serde_json::{Value, json};
use zvolt_lab::fleet::{KUBELET, leftovers, warm};
use zvolt_lab::orchestrator::Csi;

use super::machine;
use crate::claims::fixture::{
    Attach, DRIVER, Replica, controller_pods, create_node, driver_objects, forbidden_requests,
    in_release, install, reset, start_controllers,
};
use crate::claims::objects::{Objects, USERS, VOLUMES};
use crate::claims::processes::Process;
use crate::cluster::fixture::{MACHINES, lab};
use crate::plane::plane;
use crate::release::define_snapshots;

/// The label of the machines on which pods with volumes run.
pub(super) const CONSUMER_LABEL: (&str, &str) = ("zvolt.lab/consumer", "yes");
pub(super) const CONSUMERS: [&str; 2] = ["node0", "node1"];
/// The node of the controller's pod, which is this machine.
pub(super) const CONTROLLER_NODE: &str = "here";
/// On emulated machines a container takes half a minute to start.
const TIMEOUT: Duration = Duration::from_secs(600);

/// A cluster with real nodes. Dropping the value stops the nodes and removes what is left in the API.
pub(super) struct Cluster {
    pub(super) objects: Objects,
    controller: Option<Replica>,
    /// Requests that were forbidden before this test: at the end of a test, an agent runs on for a moment without its rights.
    forbidden_before: Vec<String>,
    controllers: Vec<Process>,
    folder: tempfile::TempDir,
}

impl Cluster {
    /// Starts nodes that are ready for pods, without the driver.
    pub(super) fn bare() -> Self {
        machine::prepare_all();
        let folder = tempfile::tempdir().unwrap();
        let objects = Objects::with_timeout(TIMEOUT);
        reset(&objects);
        // The snapshot controller exits when its definitions are missing for half a minute.
        objects.run(async |api| define_snapshots(api).await);
        let root = format!("--root-ca-file={}", plane().certificate().display());
        // Emulated nodes may be late with their heartbeats.
        let options = [root.as_str(), "--node-monitor-grace-period=30m"];
        let controllers = start_controllers(folder.path(), &options);
        machine::start_all();
        let cluster = Self {
            objects,
            controller: None,
            forbidden_before: forbidden_requests(),
            controllers,
            folder,
        };
        for name in MACHINES {
            cluster.wait_for_node(name);
        }
        let account = format!("{USERS}/serviceaccounts/default");
        cluster.objects.wait_for(&account, "created", |_| Some(()));
        cluster
    }

    /// Starts the cluster with the chart, and waits until the driver is ready on every node.
    pub(super) fn fresh() -> Self {
        Self::fresh_with(&[])
    }

    /// The same with more arguments for Helm.
    pub(super) fn fresh_with(more: &[&str]) -> Self {
        let mut cluster = Self::bare();
        let objects = &cluster.objects;
        create_node(objects, CONTROLLER_NODE);
        let controller =
            format!("controller.nodeSelector={{\"kubernetes.io/hostname\":\"{CONTROLLER_NODE}\"}}");
        let node = format!(
            "node.nodeSelector={{\"{}\":\"{}\"}}",
            CONSUMER_LABEL.0, CONSUMER_LABEL.1
        );
        let values = [
            "--set",
            "controller.replicas=1",
            "--set-json",
            &controller,
            "--set-json",
            &node,
        ];
        install(objects, Attach::Attacher, &[&values, more].concat());
        cluster.wait_for_drivers(&[]);
        let objects = &cluster.objects;
        for name in CONSUMERS {
            let target = format!("/apis/storage.k8s.io/v1/csinodes/{name}");
            objects.wait_for(&target, "registered with the driver", |node| {
                let mut drivers = node["spec"]["drivers"].as_array()?.iter();
                drivers.any(|driver| driver["name"] == DRIVER).then_some(())
            });
        }
        objects.wait_for(
            &driver_objects("storagenodes/storage0"),
            "reported",
            |node| (!node["status"]["pools"].is_null()).then_some(()),
        );
        // The controller starts last, because external-provisioner asks for the capacity of network domains when it starts,
        // and then only once a minute.
        let pods = controller_pods(objects, 1);
        cluster.controller = Some(Replica::start(objects, &pods[0], cluster.folder.path()));
        cluster
            .controllers
            .iter_mut()
            .for_each(Process::assert_runs);
        cluster
    }

    /// Waits until the pods of agent and nodes are ready and none of them is in `before`. Returns their UIDs.
    pub(super) fn wait_for_drivers(&self, before: &[Value]) -> Vec<Value> {
        let mut all = Vec::new();
        for (component, count) in [("agent", 1), ("node", CONSUMERS.len())] {
            let pods = in_release("/api/v1", "pods");
            let target = format!("{pods}?labelSelector=app.kubernetes.io/component={component}");
            let uids = self.objects.wait_for(&target, "all ready", |listed| {
                let pods = listed["items"].as_array()?;
                let uids: Vec<Value> = pods
                    .iter()
                    .map(|pod| pod["metadata"]["uid"].clone())
                    .collect();
                let are_new = uids.iter().all(|uid| !before.contains(uid));
                (pods.len() == count && are_new && pods.iter().all(is_ready)).then_some(uids)
            });
            all.extend(uids);
        }
        all
    }

    /// Keeps pods that name no node off the storage host, where no driver mounts volumes, and off the node of the controller, which
    /// has no kubelet.
    pub(super) fn use_only_consumers(&self) {
        for name in ["storage0", CONTROLLER_NODE] {
            let cordon = json!({"spec": {"unschedulable": true}});
            self.objects
                .patch(&format!("/api/v1/nodes/{name}"), &cordon);
        }
    }

    pub(super) fn wait_for_node(&self, name: &str) {
        let target = format!("/api/v1/nodes/{name}");
        self.objects.wait_for(&target, "ready", |node| {
            let is_untainted = node["spec"]["taints"].is_null();
            (is_ready(node) && is_untainted).then_some(())
        });
    }

    /// The socket of the controller.
    pub(super) fn controller(&self) -> &Csi {
        &self.controller.as_ref().unwrap().csi
    }

    /// Fails when anything is left of a volume, on a machine or in the API, or when an account of the release lacked a right.
    pub(super) fn assert_clean(&self) {
        assert_eq!(forbidden_requests(), self.forbidden_before);
        for target in [
            &driver_objects("volumes"),
            &driver_objects("snapshots"),
            VOLUMES,
        ] {
            let left = self.objects.items(target);
            assert!(left.is_empty(), "{target}: {left:#?}");
        }
        for name in MACHINES {
            let vm = lab().vm(name);
            let kept = warm(vm).unwrap();
            let mut left = leftovers(vm).unwrap();
            // The pods of the driver have files and mounts there that do not belong to a volume.
            let of_volume = |line: &String| {
                let is_pods = line.contains(&format!(" {KUBELET}/"));
                !is_pods || line.contains("kubernetes.io~csi") || line.contains("kubernetes.io/csi")
            };
            left.retain(|line| of_volume(line) && !kept.contains(line));
            assert_eq!(left, [""; 0], "{name}");
        }
    }
}

/// Whether a pod or a node has the condition Ready.
fn is_ready(object: &Value) -> bool {
    let conditions = object["status"]["conditions"].as_array();
    conditions.is_some_and(|all| {
        all.iter()
            .any(|c| c["type"] == "Ready" && c["status"] == "True")
    })
}

/// The socket of a node's driver that kubelet uses.
pub(super) fn driver_on(node: &str) -> Csi {
    let socket = format!("{KUBELET}/plugins/{DRIVER}/csi.sock");
    Csi::connect(&lab().vm(node).forward(&socket).unwrap()).unwrap()
}

impl Drop for Cluster {
    /// Other tests use the API server and the machines next.
    fn drop(&mut self) {
        if thread::panicking() {
            eprintln!("{}", machine::logs());
        }
        self.controller = None;
        reset(&self.objects);
        machine::stop_all();
        // Until then, the controllers have recreated the pods that were deleted.
        self.controllers.clear();
        reset(&self.objects);
    }
}
