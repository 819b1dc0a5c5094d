//! Where Kubernetes' own scheduler puts the controller's replicas, and whether a drain ends. The nodes have no kubelets.

use serde_json::{Value, json};
use zvolt_lab::wait::{Wait, accept};

use crate::fixture::kubernetes::{
    Attach, NODES, create_node, in_release, install, reset, start_own_controllers, upgrade,
};
use crate::fixture::objects::Objects;
use crate::fixture::processes::Process;

/// Dropping the value removes the nodes and the release.
struct Cluster {
    objects: Objects,
    controllers: Vec<Process>,
    _logs: tempfile::TempDir,
}

impl Cluster {
    /// Each node comes with the key of its taint, which may be empty.
    fn start(nodes: &[(&str, &str)], values: &[&str]) -> Self {
        let objects = Objects::new();
        reset(&objects);
        for (name, taint) in nodes {
            create_node(&objects, name);
            if !taint.is_empty() {
                let taints = json!({"spec": {"taints": [{"key": taint, "effect": "NoSchedule"}]}});
                objects.patch(&format!("{NODES}/{name}"), &taints);
            }
        }
        install(
            &objects,
            Attach::Auto,
            &[
                values,
                &["--set=snapshots.enabled=false,image.repository=example.com/zvolt"],
            ]
            .concat(),
        );
        let logs = tempfile::tempdir().unwrap();
        Self {
            controllers: start_own_controllers(
                logs.path(),
                &["--controllers=*,-node-lifecycle-controller"],
            ),
            objects,
            _logs: logs,
        }
    }

    /// Does kubelet's part for each replica, and returns them.
    fn run_replicas(&self) -> Vec<Value> {
        let pods = self.objects.items(&in_release(
            "/api/v1",
            "pods?labelSelector=app.kubernetes.io/component=controller",
        ));
        let ready = json!({"status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}});
        for pod in pods
            .iter()
            .filter(|pod| pod["spec"]["nodeName"].is_string())
        {
            let _ = match pod["metadata"]["deletionTimestamp"].is_null() {
                true => self.objects.try_send(
                    "PATCH",
                    &format!("{}/status", path_of(pod)),
                    Some(&ready),
                ),
                false => self.objects.try_send(
                    "DELETE",
                    &path_of(pod),
                    Some(&json!({"gracePeriodSeconds": 0})),
                ),
            };
        }
        pods
    }

    /// A replica that the scheduler has refused is on the node `Unschedulable`.
    fn wait_for_replicas_on(&self, nodes: &[&str]) {
        let place = |pod: &Value| {
            let refusal = pod["status"]["conditions"][0]["reason"].as_str();
            pod["spec"]["nodeName"]
                .as_str()
                .or(refusal)
                .unwrap_or_default()
                .to_owned()
        };
        Wait::seconds(120).until(&format!("the replicas are on {nodes:?}"), || {
            let mut places = Vec::from_iter(self.run_replicas().iter().map(place));
            places.sort();
            accept(places, |places| places == nodes)
        });
    }

    fn drain(&self, node: &str) {
        self.objects.patch(
            &format!("{NODES}/{node}"),
            &json!({"spec": {"unschedulable": true}}),
        );
        Wait::seconds(120).until("the drain ends", || {
            let mut left = self.run_replicas();
            left.retain(|pod| pod["spec"]["nodeName"] == node);
            for pod in &left {
                let eviction = json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod["metadata"]["name"]}});
                let _ = self.objects.try_send("POST", &format!("{}/eviction", path_of(pod)), Some(&eviction));
            }
            left.is_empty()
        });
    }

    fn uncordon(&self, node: &str) {
        self.objects.patch(
            &format!("{NODES}/{node}"),
            &json!({"spec": {"unschedulable": null}}),
        );
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.controllers.clear();
        reset(&self.objects);
    }
}

fn path_of(pod: &Value) -> String {
    in_release(
        "/api/v1",
        &format!("pods/{}", pod["metadata"]["name"].as_str().unwrap()),
    )
}

#[test]
fn the_replicas_stay_on_two_nodes_through_drains_and_an_upgrade() {
    let cluster = Cluster::start(
        &[("a", ""), ("b", "node-role.kubernetes.io/control-plane")],
        &[],
    );
    for (drained, other) in [("a", "b"), ("b", "a")] {
        cluster.wait_for_replicas_on(&["a", "b"]);
        cluster.drain(drained);
        cluster.wait_for_replicas_on(&["Unschedulable", other]);
        cluster.uncordon(drained);
    }
    upgrade(&["--set=log.filter=upgraded"]);
    Wait::seconds(120).until("the replicas are replaced", || {
        cluster
            .run_replicas()
            .iter()
            .all(|pod| pod["spec"].to_string().contains("upgraded"))
    });
    cluster.wait_for_replicas_on(&["a", "b"]);
}

#[test]
fn the_only_node_that_can_run_the_controller_can_be_drained() {
    for (replicas, places) in [("auto", &["a"][..]), ("2", &["a", "a"])] {
        let cluster = Cluster::start(
            &[("a", ""), ("b", "example.com/storage")],
            &[&format!("--set=controller.replicas={replicas}")],
        );
        cluster.wait_for_replicas_on(places);
        cluster.drain("a");
        cluster.uncordon("a");
        cluster.wait_for_replicas_on(places);
    }
}
