//! Two replicas of the controller act at the same time, each for one node.

use std::thread;

use super::writer::{last_number, start_writer, write_unsynced};
use super::{
    A_WHILE, assert_stays_with, new_claim, run_on, scenarios, wait_until_active, wait_until_ending,
};
use crate::claims::admissions::{assert_exported_only_to, is_published, volume_of};
use crate::claims::fixture::Cluster;
use crate::claims::kubelet::Pod;
use crate::fixture::kubernetes::Attach;
use crate::fixture::machines::CONSUMERS;

#[test]
fn rule_04_two_replicas_never_admit_two_writers() {
    let all = scenarios![
        both_replicas_want_one_volume_at_once,
        a_release_goes_on_at_the_other_replica,
        a_replica_that_was_cut_off_undoes_nothing,
    ];
    run_on(Cluster::fresh_in(Attach::Direct, 2), all);
}

fn give_each_node_its_own_replica(cluster: &Cluster) {
    for (node, replica) in CONSUMERS.iter().zip(&cluster.replicas) {
        cluster.channel.point_to(node, replica);
    }
}

fn both_replicas_want_one_volume_at_once(cluster: &mut Cluster) {
    give_each_node_its_own_replica(cluster);
    let cluster = &*cluster;
    let volume = new_claim(cluster, "raced");
    for _ in 0..5 {
        let place = |node| move || Pod::placed(cluster, node, "raced", node);
        let mut pods = thread::scope(|scope| {
            let placing = CONSUMERS.map(|node| scope.spawn(place(node)));
            placing.map(|thread| thread.join().unwrap())
        });
        let target = volume_of(&volume.handle);
        let winner = cluster.objects.wait_for(&target, "admitted", |found| {
            pods.iter().position(|pod| is_published(found, pod.node))
        });
        pods.swap(0, winner);
        let [winner, loser] = pods;
        winner.mount();
        let last = write_unsynced(&winner);
        assert_exported_only_to(&volume.handle, winner.node);
        winner.stop();
        loser.mount();
        assert_eq!(last_number(&loser), last);
        loser.stop();
    }
    for replica in &cluster.replicas {
        let traced = replica.csi.operations(&volume.handle).unwrap();
        let admitted = traced.iter().filter(|op| op.name == "controller.admit");
        assert_eq!(admitted.count(), 5, "each admits its own node");
    }
    cluster.objects.delete_claim(&volume);
}

fn a_release_goes_on_at_the_other_replica(cluster: &mut Cluster) {
    give_each_node_its_own_replica(cluster);
    let volume = new_claim(cluster, "inherited");
    let first = Pod::run(cluster, "inherited", "node0");
    let writer = start_writer(&first);
    cluster.replicas[0].driver().kill();
    first.remove_object();
    let next = Pod::placed(cluster, "heir", "inherited", "node1");
    wait_until_ending(&first);
    let last = writer.finish().unwrap().confirmed;
    first.unmount();
    assert_stays_with(&cluster.objects, &volume, &["node0"], A_WHILE);
    cluster.channel.point_to("node0", &cluster.replicas[1]);
    next.mount();
    assert_eq!(last_number(&next), last);
    next.stop();
    cluster.replicas[0].restart();
    cluster.objects.delete_claim(&volume);
}

/// Its watches then deliver in any order what has happened: an admission may arrive before the pod for which it was made.
fn a_replica_that_was_cut_off_undoes_nothing(cluster: &mut Cluster) {
    let way = cluster.replicas[0].restart_behind_relay();
    give_each_node_its_own_replica(cluster);
    let volume = new_claim(cluster, "stale");
    let first = Pod::run(cluster, "stale", "node0");
    way.cut();
    cluster.channel.point_to("node0", &cluster.replicas[1]);
    first.stop();
    let next = Pod::run(cluster, "stale", "node1");
    let writer = start_writer(&next);
    let admission = || {
        (
            wait_until_active(&next),
            assert_exported_only_to(&volume.handle, "node1"),
        )
    };
    let before = admission();
    // The replica still believes in the first pod, and its node is back.
    give_each_node_its_own_replica(cluster);
    way.restore();
    assert_stays_with(&cluster.objects, &volume, &["node1"], 2 * A_WHILE);
    assert_eq!(admission(), before);
    let last = writer.finish().unwrap().confirmed;
    next.stop();
    let again = Pod::run(cluster, "stale", "node0");
    assert_eq!(last_number(&again), last);
    again.stop();
    cluster.objects.delete_claim(&volume);
}
