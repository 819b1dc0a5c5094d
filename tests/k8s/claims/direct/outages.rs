//! A part of the cluster is away at each step of a volume's move. That may delay pods, but fences nobody and leaves no admission.

use std::thread;
use std::time::{Duration, Instant};

use super::writer::{finish_writer, last_number, start_writer, write_unsynced};
use super::{A_WHILE, new_claim, run, scenarios, wait_until_active, wait_until_ending};
use crate::claims::admissions::{assert_exported_only_to, wait_until_fenced};
use crate::claims::fixture::Cluster;
use crate::claims::kubelet::Pod;
use crate::fixture::machines::CONSUMERS;
use crate::fixture::relay::Relay;

#[test]
fn rule_04_outage_of_a_node_driver_the_controller_or_the_channel_fences_nobody() {
    run(scenarios![
        the_driver_of_the_node_is_killed,
        the_node_is_cut_off_from_the_channel,
        the_controller_is_killed,
        the_controller_is_cut_off_from_the_api_server,
    ]);
}

#[test]
fn rule_04_outage_of_the_api_server_fences_nobody() {
    run(scenarios![the_api_server_is_killed]);
}

#[test]
fn slow_rule_04_outage_of_every_part_for_ten_minutes_fences_nobody() {
    run(scenarios![every_part_is_away_for_ten_minutes]);
}

/// What is away. The node is node0.
enum Outage {
    Driver,
    Channel,
    Controller,
    /// The controller's way to the API server.
    ControllersWay(Relay),
    ApiServer,
}

impl Outage {
    /// Takes the part away, does something, and brings it back.
    fn during<T>(&self, cluster: &mut Cluster, act: impl FnOnce(&Cluster) -> T) -> T {
        match self {
            Self::Driver => cluster.drivers["node0"].kill().unwrap(),
            Self::Channel => cluster.channel.cut("node0"),
            Self::Controller => cluster.replicas[0].driver().kill(),
            Self::ControllersWay(relay) => relay.cut(),
            Self::ApiServer => cluster.kill_api_server(),
        }
        let absence = Absence(self, cluster);
        act(absence.1)
    }

    /// Takes a step that needs the API server: during the outage if it is there, and else just before.
    fn with_api<T>(&self, cluster: &mut Cluster, step: impl FnOnce(&Cluster) -> T) -> T {
        if !matches!(self, Self::ApiServer) {
            return self.during(cluster, step);
        }
        let outcome = step(cluster);
        self.during(cluster, |_| outcome)
    }
}

/// Ends an outage when it is dropped, also after a failure: other tests need the API server.
struct Absence<'a>(&'a Outage, &'a mut Cluster);

impl Drop for Absence<'_> {
    fn drop(&mut self) {
        let Self(outage, cluster) = self;
        match outage {
            Outage::Driver => cluster.drivers["node0"].start().unwrap(),
            Outage::Channel => cluster.channel.restore("node0"),
            Outage::Controller => cluster.replicas[0].restart_driver(&[]),
            Outage::ControllersWay(relay) => relay.restore(),
            Outage::ApiServer => cluster.start_api_server(),
        }
    }
}

/// Moves a volume from node0 to node1, with the outage at each step.
fn move_through(cluster: &mut Cluster, claim: &str, outage: &Outage) {
    let volume = new_claim(cluster, claim);
    let handle = &volume.handle;
    let name = |role: &str| format!("{claim}-{role}");

    // A pod that is gone before it could be mounted.
    let brief = Pod::placed(cluster, &name("brief"), claim, "node0");
    wait_until_active(&brief);
    let first = outage.with_api(cluster, |cluster| {
        brief.remove_object();
        Pod::placed(cluster, &name("first"), claim, "node0")
    });
    first.stage().unwrap();
    outage.during(cluster, |_| ());
    first.publish().unwrap();
    let writer = start_writer(&first);
    let uuid = assert_exported_only_to(handle, "node0");
    let assert_untouched = || {
        thread::sleep(A_WHILE);
        writer.wait_for_progress().unwrap();
        assert_eq!(assert_exported_only_to(handle, "node0"), uuid);
    };
    outage.during(cluster, |_| assert_untouched());

    let next = outage.with_api(cluster, |cluster| {
        first.remove_object();
        Pod::placed(cluster, &name("next"), claim, "node1")
    });
    wait_until_ending(&first);
    assert_untouched();
    writer.finish().unwrap();

    let last = write_unsynced(&first);
    let has_driver = !matches!(outage, Outage::Driver);
    outage.during(cluster, |_| {
        if has_driver {
            first.unmount();
        }
        // The node's word cannot arrive, and nothing else may end its admission.
        thread::sleep(A_WHILE);
        assert_eq!(assert_exported_only_to(handle, "node0"), uuid);
    });
    first.unmount();
    mount_patiently(&next);
    assert_eq!(last_number(&next), last);
    next.unmount();
    outage.with_api(cluster, |_| next.remove_object());
    wait_until_fenced(&cluster.objects, handle, "node1");
    // The sidecars have ended with the driver, or with their leases.
    cluster.replicas[0].restart();
    cluster.objects.delete_claim(&volume);
}

