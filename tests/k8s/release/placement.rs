//! How many replicas the controller gets, and which of them a drain may evict.

use serde_json::{Value, json};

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

#[tokio::test(flavor = "multi_thread")]
async fn no_budget_blocks_the_drain_of_the_only_node_that_an_affinity_leaves() {
    let release = Release::install("affinity").await;
    let here = release.namespace;
    let nodes = [
        ("small", json!({"test": here, "cores": "8"})),
        (
            "large",
            json!({"test": here, "cores": "64", "kubernetes.io/os": "windows"}),
        ),
    ];
    for (name, labels) in &nodes {
        let node = json!({"metadata": {"name": name, "labels": labels}});
        release.api.send("POST", "/api/v1/nodes", &node).await;
    }
    let label = |key: &str, operator: &str, values: &[&str]| json!({"matchExpressions": [{"key": key, "operator": operator, "values": values}]});
    let name =
        json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["small"]}]});
    let any_of = |terms: &[Value]| json!({"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}});
    let mut wrong = Vec::new();
    for (affinity, has_budget) in [
        (json!({}), false),
        (json!({"podAntiAffinity": {}}), false),
        (any_of(&[label("cores", "Exists", &[])]), true),
        (
            any_of(&[label("kubernetes.io/os", "DoesNotExist", &[])]),
            false,
        ),
        (any_of(&[label("cores", "Lt", &["9"]), json!({})]), false),
        (any_of(&[label("cores", "Gt", &["9"]), name]), true),
    ] {
        let selector = format!("--set=controller.nodeSelector.test={here}");
        let option = format!("--set-json=controller.affinity={affinity}");
        let said = release.helm(
            "upgrade",
            &[
                &chart_folder(),
                "--reuse-values",
                "--dry-run=server",
                &selector,
                &option,
            ],
        );
        if said.contains("kind: PodDisruptionBudget") != has_budget
            || said.contains("The controller has one replica") == has_budget
        {
            wrong.push(option);
        }
    }
    for (name, _) in nodes {
        release.delete(&format!("/api/v1/nodes/{name}")).await;
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}
