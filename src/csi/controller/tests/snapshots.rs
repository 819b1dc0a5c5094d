//! Snapshots, single and in groups.

use super::*;
use crate::model::volume::reason;

impl Cluster {
    async fn group(&self, name: &str, volumes: &[&str]) -> Result<csi::VolumeGroupSnapshot, Error> {
        let request = csi::CreateVolumeGroupSnapshotRequest {
            name: name.into(),
            source_volume_ids: volumes.iter().map(|id| (*id).to_owned()).collect(),
            ..Default::default()
        };
        let wanted = check::group_snapshot(&request)?;
        let answer = answers::create_group(&self.controller, wanted, deadline()).await?;
        Ok(answer.group_snapshot.unwrap())
    }

    async fn delete_snapshot(&self, id: &str) -> Result<(), Error> {
        let id = id.split_once('@').unwrap();
        self.controller.delete_snapshot(id, deadline()).await
    }

    async fn objects(&self) -> Vec<Snapshot> {
        self.controller
            .store
            .snapshots()
            .list()
            .await
            .unwrap()
            .objects
    }

    /// Creates `pvc-1` in `tank`, and `pvc-2` and `pvc-3` in these pools.
    async fn volumes(&self, pools: [&str; 2]) {
        self.create_default().await;
        for (name, pool) in ["pvc-2", "pvc-3"].into_iter().zip(pools) {
            let mut request = request_with_parameter("pool", pool);
            request.name = name.into();
            self.create(&request).await.unwrap();
        }
    }
}

#[tokio::test]
async fn a_snapshot_is_taken_once_and_reports_its_size_and_time_from_zfs() {
    let cluster = Cluster::new(Agent::Succeeds);
    cluster.create_default().await;
    let taken = cluster.snapshot("snap-1", "pvc-1").await.unwrap();
    assert_eq!(taken.snapshot_id, "pvc-1@snap-1");
    assert_eq!(taken.source_volume_id, "pvc-1");
    assert_eq!(taken.size_bytes.unsigned_abs(), GIB + BLOCK);
    assert_eq!(taken.creation_time.unwrap().seconds, 1_767_225_599);
    assert!(taken.ready_to_use && taken.group_snapshot_id.is_empty());
    assert_eq!(cluster.snapshot("snap-1", "pvc-1").await.unwrap(), taken);
    let object = &cluster.objects().await[0];
    assert_eq!(object.metadata.finalizers.len(), 1);
    assert_eq!(object.spec.pool_guid, guid_of("tank"));
    assert_eq!(
        cluster.steps()[1],
        ["snapshot.create", "snapshot.await-ready"]
    );
    cluster.delete("pvc-1").await.unwrap();
    assert_eq!(
        cluster.snapshot("snap-1", "pvc-1").await.unwrap(),
        taken,
        "the snapshot outlives its volume"
    );
    cluster.delete_snapshot("pvc-1@snap-1").await.unwrap();
    cluster.delete_snapshot("pvc-1@snap-1").await.unwrap();
    assert_eq!(cluster.objects().await, []);
}

#[tokio::test]
async fn a_snapshot_name_cannot_be_reused_for_another_volume_or_kind() {
    let cluster = Cluster::new(Agent::Succeeds);
    cluster.volumes(["tank", "tank"]).await;
    cluster.snapshot("snap-1", "pvc-1").await.unwrap();
    assert_refused(
        cluster.snapshot("snap-1", "pvc-2").await,
        ErrorKind::AlreadyExists,
        "pvc-1",
    );
    cluster.snapshot("My Snap", "pvc-1").await.unwrap();
    let handle = names::handle_of("My Snap");
    assert_refused(
        cluster.snapshot(&handle, "pvc-1").await,
        ErrorKind::AlreadyExists,
        "My Snap",
    );
    cluster.group("g", &["pvc-1"]).await.unwrap();
    assert_refused(
        cluster.snapshot("group/g", "pvc-1").await,
        ErrorKind::AlreadyExists,
        "Group",
    );
    // A new volume has the old one's name.
    cluster.delete("pvc-1").await.unwrap();
    cluster.create_default().await;
    assert_refused(
        cluster.snapshot("snap-1", "pvc-1").await,
        ErrorKind::AlreadyExists,
        "earlier",
    );
}

