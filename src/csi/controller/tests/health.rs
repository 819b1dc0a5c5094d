//! Volume health.

use zvolt_proto::csi::VolumeHealthErrorType as Health;

use super::super::page::{Entries, Page};
use super::*;
use crate::model::volume::reason;

impl Cluster {
    /// Returns the statuses and reasons from ControllerGetVolumeHealth, and asserts that ControllerListVolumeHealth reports the same.
    async fn health(&self) -> Vec<(Health, String)> {
        let one = answers::health(&self.controller, "pvc-1", deadline())
            .await
            .unwrap();
        let one = one.volume_health.unwrap();
        let page = Page::new(0, "", Entries::Volumes).unwrap();
        let all = answers::list_health(&self.controller, page, deadline())
            .await
            .unwrap();
        match one.health_statuses.is_empty() {
            true => assert_eq!(all.entries, []),
            false => assert_eq!(all.entries, std::slice::from_ref(&one)),
        }
        let entries = one.health_statuses.into_iter();
        entries.map(|e| (e.status(), e.reason)).collect()
    }
}

fn problems(entries: &[(Health, &str)]) -> Vec<(Health, String)> {
    let owned = |(status, reason): &(Health, &str)| (*status, (*reason).to_owned());
    entries.iter().map(owned).collect()
}

#[tokio::test]
async fn a_healthy_volume_reports_no_problem() {
    let cluster = Cluster::new(Agent::Succeeds);
    cluster.create_default().await;
    assert_eq!(
        cluster.health().await,
        [],
        "a volume is healthy while no host has reported its pools"
    );
    cluster
        .report_pools("storage0", vec![pool("tank", GIB)])
        .await;
    assert_eq!(cluster.health().await, []);
    assert_refused(
        answers::health(&cluster.controller, "pvc-2", deadline()).await,
        ErrorKind::NotFound,
        "pvc-2",
    );
}

#[tokio::test]
async fn conditions_of_a_volume_are_reported_as_its_health() {
    let cluster = Cluster::new(Agent::Succeeds);
    cluster.create_default().await;
    for (reason, state, expected) in [
        (reason::DATASET_MISSING, State::Error, Health::DataLoss),
        (reason::POOL_REPLACED, State::Error, Health::Inaccessible),
        (reason::POOL_NOT_FOUND, State::Ready, Health::Inaccessible),
        (reason::DATASET_FOREIGN, State::Error, Health::Inaccessible),
        (reason::KERNEL, State::Error, Health::Inaccessible),
        (reason::KERNEL, State::Ready, Health::Degraded),
    ] {
        cluster
            .edit_status(|v| {
                v.status.state = state;
                v.status.conditions = vec![ready_is_false(reason, "so it is")];
            })
            .await;
        assert_eq!(cluster.health().await, problems(&[(expected, reason)]));
    }
    cluster
        .edit_status(|v| {
            make_ready(v);
            apply_change(v, Agent::Fails(reason::BAD_PROPERTY));
        })
        .await;
    assert_eq!(
        cluster.health().await,
        problems(&[(Health::Degraded, reason::BAD_PROPERTY)])
    );
    cluster.edit_status(|v| v.status.was_ready = false).await;
    assert_eq!(
        cluster.health().await,
        [],
        "a volume that was never ready reports no problems"
    );
}

#[tokio::test]
async fn problems_of_the_pool_are_reported_as_health_of_its_volumes() {
    let cluster = Cluster::new(Agent::Succeeds);
    cluster.create_default().await;
    let with_health = |health: &str| {
        let mut pool = pool("tank", GIB);
        pool.health = health.into();
        vec![pool]
    };
    for (pools, expected) in [
        (
            with_health("DEGRADED"),
            problems(&[(Health::Degraded, "PoolDegraded")]),
        ),
        (
            with_health("SUSPENDED"),
            problems(&[(Health::Inaccessible, "PoolSuspended")]),
        ),
        (
            vec![pool("tank", 0)],
            problems(&[(Health::Degraded, "PoolFull")]),
        ),
        (
            vec![pool("other", GIB)],
            problems(&[(Health::Inaccessible, reason::POOL_NOT_FOUND)]),
        ),
        // A pool with the same name but another GUID is another pool.
        (
            vec![PoolStatus {
                guid: "8".into(),
                ..pool("tank", GIB)
            }],
            problems(&[(Health::Inaccessible, reason::POOL_NOT_FOUND)]),
        ),
        // A pool with the same GUID but another name is the same pool.
        (
            vec![PoolStatus {
                name: "renamed".into(),
                ..pool("tank", GIB)
            }],
            Vec::new(),
        ),
    ] {
        cluster.report_pools("storage0", pools).await;
        assert_eq!(cluster.health().await, expected);
    }
}
