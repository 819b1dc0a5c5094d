//! Volumes below a dataset of the user's, and the reasons why a pool cannot take a volume.

use super::*;
use crate::model::storage_node::{DatasetSpace, FOREIGN, LOST};
use crate::model::volume::{Provenance, reason};

/// A pool of 100 GiB, with these datasets and the GiB that are available below each.
fn tank(datasets: &[(&str, u64)]) -> Vec<PoolStatus> {
    let space = |(name, gib): &(&str, u64)| DatasetSpace {
        name: (*name).into(),
        available: gib * GIB,
        used: 0,
    };
    vec![PoolStatus {
        datasets: Some(datasets.iter().map(space).collect()),
        ..pool("tank", 100 * GIB)
    }]
}

fn thick(name: &str, pools: &str, gib: u64) -> csi::CreateVolumeRequest {
    request_with(|r| {
        r.name = name.into();
        r.parameters.insert("pool".into(), pools.into());
        r.parameters.insert("provisioning".into(), "thick".into());
        r.capacity_range = Some(range((gib * GIB).cast_signed(), 0));
    })
}

async fn available_gib(cluster: &Cluster, pools: &str) -> u64 {
    let request = csi::GetCapacityRequest {
        parameters: [("pool".to_owned(), pools.to_owned())].into(),
        ..Default::default()
    };
    let query = check::capacity(&request).unwrap().unwrap();
    let answer = answers::get_capacity(&cluster.controller, query, deadline()).await;
    answer.unwrap().available_capacity.unsigned_abs() / GIB
}

#[tokio::test]
async fn a_volume_goes_to_the_host_that_has_the_dataset_and_must_fit_its_quota() {
    let cluster = Cluster::without_owner(Agent::Succeeds);
    cluster.report_pools("storage0", tank(&[])).await;
    cluster
        .report_pools("storage1", tank(&[("tank/k8s", 4)]))
        .await;
    cluster.create(&thick("v", "tank/k8s", 3)).await.unwrap();
    let volumes = cluster.controller.store.volumes();
    let spec = volumes.get("v").await.unwrap().unwrap().spec;
    assert_eq!(
        (&*spec.owner_node, &*spec.pool, spec.base()),
        ("storage1", "tank", "tank/k8s")
    );
    assert_eq!(
        spec.provenance,
        Provenance::Nested,
        "an earlier release must not be able to read it"
    );
    let full = cluster.create(&thick("w", "tank/k8s", 2)).await;
    assert_refused(full, ErrorKind::ResourceExhausted, "tank/k8s on storage1");
    let other = cluster.create(&thick("v", "tank", 3)).await;
    assert_refused(other, ErrorKind::AlreadyExists, "its pool is tank/k8s");
}

#[tokio::test]
async fn space_that_datasets_share_is_counted_once() {
    let cluster = Cluster::without_owner(Agent::Succeeds);
    let datasets = [
        ("tank/a", 10),
        ("tank/a/x", 10),
        ("tank/a/y", 8),
        ("tank/b", 5),
        ("tank/c", 100),
    ];
    cluster.report_pools("storage0", tank(&datasets)).await;
    for (pools, gib) in [
        ("tank/a,tank/b", 15),
        ("tank/a/x,tank/a/y", 10),
        ("tank,tank/b,tank/c", 100),
        ("tank/typo", 0),
    ] {
        assert_eq!(available_gib(&cluster, pools).await, gib, "{pools}");
    }
    cluster.create(&thick("v", "tank/a/x", 3)).await.unwrap();
    for (pools, gib) in [("tank/a", 7), ("tank/b", 5), ("tank/c", 97), ("tank", 97)] {
        assert_eq!(available_gib(&cluster, pools).await, gib, "{pools}");
    }
}

#[tokio::test]
async fn an_unreported_dataset_is_tried_unless_the_agent_is_too_old() {
    let cluster = Cluster::without_owner(Agent::Fails(reason::BASE_MISSING));
    let new = thick("v", "tank/new", 1);
    cluster
        .report_pools("storage0", vec![pool("tank", 100 * GIB)])
        .await;
    assert_refused(
        cluster.create(&new).await,
        ErrorKind::FailedPrecondition,
        "upgrade the agent",
    );
    cluster.report_pools("storage1", tank(&[])).await;
    assert_refused(
        cluster.create(&new).await,
        ErrorKind::FailedPrecondition,
        "storage1",
    );
    cluster.set_agent(Agent::Succeeds);
    cluster.create(&new).await.unwrap();
}

#[tokio::test]
async fn a_pool_that_zfs_shows_as_online_is_refused_with_the_real_cause() {
    let cluster = Cluster::without_owner(Agent::Succeeds);
    for (health, words) in [
        (FOREIGN, "has volumes of another cluster"),
        (FOREIGN, "run this on storage0: zvolt adopt tank --store /"),
        (FOREIGN, " --node-id storage0 --yes"),
        (LOST, "taken over by another host"),
    ] {
        let unusable = PoolStatus {
            health: health.into(),
            ..pool("tank", 100 * GIB)
        };
        cluster
            .report_pools("storage0", vec![unusable, pool("small", GIB)])
            .await;
        let alone = cluster.create(&thick("v", "tank/k8s", 2)).await;
        assert_refused(alone, ErrorKind::Unavailable, words);
        let in_a_list = cluster.create(&thick("v", "tank,small", 2)).await;
        assert_refused(in_a_list, ErrorKind::ResourceExhausted, words);
    }
}
