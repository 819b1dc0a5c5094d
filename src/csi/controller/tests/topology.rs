//! Volumes in a network with several domains: their placement, and the topology that they report.

use super::super::page::{Entries, Page};
use super::*;
use crate::csi::topology::segment;

/// Storage hosts in the domains `a` and `b`, and one without a domain, which every domain reaches.
async fn racks() -> Cluster {
    let cluster = Cluster::in_network(Agent::Succeeds, Topology::Domains);
    let hosts = [
        (Some("a"), "storage0", pool("tank", 4 * GIB)),
        (Some("b"), "storage1", pool("tank", 9 * GIB)),
        (None, "storage2", pool("shared", 20 * GIB)),
    ];
    for (domain, node, pool) in hosts {
        cluster.report_pools_in(domain, node, vec![pool]).await;
    }
    cluster
}

/// A request for a volume with these accessibility requirements.
fn wanted(name: &str, requisite: &[&str], preferred: &[&str]) -> csi::CreateVolumeRequest {
    let all = |names: &[&str]| names.iter().map(|name| segment(name)).collect();
    csi::CreateVolumeRequest {
        name: name.into(),
        accessibility_requirements: Some(csi::TopologyRequirement {
            requisite: all(requisite),
            preferred: all(preferred),
        }),
        ..request()
    }
}

impl Cluster {
    async fn owner(&self, name: &str) -> String {
        let volumes = self.controller.store.volumes();
        volumes.get(name).await.unwrap().unwrap().spec.owner_node
    }
}

#[tokio::test]
async fn a_volume_is_placed_in_the_first_preferred_domain_that_has_space() {
    let cluster = racks().await;
    for (name, requisite, preferred, owner, domain) in [
        ("v", &["a", "b"][..], &["a", "b"][..], "storage0", "a"),
        ("w", &["a", "b"], &["b", "a"], "storage1", "b"),
        ("x", &["a"], &[], "storage0", "a"),
        ("y", &[], &["a"], "storage0", "a"),
        ("z", &[], &[], "storage1", "b"),
    ] {
        let made = cluster.create(&wanted(name, requisite, preferred)).await;
        let topology = made.unwrap().accessible_topology;
        assert_eq!(topology, [segment(domain)], "{name}");
        assert_eq!(cluster.owner(name).await, owner, "{name}");
    }
    let mut request = wanted("large", &["a", "b"], &["a", "b"]);
    request.capacity_range = Some(range(6 << 30, 0));
    let made = cluster.create(&request).await.unwrap();
    assert_eq!(
        made.accessible_topology,
        [segment("b")],
        "the volume goes to b, because a has no space"
    );
}

#[tokio::test]
async fn a_host_without_a_domain_is_reached_from_every_domain() {
    let cluster = racks().await;
    let mut request = wanted("v", &["a"], &["a"]);
    request.parameters.insert("pool".into(), "shared".into());
    let made = cluster.create(&request).await.unwrap();
    assert_eq!(cluster.owner("v").await, "storage2");
    assert_eq!(made.accessible_topology, []);
}

#[tokio::test]
async fn rule_07_a_domain_without_space_is_refused_and_leaves_nothing() {
    let cluster = racks().await;
    assert_refused(
        cluster.create(&wanted("v", &["c"], &["c"])).await,
        ErrorKind::ResourceExhausted,
        "network domain c: there is tank on storage0 in network domain a",
    );
    let mut request = wanted("v", &["a"], &["a"]);
    request.capacity_range = Some(range(5 << 30, 0));
    assert_refused(
        cluster.create(&request).await,
        ErrorKind::ResourceExhausted,
        "tank on storage0",
    );
    let volumes = cluster.controller.store.volumes();
    assert_eq!(volumes.list().await.unwrap().objects, []);
}