/// kubelet calls again when a node has had no connection for half a minute.
fn mount_patiently(pod: &Pod) {
    pod.stage().or_else(|_| pod.stage()).unwrap();
    pod.publish().unwrap();
}

fn the_driver_of_the_node_is_killed(cluster: &mut Cluster) {
    move_through(cluster, "driver", &Outage::Driver);
}

fn the_node_is_cut_off_from_the_channel(cluster: &mut Cluster) {
    move_through(cluster, "channel", &Outage::Channel);
}

fn the_controller_is_killed(cluster: &mut Cluster) {
    move_through(cluster, "controller", &Outage::Controller);
}

fn the_controller_is_cut_off_from_the_api_server(cluster: &mut Cluster) {
    let relay = cluster.replicas[0].restart_behind_relay();
    move_through(cluster, "way", &Outage::ControllersWay(relay));
}

fn the_api_server_is_killed(cluster: &mut Cluster) {
    move_through(cluster, "server", &Outage::ApiServer);
}

/// Longer than every lease, and than the six minutes after which Kubernetes would detach a volume by force.
fn every_part_is_away_for_ten_minutes(cluster: &mut Cluster) {
    const ABSENCE: Duration = Duration::from_secs(600);
    let volumes = ["living", "leaving"].map(|name| new_claim(cluster, name));
    let pods = [0, 1].map(|at| Pod::run(cluster, &volumes[at].claim, CONSUMERS[at]));
    let writers = pods.each_ref().map(start_writer);
    for writer in &writers {
        writer.write_slowly().unwrap();
    }
    let exports = || {
        pods.each_ref()
            .map(|pod| assert_exported_only_to(&pod.volume.handle, pod.node))
    };
    let [living, leaving] = &pods;
    let (uuids, id) = (exports(), wait_until_active(living));
    leaving.remove_object();
    wait_until_ending(leaving);
    let next = Pod::placed(cluster, "next", "leaving", "node0");

    cluster.replicas[0].driver().kill();
    cluster.drivers["node0"].kill().unwrap();
    cluster.channel.cut("node1");
    Outage::ApiServer.during(cluster, |_| {
        let end = Instant::now() + ABSENCE;
        while Instant::now() < end {
            thread::sleep(ABSENCE / 20);
            for writer in &writers {
                writer.wait_for_progress().unwrap();
            }
            assert_eq!(exports(), uuids);
        }
    });
    cluster.replicas[0].restart();
    cluster.drivers["node0"].start().unwrap();
    cluster.channel.restore("node1");
    // When this works, controller, agent and both nodes are back.
    let probe = new_claim(cluster, "probe");
    for node in CONSUMERS {
        let pod = Pod::placed(cluster, "probe", "probe", node);
        mount_patiently(&pod);
        pod.stop();
    }
    assert_eq!((exports(), wait_until_active(living)), (uuids, id));

    let [of_living, of_leaving] = writers;
    finish_writer(of_living, living);
    let last = of_leaving.finish().unwrap().confirmed;
    leaving.unmount();
    next.mount();
    assert_eq!(last_number(&next), last);
    let [living, _] = pods;
    living.stop();
    next.stop();
    for volume in volumes.iter().chain([&probe]) {
        cluster.objects.delete_claim(volume);
    }
}
