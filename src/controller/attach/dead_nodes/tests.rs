//! Tests which pods and volumes failover selects in a given cluster. The tests of its timing are in `policy.rs`.

use super::super::view::View;
use super::ending::abandoned;
use super::pods::{self, Plan, Scope};
use super::restart::HandledCacheLosses;
use crate::model::workload::{
    Claim, ClusterUpdate, Loss, Node, PersistentVolume, Pod, PodClaim, PodRef, Update,
    VolumeSummary,
};

const BEFORE: &str = "2026-01-01T10:00:00Z";
const FOUND: &str = "2026-01-01T11:00:00Z";
const LATER: &str = "2026-01-01T12:00:00Z";

/// A cluster in which node `a` is not Ready, and node `b` is. Each volume has the same name as its PV and its PVC.
struct Cluster(View);

impl Cluster {
    fn new() -> Self {
        let mut cluster = Self(View::default());
        cluster.node("a", false);
        cluster.node("b", true);
        cluster
    }

    fn node(&mut self, name: &str, is_ready: bool) {
        let node = Node {
            is_ready,
            ..Node::default()
        };
        let update = Update::One(name.into(), Some(node));
        self.0.apply(ClusterUpdate::Nodes(update));
    }

    /// Adds a volume on storage host `s`, to which node `a` is admitted.
    fn volume(&mut self, name: &str, change: impl FnOnce(&mut VolumeSummary)) {
        let claim = Claim {
            volume: name.into(),
            ..Claim::default()
        };
        let source = PersistentVolume {
            handle: name.into(),
            claim: name.into(),
            ..PersistentVolume::default()
        };
        let mut volume = VolumeSummary {
            host: "s".into(),
            nodes: vec!["a".into()],
            ..VolumeSummary::default()
        };
        change(&mut volume);
        for update in [
            ClusterUpdate::Claims(Update::One(name.into(), Some(claim))),
            ClusterUpdate::PersistentVolumes(Update::One(name.into(), Some(source))),
            ClusterUpdate::Volumes(Update::One(name.into(), Some(volume))),
        ] {
            self.0.apply(update);
        }
    }

    /// Adds a pod on node `a`.
    fn pod(&mut self, name: &str, claims: &[&str], change: impl FnOnce(&mut Pod)) -> Pod {
        let claim = |key: &&str| PodClaim {
            key: (*key).into(),
            is_ephemeral: false,
            is_mounted: true,
        };
        let mut pod = Pod {
            id: PodRef {
                namespace: "shop".into(),
                name: name.into(),
                uid: name.into(),
            },
            node: "a".into(),
            created: BEFORE.into(),
            owner_kind: Some("Job.batch".into()),
            claims: claims.iter().map(claim).collect(),
            ..Pod::default()
        };
        change(&mut pod);
        let update = Update::One(name.into(), Some(pod.clone()));
        self.0.apply(ClusterUpdate::Pods(update));
        pod
    }
}

fn unchanged<T>(_: &mut T) {}

fn deleted(plan: &Plan) -> Vec<&str> {
    plan.deleted.iter().map(|pod| pod.name.as_str()).collect()
}

#[test]
fn all_storage_hosts_of_a_node_are_consulted_except_the_node_itself() {
    let mut cluster = Cluster::new();
    cluster.volume("local", |v| v.host = "a".into());
    assert!(pods::nodes(&cluster.0).absent.is_empty());
    cluster.volume("remote", |v| v.nodes.push("b".into()));
    cluster.volume("attached", |v| {
        v.host = "t".into();
        v.other_nodes = std::mem::take(&mut v.nodes);
    });
    let nodes = pods::nodes(&cluster.0);
    assert!(nodes.count == 2 && nodes.absent.keys().eq(["a"]));
    let judged = &nodes.absent["a"];
    assert!(judged.hosts.iter().eq(["s", "t"]));

    let node = cluster.0.node("a").unwrap();
    assert!(pods::is_still_absent(judged, Some(node)));
    let was_back = Node {
        ready_changed: Some(1),
        ..node
    };
    for other in [None, cluster.0.node("b"), Some(was_back)] {
        assert!(!pods::is_still_absent(judged, other), "{other:?}");
    }
}

#[test]
fn rule_04_a_pod_is_deleted_only_if_all_its_volumes_are_fenced() {
    let mut cluster = Cluster::new();
    for name in ["own", "orphan", "x", "y", "z", "beside-local"] {
        cluster.volume(name, unchanged);
    }
    cluster.volume("local", |v| v.host = "a".into());
    cluster.volume("attached", |v| v.other_nodes = std::mem::take(&mut v.nodes));
    cluster.volume("unadmitted", |v| v.nodes.clear());
    cluster.pod("1-shares-with-2", &["y", "z"], unchanged);
    cluster.pod("2-shares-with-3", &["x", "y"], unchanged);
    cluster.pod("3-has-another-driver", &["x", "foreign"], unchanged);
    cluster.pod("4-local", &["local", "beside-local"], unchanged);
    cluster.pod("5-attached", &["attached"], unchanged);
    cluster.volume("beside-inline", unchanged);
    cluster.pod("0-inline", &["beside-inline"], |pod| {
        pod.has_inline_storage = true
    });
    cluster.pod("6-not-ours", &["foreign"], unchanged);
    cluster.pod("7-evicted", &["own"], |pod| pod.is_terminating = true);
    cluster.pod("8-never-started", &["unadmitted"], unchanged);
    cluster.pod("9-elsewhere", &["own"], |pod| pod.node = "b".into());
    let plan = pods::plan(&cluster.0, "a", None, Scope::AllPods);
    assert_eq!(deleted(&plan), ["7-evicted", "8-never-started"]);
    let left: Vec<_> = plan.left.iter().map(|(pod, _)| &pod.name[..1]).collect();
    assert_eq!(left, ["0", "3", "2", "1", "4", "5"]);
    let all = cluster.0.volumes_of_node("a").into_iter();
    let fenced: Vec<_> = all.filter(|v| plan.given_up.has_volume(v)).collect();
    assert_eq!(fenced, ["orphan", "own", "unadmitted"]);
}