#[tokio::test]
async fn a_retry_gets_the_same_topology_or_is_refused() {
    let cluster = racks().await;
    let made = cluster.create(&wanted("v", &["a"], &["a"])).await.unwrap();
    for same in [
        wanted("v", &["a"], &["a"]),
        wanted("v", &["b", "a"], &["b"]),
        wanted("v", &[], &["b"]),
        wanted("v", &[], &[]),
    ] {
        assert_eq!(cluster.create(&same).await.unwrap(), made, "{same:?}");
    }
    assert_refused(
        cluster.create(&wanted("v", &["b"], &["b"])).await,
        ErrorKind::AlreadyExists,
        "it is in network domain a",
    );
    // The host moves to another domain. A PersistentVolume's topology never changes, so the answer stays the same.
    cluster
        .report_pools_in(Some("b"), "storage0", vec![pool("tank", 4 * GIB)])
        .await;
    assert_eq!(
        cluster.create(&wanted("v", &["a"], &["a"])).await.unwrap(),
        made
    );
}

#[tokio::test]
async fn a_copy_stays_in_the_domain_of_its_source_or_is_refused() {
    let cluster = racks().await;
    cluster.create(&wanted("pvc-1", &["a"], &[])).await.unwrap();
    cluster.snapshot("snap-1", "pvc-1").await.unwrap();
    for source in [
        sources::from_volume("pvc-1"),
        sources::from_snapshot("pvc-1@snap-1"),
    ] {
        let copy = |name: &str, requisite: &[&str], preferred: &[&str]| {
            let mut request = wanted(name, requisite, preferred);
            request.volume_content_source = Some(source.clone());
            request
        };
        assert_refused(
            cluster.create(&copy("copy", &["b"], &["b"])).await,
            ErrorKind::ResourceExhausted,
            "a copy stays in its source's pool: no pool can be reached from network domain b",
        );
        for (requisite, preferred) in [(&["b", "a"][..], &["b"][..]), (&[], &["b"]), (&[], &[])] {
            let made = cluster.create(&copy("copy", requisite, preferred)).await;
            assert_eq!(made.unwrap().accessible_topology, [segment("a")]);
            cluster.delete("copy").await.unwrap();
        }
    }
}

#[tokio::test]
async fn list_and_get_report_the_topology_that_create_returned() {
    let cluster = racks().await;
    let made = cluster.create(&wanted("v", &["a"], &[])).await.unwrap();
    let page = Page::new(0, "", Entries::Volumes).unwrap();
    let listed = answers::list(&cluster.controller, page, deadline())
        .await
        .unwrap();
    assert_eq!(listed.entries[0].volume.as_ref(), Some(&made));
    let one = answers::get(&cluster.controller, "v", deadline())
        .await
        .unwrap();
    assert_eq!(one.volume, Some(made));
}

async fn available(cluster: &Cluster, from: Option<csi::Topology>) -> i64 {
    let request = csi::GetCapacityRequest {
        accessible_topology: from,
        ..Default::default()
    };
    match check::capacity(&request).unwrap() {
        Some(query) => {
            let answer = answers::get_capacity(&cluster.controller, query, deadline())
                .await
                .unwrap();
            answer.available_capacity
        }
        None => 0,
    }
}

#[tokio::test]
async fn capacity_counts_only_reachable_pools() {
    let cluster = racks().await;
    for (from, gib) in [
        (None, 33),
        (Some(segment("a")), 24),
        (Some(segment("b")), 29),
        (Some(segment("c")), 20),
        (Some(csi::Topology::default()), 20),
    ] {
        assert_eq!(
            available(&cluster, from.clone()).await,
            gib << 30,
            "{from:?}"
        );
    }
}

/// A controller that is not configured for network domains ignores the domains that agents report.
#[tokio::test]
async fn in_a_flat_network_domains_are_ignored_and_requests_for_them_refused() {
    let cluster = Cluster::in_network(Agent::Succeeds, Topology::Flat);
    cluster
        .report_pools_in(Some("a"), "storage0", vec![pool("tank", 4 * GIB)])
        .await;
    assert_refused(
        cluster.create(&wanted("v", &["a"], &[])).await,
        ErrorKind::InvalidArgument,
        "--topology",
    );
    let made = cluster.create(&wanted("v", &[], &[])).await.unwrap();
    assert_eq!(made.accessible_topology, []);
    for (from, gib) in [
        (None, 4),
        (Some(csi::Topology::default()), 4),
        (Some(segment("a")), 0),
    ] {
        assert_eq!(
            available(&cluster, from.clone()).await,
            gib << 30,
            "{from:?}"
        );
    }
}