#[tokio::test]
async fn snapshots_of_missing_or_pending_volumes_are_refused() {
    let cluster = Cluster::new(Agent::Silent);
    for id in ["pvc-1", "No Handle"] {
        assert_refused(cluster.snapshot("s", id).await, ErrorKind::NotFound, id);
    }
    assert_refused(
        cluster.snapshot("s", "a/b").await,
        ErrorKind::InvalidArgument,
        "source_volume_id",
    );
    assert_refused(
        cluster.snapshot("", "pvc-1").await,
        ErrorKind::InvalidArgument,
        "name",
    );
    cluster.write_unanswered().await;
    assert_refused(
        cluster.snapshot("s", "pvc-1").await,
        ErrorKind::Unavailable,
        "pvc-1",
    );
    assert_eq!(cluster.objects().await, []);
}

#[tokio::test]
async fn a_snapshot_that_fails_leaves_nothing() {
    let cluster = Cluster::new(Agent::Succeeds);
    cluster.create_default().await;
    for (reason, kind) in [
        (reason::NO_SPACE, ErrorKind::ResourceExhausted),
        (reason::DATASET_MISSING, ErrorKind::FailedPrecondition),
        (reason::KERNEL, ErrorKind::Internal),
    ] {
        cluster.set_agent(Agent::Fails(reason));
        assert_refused(
            cluster.snapshot("s", "pvc-1").await,
            kind,
            "cannot be taken",
        );
        assert_eq!(cluster.objects().await, [], "{reason}");
    }
}

#[tokio::test]
async fn rule_10_a_slow_snapshot_times_out_and_a_retry_finds_it() {
    let cluster = Cluster::new(Agent::Succeeds);
    cluster.create_default().await;
    cluster.set_agent(Agent::Silent);
    let timed_out = cluster.snapshot_by("s", "pvc-1", short_deadline()).await;
    assert_refused(timed_out, ErrorKind::DeadlineExceeded, "snapshot s");
    let mut object = cluster.objects().await.remove(0);
    make_taken(&mut object);
    let snapshots = cluster.controller.store.snapshots();
    snapshots.update_status(object).await.unwrap();
    cluster.snapshot("s", "pvc-1").await.unwrap();
    let timed_out = cluster
        .controller
        .delete_snapshot(("pvc-1", "s"), short_deadline());
    assert_refused(timed_out.await, ErrorKind::DeadlineExceeded, "snapshot s");
    assert_refused(
        cluster.snapshot("s", "pvc-1").await,
        ErrorKind::Aborted,
        "deleted",
    );
}

#[tokio::test]
async fn a_group_is_taken_at_one_moment_in_one_pool() {
    let cluster = Cluster::new(Agent::Succeeds);
    cluster.volumes(["tank", "fast"]).await;
    let group = cluster.group("g", &["pvc-2", "pvc-1"]).await.unwrap();
    assert!(group.ready_to_use && group.creation_time.is_some());
    let ids: Vec<_> = group.snapshots.iter().map(|s| &s.snapshot_id).collect();
    let id = |volume: &str| format!("{volume}@{}", group.group_snapshot_id);
    assert_eq!(ids, [&id("pvc-1"), &id("pvc-2")]);
    assert!(
        group
            .snapshots
            .iter()
            .all(|s| s.group_snapshot_id == group.group_snapshot_id)
    );
    assert_eq!(
        cluster.group("g", &["pvc-1", "pvc-2"]).await.unwrap(),
        group,
        "the order of the members does not matter"
    );
    assert_refused(
        cluster.group("g", &["pvc-1"]).await,
        ErrorKind::AlreadyExists,
        "pvc-2",
    );
    let across = cluster.group("h", &["pvc-1", "pvc-3"]).await;
    assert_refused(
        across.clone(),
        ErrorKind::FailedPrecondition,
        "pvc-1 is in pool tank",
    );
    assert_refused(
        across,
        ErrorKind::FailedPrecondition,
        "pvc-3 is in pool fast",
    );
    assert_refused(
        cluster.group("h", &["pvc-1", "pvc-1"]).await,
        ErrorKind::InvalidArgument,
        "twice",
    );
    assert_refused(
        cluster.group("h", &[]).await,
        ErrorKind::InvalidArgument,
        "source_volume_ids",
    );
    assert_refused(
        cluster.group("h", &["pvc-1", "pvc-9"]).await,
        ErrorKind::NotFound,
        "pvc-9",
    );
    assert_eq!(cluster.objects().await.len(), 1, "nothing was left behind");
}

