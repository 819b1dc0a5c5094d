//! ControllerExpandVolume and ControllerModifyVolume.

use std::collections::HashMap;

use super::*;
use crate::model::parameters::Changes;
use crate::model::volume::{Provisioning, Tuning, reason};

fn changes(key: &str, value: &str) -> Changes {
    Changes::parse(&HashMap::from([(key.to_owned(), value.to_owned())])).unwrap()
}

impl Cluster {
    async fn modify(&self, key: &str, value: &str) -> Result<(), Error> {
        let changes = changes(key, value);
        Box::pin(self.controller.modify("pvc-1", changes, deadline())).await
    }

    async fn tuning(&self) -> Tuning {
        self.volume().await.unwrap().spec.tuning
    }

    /// Makes the simulated agent answer the current spec once.
    async fn answer_once(&self, agent: Agent) {
        self.edit_status(|v| apply_change(v, agent)).await;
    }
}

#[tokio::test]
async fn rule_07_an_expand_is_idempotent() {
    let cluster = Cluster::new(Agent::Succeeds);
    cluster.create_default().await;
    assert_eq!(cluster.expand(2 * GIB + 1, 0).await, Ok(2 * GIB + BLOCK));
    let before = cluster.volume().await.unwrap();
    assert_eq!(before.spec.capacity, 2 * GIB + BLOCK);
    for (required, limit) in [
        (2 * GIB + 1, 0),
        (GIB, 0),
        (0, 3 * GIB),
        (1, 2 * GIB + BLOCK),
    ] {
        assert_eq!(
            cluster.expand(required, limit).await,
            Ok(2 * GIB + BLOCK),
            "{required} {limit}"
        );
    }
    assert_eq!(
        cluster.volume().await.unwrap(),
        before,
        "nothing was written"
    );
    let steps = cluster.steps();
    assert!(
        steps.contains(&vec![
            "volume.expand".into(),
            "volume.await-expanded".into()
        ]),
        "{steps:?}"
    );
}

#[tokio::test]
async fn rule_07_limits_hold_and_nothing_shrinks() {
    let cluster = Cluster::new(Agent::Succeeds);
    cluster.create_default().await;
    for (required, limit) in [(2 * GIB + 1, 2 * GIB + 2), (1, GIB), (0, 5), (u64::MAX, 0)] {
        assert_refused(
            cluster.expand(required, limit).await,
            ErrorKind::OutOfRange,
            "capacity_range",
        );
    }
    cluster
        .report_pools("storage0", vec![pool("tank", 10 * GIB)])
        .await;
    assert_refused(
        cluster.expand(11 * GIB, 0).await,
        ErrorKind::OutOfRange,
        "tank",
    );
    let volume = cluster.volume().await.unwrap();
    assert_eq!(
        (volume.spec.capacity, volume.metadata.generation),
        (GIB + BLOCK, 1)
    );
    assert_refused(
        answers::expand(
            &cluster.controller,
            "pvc-2",
            Range {
                required: 1,
                limit: 0,
            },
            None,
            deadline(),
        )
        .await,
        ErrorKind::NotFound,
        "pvc-2",
    );
    let raw = check::capability(Some(&block(Mode::SingleNodeWriter))).unwrap();
    let range = Range {
        required: 2 * GIB,
        limit: 0,
    };
    assert_refused(
        answers::expand(&cluster.controller, "pvc-1", range, Some(raw), deadline()).await,
        ErrorKind::InvalidArgument,
        "raw device",
    );
}

#[tokio::test]
async fn rule_07_an_expand_that_zfs_rejects_is_reverted() {
    let cluster = Cluster::new(Agent::Succeeds);
    cluster.create_default().await;
    cluster.set_agent(Agent::Fails(reason::NO_SPACE));
    assert_refused(
        cluster.expand(5 * GIB, 0).await,
        ErrorKind::OutOfRange,
        "ZFS says no",
    );
    assert_eq!(
        cluster.volume().await.unwrap().spec.capacity,
        GIB + BLOCK,
        "the size is reverted, so the agent does not retry"
    );
    // Each call writes its change again, and gets an answer of its own.
    assert_refused(
        cluster.expand(5 * GIB, 0).await,
        ErrorKind::OutOfRange,
        "ZFS says no",
    );
    cluster.set_agent(Agent::Succeeds);
    assert_eq!(
        cluster.expand(2 * GIB, 0).await,
        Ok(2 * GIB),
        "a smaller size fits"
    );
    assert_eq!(cluster.expand(5 * GIB, 0).await, Ok(5 * GIB));
}

