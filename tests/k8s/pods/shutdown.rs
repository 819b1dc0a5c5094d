//! kubelet's graceful shutdown of a node.

use std::time::{Duration, Instant};

use serde_json::json;

use super::admissions::wait_for_admissions;
use super::fixture::{Cluster, Mode};
use super::machine;
use super::pod::{Pod, PodVolume, pod_spec};
use crate::fixture::machines::lab;
use crate::fixture::objects::{USERS, pod_at};

/// kubelet learns of a shutdown from logind, which the machines do not run otherwise.
const UNITS: &str = "dbus.socket dbus.service systemd-logind.service";
/// After this time, the controller would fence the node without a release.
const FENCE: Duration = Duration::from_secs(360);

/// Lets kubelet give pods 20 s at the next shutdown, as Talos does. The setting lasts until kubelet ends.
fn enable_graceful_shutdown(node: &str) {
    let vm = lab().vm(node);
    let periods = r#""shutdownGracePeriod":"140s","shutdownGracePeriodCriticalPods":"120s","#;
    machine::stop_kubelet(node);
    vm.ok(&format!(
        "mkdir -p /run/systemd/logind.conf.d && \
         printf '[Login]\\nInhibitDelayMaxSec=180\\n' > /run/systemd/logind.conf.d/delay.conf && \
         systemctl unmask {UNITS} && systemctl start {UNITS} && sed -i.usual '1s/^{{/{{{periods}/' /etc/kubelet.json"
    ))
    .unwrap();
    machine::start_kubelet(node);
    let inhibits = vm.ok("for _ in {1..120}; do systemd-inhibit --list | grep -q kubelet && exit 0; sleep 1; done; false");
    vm.ok("mv /etc/kubelet.json.usual /etc/kubelet.json && sync")
        .unwrap();
    inhibits.unwrap();
}

#[test]
fn slow_a_node_that_shuts_down_releases_the_volume_of_a_pod_that_ignores_sigterm() {
    let cluster = Cluster::bare().with_release(Mode::Direct, &[]);
    let objects = &cluster.objects;
    enable_graceful_shutdown("node0");
    cluster.wait_for_node("node0");
    objects.claim("slow", "zvolt-ext4", json!({}));
    // As the first process of its container, `sleep` ignores SIGTERM.
    let mut spec = pod_spec(Some("node0"), &PodVolume::Claim("slow"));
    spec["terminationGracePeriodSeconds"] = 300.into();
    let pod =
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "slow"}, "spec": spec});
    objects.create(&format!("{USERS}/pods"), &pod);
    let slow = Pod::wait_until_running(objects, "slow", "node0");
    let bound = objects.bound("slow");
    slow.ok("seq 1000 > /data/unsynced");

    let begun = Instant::now();
    let power_off = "busctl call org.freedesktop.login1 /org/freedesktop/login1 org.freedesktop.login1.Manager PowerOff b false";
    slow.vm().ok(power_off).unwrap();
    wait_for_admissions(objects, &bound, &[]);
    assert!(begun.elapsed() < FENCE, "the node has not released it");
    let next = Pod::run(objects, "next", "node1", &PodVolume::Claim("slow"));
    next.ok("seq 1000 | cmp - /data/unsynced");

    cluster.cut_power("node0");
    slow.vm()
        .ok(&format!("systemctl mask --now {UNITS} && sync"))
        .unwrap();
    cluster.wait_for_node("node0");
    cluster.wait_for_drivers(&[]);
    objects.delete_and_wait(&pod_at("slow"));
    machine::wait_for_no_volumes("node0");
    next.stop();
    objects.delete_claim(&bound);
    cluster.assert_clean();
}