#[tokio::test]
async fn a_group_can_only_be_deleted_as_a_whole() {
    let cluster = Cluster::new(Agent::Succeeds);
    cluster.volumes(["tank", "tank"]).await;
    let group = cluster.group("g", &["pvc-1", "pvc-2"]).await.unwrap();
    let id = &group.group_snapshot_id;
    let members: Vec<_> = group
        .snapshots
        .iter()
        .map(|s| s.snapshot_id.clone())
        .collect();
    assert_refused(
        cluster.delete_snapshot(&members[0]).await,
        ErrorKind::InvalidArgument,
        id,
    );
    for wrong in [&[][..], &members[..1], &["pvc-1@x".to_owned()]] {
        assert_refused(
            cluster.controller.delete_group(id, wrong, deadline()).await,
            ErrorKind::InvalidArgument,
            "snapshot_ids",
        );
        assert_refused(
            answers::get_group(&cluster.controller, id, wrong, deadline()).await,
            ErrorKind::InvalidArgument,
            "snapshot_ids",
        );
    }
    let found = answers::get_group(&cluster.controller, id, &members, deadline()).await;
    assert_eq!(found.unwrap().group_snapshot, Some(group.clone()));
    cluster
        .controller
        .delete_group(id, &members, deadline())
        .await
        .unwrap();
    cluster
        .controller
        .delete_group(id, &members, deadline())
        .await
        .unwrap();
    assert_refused(
        answers::get_group(&cluster.controller, id, &members, deadline()).await,
        ErrorKind::NotFound,
        id,
    );
    // A single snapshot is not found as a group.
    cluster.snapshot("s", "pvc-1").await.unwrap();
    cluster
        .controller
        .delete_group("s", &[], deadline())
        .await
        .unwrap();
    assert_refused(
        answers::get_group(&cluster.controller, "s", &[], deadline()).await,
        ErrorKind::NotFound,
        "s",
    );
    assert_eq!(cluster.objects().await.len(), 1);
}

fn list_changed_blocks(cluster: &mut Cluster, is_on: bool) {
    Arc::get_mut(&mut cluster.controller)
        .unwrap()
        .lists_changed_blocks = is_on;
}

async fn id_of(cluster: &Cluster, name: &str) -> String {
    cluster.snapshot(name, "pvc-1").await.unwrap().snapshot_id
}

#[tokio::test]
async fn a_name_that_is_used_again_gets_another_id_if_it_can_be_the_base_of_a_delta() {
    for name in [
        "nightly",
        "nightly-pvc-1e26b4c1-5215-4030-80c1-d3a85c563343",
        "snapshot-d41d8cd98f00b204e9800998ecf8427e",
    ] {
        let mut cluster = Cluster::new(Agent::Succeeds);
        cluster.create_default().await;
        let mut id = id_of(&cluster, name).await;
        list_changed_blocks(&mut cluster, true);
        let mut earlier = Vec::new();
        for _ in 0..2 {
            assert_eq!(id_of(&cluster, name).await, id);
            let parts = crate::model::snapshot::parse_id(&id).unwrap();
            cluster
                .controller
                .delete_snapshot(parts, deadline())
                .await
                .unwrap();
            earlier.push(id);
            id = id_of(&cluster, name).await;
            assert!(!earlier.contains(&id), "{name}");
        }
    }
}

#[tokio::test]
async fn a_retry_finds_its_snapshot_after_changed_blocks_were_turned_off() {
    let mut cluster = Cluster::new(Agent::Succeeds);
    cluster.create_default().await;
    list_changed_blocks(&mut cluster, true);
    let id = id_of(&cluster, "nightly").await;
    list_changed_blocks(&mut cluster, false);
    assert_eq!(id_of(&cluster, "nightly").await, id);
}

#[tokio::test]
async fn the_names_of_kubernetes_get_no_random_part() {
    let mut cluster = Cluster::new(Agent::Succeeds);
    cluster.create_default().await;
    list_changed_blocks(&mut cluster, true);
    for prefix in ["snapshot", "groupsnapshot"] {
        let name = format!("{prefix}-0b1f6c1e-52a4-4d5c-9a57-3f0c2f6f4e11");
        assert_eq!(id_of(&cluster, &name).await, format!("pvc-1@{name}"));
    }
}
