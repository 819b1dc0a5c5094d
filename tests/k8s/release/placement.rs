//! How many replicas the controller gets, and which of them a drain may evict.

use serde_json::json;

use super::fixture::{Release, chart_folder};
use crate::plane::Api;

#[tokio::test(flavor = "multi_thread")]
async fn a_starting_node_counts_and_a_drain_leaves_the_last_replica_that_may_serve() {
    let release = Release::install("placement").await;
    let api = &release.api;
    let here = release.namespace;
    let mut has_one_replica = Vec::new();
    let nodes = [
        ("cordoned", "node.kubernetes.io/unschedulable"),
        ("reserved", "example.com/gpu"),
        ("starting", "node.cilium.io/agent-not-ready"),
    ];
    for (name, taint) in nodes {
        let node = json!({
            "metadata": {"name": name, "labels": {"test": here}},
            "spec": {"taints": [{"key": taint, "effect": "NoSchedule"}]},
        });
        api.send("POST", "/api/v1/nodes", &node).await;
        let selector = format!("--set=controller.nodeSelector.test={here}");
        let notes = release.helm("upgrade", &[&chart_folder(), "--reuse-values", &selector]);
        has_one_replica.push(notes.contains("The controller has one replica"));
    }
    for (name, _) in nodes {
        release.delete(&format!("/api/v1/nodes/{name}")).await;
    }
    assert_eq!(has_one_replica, [true, true, false]);

    // This cluster has neither kubelet nor the controller manager, so the test writes their part.
    let deployment = api
        .get(&format!(
            "/apis/apps/v1/namespaces/{here}/deployments/zvolt-controller"
        ))
        .await;
    assert_eq!(deployment["spec"]["replicas"], 2);
    let mut pod = deployment["spec"]["template"].clone();
    pod["metadata"]["name"] = "not-ready".into();
    api.send("POST", &release.core("pods"), &pod).await;
    let running = json!({"status": {"phase": "Running"}});
    api.send("PATCH", &release.core("pods/not-ready/status"), &running)
        .await;
    let budget = format!("/apis/policy/v1/namespaces/{here}/poddisruptionbudgets/zvolt-controller");
    let generation = api.get(&budget).await["metadata"]["generation"].take();
    let api = Api::without_retries().await;
    let evict_with_ready = async |ready: u32| {
        let status = json!({"status": {"observedGeneration": generation, "desiredHealthy": 1, "currentHealthy": ready}});
        api.send("PATCH", &format!("{budget}/status"), &status)
            .await;
        let eviction = json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "not-ready"}});
        api.try_send(
            "POST",
            &release.core("pods/not-ready/eviction"),
            Some(&eviction),
        )
        .await
    };
    let refusal = evict_with_ready(0).await.unwrap_err();
    assert!(refusal.message.contains("disruption budget"), "{refusal:?}");
    evict_with_ready(1).await.unwrap();
}
