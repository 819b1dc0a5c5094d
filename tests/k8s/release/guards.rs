//! The guards of storage hosts, kept by two controllers with the rights that the chart gives them.

use serde_json::{Value, json};
use zvolt::store::kube::{KubeStore, Reporter};

use super::fixture::{PROPAGATION, Release, chart_folder, kubeconfig_of};
use crate::plane::Api;

impl Release {
    async fn wait_for_event(&self, reason: &str, text: &str) {
        let events = format!("/api/v1/events?fieldSelector=reason={reason}");
        let is_told = || async { self.api.get(&events).await.to_string().contains(text) };
        PROPAGATION.until_async(reason, is_told).await;
    }

    /// Waits until exactly these pods are not terminating.
    async fn wait_for_guards(&self, expected: &[&str]) {
        let look = || async {
            let pods = self.api.get(&self.core("pods")).await;
            let pods = pods["items"]
                .as_array()
                .unwrap()
                .iter()
                .map(|pod| &pod["metadata"]);
            let names = Vec::from_iter(
                pods.filter(|pod| pod["deletionTimestamp"].is_null())
                    .map(|pod| pod["name"].clone()),
            );
            if names == expected {
                Ok(())
            } else {
                Err(names)
            }
        };
        PROPAGATION
            .until_async(&format!("the guards are {expected:?}"), look)
            .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_has_a_guard_through_a_drain_and_an_upgrade_until_its_last_volume_is_gone() {
    let release = Release::install("guards").await;
    let api = &release.api;
    for name in ["used", "empty"] {
        api.send(
            "POST",
            "/api/v1/nodes",
            &json!({"metadata": {"name": name}}),
        )
        .await;
    }
    release.volume("data", "used").await;
    release.volume("other", "beside-the-cluster").await;
    let quota = release.core("resourcequotas/no-pods");
    let none = json!({"pods": "0"});
    let object = json!({"metadata": {"name": "no-pods"}, "spec": {"hard": none}});
    api.send("POST", &release.core("resourcequotas"), &object)
        .await;
    // This cluster has no controller manager to write that.
    let status = json!({"status": {"hard": none, "used": none}});
    api.send("PATCH", &format!("{quota}/status"), &status).await;
    let kubeconfig = kubeconfig_of(&release.token("controller").await);
    for name in ["first", "second"] {
        let store = KubeStore::open(release.namespace, Some(&kubeconfig))
            .await
            .unwrap()
            .with_events(Reporter::controller(name.into()));
        tokio::spawn(async move { store.guard_hosts("zvolt-guard").await });
    }
    release
        .wait_for_event("StorageHostUnguarded", "exceeded quota: no-pods")
        .await;
    release.delete(&quota).await;
    release.wait_for_guards(&["zvolt-guard-used-0"]).await;

    api.send(
        "PATCH",
        "/api/v1/nodes/used",
        &json!({"spec": {"unschedulable": true}}),
    )
    .await;
    let eviction = json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "zvolt-guard-used-0"}});
    api.send(
        "POST",
        &release.core("pods/zvolt-guard-used-0/eviction"),
        &eviction,
    )
    .await;
    release.wait_for_guards(&["zvolt-guard-used-1"]).await;
    release
        .wait_for_event("StorageHostCordoned", "zvolt host drain used")
        .await;

    release.helm(
        "upgrade",
        &[&chart_folder(), "--reuse-values", "--set=image.tag=next"],
    );
    release.wait_for_guards(&["zvolt-guard-used-2"]).await;

    release.delete(&release.target("volumes/data")).await;
    release.wait_for_guards(&[]).await;
    for name in ["used", "empty"] {
        release.delete(&format!("/api/v1/nodes/{name}")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_controller_can_create_no_pod_with_privileges_or_secrets() {
    let release = Release::install("only-guards").await;
    let controller = Api::with_token(&release.token("controller").await).await;
    let template = release
        .api
        .get(&release.core("podtemplates/zvolt-guard"))
        .await;
    let create = async |at: &str, key: &str, value: &Value| {
        let mut pod = json!({"metadata": {"name": "pod"}, "spec": template["template"]["spec"]});
        pod["spec"].pointer_mut(at).unwrap()[key] = value.clone();
        controller
            .try_send("POST", &release.core("pods?dryRun=All"), Some(&pod))
            .await
    };
    let secret = json!({"secretKeyRef": {"name": "keys", "key": "tank"}});
    for (at, key, value) in [
        ("", "hostPID", json!(true)),
        ("", "serviceAccountName", json!("zvolt-agent")),
        ("", "automountServiceAccountToken", json!(true)),
        (
            "",
            "volumes",
            json!([{"name": "root", "hostPath": {"path": "/"}}]),
        ),
        (
            "/containers/0",
            "securityContext",
            json!({"privileged": true, "runAsNonRoot": true}),
        ),
        (
            "/containers/0",
            "env",
            json!([{"name": "KEY", "valueFrom": secret}]),
        ),
    ] {
        let look = || async {
            match create(at, key, &value).await {
                Err(refusal) if refusal.message.contains("only guards") => Ok(()),
                other => Err(other),
            }
        };
        PROPAGATION.until_async(key, look).await;
    }
    create("", "nodeName", &json!("storage0")).await.unwrap();
}