#[test]
fn neither_a_finalizer_nor_a_recreated_pod_blocks_the_fence() {
    let mut cluster = Cluster::new();
    cluster.volume("v", unchanged);
    let first = cluster.pod("first", &["v"], unchanged);
    let plan = pods::plan(&cluster.0, "a", None, Scope::AllPods);
    assert!(deleted(&plan) == ["first"] && plan.given_up.waits_for(&first));
    let retry = pods::plan(&cluster.0, "a", Some(&plan.given_up), Scope::AllPods);
    assert_eq!(retry, plan);
    let mut absent = pods::nodes(&cluster.0).absent.remove("a").unwrap();
    assert!(plan.given_up.lasts(Some(&absent)) && !plan.given_up.lasts(None));
    absent.episode = Some(1);
    assert!(!plan.given_up.lasts(Some(&absent)));

    let first = cluster.pod("first", &["v"], |pod| pod.is_deleted_by_force = true);
    let second = cluster.pod("second", &["v"], unchanged);
    let plan = pods::plan(&cluster.0, "a", Some(&plan.given_up), Scope::AllPods);
    assert!(plan.deleted.is_empty() && plan.given_up.has_volume("v"));
    assert!(!plan.given_up.waits_for(&first) && !plan.given_up.waits_for(&second));
}

#[test]
fn a_lost_write_cache_restarts_the_affected_pods_once() {
    let mut cluster = Cluster::new();
    let lose = |cluster: &mut Cluster, found: &str| {
        let (found, writers) = (found.into(), vec!["a".into()]);
        cluster.volume("v", |v| v.loss = Some(Loss { found, writers }));
    };
    let restarted = |losses: &mut HandledCacheLosses, cluster: &Cluster| -> Vec<String> {
        let pods = losses.take_new(&cluster.0).into_iter();
        pods.map(|(pod, _)| pod.name).collect()
    };
    let mut losses = HandledCacheLosses::default();
    cluster.volume("v", unchanged);
    cluster.pod("old", &["v"], unchanged);
    cluster.pod("bare", &["v"], |pod| pod.owner_kind = None);
    cluster.pod("reader", &["v"], |pod| pod.node = "b".into());
    assert_eq!(restarted(&mut losses, &cluster), [""; 0]);
    lose(&mut cluster, FOUND);
    assert_eq!(restarted(&mut losses, &cluster), ["old"]);

    cluster.pod("old", &["v"], |pod| pod.is_terminating = true);
    cluster.pod("next", &["v"], unchanged);
    let by_a_wrong_clock = restarted(&mut losses, &cluster);
    assert_eq!(by_a_wrong_clock, [""; 0]);
    cluster.pod("next", &["v"], |pod| pod.created = FOUND.into());
    let by_a_new_controller = restarted(&mut HandledCacheLosses::default(), &cluster);
    assert_eq!(by_a_new_controller, [""; 0]);

    lose(&mut cluster, LATER);
    assert_eq!(restarted(&mut losses, &cluster), ["next"]);
}

#[test]
fn a_pod_that_tolerates_its_dead_node_keeps_its_volume_until_it_is_evicted() {
    let mut cluster = Cluster::new();
    cluster.volume("v", unchanged);
    cluster.pod("patient", &["v"], unchanged);
    let plan = pods::plan(&cluster.0, "a", None, Scope::EvictedPods);
    assert!(plan.deleted.is_empty() && !plan.given_up.has_volume("v"));
    cluster.pod("patient", &["v"], |pod| pod.is_terminating = true);
    let plan = pods::plan(&cluster.0, "a", Some(&plan.given_up), Scope::EvictedPods);
    assert!(deleted(&plan) == ["patient"] && plan.given_up.has_volume("v"));
}

#[test]
fn rule_04_only_an_ending_remote_admission_of_a_node_that_is_not_ready_is_abandoned() {
    let mut cluster = Cluster::new();
    cluster.volume("active", unchanged);
    cluster.volume("ending", |v| v.ending = vec!["a".into()]);
    cluster.volume("of-a-ready-node", |v| v.ending = vec!["b".into()]);
    cluster.volume("local", |v| {
        v.ending = vec!["a".into()];
        v.host = "a".into();
    });
    let (admissions, _) = abandoned(&cluster.0);
    assert!(admissions.iter().map(|a| &a.volume).eq(["ending"]));
}

#[test]
fn the_pod_of_a_daemon_set_goes_with_an_evicted_pod_whose_volume_it_shares() {
    let mut cluster = Cluster::new();
    for volume in ["shared", "own", "logs"] {
        cluster.volume(volume, unchanged);
    }
    let of_daemon_set = |pod: &mut Pod| pod.owner_kind = Some("DaemonSet.apps".into());
    cluster.pod("backup", &["shared"], of_daemon_set);
    cluster.pod("collector", &["logs"], of_daemon_set);
    cluster.pod("db", &["own", "shared"], |pod| pod.is_terminating = true);
    let plan = pods::plan(&cluster.0, "a", None, Scope::EvictedPods);
    assert_eq!(deleted(&plan), ["backup", "db"]);
}
