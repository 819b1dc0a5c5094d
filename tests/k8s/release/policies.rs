//! The admission policies: what agents may write, and who may delete data.

use serde_json::{Value, json};
use zvolt::model::DRIVER_NAME;

use super::fixture::{PROPAGATION, Release, chart_folder, storage_node};
use crate::plane::{Api, Refusal};

/// Sends a merge patch.
async fn patch(client: &Api, target: &str, change: Value) -> Result<Value, Refusal> {
    client.try_send("PATCH", target, Some(&change)).await
}

/// Replaces the status by a PUT of the whole object, as the store does.
async fn put_status(client: &Api, release: &Release, name: &str) -> Result<Value, Refusal> {
    let target = format!("{}/{name}", release.target("volumes"));
    let mut volume = release.api.get(&target).await;
    volume["status"] = json!({"state": "Ready"});
    client
        .try_send("PUT", &format!("{target}/status"), Some(&volume))
        .await
}

/// Asserts that a policy refuses the change with this reason.
async fn assert_refused(agent: &Api, target: &str, change: &Value, reason: &str) {
    let outcome = patch(agent, target, change.clone()).await;
    let refusal = outcome.expect_err(&format!("{change} of {target}"));
    assert!(refusal.message.contains(reason), "{change}: {refusal:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_writes_what_belongs_to_its_own_host_and_never_a_spec() {
    let release = Release::install("own-host").await;
    for (name, owner) in [("mine", "storage0"), ("theirs", "storage1")] {
        release.volume(name, owner).await;
    }
    let agent = Api::with_token(&release.token_on("storage0").await).await;
    let not_its_own = "belongs to node storage1; the agent of node storage0 may not write it";

    put_status(&agent, &release, "mine")
        .await
        .expect("its own volume");
    let status = put_status(&agent, &release, "theirs").await;
    let status = status.expect_err("another host's volume");
    assert!(status.message.contains(not_its_own), "{status:?}");
    let nodes = release.target("storagenodes");
    agent
        .try_send("POST", &nodes, Some(&storage_node("storage0")))
        .await
        .expect("its own host");
    let other = agent
        .try_send("POST", &nodes, Some(&storage_node("storage1")))
        .await
        .expect_err("another host");
    assert!(other.message.contains(not_its_own), "{other:?}");
    let other = release
        .api
        .send("POST", &nodes, &storage_node("storage1"))
        .await;
    let status = format!("{nodes}/storage1/status");
    let status = agent.try_send("PUT", &status, Some(&other)).await;
    let status = status.expect_err("the status of another host");
    assert!(status.message.contains(not_its_own), "{status:?}");

    let [mine, theirs] =
        ["mine", "theirs"].map(|name| format!("{}/{name}", release.target("volumes")));
    for (change, reason) in [
        (json!({"spec": {"capacity": 2_u64 << 30}}), "never the spec"),
        (
            json!({"metadata": {"annotations": {"a": "b"}}}),
            "may not change labels",
        ),
        (
            json!({"metadata": {"labels": {"a": "b"}}}),
            "may not change labels",
        ),
        (
            json!({"metadata": {"finalizers": ["example.com/keep"]}}),
            "being deleted",
        ),
    ] {
        assert_refused(&agent, &mine, &change, reason).await;
        assert_refused(&agent, &theirs, &change, not_its_own).await;
    }
    put_status(&release.api, &release, "theirs")
        .await
        .expect("the policy applies only to agents");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_creates_volumes_only_for_imports_and_these_can_be_deleted() {
    let release = Release::install("imports").await;
    let agent = Api::with_token(&release.token_on("storage0").await).await;
    let volumes = release.target("volumes");
    let create = async |name: &str, owner: &str, spec: Value| {
        let mut volume = json!({
            "apiVersion": format!("{DRIVER_NAME}/v1alpha1"), "kind": "Volume", "metadata": {"name": name},
            "spec": {"pool": "tank", "capacity": 1 << 30, "ownerNode": owner, "volName": name, "volumeID": name},
        });
        let fields = volume["spec"].as_object_mut().unwrap();
        fields.extend(spec.as_object().unwrap().clone());
        agent.try_send("POST", &volumes, Some(&volume)).await
    };
    let import =
        json!({"provenance": "Imported", "backendPath": "tank/a", "deletionPolicy": "Retain"});
    let made = create("import-a", "storage0", json!({})).await;
    let refusal = made.expect_err("a volume that nobody has imported").message;
    assert!(refusal.contains("what it imports"), "{refusal}");
    let made = create("import-a", "storage1", import.clone()).await;
    let refusal = made.expect_err("an import of another host").message;
    assert!(refusal.contains("may not write it"), "{refusal}");
    let mut arrived = import.clone();
    arrived["arrival"] =
        json!({"number": 1, "kind": "Failover", "from": [{"node": "storage1", "pool": "tank"}]});
    let made = create("import-a", "storage0", arrived).await;
    made.expect_err("a claim to the copy of another host");
    let mut ordering = import.clone();
    ordering["failovers"] = json!([{"requestedAt": "2026-01-01T00:00:00Z", "members": []}]);
    let made = create("import-a", "storage0", ordering).await;
    let refusal = made.expect_err("the intent of a failover").message;
    assert!(refusal.contains("may not ask for a failover"), "{refusal}");
    create("import-a", "storage0", import).await.unwrap();
    // Its data stays, so this destroys nothing.
    let target = format!("{volumes}/import-a");
    release.api.try_send("DELETE", &target, None).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_controller_asks_for_failover_checks_and_an_agent_only_answers() {
    let release = Release::install("failover-checks").await;
    let agent = Api::with_token(&release.token_on("storage0").await).await;
    let nodes = release.target("storagenodes");
    let checks = json!([{"id": "a", "volumes": [{"name": "mine", "pool": "tank"}]}]);
    let mut asking = storage_node("storage0");
    asking["spec"]["failoverChecks"] = checks.clone();
    let made = agent.try_send("POST", &nodes, Some(&asking)).await;
    let refusal = made.expect_err("a new host with a check").message;
    assert!(refusal.contains("may not ask for a failover"), "{refusal}");

    agent.send("POST", &nodes, &storage_node("storage0")).await;
    let host = format!("{nodes}/storage0");
    let change = json!({"spec": {"failoverChecks": checks}});
    let node = Api::with_token(&release.token("node").await).await;
    for account in [&agent, &node] {
        assert_refused(account, &host, &change, "cannot patch").await;
    }
    let controller = Api::with_token(&release.token("controller").await).await;
    let ask = || patch(&controller, &host, change.clone());
    let mut asked = PROPAGATION.until_async("the controller may ask", ask).await;

    let answer = json!({"results": [{"id": "a"}]});
    asked["status"] = json!({"failovers": answer});
    let answered = agent.send("PUT", &format!("{host}/status"), &asked).await;
    assert_eq!(answered["spec"]["failoverChecks"], checks);
    assert_eq!(answered["status"]["failovers"], answer);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_removes_its_finalizer_only_from_objects_that_are_being_deleted() {
    let release = Release::install("finalizers").await;
    release.volume("held", "storage0").await;
    let held = format!("{}/held", release.target("volumes"));
    let own = format!("{DRIVER_NAME}/volume-protect");
    let finalizers = |list: &[&str]| json!({"metadata": {"finalizers": list}});
    let both = finalizers(&[&own, "example.com/keep"]);
    patch(&release.api, &held, both).await.unwrap();
    let agent = Api::with_token(&release.token_on("storage0").await).await;
    let without_own = finalizers(&["example.com/keep"]);
    assert_refused(&agent, &held, &without_own, "being deleted").await;
    release.api.try_send("DELETE", &held, None).await.unwrap();
    for more_than_its_own in [finalizers(&[]), finalizers(&[&own])] {
        assert_refused(&agent, &held, &more_than_its_own, "only its own finalizer").await;
    }
    let left = patch(&agent, &held, without_own).await.unwrap();
    assert_eq!(left["metadata"]["finalizers"], json!(["example.com/keep"]));
    patch(&release.api, &held, finalizers(&[])).await.unwrap();
}

/// An older agent writes the spec as far as it knows it.
#[tokio::test(flavor = "multi_thread")]
async fn an_agent_may_change_a_spec_only_with_the_last_finalizer_of_its_own_volume() {
    let release = Release::install("older-agent").await;
    let own = [format!("{DRIVER_NAME}/volume-protect")];
    let at = |name| format!("{}/{name}", release.target("volumes"));
    for (name, host) in [("mine", "storage0"), ("theirs", "storage1")] {
        release.volume(name, host).await;
        let held = json!({"metadata": {"finalizers": own}});
        patch(&release.api, &at(name), held).await.unwrap();
        let deleted = release.api.try_send("DELETE", &at(name), None).await;
        deleted.unwrap();
    }
    let agent = Api::with_token(&release.token_on("storage0").await).await;
    let mut change = json!({"spec": {"capacity": 2_u64 << 30, "ownerNode": "storage0"}});
    assert_refused(&agent, &at("mine"), &change, "never the spec").await;
    change["metadata"] = json!({"finalizers": []});
    assert_refused(&agent, &at("theirs"), &change, "never the spec").await;
    patch(&agent, &at("mine"), change).await.unwrap();
    let gone = release.api.try_send("GET", &at("mine"), None).await;
    gone.expect_err("the changed spec is not stored");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_token_without_a_pod_writes_nothing() {
    let release = Release::install("no-pod").await;
    release.volume("mine", "storage0").await;
    let agent = Api::with_token(&release.token("agent").await).await;
    let reason = "this token names none";
    let status = put_status(&agent, &release, "mine").await;
    let status = status.expect_err("a token without a pod");
    assert!(status.message.contains(reason), "{status:?}");
    let mine = format!("{}/mine", release.target("volumes"));
    let no_finalizers = json!({"metadata": {"finalizers": []}});
    assert_refused(&agent, &mine, &no_finalizers, reason).await;
    let nodes = release.target("storagenodes");
    let node = storage_node("storage0");
    let node = agent.try_send("POST", &nodes, Some(&node)).await;
    let node = node.expect_err("a token without a pod");
    assert!(node.message.contains(reason), "{node:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_controller_deletes_volumes_and_nobody_deletes_their_definitions() {
    let release = Release::install_with("guarded", &[]).await;
    let api = &release.api;
    release.volume("other", "storage0").await;
    let volumes = release.target("volumes");
    // A new policy applies only after some moments. A delete that succeeds before then needs another volume to try again.
    let other = format!("{volumes}/other");
    let refusal = || async {
        let outcome = api.try_send("DELETE", &other, None).await;
        if outcome.is_ok() {
            release.volume("other", "storage0").await;
        }
        outcome.err().map(|refusal| refusal.message)
    };
    let message = PROPAGATION.until_async("the policy applies", refusal).await;
    assert!(message.contains("delete the claim"), "{message}");
    api.try_send("DELETE", &volumes, None)
        .await
        .expect_err("all at once");
    for plural in ["volumes", "snapshots"] {
        let target = format!(
            "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/{plural}.{DRIVER_NAME}"
        );
        api.try_send("DELETE", &target, None)
            .await
            .expect_err(plural);
    }
    // Such a request names no definition. The selector and the dry run keep the others if it is not refused.
    let at_once = format!(
        "/apis/apiextensions.k8s.io/v1/customresourcedefinitions?dryRun=All&fieldSelector=metadata.name%3Dvolumes.{DRIVER_NAME}"
    );
    api.try_send("DELETE", &at_once, None)
        .await
        .expect_err("all definitions at once");
    let policy_kinds = [
        "validatingadmissionpolicybindings",
        "validatingadmissionpolicies",
    ];
    let policies = policy_kinds
        .map(|plural| format!("/apis/admissionregistration.k8s.io/v1/{plural}/zvolt-data"));
    release.helm("uninstall", &[]);
    api.try_send("DELETE", &format!("{volumes}/other"), None)
        .await
        .expect_err("the policy outlives the release");
    release.helm("install", &[&chart_folder()]);
    let controller = Api::with_token(&release.token("controller").await).await;
    // New roles apply only after some moments.
    let delete = || async {
        let outcome = controller.try_send("DELETE", &other, None).await;
        outcome.inspect_err(|refusal| assert!(!refusal.message.contains("destroy"), "{refusal:?}"))
    };
    PROPAGATION
        .until_async("the controller may delete volumes", delete)
        .await;
    release.volume("unwanted", "storage0").await;
    let unwanted = format!("{volumes}/unwanted");
    let annotations =
        json!({"metadata": {"annotations": {format!("{DRIVER_NAME}/destroy-data"): "yes"}}});
    api.try_send("PATCH", &unwanted, Some(&annotations))
        .await
        .unwrap();
    api.try_send("DELETE", &unwanted, None)
        .await
        .expect("anybody may who sets the annotation");

    for policy in &policies {
        api.try_send("DELETE", policy, None).await.unwrap();
    }
    release.volume("last", "storage0").await;
    let last = format!("{volumes}/last");
    let delete = || api.try_send("DELETE", &last, None);
    PROPAGATION
        .until_async("without the policy anybody may delete volumes", delete)
        .await;
}
