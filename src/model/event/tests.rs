use serde_json::json;

use super::*;
use crate::model::object::{Verdict, set_condition};
use crate::model::volume::{self, MappedInitiator};

const UID: &str = "5a1c3c60-2f63-4f0e-9d0e-6a5f1f2f9a11";

/// A volume that belongs to the PVC `shop/data`.
fn claimed() -> Volume {
    let volume = json!({
        "metadata": {"name": "v", "uid": "u"},
        "spec": {
            "pool": "tank", "capacity": 1 << 30, "ownerNode": "storage0", "volName": format!("pvc-{UID}"),
            "volumeID": "v", "claim": {"namespace": "shop", "name": "data"},
        },
        "status": {"wasReady": true},
    });
    serde_json::from_value(volume).unwrap()
}

fn with_condition(
    volume: &Volume,
    kind: &str,
    status: &str,
    reason: &str,
    message: &str,
) -> Volume {
    let mut volume = volume.clone();
    let verdict = Verdict {
        kind,
        status,
        reason,
        message,
    };
    let generation = volume.metadata.generation;
    set_condition(&mut volume.status.conditions, verdict, generation, "");
    volume
}

fn failed(volume: &Volume, reason: &str, message: &str) -> Volume {
    with_condition(volume, "Ready", "False", reason, message)
}

fn ready(volume: &Volume) -> Volume {
    with_condition(volume, "Ready", "True", volume::reason::RECONCILED, "well")
}

fn summary(events: &[Event]) -> Vec<(&str, &Kind)> {
    let events = events.iter();
    events
        .map(|e| (e.reason.as_str(), &e.subject.kind))
        .collect()
}

#[test]
fn a_condition_is_reported_when_it_fails_and_recovers_but_not_for_a_retry() {
    let shop = Kind::Claim {
        namespace: "shop".into(),
    };
    let well = ready(&claimed());
    let lost = failed(&well, volume::reason::DATASET_MISSING, "rename it back");
    let events = of_volume(&well, &lost);
    assert_eq!(
        summary(&events),
        [
            (volume::reason::DATASET_MISSING, &shop),
            (volume::reason::DATASET_MISSING, &Kind::Volume)
        ]
    );
    assert_eq!(events[0].subject.name, "data");
    assert_eq!(events[0].subject.uid, UID);
    assert_eq!(events[1].subject.uid, "u");
    for event in &events {
        assert_eq!(event.severity, Severity::Warning);
        assert_eq!(event.note, "rename it back");
    }
    let again = failed(&lost, volume::reason::DATASET_MISSING, "in other words");
    assert_eq!(of_volume(&lost, &again), []);
    let other = failed(&lost, volume::reason::POOL_NOT_FOUND, "import it");
    assert_eq!(of_volume(&lost, &other).len(), 2);
    let over = of_volume(&lost, &ready(&lost));
    assert_eq!(
        summary(&over),
        [
            (reason::RECOVERED, &shop),
            (reason::RECOVERED, &Kind::Volume)
        ]
    );
    assert!(over[0].note.contains("DatasetMissing"), "{}", over[0].note);
    assert_eq!(over[0].severity, Severity::Normal);
    assert_eq!(of_volume(&well, &well), []);
}

#[test]
fn what_kubernetes_reports_on_the_claim_is_reported_on_the_volume_only() {
    let mut new = claimed();
    new.status.was_ready = false;
    let full = failed(&new, volume::reason::NO_SPACE, "full");
    let of_the_volume = [(volume::reason::NO_SPACE, &Kind::Volume)];
    assert_eq!(summary(&of_volume(&new, &full)), of_the_volume);
    assert_eq!(of_volume(&new, &ready(&new)), [], "it is created");
    let mut going = claimed();
    going.metadata.deletion_timestamp = Some("2026-01-01T00:00:00Z".into());
    let waits = failed(&going, volume::reason::BUSY, "held");
    assert_eq!(of_volume(&going, &waits).len(), 1);
    let mut unnamed = claimed();
    unnamed.spec.vol_name = "pvc-mine".into();
    let events = of_volume(&unnamed, &failed(&unnamed, volume::reason::KERNEL, "EIO"));
    assert_eq!(
        events[0].subject.uid, "",
        "the name of the volume contains no uid"
    );
}

