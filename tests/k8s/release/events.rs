//! Events that the store creates with the token of an agent, and Events that this token may not create.

use serde_json::{Value, json};
use zvolt::model::DRIVER_NAME;
use zvolt::model::event::{Event, of_volume};
use zvolt::model::names::host_nqn;
use zvolt::model::object::{Verdict, set_condition};
use zvolt::model::volume::{Volume, reason};
use zvolt::store::kube::{KubeStore, Reporter};
use zvolt::store::{Objects, Store};
use zvolt_lab::wait::{Wait, accept};

use super::fixture::{PROPAGATION, Release, kubeconfig_of};
use crate::plane::{Api, events_about, namespace};

const UID: &str = "5a1c3c60-2f63-4f0e-9d0e-6a5f1f2f9a11";

fn events_in(namespace: &str) -> String {
    format!("/apis/events.k8s.io/v1/namespaces/{namespace}/events")
}

/// An Event as the agent of a node creates it.
fn event(namespace: &str, instance: &str, regarding: (&str, &str)) -> Value {
    let (version, kind) = regarding;
    json!({
        "apiVersion": "events.k8s.io/v1", "kind": "Event",
        "metadata": {"name": format!("zvolt-{}", uuid::Uuid::new_v4()), "namespace": namespace},
        "eventTime": "2026-01-01T00:00:00.000000Z", "type": "Normal", "reason": "Test", "action": "Test",
        "note": "a test",
        "reportingController": format!("{DRIVER_NAME}/agent"), "reportingInstance": instance,
        "regarding": {"apiVersion": version, "kind": kind, "namespace": namespace, "name": "v"},
    })
}

const CLAIM: (&str, &str) = ("v1", "PersistentVolumeClaim");

/// Waits until the agent may create Events, and the policy that limits this right applies.
async fn wait_for_rights(agent: &Api, target: &str) {
    let dry = format!("{target}?dryRun=All");
    let here = target.split('/').nth(5).unwrap();
    let (mine, others) = (
        event(here, "storage0", CLAIM),
        event(here, "storage1", CLAIM),
    );
    let look = || async {
        let own = agent.try_send("POST", &dry, Some(&mine)).await;
        let foreign = agent.try_send("POST", &dry, Some(&others)).await;
        accept((own, foreign), |(own, foreign)| {
            own.is_ok() && foreign.is_err()
        })
        .map(drop)
    };
    PROPAGATION
        .until_async("rights and policy apply", look)
        .await;
}

/// Sets the condition Ready to false, as an agent does, and reports what that has changed. Returns the reported Events.
async fn report_failure(store: &KubeStore, message: &str) -> Vec<Event> {
    let before: Volume = store.volumes().get("v").await.unwrap().unwrap();
    let mut after = before.clone();
    let verdict = Verdict {
        kind: "Ready",
        status: "False",
        reason: reason::DATASET_MISSING,
        message,
    };
    after.status.was_ready = true;
    set_condition(
        &mut after.status.conditions,
        verdict,
        1,
        "2026-01-01T00:00:00Z",
    );
    let after = store.volumes().update_status(after).await.unwrap();
    let events = of_volume(&before, &after);
    for event in &events {
        store.publish_event(event.clone());
    }
    events
}

/// Reports that a node was fenced. The tests wait for this Event, which is the last one.
async fn report_fence(store: &KubeStore) {
    let mut before = store.volumes().get("v").await.unwrap().unwrap();
    let after = before.clone();
    before.status.published_initiators = vec![host_nqn("node0")];
    for event in of_volume(&before, &after) {
        store.publish_event(event);
    }
}

