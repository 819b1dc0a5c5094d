//! Pods and nodes with as much in them as those of a real cluster have.

use serde_json::{Map, Value, json};

const TIME: &str = "2026-01-01T00:00:00Z";

fn digest(seed: usize) -> String {
    format!("sha256:{:064x}", seed.wrapping_mul(0x9e37_79b9_7f4a_7c15))
}

fn container(name: &str) -> Value {
    let variable = |n| json!({"name": format!("SETTING_NUMBER_{n}"), "value": format!("the value of setting {n} of {name}")});
    let probe = json!({"httpGet": {"path": "/healthz", "port": 8080}, "periodSeconds": 10});
    json!({
        "name": name, "image": format!("registry.example/shop/{name}:1.24.3"),
        "args": ["--config=/etc/shop/config.yaml", "--log-format=json"],
        "env": (0..10).map(variable).collect::<Vec<_>>(),
        "ports": [{"name": name, "containerPort": 8080}],
        "resources": {"requests": {"cpu": "100m", "memory": "128Mi"}, "limits": {"memory": "512Mi"}},
        "livenessProbe": probe, "readinessProbe": probe,
        "securityContext": {"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}},
        "volumeMounts": [{"name": "config", "mountPath": "/etc/shop"}, {"name": "data", "mountPath": "/data"}],
    })
}

/// A pod with two containers, and with a claim if one is named.
pub(super) fn pod(name: &str, node: &str, claim: Option<&str>) -> Value {
    let data = match claim {
        Some(claim) => json!({"name": "data", "persistentVolumeClaim": {"claimName": claim}}),
        None => json!({"name": "data", "emptyDir": {}}),
    };
    json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {
            "name": name,
            "labels": {
                "app.kubernetes.io/name": "shop", "app.kubernetes.io/instance": name,
                "app.kubernetes.io/version": "1.24.3", "pod-template-hash": "5d8f7c9b64",
            },
            "annotations": {"checksum/config": digest(1), "prometheus.io/scrape": "true", "prometheus.io/port": "8080"},
        },
        "spec": {
            "nodeName": node,
            "containers": [container("server"), container("proxy")],
            "volumes": [{"name": "config", "configMap": {"name": "shop"}}, data],
        },
    })
}

/// What kubelet reports of a [`pod`] that runs.
pub(super) fn pod_status(number: usize) -> Value {
    let condition = |kind| json!({"type": kind, "status": "True", "lastTransitionTime": TIME});
    let conditions = [
        "PodReadyToStartContainers",
        "Initialized",
        "Ready",
        "ContainersReady",
        "PodScheduled",
    ];
    let container = |name| {
        json!({
            "name": name, "ready": true, "started": true, "restartCount": 0, "state": {"running": {"startedAt": TIME}},
            "image": format!("registry.example/shop/{name}:1.24.3"),
            "imageID": format!("registry.example/shop/{name}@{}", digest(2)),
            "containerID": format!("containerd://{}", digest(number)),
        })
    };
    json!({"status": {
        "phase": "Running", "startTime": TIME, "hostIP": "192.0.2.1", "podIP": "198.51.100.1",
        "conditions": conditions.map(condition), "containerStatuses": [container("server"), container("proxy")],
    }})
}

/// A Node with the 50 images that kubelet reports at most.
pub(super) fn node(name: &str) -> Value {
    let image = |n| {
        let name = format!("registry.example/shop/part-{n}");
        json!({"names": [format!("{name}@{}", digest(n)), format!("{name}:1.24.3")], "sizeBytes": 100_000_000})
    };
    let label = |n| (format!("example.com/feature-{n}"), Value::from("true"));
    json!({
        "apiVersion": "v1", "kind": "Node",
        "metadata": {"name": name, "labels": (0..15).map(label).collect::<Map<_, _>>()},
        "status": {
            "conditions": [{"type": "Ready", "status": "True", "lastTransitionTime": TIME}],
            "images": (0..50).map(image).collect::<Vec<_>>(),
        },
    })
}