#[tokio::test]
async fn a_filesystem_volume_that_takes_most_of_its_pool_can_grow_into_the_rest() {
    let cluster = Cluster::new(Agent::Succeeds);
    let request = request_with(|r| {
        r.capacity_range = Some(range((8 * GIB).cast_signed(), 0));
        r.parameters.insert("type".into(), "filesystem".into());
        let networks = ("nfsExportCIDRs".to_owned(), "10.0.0.0/24".to_owned());
        r.parameters.extend([networks]);
    });
    cluster.create(&request).await.unwrap();
    let nearly_full = vec![pool("tank", 2 * GIB)];
    cluster.report_pools("storage0", nearly_full).await;
    let too_large = cluster.expand(11 * GIB, 0).await;
    assert_refused(too_large, ErrorKind::OutOfRange, "were it empty");
    let (required, limit) = (10 * GIB, 0);
    let controller = &cluster.controller;
    let grown = answers::expand(
        controller,
        "pvc-1",
        Range { required, limit },
        None,
        deadline(),
    );
    assert_eq!(grown.await.unwrap().capacity_bytes.unsigned_abs(), 10 * GIB);
}

#[tokio::test]
async fn rule_09_an_expand_is_answered_once_its_size_was_read_back() {
    let cluster = Cluster::new(Agent::Succeeds);
    cluster.create_default().await;
    cluster.set_agent(Agent::Silent);
    let timed_out = cluster.expand_by(2 * GIB, 0, short_deadline()).await;
    assert_refused(timed_out, ErrorKind::DeadlineExceeded, "expanded");
    // The size alone is not enough: the agent must also confirm the generation.
    cluster
        .edit_status(|v| v.status.actual_capacity = Some(2 * GIB))
        .await;
    let timed_out = cluster.expand_by(2 * GIB, 0, short_deadline()).await;
    assert_refused(timed_out, ErrorKind::DeadlineExceeded, "expanded");
    cluster.answer_once(Agent::Fails(reason::KERNEL)).await;
    let timed_out = cluster.expand_by(2 * GIB, 0, short_deadline()).await;
    assert_refused(timed_out, ErrorKind::DeadlineExceeded, "ZFS says no");
    assert_eq!(
        cluster.volume().await.unwrap().spec.capacity,
        2 * GIB,
        "the agent retries, so the change is not reverted"
    );
    cluster.answer_once(Agent::Succeeds).await;
    assert_eq!(cluster.expand(2 * GIB, 0).await, Ok(2 * GIB));
}

#[tokio::test]
async fn a_stale_rejection_does_not_fail_the_next_call() {
    let cluster = Cluster::new(Agent::Succeeds);
    cluster.create_default().await;
    cluster.set_agent(Agent::Silent);
    let timed_out = cluster.expand_by(5 * GIB, 0, short_deadline()).await;
    assert_refused(timed_out, ErrorKind::DeadlineExceeded, "expanded");
    // The agent rejects the change after the call has timed out.
    cluster.answer_once(Agent::Fails(reason::NO_SPACE)).await;
    let generation = cluster.volume().await.unwrap().metadata.generation;
    cluster.set_agent(Agent::Succeeds);
    assert_eq!(
        cluster.expand(5 * GIB, 0).await,
        Ok(5 * GIB),
        "a retry succeeds once there is space"
    );
    assert_eq!(
        cluster.volume().await.unwrap().metadata.generation,
        generation + 2
    );
}

