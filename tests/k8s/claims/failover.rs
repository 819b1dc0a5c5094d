//! Failover by policy. No heartbeats are sent here, so the test says when a node is not Ready.

use std::thread;
use std::time::{Duration, Instant, SystemTime};

use serde_json::{Value, json};
use zvolt::store::time;

use super::admissions::{
    assert_exported_only_to, is_published, mapping, volume_of, wait_until_fenced,
};
use super::direct::writer::{assert_fenced, last_number, start_writer};
use super::fixture::Cluster;
use super::kubelet::{Pod, pod_object};
use crate::fixture::kubernetes::{Attach, DRIVER, NODES, in_release};
use crate::fixture::machines::lab;
use crate::fixture::objects::{USERS, pod_at};

/// The time of the policy, which is the least that it allows.
const AFTER: Duration = Duration::from_secs(30);
/// Long enough for a node that is silent to be reported and given up.
const WELL_PAST: Duration = Duration::from_secs(50);

#[test]
fn rule_04_a_node_is_given_up_only_when_its_storage_host_has_lost_it_too() {
    let policy = format!(
        "unattended=true,attach.failoverAfterSeconds={}",
        AFTER.as_secs()
    );
    let cluster = Cluster::fresh_with(Attach::Direct, 2, &["--set", &policy]);
    let objects = &cluster.objects;
    restart_agent(&cluster);
    let size = json!({"requests": {"storage": "64Mi"}});
    objects.claim("block", "zvolt-immediate", json!({"resources": size}));
    let many = json!({"resources": size, "accessModes": ["ReadWriteMany"]});
    objects.claim("shared", "zvolt-shared", many);
    let lost = ["block", "shared"].map(|claim| Pod::run(&cluster, claim, "node0"));
    // node1 only renews its NFS lease.
    let idle = Pod::run(&cluster, "shared", "node1");
    let all = [&lost[0], &lost[1], &idle];
    let writers = lost.each_ref().map(start_writer);
    set_finalizers(&lost[1], &json!(["example.com/kept"]));
    let job = start_job(&cluster);

    step("nodes that are not Ready, but connected, keep their pods");
    for node in ["node0", "node1"] {
        cluster.channel.cut(node);
        set_ready(&cluster, node, "Unknown");
    }
    throughout(WELL_PAST, || {
        assert_untouched(&all);
        assert_eq!(silent_seconds(&cluster), json!({}));
    });
    for writer in &writers {
        writer.wait_for_progress().unwrap();
    }

    step("nothing is done when both fail at once");
    let links = [Cut::of("node1"), Cut::of("node0")];
    for node in ["node0", "node1"] {
        wait_for_event(&cluster, node, "FailoverWithheld");
    }
    assert_untouched(&all);

    step("an agent that is down or has just started does not count");
    cluster.agent.kill().unwrap();
    // Its last report is fresh for some more seconds.
    throughout(Duration::from_secs(18), || assert_untouched(&all));
    let [of_node1, of_node0] = links;
    drop(of_node1);
    set_ready(&cluster, "node1", "True");
    cluster.channel.restore("node1");
    let restarted = Instant::now();
    restart_agent(&cluster);
    objects.wait_until_gone(&pod_at(&lost[0].name));
    assert!(restarted.elapsed() >= AFTER, "{:?}", restarted.elapsed());

    step("the volumes are taken over with all that was synced");
    for pod in &lost {
        wait_for_event(&cluster, &pod.uid, "FailedOver");
        wait_until_fenced(objects, &pod.volume.handle, "node0");
    }
    objects.wait_for(&job, "ended by its failure policy", |job| {
        (job["status"]["conditions"][0]["reason"] == "PodFailurePolicy").then_some(())
    });
    objects.delete_and_wait(&job);
    assert_untouched(&[&idle]);
    let next = [Pod::run(&cluster, "block", "node1"), idle];
    assert_exported_only_to(&next[0].volume.handle, "node1");
    let found = next.each_ref().map(last_number);
    drop(of_node0);
    for ((writer, found), next) in writers.into_iter().zip(found).zip(&next) {
        assert_fenced(&writer, found);
        assert_eq!(last_number(next), found, "the old node has written");
    }

    set_ready(&cluster, "node0", "True");
    cluster.channel.restore("node0");
    set_finalizers(&lost[1], &Value::Null);
    lost.iter().for_each(Pod::unmount);
    step("a lost write cache restarts a pod once");
    restart_after_a_loss(&cluster, &next[0]);
    let volumes = next.each_ref().map(|pod| pod.volume.clone());
    next.into_iter().for_each(Pod::stop);
    volumes.iter().for_each(|v| objects.delete_claim(v));
    cluster.assert_clean();
}

/// Starts a Job on node0 that reacts only when its pod has the phase `Failed` and was disrupted. Returns its path.
fn start_job(cluster: &Cluster) -> String {
    let jobs = format!("{}/jobs", USERS.replace("/api/", "/apis/batch/"));
    let mut pod = pod_object("job", "shared", Some("node0"))["spec"].take();
    pod["restartPolicy"] = json!("Never");
    let rule = json!({"action": "FailJob", "onPodConditions": [{"type": "DisruptionTarget"}]});
    let job = json!({"metadata": {"name": "job"}, "spec": {"podFailurePolicy": {"rules": [rule]}, "template": {"spec": pod}}});
    cluster.objects.create(&jobs, &job);
    format!("{jobs}/job")
}

