//! Events about a volume and its claim: one for each transition, and none for a retry.

use std::thread;
use std::time::Duration;

use serde_json::Value;
use zvolt_lab::chart::NAMESPACE;
use zvolt_lab::orchestrator::Wanted;
use zvolt_lab::wait::{Wait, accept};

use super::fixture::Cluster;
use crate::plane::{Api, block_on, events_about};

/// Waits until the Events about an object are as expected, and returns them, oldest first.
fn wait_for_events(
    namespace: &str,
    name: &str,
    is_expected: impl Fn(&[Value]) -> bool,
) -> Vec<Value> {
    let what = format!("the Events about {name} are as expected");
    Wait::seconds(60).every_ms(100).until(&what, || {
        let all = block_on(async { events_about(&Api::new().await, namespace, name).await });
        accept(all, |all| is_expected(all))
    })
}

fn reasons(events: &[Value]) -> Vec<&str> {
    let reasons = events.iter().map(|event| event["reason"].as_str().unwrap());
    reasons.collect()
}

fn with_reason<'a>(events: &'a [Value], reason: &str) -> &'a Value {
    events.iter().find(|e| e["reason"] == reason).unwrap()
}

#[test]
fn a_volume_and_its_claim_get_one_event_for_each_transition() {
    const ID: &str = "pvc-5a1c3c60-2f63-4f0e-9d0e-6a5f1f2f9a11";
    /// Long enough for several retries of the agent.
    const RETRIES: Duration = Duration::from_secs(4);
    let cluster = Cluster::fresh();
    let csi = &cluster.controller.csi;
    // A pooled volume that is not attached has no namespace, so its zvol can be renamed.
    let wanted = Wanted::named(ID)
        .parameter("attach", "pooled")
        .parameter("csi.storage.k8s.io/pvc/namespace", "default")
        .parameter("csi.storage.k8s.io/pvc/name", "with-events");
    csi.create(&wanted).unwrap();
    let volume = cluster.volume(ID);
    volume.attach("node0").unwrap();
    for _ in 0..3 {
        volume.attach("node1").unwrap_err();
    }
    volume.detach("node0");
    let is_counted = |events: &[Value]| {
        events.len() == 2 && events.iter().any(|event| event["series"]["count"] == 2)
    };
    // Their order by time is open: the clocks of the controller and the agent differ by up to a second.
    let events = wait_for_events(NAMESPACE, ID, is_counted);
    let held = with_reason(&events, "HeldByAnotherNode");
    assert_eq!(held["related"]["name"], "node1");
    assert_eq!(held["series"]["count"], 2);
    let controller = held["reportingController"].as_str().unwrap();
    assert!(controller.ends_with("/controller"), "{controller}");
    let fenced = with_reason(&events, "NodeFenced");
    assert_eq!(fenced["related"]["name"], "node0");
    assert_eq!(fenced["reportingInstance"], "storage0");

    let storage = cluster.vm("storage0");
    let zvol = format!("tank/csi/block/{ID}");
    storage.ok(&format!("zfs rename {zvol} tank/away")).unwrap();
    volume.attach("node1").unwrap_err();
    wait_for_events(NAMESPACE, ID, |events| events.len() == 3);
    thread::sleep(RETRIES);
    volume.attach("node1").unwrap_err();
    storage.ok(&format!("zfs rename tank/away {zvol}")).unwrap();
    let mut events = wait_for_events(NAMESPACE, ID, |events| events.len() == 4);
    events.retain(|event| event["reason"] != "HeldByAnotherNode");
    assert_eq!(
        reasons(&events),
        ["NodeFenced", "DatasetMissing", "Recovered"]
    );
    assert!(
        events.iter().all(|event| event["series"].is_null()),
        "{events:#?}"
    );
    let events = wait_for_events("default", "with-events", |events| events.len() == 2);
    assert_eq!(reasons(&events), ["DatasetMissing", "Recovered"]);
    let regarding = &events[0]["regarding"];
    assert_eq!(regarding["uid"], ID.strip_prefix("pvc-").unwrap());
    volume.attach("node1").unwrap();
    volume.detach("node1");
    volume.delete();
    cluster.assert_clean();
}
