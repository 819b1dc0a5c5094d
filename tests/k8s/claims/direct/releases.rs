//! Releases on a node that has other programs, shuts down, or dies.

use std::thread;
use std::time::{Duration, Instant};

use serde_json::json;
use zvolt_lab::durability::Writer;
use zvolt_lab::wait::Wait;

use super::writer::start_writer;
use super::{
    A_WHILE, assert_stays_with, new_claim, new_claim_of, run_on, scenarios, wait_for_event,
    wait_until_active, wait_until_ending,
};
use crate::claims::admissions::wait_until_fenced;
use crate::claims::failover::{Cut, restart_agent, set_ready};
use crate::claims::fixture::Cluster;
use crate::claims::kubelet::{Pod, pod_object};
use crate::fixture::kubernetes::Attach;
use crate::fixture::objects::USERS;

/// The least time that `--fence-ending-after` allows.
const SILENCE: Duration = Duration::from_secs(30);

#[test]
fn slow_rule_04_a_volume_leaves_a_node_when_nothing_there_can_use_it() {
    let fence = format!(
        "controller.extraArgs={{--fence-ending-after={}}}",
        SILENCE.as_secs()
    );
    let cluster = Cluster::fresh_with(Attach::Direct, 1, &["--set", &fence]);
    restart_agent(&cluster);
    let all: &[super::Scenario<Cluster>] = scenarios![
        a_process_with_the_raw_device_open_keeps_it_and_is_named,
        a_pod_takes_no_volume_while_another_node_has_an_earlier_one,
        a_driver_serves_through_a_shutdown_but_not_through_an_update,
        an_ending_admission_is_fenced_only_when_its_node_is_silent,
        a_mount_that_kubelet_has_left_goes_unless_its_pod_has_a_control_group,
    ];
    run_on(cluster, all);
}

/// KubeVirt keeps a hotplugged claim in a pod of its own, and replaces that pod while QEMU writes.
fn a_process_with_the_raw_device_open_keeps_it_and_is_named(cluster: &mut Cluster) {
    const OWN_NODE: &str = "/dev/hotplugged";
    let raw = json!({"volumeMode": "Block"});
    let volume = new_claim_of(cluster, "plugged", "zvolt-immediate", raw);
    let first = Pod::run(cluster, "plugged", "node0");
    let target = first.target();
    let make = format!("rm -f {OWN_NODE}; mknod {OWN_NODE} b $(stat -c '%Hr %Lr' {target})");
    first.vm().ok(&make).unwrap();
    let writer = Writer::resume(first.vm(), "plugged", OWN_NODE).unwrap();
    let next = Pod::create(cluster, "after-plugged", "plugged", "node1");
    first.unpublish().unwrap();
    first.remove_object();
    wait_for_event(&next, "StillHeld", &["node0", "perl", OWN_NODE]);
    assert_stays_with(&cluster.objects, &volume, &["node0"], A_WHILE);

    let second = Pod::create(cluster, "plugged-again", "plugged", "node0");
    second.mount();
    writer.wait_for_progress().unwrap();
    let written = writer.finish().unwrap();
    first.vm().ok(&format!("rm {OWN_NODE}")).unwrap();
    second.stop();
    next.mount();
    written.check(next.vm(), &next.target()).unwrap();
    next.stop();
    cluster.objects.delete_claim(&volume);
}

fn a_mount_that_kubelet_has_left_goes_unless_its_pod_has_a_control_group(cluster: &mut Cluster) {
    const GROUPS: &str = "/sys/fs/cgroup/kubepods";
    let volumes = ["living", "orphan"].map(|name| new_claim(cluster, name));
    let [living, orphan] = ["living", "orphan"].map(|name| Pod::run(cluster, name, "node0"));
    let sum = orphan.write();
    let node = orphan.vm();
    let group = format!("{GROUPS}/pod{}", living.uid);
    node.ok(&format!("mkdir -p {group}")).unwrap();
    let saved = format!("$(dirname {})/vol_data.json", orphan.target());
    node.ok(&format!("touch {saved}")).unwrap();
    living.remove_object();
    orphan.remove_object();
    let is_gone = format!("! grep -F ' {} ' /proc/self/mountinfo", orphan.target());
    // kubelet gets five minutes.
    let removed = Wait::seconds(400)
        .every_ms(5000)
        .try_until("the mount is removed", || node.ok(&is_gone));
    // The release of the other volume gets another look.
    thread::sleep(3 * A_WHILE);
    node.ok(&format!("rmdir {group} {GROUPS}")).unwrap();
    removed.unwrap();
    // With that file, kubelet would never remove the pod's directory.
    node.ok(&format!("[ ! -e {saved} ]")).unwrap();
    node.ok(&format!("mountpoint {}", living.target())).unwrap();

    wait_until_fenced(&cluster.objects, &orphan.volume.handle, "node0");
    let next = Pod::run(cluster, "orphan", "node1");
    assert_eq!(next.read(), sum);
    next.stop();
    living.unmount();
    wait_until_fenced(&cluster.objects, &living.volume.handle, "node0");
    volumes.iter().for_each(|v| cluster.objects.delete_claim(v));
}

