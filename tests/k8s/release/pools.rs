//! What an agent may write of Pools and Leases.

use serde_json::json;
use zvolt::model::pool::{IMPORTER, Importer, Pool};
use zvolt::store::kube::KubeStore;
use zvolt::store::{Error, Objects, Store, time};

use super::fixture::{PROPAGATION, Release, kubeconfig_of};
use crate::plane::{Api, open};

async fn store_with(release: &Release, token: &str) -> KubeStore {
    let kubeconfig = kubeconfig_of(token);
    let opened = KubeStore::open(release.namespace, Some(&kubeconfig));
    opened.await.unwrap()
}

/// Waits until a policy refuses this dry run. The policies of a release begin to apply one after the other.
async fn wait_for_refusal(
    agent: &Api,
    verb: &str,
    target: &str,
    body: serde_json::Value,
) -> String {
    let target = format!("{target}?dryRun=All");
    let what = format!("{verb} {target} is refused");
    let refusal = || async { agent.try_send(verb, &target, Some(&body)).await.err() };
    PROPAGATION.until_async(&what, refusal).await.message
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_writes_of_a_pool_only_that_it_imports_it() {
    let release = Release::install("importers").await;
    let admin = open(release.namespace).await;
    let mut pool = Pool::new("7", "storage0");
    pool.spec.hosts = vec!["storage1".into()];
    let mut pool = admin.pools().create(pool).await.unwrap();
    (pool.status.node, pool.status.tenure) = ("storage0".into(), 1);
    admin.pools().update_status(pool).await.unwrap();
    let target = format!("{}/pool-7/status", release.target("pools"));
    let agent = Api::with_token(&release.token_on("storage1").await).await;
    for status in [json!({"tenure": 2}), json!({"node": "storage1"})] {
        let message = wait_for_refusal(&agent, "PATCH", &target, json!({"status": status})).await;
        assert!(message.contains("only status.importer"), "{message}");
    }

    let read = async || admin.pools().get("pool-7").await.unwrap().unwrap();
    let write = async |token: String, mut pool: Pool, importer: Option<&str>| {
        pool.status.importer = importer.map(|node| Importer {
            node: node.into(),
            since: time::now(),
        });
        let store = store_with(&release, &token).await;
        store.pools().update_status_fields(pool, &[IMPORTER]).await
    };
    let first = read().await;
    for (node, importer, refusal) in [
        ("storage1", Some("storage0"), Some("only its own host")),
        ("storage2", Some("storage2"), Some("not among spec.hosts")),
        ("storage1", Some("storage1"), None),
        ("storage0", None, Some("only its own host")),
        ("storage1", None, None),
        ("storage0", Some("storage0"), None),
    ] {
        let written = write(release.token_on(node).await, read().await, importer).await;
        match (written, refusal) {
            (Ok(pool), None) => {
                assert_eq!(pool.status.importer.map(|i| i.node).as_deref(), importer)
            }
            (Err(error), Some(text)) => {
                assert!(error.to_string().contains(text), "{error}");
                assert!(!error.needs_newer_chart(), "{error}");
            }
            (written, _) => panic!("{node} writes {importer:?}: {written:?}"),
        }
    }
    let late = write(release.token_on("storage1").await, first, Some("storage1")).await;
    assert!(matches!(late, Err(Error::Conflict(..))), "{late:?}");

    // An older chart has neither the right nor the field.
    let without_right = write(release.token("node").await, read().await, Some("storage0")).await;
    assert!(without_right.unwrap_err().needs_newer_chart());
    let (strict, newer) = (
        format!("{target}?fieldValidation=Strict"),
        json!({"status": {"newer": 1}}),
    );
    let without_field = release.api.try_send("PATCH", &strict, Some(&newer)).await;
    let message = without_field.unwrap_err().message;
    assert!(message.contains("unknown field"), "{message}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_renews_its_own_lease_and_no_other() {
    let release = Release::install("leases").await;
    let token = release.token_on("storage0").await;
    let agent = Api::with_token(&token).await;
    let leases = "/apis/coordination.k8s.io/v1/namespaces/leases/leases";
    let of_sidecar =
        json!({"metadata": {"name": "external-attacher"}, "spec": {"holderIdentity": "storage0"}});
    let message = wait_for_refusal(&agent, "POST", leases, of_sidecar).await;
    assert!(message.contains("only its own Lease"), "{message}");

    let own = store_with(&release, &token).await;
    let controller = store_with(&release, &release.token("controller").await).await;
    own.renew_lease("storage0").await.unwrap();
    let first = controller.renewals().await.unwrap();
    own.renew_lease("storage0").await.unwrap();
    assert!(controller.renewals().await.unwrap()["storage0"] > first["storage0"]);

    own.renew_lease("storage1").await.unwrap_err();
    let admin = open(release.namespace).await;
    admin.renew_lease("storage1").await.unwrap();
    let take = json!({"spec": {"holderIdentity": "storage0"}});
    let other = format!("{leases}/zvolt-agent-storage1");
    let message = wait_for_refusal(&agent, "PATCH", &other, take).await;
    assert!(message.contains("only its own Lease"), "{message}");
}
