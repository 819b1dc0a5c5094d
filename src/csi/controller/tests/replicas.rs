//! Tests of several controllers that share one store. Each test interleaves two controllers at the worst moment. The controller that is
//! declared first acts last.

use super::*;
use crate::controller::holders::check_unpublished;
use crate::controller::wait::{delete_and_wait, delete_failed};
use crate::model::volume::reason;

impl Cluster {
    /// Another controller process on the same store.
    fn second_controller(&self) -> Self {
        let (store, config) = (
            self.controller.store.clone(),
            self.controller.config.clone(),
        );
        Self {
            controller: Arc::new(Controller::new(store, config, None, Journal::new(64))),
            agent: self.agent.clone(),
            dir: self.dir.clone(),
        }
    }

    /// Runs the rest of a DeleteVolume that has already read the volume as `seen`.
    async fn delete_seen(&self, seen: Volume) -> Result<(), Error> {
        let volumes = self.controller.store.volumes();
        let mut watch = volumes.watch(Some("pvc-1"));
        delete_and_wait(
            volumes,
            &mut watch,
            seen,
            check_unpublished,
            short_deadline(),
        )
        .await
    }
}

#[tokio::test]
async fn two_controllers_create_one_volume_for_one_name() {
    let one = Cluster::new(Agent::Succeeds);
    let other = one.second_controller();
    let [request, larger] = [(1 << 30, 2 << 30), (4 << 30, 0)]
        .map(|(required, limit)| request_with(|r| r.capacity_range = Some(range(required, limit))));
    let (made, same) = tokio::join!(one.create(&request), other.create(&request));
    assert_eq!(made.unwrap(), same.unwrap());
    assert_eq!(
        one.controller
            .store
            .volumes()
            .list()
            .await
            .unwrap()
            .objects
            .len(),
        1
    );
    one.delete("pvc-1").await.unwrap();
    let (made, differs) = tokio::join!(one.create(&request), other.create(&larger));
    let (refusal, fine) = match (made, differs) {
        (Ok(fine), Err(refusal)) | (Err(refusal), Ok(fine)) => (refusal, fine),
        both => panic!("{both:?}"),
    };
    assert_eq!(refusal.kind, ErrorKind::AlreadyExists, "{refusal}");
    assert_eq!(
        one.volume().await.unwrap().spec.capacity,
        fine.capacity_bytes.unsigned_abs()
    );
}

#[tokio::test]
async fn rule_04_a_volume_that_another_controller_has_just_published_is_not_deleted() {
    let deletes = Cluster::new(Agent::Succeeds);
    let publishes = deletes.second_controller();
    deletes.create_default().await;
    let seen = deletes.volume().await.unwrap();
    publishes.publish("node0").await.unwrap();
    assert_refused(
        deletes.delete_seen(seen).await,
        ErrorKind::FailedPrecondition,
        "node0",
    );
    let volume = deletes.volume().await.unwrap();
    assert!(!volume.is_deleting(), "the volume is still published");
}

#[tokio::test]
async fn rule_04_a_volume_that_another_controller_has_just_deleted_is_not_published() {
    let publishes = Cluster::new(Agent::Silent);
    publishes.write_unanswered().await;
    publishes.edit_status(make_ready).await;
    let mut watch = publishes.controller.store.volumes().watch(Some("pvc-1"));
    let deletes = publishes.second_controller();
    let seen = publishes.volume().await.unwrap();
    let timed_out = deletes.controller.delete("pvc-1", short_deadline()).await;
    assert_refused(timed_out, ErrorKind::DeadlineExceeded, "not gone");
    let node0 = writer("node0");
    let mapped = publishes
        .controller
        .map_host(seen, &node0, deadline())
        .await;
    assert_refused(mapped, ErrorKind::FailedPrecondition, "being deleted");
    while let Some(Change::Stored(volume)) = watch.next().await {
        assert_eq!(volume.status.mapped_initiators, []);
        if volume.is_deleting() {
            break;
        }
    }
}

#[tokio::test]
async fn rule_04_a_node_is_not_mapped_again_while_another_controller_unpublishes_it() {
    let cluster = Cluster::new(Agent::Silent);
    cluster.write_unanswered().await;
    cluster.edit_status(make_ready).await;
    let seen = cluster.volume().await.unwrap();
    // The other controller has published the volume to this node and unpublished it.
    let (node0, host) = (writer("node0"), names::host_nqn("node0"));
    cluster
        .edit_status(|v| v.status.published_initiators = vec![host.clone()])
        .await;
    let mapped = cluster.controller.map_host(seen, &node0, deadline()).await;
    assert_refused(mapped, ErrorKind::Aborted, "fenced");
    let volume = cluster.volume().await.unwrap();
    assert_eq!(volume.status.mapped_initiators, []);
}

#[tokio::test]
async fn rule_02_a_failed_create_does_not_delete_a_newer_volume_of_that_name() {
    let cleans_up = Cluster::new(Agent::Silent);
    let creates = cleans_up.second_controller();
    cleans_up.write_unanswered().await;
    cleans_up
        .edit_status(|v| {
            v.status.state = State::Error;
            v.status.conditions = vec![ready_is_false(reason::NO_SPACE, "full")];
        })
        .await;
    let failed = cleans_up.volume().await.unwrap();
    cleans_up.set_agent(Agent::Succeeds);
    creates.delete("pvc-1").await.unwrap();
    creates.create_default().await;
    cleans_up
        .delete_seen(failed)
        .await
        .expect("the cleanup succeeds although the failed volume is already gone");
    let volume = cleans_up
        .volume()
        .await
        .expect("the new volume with the same name survives");
    assert!(volume.status.was_ready && !volume.is_deleting());
}