#[test]
fn each_change_that_zfs_rejects_is_reported_once() {
    let mut volume = ready(&claimed());
    volume.metadata.generation = 2;
    volume.status.actual_capacity = Some(volume.spec.capacity);
    let refuse = |volume: &Volume| {
        with_condition(volume, "Applied", "False", volume::reason::NO_SPACE, "no")
    };
    let mut larger = volume.clone();
    larger.spec.capacity *= 2;
    let refused = refuse(&larger);
    let events = of_volume(&larger, &refused);
    assert_eq!(
        summary(&events),
        [(reason::EXPANSION_FAILED, &Kind::Volume)]
    );
    assert_eq!(events[0].note, "NoSpace: no");
    assert_eq!(of_volume(&refused, &refuse(&refused)), []);
    let tuned = of_volume(&volume, &refuse(&volume));
    assert_eq!(
        summary(&tuned),
        [(reason::MODIFICATION_FAILED, &Kind::Volume)]
    );
    let mut next = refused.clone();
    next.metadata.generation = 4;
    assert_eq!(of_volume(&next, &refuse(&next)).len(), 1, "another change");
    let applied = with_condition(&refused, "Applied", "True", volume::reason::RECONCILED, "");
    assert_eq!(of_volume(&refused, &applied), []);
}

#[test]
fn a_fence_is_reported_with_its_cause_and_a_publish_is_not() {
    let mut before = ready(&claimed());
    before.status.mapped_initiators = vec![MappedInitiator {
        node_name: "node0".into(),
        initiator_id: names::host_nqn("node0"),
        attached_at: String::new(),
        read_only: false,
        access_mode: Default::default(),
        direct: None,
    }];
    let mut published = before.clone();
    published.status.published_initiators = vec![names::host_nqn("node0")];
    assert_eq!(of_volume(&before, &published), []);
    let mut fenced = published.clone();
    fenced.status.published_initiators.clear();
    let events = of_volume(&published, &fenced);
    assert_eq!(summary(&events), [(reason::NODE_FENCED, &Kind::Volume)]);
    assert_eq!(events[0].node.as_deref(), Some("node0"));
    assert_eq!(events[0].severity, Severity::Normal);
    let note = &events[0].note;
    assert!(note.contains("ended its admission"), "{note}");
    fenced.metadata.deletion_timestamp = Some("2026-01-01T00:00:00Z".into());
    let events = of_volume(&published, &fenced);
    assert!(events[0].note.contains("deleted"), "{}", events[0].note);
}

#[test]
fn a_lost_snapshot_is_reported() {
    let before = json!({
        "metadata": {"name": "s"},
        "spec": {
            "snapName": "s", "kind": "Single", "ownerNode": "storage0", "pool": "tank", "poolGUID": "7", "members": [],
        },
    });
    let before: Snapshot = serde_json::from_value(before).unwrap();
    let mut after = before.clone();
    let verdict = Verdict {
        kind: "Ready",
        status: "False",
        reason: volume::reason::SOURCE_MISSING,
        message: "gone",
    };
    set_condition(&mut after.status.conditions, verdict, 1, "");
    let events = of_snapshot(&before, &after);
    let lost = (volume::reason::SOURCE_MISSING, &Kind::Snapshot);
    assert_eq!(summary(&events), [lost]);
    assert_eq!(of_snapshot(&after, &after), []);
}

fn pool(health: &str, available: u64) -> PoolStatus {
    PoolStatus {
        name: "tank".into(),
        guid: "7".into(),
        health: health.into(),
        available,
        ..PoolStatus::default()
    }
}

