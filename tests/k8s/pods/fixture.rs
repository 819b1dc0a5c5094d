//! The cluster: the control plane on this machine, kubelets in the lab's machines, and the chart.

use std::env;
use std::time::Duration;

use serde_json::{Value, json};
use zvolt_lab::fleet::{KUBELET, unwanted};
use zvolt_lab::orchestrator::Csi;

use super::heartbeat::Heartbeat;
use super::{machine, neighbours};
use crate::fixture::Suite;
use crate::fixture::channel::Channel;
use crate::fixture::kubernetes::{
    Attach, DRIVER, controller_pods, create_node, driver_objects, in_release, install, reset,
    upgrade,
};
use crate::fixture::machines::{CONSUMERS, MACHINES, lab};
use crate::fixture::objects::{Objects, USERS, VOLUMES};
use crate::fixture::processes::Process;
use crate::plane::plane;

/// The label of the machines on which pods with volumes run.
pub(super) const CONSUMER_LABEL: (&str, &str) = ("zvolt.lab/consumer", "yes");
/// The node of the controller's pod, which is this machine.
pub(super) const CONTROLLER_NODE: &str = "here";
/// On emulated machines a container takes half a minute to start.
pub(super) const TIMEOUT: Duration = Duration::from_secs(600);
/// The variable with the mode of the tests that work in both.
const MODE: &str = "ZVOLT_K8S_ATTACH";

/// How nodes get their volumes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    Direct,
    Attacher,
}

impl Mode {
    /// The mode that the variable names, or that of a new installation.
    pub(super) fn chosen() -> Self {
        match env::var(MODE).ok().as_deref() {
            None | Some("direct") => Self::Direct,
            Some("attacher") => Self::Attacher,
            Some(other) => panic!("{MODE} is {other:?}, but must be direct or attacher"),
        }
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Direct => "direct",
            Self::Attacher => "attacher",
        }
    }
}

/// A cluster with real nodes.
pub(super) type Cluster = crate::fixture::Cluster<Pods>;

pub(super) struct Pods {
    /// That of the controller's node.
    heartbeat: Option<Heartbeat>,
}

impl Cluster {
    /// Starts nodes that are ready for pods, without the driver.
    pub(super) fn bare() -> Self {
        // Emulated nodes may be late with their heartbeats.
        Self::bare_with(&["--node-monitor-grace-period=30m"])
    }

    /// The same with only these options for the controller manager.
    pub(super) fn bare_with(options: &[&str]) -> Self {
        machine::prepare_all();
        let mut cluster = Self::new(Pods { heartbeat: None });
        cluster.objects = Objects::with_timeout(TIMEOUT);
        cluster.reset_api();
        let root = format!("--root-ca-file={}", plane().certificate().display());
        cluster.start_controllers(&[&[root.as_str()], options].concat());
        machine::start_all();
        cluster.ignore_forbidden_so_far();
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
        Self::bare().with_release(Mode::chosen(), more)
    }

    /// Installs the chart in a bare cluster, and waits until the driver is ready on every node.
    pub(super) fn with_release(mut self, mode: Mode, more: &[&str]) -> Self {
        let objects = &self.objects.clone();
        create_node(objects, CONTROLLER_NODE);
        self.heartbeat = Some(Heartbeat::start(CONTROLLER_NODE));
        let attach = match mode {
            // It must be what a new installation gets.
            Mode::Direct => Attach::Auto,
            Mode::Attacher => Attach::Attacher,
        };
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
        install(objects, attach, &[&values, more].concat());
        self.start_replicas(&controller_pods(objects, 1));
        neighbours::create(objects);
        self.assert_mode(mode);
        self.wait_for_drivers(&[]);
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
        neighbours::wait_until_running(objects);
        // external-provisioner asks for the capacity of network domains when it starts, and then only once a minute.
        let driver = objects.get(&format!("/apis/storage.k8s.io/v1/csidrivers/{DRIVER}"));
        if driver["spec"]["storageCapacity"] == true {
            self.replicas[0].restart_sidecar("csi-provisioner", &[]);
        }
        self.controllers.iter_mut().for_each(Process::assert_runs);
        self
    }

    pub(super) fn assert_mode(&self, mode: Mode) {
        assert_eq!(self.attach_required(), mode == Mode::Attacher);
    }

