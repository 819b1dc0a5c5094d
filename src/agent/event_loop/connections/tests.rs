use std::time::{Duration, Instant};

use serde_json::json;
use zvolt_kernel::net::Connection;

use super::silence::USUAL_SILENCE;
use super::*;
use crate::store::connections::SAMPLE_LIFETIME;

const PORTAL: &str = "192.0.2.10:4420";

/// A storage host with the nodes `a` (192.0.2.1) and `b` (192.0.2.2).
struct Host {
    listener: TrafficTracker,
    nodes: BTreeMap<String, AdmittedNode>,
    idle: BTreeSet<IpAddr>,
    now: Instant,
    last: Option<Findings>,
}

impl Host {
    fn new() -> Self {
        let node = |name: &str, address: &str| {
            let addresses = [address, "172.17.0.1"].map(|a| a.parse().unwrap());
            let node = AdmittedNode {
                addresses: addresses.into(),
                portals: [[192, 0, 2, 10], [198, 51, 100, 10]]
                    .map(IpAddr::from)
                    .into(),
                is_kept_waiting: false,
            };
            (name.to_owned(), node)
        };
        Self {
            listener: TrafficTracker::new(BTreeSet::new()),
            nodes: [node("a", "192.0.2.1"), node("b", "192.0.2.2")].into(),
            idle: BTreeSet::new(),
            now: Instant::now(),
            last: None,
        }
    }

    /// A host to which both nodes have been connected for a while.
    fn connected() -> Self {
        let mut host = Self::new();
        assert_eq!(host.run(30, &["192.0.2.1", "192.0.2.2"]), None);
        host
    }

    /// Advances the time while each of `peers` has an active NVMe controller. Returns the silence of node `a` in seconds.
    fn run(&mut self, seconds: u64, peers: &[&str]) -> Option<u64> {
        let queues = peers.iter().flat_map(|peer| [connection(PORTAL, peer); 2]);
        let connections: Vec<_> = queues.collect();
        self.run_with(seconds, |_| connections.clone())
    }

    /// Like `run`, but `list` supplies the connections of each sample. Its argument is the time since the start of this call.
    fn run_with(
        &mut self,
        seconds: u64,
        list: impl Fn(Duration) -> Vec<Connection>,
    ) -> Option<u64> {
        let begin = self.now;
        while self.now < begin + Duration::from_secs(seconds) {
            self.now += SAMPLE_PERIOD;
            let connections = list(self.now - begin);
            self.last =
                Some(
                    self.listener
                        .observe(&self.nodes, &self.idle, &connections, self.now),
                );
        }
        let silence = self.last.as_ref()?.silences.of("a");
        silence.map(|silence| silence.as_secs())
    }

    fn restart_agent(&mut self) {
        self.listener = TrafficTracker::new(self.last.take().unwrap().seen);
    }
}

fn connection(local: &str, peer: &str) -> Connection {
    Connection {
        id: Default::default(),
        local: local.parse().unwrap(),
        peer: peer.parse().unwrap(),
        idle: Duration::ZERO,
        has_unread_data: false,
    }
}

#[test]
fn a_node_is_silent_from_its_last_data_until_it_is_heard_again() {
    let mut host = Host::connected();
    assert_eq!(host.run(USUAL_SILENCE.as_secs(), &["192.0.2.2"]), None);
    assert_eq!(host.run(48, &["192.0.2.2"]), Some(58));
    assert_eq!(host.last.as_ref().unwrap().silences.of("b"), None);
    assert_eq!(host.run(2, &["192.0.2.1"]), None);
}

#[test]
fn an_nfs_client_is_alive_while_it_sends_data_or_has_unread_data() {
    let nfs = connection("192.0.2.10:2049", "192.0.2.1");
    let mut host = Host::new();
    for _ in 0..5 {
        let until_renewal = host.run_with(10, |idle| vec![Connection { idle, ..nfs }]);
        assert_eq!(until_renewal, None);
    }
    let unread = Connection {
        has_unread_data: true,
        ..nfs
    };
    let stuck = host.run_with(60, |idle| vec![Connection { idle, ..unread }]);
    assert_eq!(stuck, None);
    let dead = host.run_with(60, |idle| vec![Connection { idle, ..nfs }]);
    assert_eq!(dead, Some(58));
}

#[test]
fn silence_restarts_after_an_agent_restart_a_pause_or_an_unserved_volume() {
    let mut host = Host::connected();
    assert_eq!(host.run(60, &[]), Some(58));
    host.restart_agent();
    assert_eq!(host.run(10, &[]), None);
    assert_eq!(host.run(20, &[]), Some(26));

    host.now += SAMPLE_LIFETIME;
    assert_eq!(
        host.run(10, &[]),
        None,
        "a gap between samples resets the silence"
    );
    assert_eq!(host.run(20, &[]), Some(26));

    host.nodes.get_mut("a").unwrap().is_kept_waiting = true;
    assert_eq!(host.run(60, &[]), None);
    host.nodes.get_mut("a").unwrap().is_kept_waiting = false;
    assert_eq!(host.run(20, &[]), Some(18));
}

#[test]
fn a_node_that_was_never_seen_at_an_address_of_its_own_counts_as_connected() {
    for translated in ["198.51.100.1", "192.0.2.2", "172.17.0.1"] {
        let mut host = Host::new();
        assert_eq!(host.run(60, &[translated]), None, "{translated}");
        assert_eq!(host.run(60, &[]), None, "{translated}");
        host.restart_agent();
        assert_eq!(host.run(60, &[]), None, "{translated}");
    }
}