fn reasons(before: Option<&[PoolStatus]>, after: &[PoolStatus]) -> Vec<String> {
    let node =
        json!({"metadata": {"name": "n"}, "spec": {"nodeName": "n"}, "status": {"pools": after}});
    let node = serde_json::from_value(node).unwrap();
    let events = of_pools(before, &node);
    let of_node = |e: &Event| e.subject.kind == Kind::StorageNode && e.note.contains("tank");
    assert!(events.iter().all(of_node), "{events:?}");
    events.into_iter().map(|e| e.reason).collect()
}

#[test]
fn a_pool_is_reported_when_it_disappears_degrades_fills_up_or_returns() {
    let (well, none) = ([pool("ONLINE", 9)], [""; 0]);
    assert_eq!(reasons(None, &well), none, "a new host");
    assert_eq!(reasons(Some(&well), &well), none);
    assert_eq!(reasons(Some(&well), &[pool("ONLINE", 5)]), none);
    assert_eq!(reasons(Some(&well), &[]), [reason::POOL_MISSING]);
    assert_eq!(reasons(Some(&[]), &well), ["PoolOnline"]);
    let sick = [pool("DEGRADED", 9)];
    assert_eq!(reasons(Some(&well), &sick), ["PoolDegraded"]);
    assert_eq!(reasons(None, &sick), ["PoolDegraded"]);
    assert_eq!(reasons(Some(&sick), &sick), none);
    let held = [pool("SUSPENDED", 9)];
    assert_eq!(reasons(Some(&sick), &held), ["PoolSuspended"]);
    assert_eq!(reasons(Some(&held), &well), ["PoolOnline"]);
    let full = [pool("ONLINE", 0)];
    assert_eq!(reasons(Some(&well), &full), [reason::POOL_FULL]);
    assert_eq!(reasons(Some(&full), &full), none);
    let stuck = [pool("SUSPENDED", 0)];
    assert_eq!(reasons(Some(&well), &stuck), ["PoolSuspended"], "not full");
    assert_eq!(
        reasons(Some(&stuck), &full),
        ["PoolOnline", reason::POOL_FULL]
    );
    let other = PoolStatus {
        guid: "8".into(),
        ..pool("ONLINE", 9)
    };
    assert_eq!(reasons(Some(&well), &[other]), [reason::POOL_REPLACED]);
}

#[test]
fn a_repaired_filesystem_is_also_reported_on_the_claim() {
    let volume = claimed();
    let events = filesystem_repaired(&volume);
    assert_eq!(events.len(), 2);
    assert_eq!(events[1].subject.kind, Kind::Volume);
    assert!(events[0].note.contains("storage0"), "{}", events[0].note);
}

#[test]
fn the_event_for_a_denied_node_names_it() {
    let event = access_denied(&claimed(), "node1", "node0 has it");
    assert_eq!(event.node.as_deref(), Some("node1"));
    assert_eq!(event.note, "node node1 is refused: node0 has it");
}

#[test]
fn replica_events_report_transitions_and_no_rounds() {
    use crate::model::volume::copies::{ArrivalKind, CopyState, CopyStatus, Place};
    let mut volume = claimed();
    let place = Place {
        node: "storage1".into(),
        base: "tank".into(),
    };
    volume.relocate(&place, ArrivalKind::Failover);
    let place = claimed().place();
    volume.spec.replica = Some(place.clone());
    volume.status.copies = vec![CopyStatus {
        place,
        ..CopyStatus::default()
    }];
    let mut step = |reasons: &[&str], change: fn(&mut volume::VolumeStatus)| {
        let before = volume.clone();
        change(&mut volume.status);
        let events = of_volume(&before, &volume).into_iter();
        assert_eq!(Vec::from_iter(events.map(|e| e.reason)), reasons.repeat(2));
    };
    step(&["VolumeFailedOver"], |s| s.arrival.number = 1);
    step(&[], |s| s.copies[0].sent_bytes = 9);
    step(&["ReplicaFailing"], |s| s.copies[0].message = "full".into());
    step(&[], |s| s.copies[0].message = "away".into());
    step(&["Recovered"], |s| s.copies[0].message.clear());
    step(&["CopyDiverged"], |s| {
        s.copies[0].state = CopyState::Diverged
    });
    step(&[], |s| s.copies[0].message = "away".into());
}
