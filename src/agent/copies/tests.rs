//! Tests of the pure parts. Transfers, moves and failovers are tested in the lab.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use rand::rngs::ChaCha8Rng;
use rand::{RngExt, SeedableRng};
use serde_json::json;
use uuid::Uuid;

use super::plan;
use super::protocol::{Action, FoundSnapshot, Purpose, Request, Subject};
use super::schedule::{Ending, Order, Schedule, Task};
use crate::agent::host::copy_record::{CopyRecord, Role};
use crate::agent::host::dataset::Format;
use crate::model::volume::conversion::Probe;
use crate::model::volume::copies::{ArrivalKind, MovePhase, MoveStatus, Place};
use crate::model::volume::{FsType, Volume};

fn place(node: &str) -> Place {
    Place {
        node: node.into(),
        base: "tank".into(),
    }
}

/// A volume on host `a` with a complete replica on `b`.
fn volume(name: &str, group: &str) -> Volume {
    let time = "2026-01-01T00:00:00.000Z";
    serde_json::from_value(json!({
        "metadata": {"name": name},
        "spec": {"pool": "tank", "capacity": 1, "ownerNode": "a", "volName": name, "volumeID": name, "replicaGroup": group, "replica": place("b")},
        "status": {"wasReady": true, "replicatedAt": time, "copies": [{"node": "b", "pool": "tank", "state": "Following", "asOf": time}]},
    }))
    .unwrap()
}

/// Lets all jobs end that need no transfer, and returns the others that start.
fn transfers(schedule: &mut Schedule, now: Instant) -> Vec<Order> {
    let mut started = Vec::new();
    loop {
        let (short, long): (Vec<_>, Vec<_>) = schedule
            .start(now)
            .into_iter()
            .partition(|order| order.task == Task::Settle);
        started.extend(long);
        if short.is_empty() {
            return started;
        }
        short
            .iter()
            .for_each(|order| schedule.finish(order, Ending::Done, now));
    }
}

#[test]
fn replica_groups_are_one_job_and_first_copies_do_not_hold_them_up() {
    let now = Instant::now();
    let mut schedule = Schedule::new("a", now);
    for name in ["new-1", "new-2", "new-3", "old-1", "old-2"] {
        let mut volume = volume(name, "db");
        volume
            .status
            .replicated_at
            .take_if(|_| name.starts_with("new"));
        schedule.note(Arc::new(volume), now);
    }
    let orders = transfers(&mut schedule, now);
    let jobs = BTreeSet::from_iter(
        orders
            .iter()
            .map(|order| format!("{}:{}", order.group, order.handles.join(","))),
    );
    assert_eq!(Vec::from_iter(jobs), [":new-1", ":new-2", "db:old-1,old-2"]);

    let group = orders.iter().find(|order| order.group == "db").unwrap();
    schedule.finish(group, Ending::Done, now + Duration::from_secs(7));
    assert_eq!(schedule.next_due(now), Some(now + Duration::from_secs(300)));
}

#[test]
fn replica_transfers_stop_for_a_deletion_but_not_for_an_expansion() {
    let (now, mut volume) = (Instant::now(), volume("v", ""));
    let mut schedule = Schedule::new("a", now);
    schedule.note(Arc::new(volume.clone()), now);
    let order = transfers(&mut schedule, now).remove(0);
    (volume.spec.capacity, volume.metadata.generation) = (2, 2);
    schedule.note(Arc::new(volume.clone()), now);
    assert!(!order.stop.load(Ordering::Relaxed));
    volume.metadata.deletion_timestamp = Some("now".into());
    schedule.note(Arc::new(volume), now);
    assert!(order.stop.load(Ordering::Relaxed));
    assert!(schedule.start(now).is_empty());
    schedule.finish(&order, Ending::Stopped, now);
    assert_eq!(schedule.start(now)[0].task, Task::Settle);
}