#[tokio::test]
async fn rule_02_a_failed_create_keeps_a_volume_that_has_become_ready_meanwhile() {
    let cluster = Cluster::new(Agent::Silent);
    cluster.write_unanswered().await;
    let failed = cluster.volume().await.unwrap();
    cluster.edit_status(make_ready).await;
    let volumes = cluster.controller.store.volumes();
    let mut watch = volumes.watch(Some("pvc-1"));
    let kept = delete_failed(volumes, &mut watch, failed, deadline()).await;
    let refusal = Error::new(ErrorKind::ResourceExhausted, "no space").with_cleanup(kept);
    assert_eq!(
        refusal.message,
        "no space; the cleanup has not ended: the volume has become ready meanwhile: try again"
    );
    assert!(!cluster.volume().await.unwrap().is_deleting());
}

#[tokio::test]
async fn rule_04_a_mapping_that_was_admitted_meanwhile_is_kept() {
    let cleans_up = Cluster::new(Agent::Succeeds);
    let publishes = cleans_up.second_controller();
    cleans_up.create_default().await;
    publishes.publish("node0").await.unwrap();
    // The other controller has already answered its publish with success.
    let host = names::host_nqn("node0");
    let controller = &cleans_up.controller;
    controller
        .unmap_unadmitted("pvc-1", &host, deadline())
        .await
        .unwrap();
    let status = cleans_up.volume().await.unwrap().status;
    assert_eq!(status.mapped_initiators.len(), 1);
    cleans_up.set_agent(Agent::Silent);
    cleans_up
        .edit_status(|v| v.status.published_initiators.clear())
        .await;
    controller
        .unmap_unadmitted("pvc-1", &host, deadline())
        .await
        .unwrap();
    let status = cleans_up.volume().await.unwrap().status;
    assert_eq!(
        status.mapped_initiators,
        [],
        "a mapping without an admission is removed"
    );
}

#[tokio::test]
async fn rule_07_space_that_two_controllers_promise_is_given_once() {
    let one = Cluster::new(Agent::Succeeds);
    let other = one.second_controller();
    one.report_pools(
        "storage0",
        vec![pool("fast", GIB / 2), pool("tank", 3 * GIB)],
    )
    .await;
    let thick = |name: &str| {
        request_with(|r| {
            r.name = name.into();
            r.capacity_range = Some(range(2 << 30, 0));
            r.parameters.insert("pool".into(), "tank,fast".into());
            r.parameters.insert("provisioning".into(), "thick".into());
        })
    };
    // Neither volume is in the store when the other one is placed.
    let mut kept = Vec::new();
    for (cluster, name) in [(&one, "a"), (&other, "b")] {
        let wanted = check::volume(&thick(name)).unwrap();
        let placed = cluster.controller.place(&wanted, deadline()).await.unwrap();
        assert_eq!(placed.1.place.base, "tank");
        kept.push(placed);
    }
    drop(kept);
    one.create(&thick("a")).await.unwrap();
    one.set_agent(Agent::Fails(reason::NO_SPACE));
    one.report_pools(
        "storage0",
        vec![pool("fast", 4 * GIB), pool("tank", 3 * GIB)],
    )
    .await;
    assert_refused(
        other.create(&thick("b")).await,
        ErrorKind::ResourceExhausted,
        "cannot be made",
    );
    let volumes = one.controller.store.volumes();
    assert_eq!(
        volumes.get("b").await.unwrap(),
        None,
        "the rejected volume was cleaned up"
    );
    // A retry finds the pool that has space.
    one.set_agent(Agent::Succeeds);
    other.create(&thick("b")).await.unwrap();
    let home = volumes.get("b").await.unwrap().unwrap().spec.pool;
    assert_eq!(home, "fast");
}

#[tokio::test]
async fn two_controllers_take_one_snapshot_for_one_name() {
    let one = Cluster::new(Agent::Succeeds);
    let other = one.second_controller();
    one.create_default().await;
    let (taken, same) = tokio::join!(one.snapshot("s", "pvc-1"), other.snapshot("s", "pvc-1"));
    assert_eq!(taken.unwrap(), same.unwrap());
    let snapshots = one.controller.store.snapshots();
    assert_eq!(snapshots.list().await.unwrap().objects.len(), 1);
}

#[tokio::test]
async fn rule_09_concurrent_expands_end_with_the_larger_size() {
    let one = Cluster::new(Agent::Succeeds);
    let other = one.second_controller();
    one.create_default().await;
    let (small, large) = tokio::join!(one.expand(2 * GIB, 0), other.expand(3 * GIB, 0));
    assert!(small.unwrap() >= 2 * GIB && large.unwrap() >= 3 * GIB);
    let volume = one.volume().await.unwrap();
    assert_eq!(volume.spec.capacity, volume.status.actual_capacity.unwrap());
}
