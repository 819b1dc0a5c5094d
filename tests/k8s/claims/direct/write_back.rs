//! NodeUnpublishVolume writes a pod's data to the storage host, but does not wait for a host that it cannot reach.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tonic::Code;
use zvolt_lab::Vm;
use zvolt_lab::wait::Wait;

use super::dead_nodes::{set_taints, taint};
use super::writer::{last_number, write_unsynced};
use super::{
    PAST_THE_GRACE, assert_stays_with, kinds, new_claim_of, run_on, scenarios, wait_until_ending,
};
use crate::claims::admissions::wait_until_fenced;
use crate::claims::fixture::Cluster;
use crate::claims::kubelet::Pod;
use crate::fixture::kubernetes::driver_objects;
use crate::fixture::machines::lab;
use crate::hung_pool::{Hung, shorten_timeouts};

/// Fills a file with so many MiB through a mapping. Closing the file would write those pages, so that comes first.
fn write_by_mapping(file: &str, mib: u32) -> String {
    format!(
        "python3 -c 'import mmap, sys; f = open(sys.argv[1], \"wb+\"); f.truncate({mib} << 20); \
         m = mmap.mmap(f.fileno(), 0, trackfd=False); f.close(); m.write(b\"a\" * ({mib} << 20))' {file}"
    )
}

/// Limits what node0 sends to 1 MB/s.
const SLOW_DOWN: &str = "tc qdisc add dev lan0 root tbf rate 8mbit burst 64k latency 400ms";
/// Resets a node's NVMe connections. The kernel connects again after 2 s.
const DROP_CONNECTIONS: &str = "ss -K dport = :4420 | grep -q ESTAB";

#[test]
fn rule_10_unpublish_writes_the_data_and_ends_in_time() {
    let all = scenarios![
        a_node_that_is_fenced_right_after_its_drain_loses_no_data,
        pods_are_deleted_while_the_storage_host_is_unreachable,
        a_pod_is_deleted_while_another_writes_faster_than_the_network,
        a_slow_nfs_server_is_no_outage,
        two_short_drops_of_the_connection_are_no_outage,
        a_pod_stays_while_its_pool_hangs,
    ];
    run_on(kinds::cluster(), all);
}

/// `kubectl drain` returns when the pods' objects are gone, which is before kubelet unstages their volumes.
fn a_node_that_is_fenced_right_after_its_drain_loses_no_data(cluster: &mut Cluster) {
    const DATA: &str = "head -c 1M /dev/zero | tr '\\0' a";
    // Root may not read the NFS volumes.
    const OWNER: &str = "setpriv --reuid=1000 --regid=1000 --clear-groups --inh-caps=+dac_read_search --ambient-caps=+dac_read_search";
    // None of these is synced. Something else has the device open, as kubelet's loop device does.
    let kinds = [
        (
            "file",
            "zvolt-immediate",
            json!({}),
            format!("{DATA} > $at/data"),
        ),
        (
            "device",
            "per-volume",
            json!({"volumeMode": "Block"}),
            format!("losetup -f /dev/block/$(stat -c %Hr:%Lr $at) && {DATA} > $at"),
        ),
        (
            "mapping",
            "private",
            json!({"accessModes": ["ReadWriteMany"]}),
            format!("{OWNER} {}", write_by_mapping("$at/data", 1)),
        ),
        (
            "mapping-of-group",
            "group",
            json!({"accessModes": ["ReadWriteMany"]}),
            format!("{OWNER} {}", write_by_mapping("$at/data", 1)),
        ),
    ];
    let pods = kinds.each_ref().map(|(name, class, fields, _)| {
        new_claim_of(cluster, name, class, fields.clone());
        Pod::run(cluster, name, "node0")
    });
    for (pod, (.., write)) in pods.iter().zip(&kinds) {
        let script = format!("at={}; {write}", pod.target());
        pod.vm().ok(&script).unwrap();
    }
    // Else the node would release the device before it is deleted.
    cluster.channel.cut("node0");
    // A connection that is down for a moment is no outage.
    pods[0].vm().ok(DROP_CONNECTIONS).unwrap();
    for pod in &pods {
        unpublish_patiently(pod);
        pod.remove_object();
    }
    taint(cluster);
    let has_lost_data = |pod: &&Pod| {
        wait_until_fenced(&cluster.objects, &pod.volume.handle, "node0");
        let name = format!("after-{}", pod.name);
        let next = Pod::create(cluster, &name, &pod.volume.claim, "node1");
        next.mount();
        let at = next.target();
        let read = format!("at={at}; [ -b $at ] || at=$at/data; {DATA} | {OWNER} cmp -n 1M - $at");
        let is_lost = next.vm().ok(&read).is_err();
        next.stop();
        is_lost
    };
    let lost: Vec<_> = pods.iter().filter(has_lost_data).collect();
    set_taints(cluster, &Value::Null);
    cluster.channel.restore("node0");
    pods[0].vm().ok("losetup -D").unwrap();
    for pod in &pods {
        pod.unstage().unwrap();
        cluster.objects.delete_claim(&pod.volume);
    }
    let lost: Vec<_> = lost.iter().map(|pod| &pod.volume.claim).collect();
    assert!(lost.is_empty(), "data is lost: {lost:?}");
}