fn a_pod_takes_no_volume_while_another_node_has_an_earlier_one(cluster: &mut Cluster) {
    let mut volumes = ["one", "other"].map(|name| new_claim(cluster, name));
    volumes.sort_by_key(|volume| volume.handle.clone());
    let [earlier, later] = &volumes;
    let rival = Pod::create(cluster, "rival", &earlier.claim, "node0");
    wait_until_active(&rival);
    let mut both = pod_object("both", &later.claim, Some("node1"));
    let mounts = both["spec"]["containers"][0]["volumeMounts"].as_array_mut();
    mounts
        .unwrap()
        .push(json!({"name": "log", "mountPath": "/log"}));
    let log = json!({"name": "log", "persistentVolumeClaim": {"claimName": earlier.claim}});
    both["spec"]["volumes"].as_array_mut().unwrap().push(log);
    cluster.objects.create(&format!("{USERS}/pods"), &both);
    let both = Pod::scheduled(cluster, "both", &later.claim);
    wait_for_event(&both, "NotAdmitted", &[&earlier.handle, "first"]);
    assert_stays_with(&cluster.objects, later, &[], Duration::ZERO);
    rival.delete();
    wait_until_active(&both);
    both.delete();
    wait_until_fenced(&cluster.objects, &earlier.handle, "node1");
    volumes.iter().for_each(|v| cluster.objects.delete_claim(v));
}

fn a_driver_serves_through_a_shutdown_but_not_through_an_update(cluster: &mut Cluster) {
    let volume = new_claim(cluster, "slow");
    let slow = Pod::run(cluster, "slow", "node0");
    // systemd would kill the driver only after 90 s.
    let promptly = Duration::from_secs(25);
    let begun = Instant::now();
    cluster.drivers["node0"].stop().unwrap();
    assert!(begun.elapsed() < promptly, "{:?}", begun.elapsed());
    cluster.start_node("node0");

    let slow = Pod::scheduled(cluster, &slow.name, "slow");
    // Its stage waits until the new driver has the admission.
    let second = Pod::create(cluster, "beside-slow", "slow", "node0");
    second.mount();
    second.unpublish().unwrap();
    second.remove_object();
    set_ready(cluster, "node0", "False");
    let writer = start_writer(&slow);
    assert_stays_with(&cluster.objects, &volume, &["node0"], A_WHILE);
    let driver = &cluster.drivers["node0"];
    let written = thread::scope(|scope| {
        let stopping = scope.spawn(|| driver.stop().unwrap());
        assert_stays_with(&cluster.objects, &volume, &["node0"], A_WHILE);
        let written = writer.finish().unwrap();
        slow.stop();
        let released = Instant::now();
        stopping.join().unwrap();
        assert!(released.elapsed() < promptly, "{:?}", released.elapsed());
        written
    });
    let next = Pod::run(cluster, "slow", "node1");
    written.check(next.vm(), &next.target()).unwrap();
    next.stop();
    set_ready(cluster, "node0", "True");
    cluster.start_node("node0");
    cluster.objects.delete_claim(&volume);
}

fn an_ending_admission_is_fenced_only_when_its_node_is_silent(cluster: &mut Cluster) {
    let volumes = ["ended", "running"].map(|name| new_claim(cluster, name));
    let [ended, running] = ["ended", "running"].map(|name| Pod::run(cluster, name, "node0"));
    let written = start_writer(&ended).finish().unwrap();
    cluster.channel.cut("node0");
    set_ready(cluster, "node0", "False");
    ended.remove_object();
    wait_until_ending(&ended);
    assert_stays_with(
        &cluster.objects,
        &ended.volume,
        &["node0"],
        SILENCE + 3 * A_WHILE,
    );

    let cut_at = Instant::now();
    let link = Cut::of("node0");
    wait_until_fenced(&cluster.objects, &ended.volume.handle, "node0");
    // The last keep-alive came a little before the cut.
    assert!(
        cut_at.elapsed() > SILENCE - A_WHILE,
        "{:?}",
        cut_at.elapsed()
    );
    let next = Pod::run(cluster, "ended", "node1");
    written.check(next.vm(), &next.target()).unwrap();
    assert_stays_with(&cluster.objects, &running.volume, &["node0"], A_WHILE);

    drop(link);
    set_ready(cluster, "node0", "True");
    cluster.channel.restore("node0");
    start_writer(&running).finish().unwrap();
    ended.unmount();
    running.stop();
    next.stop();
    volumes.iter().for_each(|v| cluster.objects.delete_claim(v));
}
