//! The access mode that an installation and an upgrade choose, and what an agent learns about the nodes.

use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::timeout;
use zvolt::model::host_access::Members;
use zvolt::store::Cluster as _;
use zvolt::store::kube::KubeStore;

use super::fixture::{PROPAGATION_TIMEOUT, Release, chart_folder, kubeconfig_of, storage_node};

impl Release {
    /// The mode by what the agents are told.
    pub(super) async fn access_mode(&self) -> String {
        let namespace = self.namespace;
        let target = format!("/apis/apps/v1/namespaces/{namespace}/daemonsets/zvolt-agent-default");
        let set = self.api.get(&target).await;
        let options = set["spec"]["template"]["spec"]["containers"][0]["args"]
            .as_array()
            .unwrap();
        let mode = options
            .iter()
            .find_map(|option| option.as_str()?.strip_prefix("--access="));
        mode.unwrap_or("none").to_owned()
    }

    /// Runs `helm install` or `helm upgrade` with only these values. Gives the notes, or the error.
    fn apply(&self, verb: &str, values: &Value) -> Result<String, String> {
        let values = values.to_string();
        self.try_helm(
            verb,
            &[
                &chart_folder(),
                "--set=dataPolicy.enabled=false",
                "--set-json",
                &values,
            ],
        )
    }
}

fn in_mode(mode: &str) -> Value {
    json!({"access": {"mode": mode}})
}

#[tokio::test(flavor = "multi_thread")]
async fn closed_is_the_mode_of_a_new_installation_and_an_upgrade_keeps_every_mode() {
    let release = Release::in_mode("access", "attacher").await;
    assert_eq!(release.access_mode().await, "closed");
    for (mode, is_open) in [
        ("open", true),
        ("none", true),
        ("closed", false),
        ("tls", false),
    ] {
        release.apply("upgrade", &in_mode(mode)).unwrap();
        let notes = release.apply("upgrade", &in_mode("auto")).unwrap();
        assert_eq!(release.access_mode().await, mode);
        assert_eq!(notes.contains("ARE OPEN"), is_open, "{notes}");
    }

    let set_status = async |plural: &str, name: &str, status: Value| {
        let target = format!("{}/{name}/status", release.target(plural));
        release
            .api
            .send("PATCH", &target, &json!({"status": status}))
            .await;
    };
    release.volume("used", "storage0").await;
    let admission = json!({"nodeName": "a", "initiatorID": "nqn.2014-08.org.example:a", "attachedAt": "2026-01-01T00:00:00Z"});
    set_status("volumes", "used", json!({"mappedInitiators": [admission]})).await;
    let error = release.apply("upgrade", &in_mode("none")).unwrap_err();
    assert!(error.contains("Set access.mode=open first"), "{error}");

    let hosts = release.target("storagenodes");
    release
        .api
        .send("POST", &hosts, &storage_node("storage0"))
        .await;
    set_status("storagenodes", "storage0", in_mode("tls")).await;
    release.helm("uninstall", &[]);
    release.apply("install", &in_mode("auto")).unwrap();
    assert_eq!(release.access_mode().await, "tls", "after a reinstall");
}

#[tokio::test(flavor = "multi_thread")]
async fn closed_only_classes_from_before_name_the_secret() {
    let release = Release::install("secret-classes").await;
    let class =
        |name| json!({"name": name, "parameters": {"pool": "tank", "authentication": "chap"}});
    let classes = ["before", "after"].map(class);
    // The API server refuses an upgrade that changes the parameters of a class.
    for (mode, secret, count) in [
        ("none", "nodes", 1),
        ("closed", "nodes", 2),
        ("open", "nodes", 2),
        ("closed", "", 2),
    ] {
        let values = json!({"access": {"mode": mode}, "authentication": {"secret": secret}, "storageClasses": classes[..count]});
        release.apply("upgrade", &values).unwrap();
    }
    for (name, secret) in [("before", json!("nodes")), ("after", Value::Null)] {
        let target = format!("/apis/storage.k8s.io/v1/storageclasses/{name}");
        let class = release.api.get(&target).await;
        assert_eq!(
            class["parameters"]["csi.storage.k8s.io/node-stage-secret-name"],
            secret
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn closed_an_agent_follows_the_members_and_cannot_make_tickets() {
    const NODE: &str = "member";
    let release = Release::install("members").await;
    let (api, here) = (&release.api, release.namespace);
    let kubeconfig = kubeconfig_of(&release.set_external_host("nas").await);
    let store = KubeStore::open(here, Some(&kubeconfig)).await.unwrap();
    let (sender, mut members) = watch::channel(None::<Members>);
    let following = tokio::spawn(async move { store.follow_members(sender).await });
    let mut wait_for = async |issuer: &str, uid: Option<&str>| {
        let is_so =
            |now: &Members| now.issuer == issuer && now.nodes.get(NODE).map(String::as_str) == uid;
        let seen = members.wait_for(|now| now.as_ref().is_some_and(is_so));
        timeout(PROPAGATION_TIMEOUT, seen)
            .await
            .unwrap()
            .map(drop)
            .unwrap();
    };
    wait_for("", None).await;
    let map = format!("/api/v1/namespaces/{here}/configmaps/zvolt-channel");
    api.send("PATCH", &map, &json!({"data": {"key": "a2V5"}}))
        .await;
    let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": NODE}});
    let node = api.apply(&node, "").await.unwrap();
    wait_for("a2V5", node["metadata"]["uid"].as_str()).await;
    api.try_send("DELETE", &format!("/api/v1/nodes/{NODE}"), None)
        .await
        .unwrap();
    wait_for("a2V5", None).await;
    following.abort();

    for account in ["agent", "host-nas", "node"] {
        for (verb, resource) in [
            ("get", "secrets=zvolt-channel"),
            ("list", "secrets=zvolt-channel"),
            ("patch", "configmaps=zvolt-channel"),
            ("list", "configmaps"),
            ("patch", "nodes"),
        ] {
            assert!(
                !release.may(account, verb, resource, here).await,
                "{account} {verb} {resource}"
            );
        }
    }
}
