//! Tests the placement of new volumes while a storage host is down, which means that its agent does not renew its Lease.

use super::*;
use crate::store::agents::Agents;
use crate::store::conformance;

fn tank(guid: &str, available: u64) -> PoolStatus {
    PoolStatus {
        guid: guid.into(),
        tenure: 1,
        ..pool("tank", available)
    }
}

impl Cluster {
    /// storage0 has more space than storage1.
    async fn of_two_hosts() -> Self {
        let cluster = Self::without_owner(Agent::Succeeds);
        for (node, pool) in [
            ("storage0", tank("1", 9 * GIB)),
            ("storage1", tank("2", 4 * GIB)),
        ] {
            cluster.report_pools(node, vec![pool]).await;
        }
        cluster
    }

    fn lose_storage0(&self) {
        let leases = [("storage0".into(), false), ("storage1".into(), true)];
        let agents = &self.controller.store.agents;
        agents.send_replace(Agents::Leases(leases.into()));
    }

    /// Repeats CreateVolume for `pvc-1`, and asserts that the same object is still waiting for storage0.
    async fn assert_keeps_waiting(&self) {
        let before = self.volume().await.unwrap();
        assert_eq!(before.spec.owner_node, "storage0");
        self.write_unanswered().await;
        assert_eq!(self.volume().await.unwrap(), before);
    }
}

#[tokio::test]
async fn a_host_that_is_down_gets_only_volumes_that_no_other_can_take() {
    let cluster = Cluster::of_two_hosts().await;
    cluster.lose_storage0();
    let query = check::capacity(&csi::GetCapacityRequest::default());
    let capacity = answers::get_capacity(&cluster.controller, query.unwrap().unwrap(), deadline());
    let available = capacity.await.unwrap().available_capacity;
    assert_eq!(available.unsigned_abs(), 4 * GIB);
    cluster.create_default().await;
    assert_eq!(cluster.volume().await.unwrap().spec.owner_node, "storage1");
    let large = |name: &'static str| {
        request_with(move |r| {
            r.name = name.into();
            r.capacity_range = Some(range(6 << 30, 0));
        })
    };
    cluster.create(&large("large")).await.unwrap();
    let placed = cluster.controller.store.volumes().get("large").await;
    assert_eq!(placed.unwrap().unwrap().spec.owner_node, "storage0");
    // storage1 takes over the pool of storage0, and reports less free space in it than storage0 last did.
    let taken_over = PoolStatus {
        tenure: 2,
        ..tank("1", GIB)
    };
    cluster.report_pools("storage1", vec![taken_over]).await;
    let refused = cluster.create(&large("larger")).await;
    assert_refused(refused, ErrorKind::ResourceExhausted, "storage1");
}

#[tokio::test]
async fn a_volume_that_waits_for_a_host_that_is_down_is_made_on_another() {
    // A controller may have died after it had deleted the first object.
    for was_deleted in [false, true] {
        let cluster = Cluster::of_two_hosts().await;
        cluster.write_unanswered().await;
        let first = cluster.volume().await.unwrap();
        assert_eq!(first.spec.owner_node, "storage0");
        if was_deleted {
            let volumes = cluster.controller.store.volumes();
            volumes.delete(&first).await.unwrap();
        }
        cluster.lose_storage0();
        cluster.write_unanswered().await;
        let second = cluster.volume().await.unwrap();
        assert_eq!(second.spec.owner_node, "storage1");
        assert!(second.metadata.uid != first.metadata.uid && !second.is_deleting());
    }
}

#[tokio::test]
async fn a_volume_keeps_waiting_for_a_host_that_runs_or_whose_pool_was_taken_over() {
    let cluster = Cluster::of_two_hosts().await;
    cluster.write_unanswered().await;
    cluster.assert_keeps_waiting().await;
    cluster.lose_storage0();
    let same_pool = vec![tank("1", 9 * GIB)];
    cluster.report_pools("storage1", same_pool).await;
    cluster.assert_keeps_waiting().await;
}

#[tokio::test]
async fn rule_02_a_volume_that_may_have_data_is_not_made_again_on_another_host() {
    // The agent answers after the controller has read the volume, but before the deletion.
    let cluster = Cluster::of_two_hosts().await;
    cluster.write_unanswered().await;
    let seen = cluster.volume().await.unwrap();
    cluster.edit_status(make_ready).await;
    let ready = cluster.volume().await;
    cluster.lose_storage0();
    let wanted = check::volume(&request()).unwrap();
    let left = cluster
        .controller
        .withdraw(seen.clone(), &wanted, deadline());
    assert_eq!(left.await.unwrap(), ready);
    cluster.create_default().await;
    assert_eq!(cluster.volume().await, ready);

    // The volume's object was restored from a backup, without a status.
    let cluster = Cluster::of_two_hosts().await;
    cluster.set_agent(Agent::Silent);
    let mut restored = Volume {
        spec: seen.spec,
        ..conformance::volume("pvc-1")
    };
    restored.metadata.annotations.requested_at = Some("2020-01-01T00:00:00Z".into());
    let volumes = cluster.controller.store.volumes();
    volumes.create(restored).await.unwrap();
    cluster.lose_storage0();
    cluster.assert_keeps_waiting().await;
}