/// `bare` has the volume, and no controller. The test writes the condition itself, with a clock that is far ahead.
fn restart_after_a_loss(cluster: &Cluster, bare: &Pod) {
    let objects = &cluster.objects;
    let owner = objects.get(&format!("{USERS}/serviceaccounts/default"));
    let create = |name: &str| {
        let mut pod = pod_object(name, &bare.volume.claim, Some(bare.node));
        pod["metadata"]["ownerReferences"] = json!([{
            "apiVersion": "v1", "kind": "ServiceAccount", "name": "default", "uid": owner["metadata"]["uid"], "controller": true,
        }]);
        objects.create(&format!("{USERS}/pods"), &pod);
        let pod = Pod::scheduled(cluster, name, &bare.volume.claim);
        pod.mount();
        pod
    };
    let old = create("before-the-loss");
    let target = format!("{}/status", volume_of(&bare.volume.handle));
    let mut conditions = objects.get(&target)["status"]["conditions"].take();
    conditions.as_array_mut().unwrap().push(json!({
        "type": "WritesLost", "status": "True", "reason": "WriteCacheLost", "message": "simulated",
        "lastTransitionTime": "2099-01-01T00:00:00Z",
    }));
    objects.patch(&target, &json!({"status": {"conditions": conditions}}));
    wait_for_event(cluster, &old.uid, "PodRestarted");
    let deleted = objects.get(&pod_at(&old.name));
    assert_eq!(deleted["metadata"]["deletionGracePeriodSeconds"], 30);
    let new = create("after-the-loss");
    // Any change of a Volume makes the controllers look again.
    let label = json!({"metadata": {"labels": {"changed": "yes"}}});
    objects.patch(&volume_of(&bare.volume.handle), &label);
    throughout(Duration::from_secs(3), || assert_untouched(&[bare, &new]));
    for pod in [old, new] {
        pod.unpublish().unwrap();
        pod.remove_object();
    }
}

/// A machine without its link, until this is dropped.
pub(super) struct Cut(&'static str);

impl Cut {
    pub(super) fn of(machine: &'static str) -> Self {
        lab().vm(machine).cut_network().unwrap();
        Self(machine)
    }
}

impl Drop for Cut {
    fn drop(&mut self) {
        let _ = lab().vm(self.0).restore_network();
    }
}

fn step(what: &str) {
    crate::print_uncaptured(&format!("{}: {what}", time::now()));
}

/// Starts the agent anew, with the flag that the chart gives it, and waits for its first report.
pub(super) fn restart_agent(cluster: &Cluster) {
    cluster.agent.kill().unwrap();
    let last = cluster.objects.find(&lease()).unwrap_or_default();
    let flag = [("ZVOLT_REPORT_CONNECTIONS", "true")];
    cluster.agent.start_with(&flag).unwrap();
    cluster
        .objects
        .wait_for(&lease(), "with a report", |lease| {
            report_in(lease).filter(|_| report_in(lease) != report_in(&last))
        });
}

fn lease() -> String {
    in_release(
        "/apis/coordination.k8s.io/v1",
        "leases/zvolt-agent-storage0",
    )
}

fn report_in(lease: &Value) -> Option<Value> {
    let text = lease["metadata"]["annotations"][format!("{DRIVER}/connections")].as_str()?;
    Some(serde_json::from_str(text).unwrap())
}

fn silent_seconds(cluster: &Cluster) -> Value {
    let mut report = report_in(&cluster.objects.get(&lease())).expect("the agent reports");
    report["silentSeconds"].take()
}

pub(super) fn set_ready(cluster: &Cluster, node: &str, status: &str) {
    let now = time::rfc3339(SystemTime::now());
    let ready = json!({"type": "Ready", "status": status, "lastTransitionTime": now});
    let change = json!({"status": {"conditions": [ready]}});
    cluster
        .objects
        .patch(&format!("{NODES}/{node}/status"), &change);
}

fn set_finalizers(pod: &Pod, all: &Value) {
    let change = json!({"metadata": {"finalizers": all}});
    pod.objects().patch(&pod_at(&pod.name), &change);
}

fn throughout(time: Duration, check: impl Fn()) {
    let end = Instant::now() + time;
    while Instant::now() < end {
        check();
        thread::sleep(Duration::from_secs(1));
    }
    check();
}

/// Fails if one of the pods is deleted, or its node is fenced.
fn assert_untouched(pods: &[&Pod]) {
    for pod in pods {
        let object = pod.objects().get(&pod_at(&pod.name));
        assert_eq!(object["metadata"]["deletionTimestamp"], Value::Null);
        let volume = pod.objects().get(&volume_of(&pod.volume.handle));
        let has_it = mapping(&volume, pod.node).is_some() && is_published(&volume, pod.node);
        assert!(has_it, "{}: {:#}", pod.name, volume["status"]);
    }
}

fn wait_for_event(cluster: &Cluster, uid: &str, reason: &str) {
    let target = format!("{USERS}/events?fieldSelector=involvedObject.uid={uid},reason={reason}");
    let first = |listed: &Value| listed["items"].get(0).map(drop);
    cluster.objects.wait_for(&target, "published", first);
}