#[tokio::test]
async fn a_modify_is_idempotent_and_changes_only_the_named_properties() {
    let cluster = Cluster::new(Agent::Succeeds);
    cluster
        .create(&request_with_parameter("compression", "lz4"))
        .await
        .unwrap();
    cluster.modify("sync", "always").await.unwrap();
    cluster.modify("refreservation", "auto").await.unwrap();
    let expected = Tuning {
        trim_interval: "1d".into(),
        compression: "lz4".into(),
        sync: "always".into(),
        provisioning: Provisioning::Thick,
        ..Tuning::default()
    };
    let volume = cluster.volume().await.unwrap();
    assert_eq!(
        (&volume.spec.tuning, &volume.spec.tuning_before),
        (&expected, &None)
    );
    cluster.modify("sync", "always").await.unwrap();
    assert_eq!(
        cluster.volume().await.unwrap().spec,
        volume.spec,
        "nothing was written"
    );
    assert_refused(
        cluster
            .controller
            .modify("pvc-2", changes("sync", "always"), deadline())
            .await,
        ErrorKind::NotFound,
        "pvc-2",
    );
}

#[tokio::test]
async fn properties_that_zfs_rejects_are_reverted() {
    let cluster = Cluster::new(Agent::Succeeds);
    cluster
        .create(&request_with_parameter("sync", "always"))
        .await
        .unwrap();
    let before = cluster.tuning().await;
    for (reason, kind) in [
        (reason::BAD_PROPERTY, ErrorKind::InvalidArgument),
        (reason::NO_SPACE, ErrorKind::ResourceExhausted),
    ] {
        cluster.set_agent(Agent::Fails(reason));
        assert_refused(
            cluster.modify("refreservation", "auto").await,
            kind,
            "ZFS says no",
        );
        let volume = cluster.volume().await.unwrap();
        assert_eq!(
            (volume.spec.tuning, volume.spec.tuning_before),
            (before.clone(), None)
        );
    }
    cluster.set_agent(Agent::Succeeds);
    cluster.modify("refreservation", "auto").await.unwrap();
    assert_eq!(cluster.tuning().await.provisioning, Provisioning::Thick);
}

#[tokio::test]
async fn a_stale_rejection_of_a_modify_does_not_fail_an_expand() {
    let cluster = Cluster::new(Agent::Succeeds);
    cluster.create_default().await;
    let before = cluster.tuning().await;
    cluster.set_agent(Agent::Silent);
    let timed_out =
        cluster
            .controller
            .modify("pvc-1", changes("compression", "zstd"), short_deadline());
    assert_refused(timed_out.await, ErrorKind::DeadlineExceeded, "modified");
    cluster
        .answer_once(Agent::Fails(reason::BAD_PROPERTY))
        .await;
    cluster.set_agent(Agent::Succeeds);
    assert_eq!(cluster.expand(2 * GIB, 0).await, Ok(2 * GIB));
    assert_eq!(cluster.tuning().await, before);
}

#[tokio::test]
async fn a_rejected_expand_does_not_revert_an_earlier_modify() {
    let cluster = Cluster::new(Agent::Succeeds);
    cluster.create_default().await;
    cluster.modify("sync", "always").await.unwrap();
    cluster.set_agent(Agent::Fails(reason::NO_SPACE));
    assert_refused(
        cluster.expand(5 * GIB, 0).await,
        ErrorKind::OutOfRange,
        "ZFS says no",
    );
    assert_eq!(cluster.tuning().await.sync, "always");
}

#[tokio::test]
async fn a_change_that_succeeds_after_its_rejection_is_not_reverted() {
    let cluster = Cluster::new(Agent::Succeeds);
    cluster.create_default().await;
    cluster.set_agent(Agent::Silent);
    let timed_out = cluster.expand_by(2 * GIB, 0, short_deadline()).await;
    assert_refused(timed_out, ErrorKind::DeadlineExceeded, "expanded");
    cluster.answer_once(Agent::Fails(reason::NO_SPACE)).await;
    let refused_then = cluster.volume().await.unwrap();
    cluster.answer_once(Agent::Succeeds).await;
    let now = cluster
        .controller
        .revert_rejected(refused_then, deadline())
        .await
        .unwrap();
    assert_eq!(
        now.unwrap().status.actual_capacity,
        Some(2 * GIB),
        "the agent applied the change despite the error"
    );
    assert_eq!(cluster.volume().await.unwrap().spec.capacity, 2 * GIB);
}
