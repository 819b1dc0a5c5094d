//! Tests of the plugin's pure parts, on a cluster that is given as JSON, and of how it runs programs.

mod client;
mod machines;
mod problems;
mod production;
mod redact;
mod views;

use serde_json::{Value, json};

use super::cluster::Cluster;
use super::lists::{self, Kind, Lists};
use super::objects::seconds;
use crate::model::{DRIVER_NAME, names};

const NOW: &str = "2026-01-01T12:00:00Z";
const HOUR_AGO: &str = "2026-01-01T11:00:00Z";

/// A healthy cluster, in which pod shop/web-0 on node0 uses the claim `data`, whose volume is `pvc-1` on storage0.
struct Scene(Lists);

impl Scene {
    fn new() -> Self {
        let mut scene = Self(Lists::default());
        for (role, node) in [
            ("controller", "node0"),
            ("node", "node0"),
            ("node", "node1"),
            ("agent", "storage0"),
        ] {
            scene.add(lists::DRIVER_PODS, driver_pod(role, node));
        }
        for name in ["node0", "node1", "node2", "storage0"] {
            scene.add(
                lists::NODES,
                json!({"metadata": {"name": name}, "status": ready("True")}),
            );
        }
        let pool = json!({"name": "tank", "guid": "7", "health": "ONLINE", "available": 99_000_000_000_u64, "used": 1 << 20});
        scene.add(
            lists::HOSTS,
            json!({
                "metadata": {"name": "storage0"}, "spec": {"nodeName": "storage0"},
                "status": {"pools": [pool], "portals": ["192.0.2.1:4420"], "observedAt": NOW},
            }),
        );
        scene.add(lists::LEASES, json!({
            "metadata": {"name": "zvolt-agent-storage0"}, "spec": {"renewTime": "2026-01-01T11:59:55.123456Z"},
        }));
        scene.add(
            lists::CLASSES,
            json!({"metadata": {"name": "zvolt"}, "provisioner": DRIVER_NAME}),
        );
        let host = names::host_nqn("node0");
        scene.add(lists::VOLUMES, json!({
            "metadata": {"name": "pvc-1", "creationTimestamp": HOUR_AGO},
            "spec": {
                "pool": "tank", "capacity": 1 << 30, "ownerNode": "storage0", "volName": "pvc-1", "volumeID": "pvc-1",
                "claim": {"namespace": "old", "name": "first"},
            },
            "status": {
                "state": "Ready", "publishedInitiators": [host],
                "mappedInitiators": [{"nodeName": "node0", "initiatorID": host, "attachedAt": HOUR_AGO}],
            },
        }));
        scene.add(lists::PERSISTENT_VOLUMES, json!({
            "metadata": {"name": "kept"},
            "spec": {"csi": {"driver": DRIVER_NAME, "volumeHandle": "pvc-1"}, "claimRef": {"namespace": "shop", "name": "data"}},
        }));
        scene.add(lists::CLAIMS, claim("data", "zvolt", "kept"));
        scene.add(lists::PODS, pod("web-0", "node0", "data", "Running"));
        scene
    }

    fn objects(&mut self, kind: Kind) -> &mut Vec<Value> {
        self.0
            .0
            .entry(kind)
            .or_insert(Ok(Vec::new()))
            .as_mut()
            .unwrap()
    }

    fn add(&mut self, kind: Kind, object: Value) {
        self.objects(kind).push(object);
    }

    fn get(&mut self, kind: Kind, name: &str) -> &mut Value {
        let mut objects = self.objects(kind).iter_mut();
        objects
            .find(|object| object["metadata"]["name"] == name)
            .unwrap()
    }

    fn forbid(&mut self, kind: Kind) {
        self.0.0.insert(kind, Err("forbidden".to_owned()));
    }

    /// Adds the pod web-1, which has waited for the same claim for an hour.
    fn add_waiting_pod(&mut self, node: &str) {
        self.add(lists::PODS, pod("web-1", node, "data", "Pending"));
    }

    fn cluster(&self) -> Cluster {
        Cluster::new("storage", seconds(NOW).unwrap(), &self.0)
    }
}

fn ready(status: &str) -> Value {
    json!({"conditions": [{"type": "Ready", "status": status}]})
}

fn driver_pod(role: &str, node: &str) -> Value {
    let mut status = ready("True");
    status["containerStatuses"] =
        json!([{"name": "zvolt", "ready": true, "state": {"running": {}}}]);
    let arguments = json!([
        role,
        "--endpoint=unix:///k0s/csi.sock",
        "--kubelet-dir",
        "/k0s"
    ]);
    json!({
        "metadata": {"name": format!("zvolt-{role}-{node}"), "labels": {"app.kubernetes.io/component": role}},
        "spec": {"nodeName": node, "containers": [{"name": "zvolt", "image": "zvolt:1", "args": arguments}]},
        "status": status,
    })
}

fn metadata(name: &str) -> Value {
    json!({"namespace": "shop", "name": name, "uid": format!("uid-{name}"), "creationTimestamp": HOUR_AGO})
}

fn claim(name: &str, class: &str, volume: &str) -> Value {
    json!({
        "metadata": metadata(name), "spec": {"storageClassName": class, "volumeName": volume},
        "status": {"phase": if volume.is_empty() { "Pending" } else { "Bound" }},
    })
}

fn pod(name: &str, node: &str, claim: &str, phase: &str) -> Value {
    let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": claim}}]);
    json!({"metadata": metadata(name), "spec": {"nodeName": node, "volumes": volumes}, "status": {"phase": phase}})
}

fn warning(kind: &str, name: &str, reason: &str, time: &str) -> Value {
    let mut object = metadata(name);
    object["kind"] = kind.into();
    json!({"type": "Warning", "involvedObject": object, "reason": reason, "message": "why", "lastTimestamp": time})
}

fn failed(reason: &str) -> Value {
    json!([{"type": "Ready", "status": "False", "reason": reason, "message": "why", "lastTransitionTime": NOW}])
}