#[test]
fn rule_15_replica_pruning_keeps_the_base_and_every_later_moment() {
    let mut random = ChaCha8Rng::seed_from_u64(39);
    for _ in 0..2000 {
        let purpose = |at: u8| [Purpose::Round(at.into()), Purpose::Object, Purpose::Other];
        let copy = Vec::from_iter((0..8).map(|at| FoundSnapshot {
            guid: at.into(),
            purpose: purpose(at)[random.random_range(0..3)],
        }));
        let (keep, as_of) = (
            BTreeSet::from([random.random_range(0..8)]),
            random.random_range(0..8),
        );
        let unneeded = plan::unneeded(&copy, &keep, Some(as_of));
        let left = Vec::from_iter(copy.iter().copied().filter(|s| !unneeded.contains(&s.guid)));
        let base =
            |all: &[FoundSnapshot]| all.iter().copied().rfind(|s| s.purpose != Purpose::Other);
        assert_eq!(base(&left), base(&copy));
        assert!(
            copy.iter()
                .filter(|s| s.purpose == Purpose::Other || keep.contains(&s.guid))
                .all(|s| left.contains(s))
        );
        for moment in as_of..8 {
            let state = |all: &[FoundSnapshot]| plan::position_as_of(all, moment).map(|at| all[at]);
            assert_eq!(state(&left), state(&copy));
        }
        let is_old = |s: &&FoundSnapshot| {
            matches!(s.purpose, Purpose::Round(at) if at <= as_of) && !keep.contains(&s.guid)
        };
        assert!(left.iter().filter(is_old).count() <= 1);
    }
}

#[test]
fn rule_16_replica_of_a_later_epoch_or_another_volume_is_never_superseded() {
    let record = |role, lineage: &str, epoch| CopyRecord {
        role,
        lineage: lineage.into(),
        epoch,
        ..CopyRecord::default()
    };
    let by = Subject::new(&volume("v", ""), &record(Role::Served, "x", 2), &place("b"));
    for (role, lineage, epoch, expected) in [
        (Role::Served, "x", 1, true),
        (Role::Replica, "x", 2, true),
        (Role::Served, "x", 2, false),
        (Role::Replica, "x", 3, false),
        (Role::Replica, "y", 0, false),
    ] {
        assert_eq!(
            plan::is_superseded(&record(role, lineage, epoch), &by),
            expected,
            "{role:?} {lineage} {epoch}"
        );
    }
    assert_ne!(CopyRecord::parse("{\"role\":\"Later\"}").role, Role::Served);
}

#[test]
fn rule_16_replica_failovers_in_a_row_forget_no_place_that_may_serve() {
    let mut volume = volume("v", "");
    volume.status.moving = Some(MoveStatus {
        to: place("c"),
        phase: MovePhase::Switching,
        ..MoveStatus::default()
    });
    volume.relocate(&place("b"), ArrivalKind::Failover);
    assert_eq!(volume.spec.replica, Some(place("a")));
    let arrival = volume.relocate(&place("d"), ArrivalKind::Failover);
    assert_eq!(
        (arrival.number, &*arrival.from),
        (2, &["a", "b", "c"].map(place)[..])
    );
}

#[test]
fn rule_12_replica_requests_name_only_datasets_of_volumes() {
    let record = CopyRecord {
        lineage: "x".into(),
        ..CopyRecord::default()
    };
    for (handle, base, is_valid) in [
        ("v", "tank/k8s", true),
        ("../v", "tank", false),
        ("v@s", "tank", false),
        ("v", "tank/csi", false),
    ] {
        let subject = Subject::new(
            &volume(handle, ""),
            &record,
            &Place {
                node: "b".into(),
                base: base.into(),
            },
        );
        let request = serde_json::to_vec(&Request {
            subject,
            action: Action::Discard,
        })
        .unwrap();
        assert_eq!(
            Request::parse(&request).is_ok(),
            is_valid,
            "{base} {handle}"
        );
    }
}

#[test]
fn replica_is_updated_when_a_conversion_is_recorded() {
    let (now, mut volume) = (Instant::now(), volume("v", ""));
    let mut schedule = Schedule::new("a", now);
    for (uuid, expected) in [(None, 1), (None, 0), (Some(Uuid::from_u128(9)), 1)] {
        volume.status.filesystem_uuid = uuid;
        schedule.note(Arc::new(volume.clone()), now);
        let mut rounds = 0;
        while let Some(order) = schedule.start(now).pop() {
            rounds += usize::from(order.task == Task::Replicate);
            schedule.finish(&order, Ending::Done, now);
        }
        assert_eq!(rounds, expected);
    }
}

#[test]
fn replica_from_before_a_conversion_does_not_take_over() {
    let (uuid, mut volume) = (Uuid::from_u128(9), volume("v", ""));
    plan::check_converted(&volume, "tank/v", &Format::Raw).unwrap();
    volume.status.probe = Some(Box::new(Probe {
        fs_type: Some(FsType::Ext4),
        uuid: Some(uuid),
        ..Probe::default()
    }));
    let refused = plan::check_converted(&volume, "tank/v", &Format::Raw).unwrap_err();
    assert!(
        refused
            .message
            .ends_with(&format!(":format=ext4:{uuid} tank/v"))
    );
    plan::check_converted(&volume, "tank/v", &Format::Made(FsType::Ext4, uuid)).unwrap();
}