    /// Upgrades the release with other values, and waits until every pod whose template has changed is replaced.
    pub(super) fn upgrade(&mut self, values: &[&str]) {
        let deployment = in_release("/apis/apps/v1", "deployments/zvolt-controller");
        let template = |objects: &Objects| objects.get(&deployment)["spec"]["template"].take();
        let before = template(&self.objects);
        upgrade(values);
        if template(&self.objects) != before {
            self.replace_controller();
        }
        let sets = in_release("/apis/apps/v1", "daemonsets");
        self.objects.wait_for(&sets, "rolled out", |sets| {
            let is_done = |set: &Value| {
                let status = &set["status"];
                let is_all = |count| status[count] == status["desiredNumberScheduled"];
                status["observedGeneration"] == set["metadata"]["generation"]
                    && ["updatedNumberScheduled", "numberAvailable"]
                        .into_iter()
                        .all(is_all)
            };
            sets["items"].as_array()?.iter().all(is_done).then_some(())
        });
    }

    /// Kills all containers of the controller, and starts them again.
    pub(super) fn restart_controller(&mut self) {
        self.replicas[0].restart();
    }

    /// Starts the controller again if it has ended, or if its Deployment has a new pod.
    pub(super) fn keep_controller_running(&mut self) {
        let pods = "pods?labelSelector=app.kubernetes.io/component=controller";
        if self.objects.items(&in_release("/api/v1", pods)).len() == 2 {
            self.replace_controller();
        } else if self.replicas[0].has_lost_a_container() {
            self.restart_controller();
        }
    }

    /// Does kubelet's part in a rolling update of the controller.
    fn replace_controller(&mut self) {
        let at = |name: &str| in_release("/api/v1", &format!("pods/{name}"));
        let old = self.replicas[0].pod.clone();
        let pods = controller_pods(&self.objects, 2);
        let new = pods
            .iter()
            .find(|pod| pod["metadata"]["name"] != old)
            .unwrap();
        self.start_replicas(std::slice::from_ref(new));
        let objects = &self.objects;
        let ready = json!({"status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}});
        let new = at(new["metadata"]["name"].as_str().unwrap());
        objects.patch(&format!("{new}/status"), &ready);
        objects.wait_for(&at(&old), "terminating", |pod| {
            pod["metadata"].get("deletionTimestamp").map(drop)
        });
        let now = json!({"gracePeriodSeconds": 0});
        objects.try_send("DELETE", &at(&old), Some(&now)).unwrap();
    }

    /// Cuts the power of a machine, and boots it.
    pub(super) fn cut_power(&self, name: &str) {
        lab().vm(name).kill().unwrap();
        self.power_on(name);
    }

    /// Boots a machine that is off.
    pub(super) fn power_on(&self, name: &str) {
        lab().vm(name).start().unwrap();
        self.reconnect(name);
        machine::start_kubelet(name);
    }

    /// Waits until a machine has booted, and lets it reach the API server and the controller again.
    pub(super) fn reconnect(&self, name: &str) {
        machine::reconnect(name);
        self.channel.forward(&self.objects, name);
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
        &self.replicas[0].csi
    }

    /// Fails when anything is left of a volume, on a machine or in the API, or when an account of the release lacked a right.
    pub(super) fn assert_clean(&self) {
        self.assert_nothing_forbidden();
        self.assert_no_objects(&[VOLUMES]);
        for name in MACHINES {
            let mut left = unwanted(lab().vm(name)).unwrap();
            // The pods of the driver have files and mounts there that do not belong to a volume.
            let of_volume = |line: &String| {
                let is_pods = line.contains(&format!(" {KUBELET}/"));
                !is_pods || line.contains("kubernetes.io~csi") || line.contains("kubernetes.io/csi")
            };
            left.retain(of_volume);
            assert_eq!(left, [""; 0], "{name}");
        }
    }
}

/// Whether a pod or a node has the condition Ready.
pub(super) fn is_ready(object: &Value) -> bool {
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

impl Suite for Pods {
    fn print_logs(_: &Cluster) {
        eprintln!("{}", machine::logs());
    }

    fn stop(cluster: &mut Cluster) {
        cluster.replicas.clear();
        cluster.channel = Channel::default();
        neighbours::remove(&cluster.objects);
        reset(&cluster.objects);
        machine::stop_all();
        // Until then, the controllers have recreated the pods that were deleted.
        cluster.controllers.clear();
        reset(&cluster.objects);
    }
}