/// Waits for an Event with this reason, and returns all Events about volume or claim `v`.
async fn wait_for_event(api: &Api, namespace: &str, reason: &str) -> Vec<Value> {
    let look = || async {
        let all = events_about(api, namespace, "v").await;
        accept(all, |all| all.iter().any(|event| event["reason"] == reason))
    };
    let what = format!("{namespace} has the Event {reason}");
    Wait::seconds(30)
        .every_ms(50)
        .until_async(&what, look)
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_reports_a_transition_once_and_no_retry() {
    let release = Release::install("events").await;
    let api = namespace("events-shop").await;
    let wanted = json!({
        "apiVersion": format!("{DRIVER_NAME}/v1alpha1"), "kind": "Volume", "metadata": {"name": "v"},
        "spec": {
            "pool": "tank", "capacity": 1 << 30, "ownerNode": "storage0", "volName": format!("pvc-{UID}"),
            "volumeID": "v", "claim": {"namespace": "events-shop", "name": "v"},
        },
    });
    let volumes = release.target("volumes");
    let made = api.send("POST", &volumes, &wanted).await;
    let token = release.token_on("storage0").await;
    let agent = Api::with_token(&token).await;
    wait_for_rights(&agent, &events_in("events")).await;
    let store = KubeStore::open("events", Some(&kubeconfig_of(&token)))
        .await
        .unwrap()
        .with_events(Reporter::agent("storage0".into()));

    let transition = report_failure(&store, "rename it back").await;
    assert_eq!(
        transition.len(),
        2,
        "one Event for the volume, and one for its claim"
    );
    assert_eq!(
        report_failure(&store, "rename it back").await,
        [],
        "a retry"
    );
    assert_eq!(
        report_failure(&store, "still: rename it back").await,
        [],
        "another"
    );
    // A condition that comes back is counted in the same Event when it comes the second time, but not yet the third time.
    for _ in 0..2 {
        store.publish_event(transition[1].clone());
    }
    report_fence(&store).await;
    let all = wait_for_event(&api, "events", "NodeFenced").await;
    let [lost, fence] = &all[..] else {
        panic!("two Events: {all:#?}")
    };
    assert_eq!(lost["reason"], "DatasetMissing");
    assert_eq!(lost["note"], "rename it back");
    assert_eq!(lost["type"], "Warning");
    assert_eq!(lost["series"]["count"], 2);
    assert_eq!(lost["regarding"]["uid"], made["metadata"]["uid"]);
    assert_eq!(lost["regarding"]["kind"], "Volume");
    assert_eq!(lost["reportingInstance"], "storage0");
    assert_eq!(fence["related"]["name"], "node0");
    let of_claim = wait_for_event(&api, "events-shop", "DatasetMissing").await;
    let [of_claim] = &of_claim[..] else {
        panic!("one Event: {of_claim:#?}")
    };
    assert_eq!(of_claim["regarding"]["kind"], "PersistentVolumeClaim");
    assert_eq!(of_claim["regarding"]["uid"], UID);
    assert_eq!(of_claim["series"], Value::Null);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_creates_events_only_in_its_own_name_and_about_objects_of_the_driver() {
    let release = Release::install("own-events").await;
    let target = events_in("own-events");
    let agent = Api::with_token(&release.token_on("storage0").await).await;
    wait_for_rights(&agent, &target).await;
    let own = "in its own name";
    let refusal = |body: Value| {
        let (agent, target) = (&agent, &target);
        async move {
            let outcome = agent.try_send("POST", target, Some(&body)).await;
            outcome.expect_err("the Event is refused").message
        }
    };
    let own_event = |instance, regarding| event("own-events", instance, regarding);
    let message = refusal(own_event("storage1", CLAIM)).await;
    assert!(message.contains(own), "{message}");
    let mut kubelet = own_event("storage0", CLAIM);
    kubelet["reportingController"] = "kubelet".into();
    let message = refusal(kubelet).await;
    assert!(message.contains(own), "{message}");
    for about in [
        ("v1", "Pod"),
        ("v1", "Node"),
        ("apps/v1", "PersistentVolumeClaim"),
    ] {
        let message = refusal(own_event("storage0", about)).await;
        assert!(message.contains("own objects"), "{message}");
    }

    let foreign = own_event("storage1", CLAIM);
    let name = foreign["metadata"]["name"].as_str().unwrap();
    release.api.send("POST", &target, &foreign).await;
    let foreign = format!("{target}/{name}");
    let taken_over = json!({"reportingInstance": "storage0"});
    for change in [json!({"series": {"count": 2}}), taken_over] {
        let outcome = agent.try_send("PATCH", &foreign, Some(&change)).await;
        outcome.expect_err("the Event of another agent");
    }
    let without_pod = Api::with_token(&release.token("agent").await).await;
    let event = own_event("storage0", CLAIM);
    let outcome = without_pod.try_send("POST", &target, Some(&event)).await;
    let message = outcome.expect_err("a token without a pod").message;
    assert!(message.contains(own), "{message}");
}