#[test]
fn an_unknown_address_may_be_the_node_unless_both_were_active_at_once() {
    let mut host = Host::connected();
    assert_eq!(
        host.run(60, &["192.0.2.77"]),
        None,
        "the unknown address may be the node's new one"
    );
    assert_eq!(host.run(10, &["192.0.2.1", "192.0.2.77"]), None);
    assert_eq!(host.run(60, &["192.0.2.77"]), Some(58));
}

#[test]
fn an_idle_node_that_reconnects_does_not_hide_a_silent_node() {
    for (owner, silence) in [("idle", Some(118)), ("a", None)] {
        let mut host = Host::connected();
        assert_eq!(host.run(60, &[]), Some(58));
        let mut admitted = Admitted {
            nodes: host.nodes.clone(),
            ..Admitted::default()
        };
        let address = IpAddr::from([192, 0, 2, 77]);
        admitted.add_drivers(vec![(names::node_label(owner), [address].into())]);
        host.nodes = admitted.nodes;
        host.idle = admitted.idle;
        assert_eq!(host.run(60, &["192.0.2.77"]), silence, "{owner}");
    }
}

#[test]
fn a_node_behind_nat_is_known_by_the_address_that_its_driver_came_from() {
    for (owners, silence) in [("", None), ("a", Some(58)), ("a b", None)] {
        let mut host = Host::new();
        let mut admitted = Admitted {
            nodes: host.nodes.clone(),
            ..Admitted::default()
        };
        let address = IpAddr::from([192, 0, 2, 77]);
        admitted.add_last_addresses(|node| {
            owners
                .contains(node)
                .then_some(address)
                .into_iter()
                .collect()
        });
        host.nodes = admitted.nodes;
        assert_eq!(host.run(30, &["192.0.2.77"]), None);
        assert_eq!(host.run(60, &[]), silence, "{owners}");
    }
}

#[test]
fn a_former_node_that_reboots_is_known_without_a_session_for_keys() {
    let mut host = Host::connected();
    host.nodes.remove("b");
    assert_eq!(host.run(60, &[]), Some(58));
    assert_eq!(host.run(60, &["192.0.2.2"]), Some(118));
    host.run(3700, &[]);
    assert_eq!(host.run(60, &["192.0.2.2"]), None, "`a` may have it by now");
}

#[test]
fn traffic_on_a_second_path_through_nat_keeps_a_node_alive() {
    let translated = [connection("198.51.100.10:4420", "198.51.100.1"); 2];
    let both = [translated, [connection(PORTAL, "192.0.2.1"); 2]].concat();
    let mut host = Host::new();
    assert_eq!(host.run_with(30, |_| both.clone()), None);
    assert_eq!(host.run_with(60, |_| translated.to_vec()), None);
    assert_eq!(host.run(60, &[]), Some(58));
}

#[test]
fn traffic_from_discovery_or_a_detached_node_does_not_hide_a_silent_node() {
    let mut host = Host::connected();
    let discovery = host.run_with(20, |_| vec![connection(PORTAL, "192.0.2.77")]);
    assert_eq!(discovery, Some(18));
    assert_eq!(host.run(10, &["192.0.2.2"]), Some(28));
    let elsewhere = host.run_with(10, |_| vec![connection("203.0.113.10:2049", "203.0.113.1")]);
    assert_eq!(
        elsewhere,
        Some(38),
        "traffic to an address that serves none of the node's volumes is ignored"
    );
    host.run(2, &["192.0.2.2"]);
    host.nodes.remove("b");
    assert_eq!(host.run(10, &["192.0.2.2"]), Some(50));
}

#[test]
fn any_unserved_volume_keeps_a_node_waiting_and_the_storage_host_is_ignored() {
    let volume = |published: &[&str], ready: &str| -> Volume {
        let direct = json!({"id": "1", "pod": {"namespace": "n", "name": "p", "uid": "u"},
            "ending": false, "addresses": ["192.0.2.1"]});
        let mapped = ["a", "storage0"].map(
            |node| json!({"nodeName": node, "initiatorID": node, "attachedAt": "", "direct": direct}),
        );
        let ready = json!({"type": "Ready", "status": ready, "reason": "", "message": "", "lastTransitionTime": ""});
        serde_json::from_value(json!({
            "metadata": {"name": "v"},
            "spec": {"pool": "tank", "capacity": 1, "ownerNode": "storage0", "volName": "v", "volumeID": "v"},
            "status": {"mappedInitiators": mapped, "publishedInitiators": published, "conditions": [ready], "portal": PORTAL},
        }))
        .unwrap()
    };
    let served = volume(&["a"], "True");
    for (other, is_reachable, waits) in [
        (&served, true, false),
        (&served, false, true),
        (&volume(&[], "True"), true, true),
        (&volume(&["a"], "False"), true, true),
    ] {
        let mut admitted = Admitted::default();
        admitted.add(other, is_reachable);
        admitted.add(&served, true);
        assert!(admitted.nodes.keys().eq(["a"]) && admitted.ports.iter().eq(&[4420]));
        let node = &admitted.nodes["a"];
        assert_eq!((node.is_kept_waiting, node.addresses.len()), (waits, 1));
    }
}
