//! What the account of a storage host outside the cluster may and may not write.

use serde_json::{Value, json};
use zvolt::model::DRIVER_NAME;
use zvolt::model::pool::Pool;
use zvolt::store::kube::{KubeStore, token_expiry};
use zvolt::store::{Objects, Store, time};

use super::fixture::{PROPAGATION, Release, chart_folder, kubeconfig_of, storage_node};
use crate::plane::{Api, open};

impl Release {
    /// Makes `host` the release's only external host, and returns a token of its account once its rights apply. No controller manager
    /// fills in the account's Secret, so we request a token, which the API server takes for the same user.
    pub(crate) async fn set_external_host(&self, host: &str) -> String {
        let value = format!("agent.externalHosts[0]={host}");
        self.helm(
            "upgrade",
            &[&chart_folder(), "--reuse-values", "--set", &value],
        );
        let token = self.token(&format!("host-{host}")).await;
        let (agent, target) = (Api::with_token(&token).await, self.target("volumes"));
        let list = || agent.try_send("GET", &target, None);
        PROPAGATION.until_async("the host has rights", list).await;
        token
    }
}

/// Asserts that a dry run of the request is allowed, or refused with these words.
async fn assert_outcome(agent: &Api, (verb, target): (&str, &str), body: &Value, refusal: &str) {
    let target = format!("{target}?dryRun=All");
    let expected = match refusal {
        "" => "allowed",
        words => words,
    };
    let look = || async {
        let outcome = agent.try_send(verb, &target, Some(body)).await;
        match &outcome {
            Ok(_) if refusal.is_empty() => Ok(()),
            Err(found) if !refusal.is_empty() && found.message.contains(refusal) => Ok(()),
            _ => Err(outcome),
        }
    };
    let what = format!("{verb} {target} {body}: {expected}");
    PROPAGATION.until_async(&what, look).await;
}

fn event(namespace: &str, host: &str) -> Value {
    json!({
        "apiVersion": "events.k8s.io/v1", "kind": "Event", "metadata": {"name": "zvolt-test"},
        "eventTime": "2026-01-01T00:00:00.000000Z", "type": "Normal", "reason": "Test", "action": "Test",
        "reportingController": format!("{DRIVER_NAME}/agent"), "reportingInstance": host,
        "regarding": {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "namespace": namespace, "name": "v"},
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn an_external_host_writes_only_its_own_objects() {
    const HOST: &str = "nas1.example.com";
    // The name of the other host begins like its own.
    const OTHER: &str = "nas1";
    let release = Release::install("external").await;
    let token = release.set_external_host(HOST).await;
    let agent = Api::with_token(&token).await;
    let admin = open(release.namespace).await;
    admin.pools().create(Pool::new("7", HOST)).await.unwrap();
    let pool = format!("{}/pool-7/status", release.target("pools"));
    let nodes = release.target("storagenodes");
    let events = "/apis/events.k8s.io/v1/namespaces/default/events";
    for (host, name, [object, importer, reporter]) in [
        (HOST, "mine", [""; 3]),
        (
            OTHER,
            "theirs",
            ["may not write it", "only its own host", "in its own name"],
        ),
    ] {
        release.volume(name, host).await;
        let target = format!("{}/{name}", release.target("volumes"));
        let mut volume = release.api.get(&target).await;
        volume["status"] = json!({"state": "Ready"});
        let status = format!("{target}/status");
        assert_outcome(&agent, ("PUT", &status), &volume, object).await;
        assert_outcome(&agent, ("POST", &nodes), &storage_node(host), object).await;
        let lock = json!({"status": {"importer": {"node": host, "since": time::now()}}});
        assert_outcome(&agent, ("PATCH", &pool), &lock, importer).await;
        assert_outcome(&agent, ("POST", events), &event("default", host), reporter).await;
    }
    let mine = format!("{}/mine", release.target("volumes"));
    let larger = json!({"spec": {"capacity": 2_u64 << 30}});
    assert_outcome(&agent, ("PATCH", &mine), &larger, "never the spec").await;
    let account = format!("host-{HOST}");
    for (verb, resource) in [
        ("delete", format!("{DRIVER_NAME}:volumes")),
        ("get", "secrets".into()),
        ("create", "serviceaccounts/token".into()),
    ] {
        let may = release.may(&account, verb, &resource, release.namespace);
        assert!(!may.await, "{verb} {resource}");
    }

    let kubeconfig = kubeconfig_of(&token);
    assert!(token_expiry(&kubeconfig).await.is_some());
    let store = KubeStore::open(release.namespace, Some(&kubeconfig));
    let store = store.await.unwrap();
    store.identity().await.expect("the uid of its namespace");
    let look = || async { store.check_lease(OTHER).await.is_err() };
    PROPAGATION.until_async("the Lease is refused", look).await;
    let refusal = store.check_lease(OTHER).await.unwrap_err().to_string();
    assert!(refusal.contains(&format!("the host {HOST}")), "{refusal}");
    store.check_lease(HOST).await.unwrap();
    assert!(admin.renewals().await.unwrap().is_empty(), "a dry run");
    for _ in 0..2 {
        store.renew_lease(HOST).await.unwrap();
    }
    assert!(admin.renewals().await.unwrap().contains_key(HOST));

    let secret = format!("/api/v1/namespaces/external/secrets/zvolt-host-{HOST}");
    let found = release.api.get(&secret).await;
    assert_eq!(found["type"], "kubernetes.io/service-account-token");
    let owner = &found["metadata"]["annotations"]["kubernetes.io/service-account.name"];
    assert_eq!(*owner, format!("zvolt-host-{HOST}"));

    // A host that is taken off the list loses its rights.
    release.set_external_host(OTHER).await;
    let look = || async { store.volumes().list().await.is_err() };
    PROPAGATION.until_async("the list is refused", look).await;
    let gone = release.api.try_send("GET", &secret, None).await;
    gone.expect_err("the Secret is deleted");
}