/// Restores the network of a machine when it is dropped, also after a failure.
struct Cut(&'static Vm);

impl Drop for Cut {
    fn drop(&mut self) {
        self.0.restore_network().unwrap();
    }
}

/// Calls NodeUnpublishVolume until it succeeds, as kubelet does.
fn unpublish_patiently(pod: &Pod) {
    // A call waits 10 s for the data, and another 10 s for an NFS server to answer.
    const LONGEST_CALL: Duration = Duration::from_secs(25);
    let what = format!("pod {} can end", pod.name);
    Wait::up_to(4 * LONGEST_CALL)
        .every_ms(500)
        .until(&what, || {
            let begin = Instant::now();
            let outcome = pod.unpublish();
            assert!(begin.elapsed() < LONGEST_CALL, "{:?}", begin.elapsed());
            outcome.inspect_err(|status| assert_eq!(status.code(), Code::Unavailable, "{status}"))
        });
}

/// kubelet never unstages here, so the node releases the volumes by itself while its writes still wait.
fn pods_are_deleted_while_the_storage_host_is_unreachable(cluster: &mut Cluster) {
    let pods = [("nvme", "zvolt-immediate"), ("nfs", "shared")].map(|(name, class)| {
        new_claim_of(cluster, name, class, json!({}));
        Pod::run(cluster, name, "node0")
    });
    let last = pods.each_ref().map(write_unsynced);
    let neighbours = ["nvme", "nfs"].map(|claim| {
        let pod = Pod::create(cluster, &format!("beside-{claim}"), claim, "node0");
        pod.publish().unwrap();
        pod
    });
    let storage = lab().vm("storage0");
    storage.cut_network().unwrap();
    let cut = Cut(storage);
    // kubelet unpublishes all pods at once. None may be refused because another one of its volume waits.
    thread::scope(|scope| {
        for pod in pods.iter().chain(&neighbours) {
            scope.spawn(|| unpublish_patiently(pod));
        }
    });
    for (pod, neighbour) in pods.iter().zip(&neighbours) {
        neighbour.remove_object();
        pod.remove_object();
        wait_until_ending(pod);
    }
    assert_stays_with(
        &cluster.objects,
        &pods[0].volume,
        &["node0"],
        PAST_THE_GRACE,
    );
    drop(cut);
    for (pod, last) in pods.iter().zip(last) {
        wait_until_fenced(&cluster.objects, &pod.volume.handle, "node0");
        let name = format!("after-{}", pod.name);
        let next = Pod::create(cluster, &name, &pod.volume.claim, "node1");
        next.mount();
        assert_eq!(last_number(&next), last, "{}", pod.name);
        next.stop();
        cluster.objects.delete_claim(&pod.volume);
    }
}

/// Every sync of the volume takes longer than one call waits.
fn a_pod_is_deleted_while_another_writes_faster_than_the_network(cluster: &mut Cluster) {
    let volume = new_claim_of(cluster, "busy", "zvolt-immediate", json!({}));
    let busy = Pod::run(cluster, "busy", "node0");
    let leaving = Pod::create(cluster, "leaving", "busy", "node0");
    leaving.publish().unwrap();
    let (vm, file) = (busy.vm(), format!("{}/busy", busy.target()));
    let rewrite = format!("dd if=/dev/zero of={file} bs=1M count=16 conv=notrunc status=none");
    vm.ok(&format!("{SLOW_DOWN} && {rewrite} && touch /run/busy"))
        .unwrap();
    let writer = vm.spawn(&format!(
        "while [ -e /run/busy ]; do {rewrite}; sleep 1; done"
    ));
    let first = leaving.unpublish();
    let rest = catch_unwind(AssertUnwindSafe(|| unpublish_patiently(&leaving)));
    vm.ok("rm /run/busy; tc qdisc del dev lan0 root").unwrap();
    writer.unwrap().wait().unwrap();
    assert_eq!(first.unwrap_err().code(), Code::Unavailable);
    rest.unwrap();
    leaving.remove_object();
    busy.stop();
    cluster.objects.delete_claim(&volume);
}

/// Any other request to the server waits behind the writes, for longer than a call.
fn a_slow_nfs_server_is_no_outage(cluster: &mut Cluster) {
    let volume = new_claim_of(cluster, "slow", "shared", json!({}));
    let pod = Pod::run(cluster, "slow", "node0");
    let write = write_by_mapping(&format!("{}/data", pod.target()), 36);
    pod.vm().ok(&format!("{write} && {SLOW_DOWN}")).unwrap();
    // The first call looks for the server after 10 s, and at that moment there is no route to it.
    let rule = "ipproto tcp dport 2049 unreachable";
    let flap = format!("sleep 5 && ip rule add {rule} && sleep 9 && ip rule del {rule}");
    let flap = pod.vm().spawn(&flap).unwrap();
    let unpublished = catch_unwind(AssertUnwindSafe(|| unpublish_patiently(&pod)));
    assert_eq!(flap.wait().unwrap().status, 0);
    let kib = unwritten_kib_at_end_of_slow_down(&pod);
    unpublished.unwrap();
    pod.stop();
    cluster.objects.delete_claim(&volume);
    assert!(kib < 4096, "{kib} KiB were not written");
}

/// Undoes [`SLOW_DOWN`]. Returns how much data the node still had to write just before.
fn unwritten_kib_at_end_of_slow_down(pod: &Pod) -> u64 {
    let count = "awk '/^(Dirty|Writeback):/ { kib += $2 } END { print kib }' /proc/meminfo";
    let unwritten = pod.vm().ok(&format!("{count}; tc qdisc del dev lan0 root"));
    unwritten.unwrap().trim().parse().unwrap()
}

/// Two calls in a row find the connection down, but it was up for most of the time between them.
fn two_short_drops_of_the_connection_are_no_outage(cluster: &mut Cluster) {
    let volume = new_claim_of(cluster, "dropped", "zvolt-immediate", json!({}));
    let pod = Pod::run(cluster, "dropped", "node0");
    let write = format!("head -c 32M /dev/zero > {}/data", pod.target());
    pod.vm().ok(&format!("{SLOW_DOWN} && {write}")).unwrap();
    let unpublished = catch_unwind(AssertUnwindSafe(|| {
        pod.vm().ok(DROP_CONNECTIONS).unwrap();
        assert_eq!(pod.unpublish().unwrap_err().code(), Code::Unavailable);
        thread::sleep(Duration::from_secs(11));
        pod.vm().ok(DROP_CONNECTIONS).unwrap();
        unpublish_patiently(&pod);
    }));
    let kib = unwritten_kib_at_end_of_slow_down(&pod);
    unpublished.unwrap();
    pod.stop();
    cluster.objects.delete_claim(&volume);
    assert!(kib < 4096, "{kib} KiB were not written");
}

/// The node's requests time out every 31 s, and each time it connects again.
fn a_pod_stays_while_its_pool_hangs(cluster: &mut Cluster) {
    const HANG: Duration = Duration::from_secs(100);
    let hung = Hung::make(lab().vm("storage0"));
    let host = driver_objects("storagenodes/storage0");
    cluster.objects.wait_for(&host, "with the pool", |host| {
        let mut pools = host["status"]["pools"].as_array()?.iter();
        pools.any(|pool| pool["name"] == "hung").then_some(())
    });
    let volume = new_claim_of(cluster, "hung", "hung", json!({}));
    let pod = Pod::run(cluster, "hung", "node0");
    let last = write_unsynced(&pod);
    shorten_timeouts(lab().vm("node0"));
    hung.hang();
    let begin = Instant::now();
    let mut let_go_after = None;
    while begin.elapsed() < HANG && let_go_after.is_none() {
        let_go_after = pod.unpublish().is_ok().then(|| begin.elapsed());
    }
    hung.resume();
    unpublish_patiently(&pod);
    pod.stop();
    let next = Pod::create(cluster, "after-hung", "hung", "node1");
    next.mount();
    assert_eq!(last_number(&next), last);
    next.stop();
    cluster.objects.delete_claim(&volume);
    hung.undo();
    assert_eq!(let_go_after, None, "the data was not written yet");
}
