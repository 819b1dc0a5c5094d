//! Two replicas of the controller, of which the leader dies.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::fixture::Cluster;
use super::kubelet::Pod;
use crate::fixture::kubernetes::{Attach, NAMESPACE};

const CLASS: &str = "zvolt-immediate";
/// A lease expires 15 s after it was last renewed, and the other replica tries to take it every 5 s. The rest is for the
/// sidecar to start working.
const TAKEOVER_LIMIT: Duration = Duration::from_secs(60);

/// Waits until every sidecar has a leader, and returns the names and the holders of the leases.
fn leases(cluster: &Cluster) -> Vec<(String, String)> {
    const SIDECARS: usize = 4;
    let target = format!("/apis/coordination.k8s.io/v1/namespaces/{NAMESPACE}/leases");
    let pair = |lease: &Value| {
        let name = lease["metadata"]["name"].as_str()?;
        let holder = lease["spec"]["holderIdentity"].as_str()?;
        let is_of_sidecar = !name.starts_with("zvolt-agent-");
        (is_of_sidecar && !holder.is_empty()).then(|| (name.to_owned(), holder.to_owned()))
    };
    cluster
        .objects
        .wait_for(&target, "held by a leader each", |listed| {
            let all: Vec<_> = listed["items"]
                .as_array()?
                .iter()
                .filter_map(pair)
                .collect();
            (all.len() == SIDECARS).then_some(all)
        })
}

#[test]
fn the_other_controller_takes_over_when_the_leader_dies() {
    let mut cluster = Cluster::fresh_in(Attach::Attacher, 2);
    cluster.objects.claim("before", CLASS, json!({}));
    let before = cluster.objects.bound("before");
    let pod = Pod::run(&cluster, "before", "node0");
    let sum = pod.write();
    pod.stop();
    let count_held = |pod: &str, all: &[(String, String)]| {
        all.iter().filter(|(_, holder)| holder == pod).count()
    };
    let leases = leases(&cluster);
    let held = cluster
        .replicas
        .iter()
        .map(|replica| count_held(&replica.pod, &leases));
    assert_eq!(held.sum::<usize>(), leases.len(), "{leases:?}");
    // The replica that leads external-provisioner dies, with whatever else it leads.
    let (_, dead) = leases
        .iter()
        .find(|(lease, _)| lease == "zfs-csi-randomvariable-co-uk")
        .unwrap_or_else(|| panic!("{leases:?}"));
    cluster.replicas.retain(|replica| replica.pod != *dead);
    assert_eq!(cluster.replicas.len(), 1);
    // The Service would now lead the nodes to this replica for their tickets.
    cluster.channel.point_all_to(&cluster.replicas[0]);
    let begin = Instant::now();
    cluster.objects.claim("after", CLASS, json!({}));
    let after = cluster.objects.bound("after");
    let bound = begin.elapsed();
    let pods = ["before", "after"].map(|claim| Pod::run(&cluster, claim, "node1"));
    let attached = begin.elapsed();
    crate::print_uncaptured(&format!(
        "leader killed: a claim bound after {bound:?}, both attached and mounted after {attached:?}"
    ));
    assert!(attached < TAKEOVER_LIMIT, "{attached:?}");
    assert_eq!(pods[0].read(), sum);
    for pod in pods {
        pod.stop();
    }
    for bound in [&before, &after] {
        cluster.objects.delete_claim(bound);
    }
    cluster.assert_clean();
}
