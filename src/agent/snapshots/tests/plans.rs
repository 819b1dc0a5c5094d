//! Tests of the plans for Snapshot objects.

use zvolt_kernel::zfs::{self, PoolState};

use crate::agent::host::dataset::{Dataset, Format};
use crate::agent::host::failure::{Class, Failure};
use crate::agent::host::properties::property_name;
use crate::agent::host::snapshots::SnapshotAct;
use crate::agent::reconcile::steps::{Finalize, SnapshotStep, Work};
use crate::agent::snapshots::plan::{Member, ObservedSnapshot, Plan, failed_status, plan};
use crate::agent::snapshots::record;
use crate::agent::tests::sim::site;
use crate::agent::tests::sim::zfs::snapshot;
use crate::model::snapshot::{Snapshot, SnapshotState, SnapshotStatus};
use crate::model::volume::reason;
use crate::ops::Step as _;
use crate::store::conformance::volume;

const UID: &str = "0f9d2c1e-7a52";

/// A new Snapshot of these volumes.
fn wanted(volumes: &[&str]) -> Snapshot {
    let sources: Vec<_> = volumes
        .iter()
        .map(|name| {
            let mut volume = volume(name);
            volume.metadata.uid = format!("uid of {name}");
            volume
        })
        .collect();
    let mut wanted = snapshot("s", &sources.iter().collect::<Vec<_>>());
    wanted.metadata.uid = UID.into();
    wanted
}

fn source(name: &str) -> Dataset {
    let mut properties = zfs::Properties::new();
    for (key, value) in [
        ("guid", "4711".to_owned()),
        ("volsize", "1073741824".to_owned()),
        (&property_name("handle"), name.to_owned()),
        (&property_name("uid"), format!("uid of {name}")),
        (&property_name("format"), Format::PENDING.to_owned()),
    ] {
        properties.insert(key.to_owned(), value);
    }
    Dataset::from_properties(name, &properties, properties.clone(), |size, _| Ok(size)).unwrap()
}

fn taken(dataset: &str, guid: u64) -> zfs::Snapshot {
    zfs::Snapshot {
        name: format!("{dataset}@s.0f9d2c1e"),
        guid,
        creation: 1_790_000_000,
        volsize: Some(1 << 30),
        user_properties: [(property_name("uid"), UID.to_owned())].into(),
        ..zfs::Snapshot::default()
    }
}

fn seen(members: Vec<Member>) -> ObservedSnapshot {
    ObservedSnapshot {
        pool: Some(PoolState {
            name: "tank".into(),
            guid: 77,
            health: "ONLINE".into(),
        }),
        members,
        strays: Vec::new(),
        now: "2026-11-01T12:00:00Z".into(),
    }
}

fn untaken(name: &str) -> Member {
    Member {
        found: None,
        source: Some(source(name)),
    }
}

fn found(dataset: &str, guid: u64) -> Member {
    Member {
        found: Some(taken(dataset, guid)),
        source: None,
    }
}

fn steps(plan: Plan) -> (&'static str, Vec<SnapshotStep>) {
    match plan {
        Some(Work::Run(operation, steps)) => (operation, steps),
        other => panic!("{other:?}"),
    }
}

fn names(plan: Plan) -> Vec<&'static str> {
    match plan {
        Some(Work::Finish(_, acts)) => {
            let acts = acts.iter().map(|act| act.name());
            acts.chain([Finalize.name()]).collect()
        }
        plan => steps(plan).1.iter().map(|s| s.name()).collect(),
    }
}

fn status(plan: Plan) -> SnapshotStatus {
    match steps(plan).1.pop() {
        Some(SnapshotStep::Status(status)) => *status,
        other => panic!("{other:?}"),
    }
}

/// A Snapshot that is Ready.
fn ready() -> Snapshot {
    let mut ready = wanted(&["v"]);
    let now = seen(vec![found("tank/csi/block/v", 5)]);
    ready.status = status(plan(&ready, &now, &site()).unwrap());
    ready
}

fn deleting(mut snapshot: Snapshot) -> Snapshot {
    snapshot.metadata.deletion_timestamp = Some("2026-11-01T12:00:00Z".into());
    snapshot
}

fn failure(snapshot: &Snapshot, seen: &ObservedSnapshot) -> Failure {
    plan(snapshot, seen, &site()).unwrap_err()
}

/// A Snapshot of filesystem volumes.
fn of_filesystems(volumes: &[&str]) -> Snapshot {
    let mut snapshot = wanted(volumes);
    for member in &mut snapshot.spec.members {
        member.dataset_path = format!("tank/csi/fs/{}", member.volume_id);
    }
    snapshot
}

/// A filesystem volume of this size, and its snapshot with 4 MiB of data.
fn filesystem(name: &str, size: u64) -> Member {
    let mut dataset = source(name);
    (dataset.volsize, dataset.space.refquota) = (None, Some(size));
    let mut found = taken(&format!("tank/csi/fs/{name}"), 5);
    (found.volsize, found.referenced) = (None, 4 << 20);
    Member {
        found: Some(found),
        source: Some(dataset),
    }
}

fn sizes(status: &SnapshotStatus) -> Vec<u64> {
    status.members.iter().map(|member| member.size).collect()
}

#[test]
fn the_snapshot_of_a_filesystem_has_the_size_that_the_volume_had_when_it_was_taken() {
    let snapshot = of_filesystems(&["v"]);
    let before = Member {
        found: None,
        ..filesystem("v", 64 << 20)
    };
    let (_, taking) = steps(plan(&snapshot, &seen(vec![before]), &site()).unwrap());
    let [SnapshotStep::Act(SnapshotAct::Take { properties, .. })] = &taking[..] else {
        panic!("{taking:?}")
    };
    let mut expanded = filesystem("v", 128 << 20);
    expanded.found.as_mut().unwrap().user_properties = properties.iter().cloned().collect();
    let ready = status(plan(&snapshot, &seen(vec![expanded]), &site()).unwrap());
    assert_eq!(sizes(&ready), [64 << 20]);
}

#[test]
fn each_member_of_a_group_records_its_own_size_and_a_reported_size_stays() {
    let mut group = of_filesystems(&["v", "w"]);
    let mut now = seen(vec![filesystem("v", 64 << 20), filesystem("w", 8 << 20)]);
    group.status = status(plan(&group, &now, &site()).unwrap());
    assert_eq!(sizes(&group.status), [64 << 20, 8 << 20]);
    // An earlier version has reported the size of the data.
    group.status.members[1].size = 4 << 20;
    now.members[0].source = None;
    let (_, recording) = steps(plan(&group, &now, &site()).unwrap());
    let recorded = recording.into_iter().map(|step| match step {
        SnapshotStep::Act(SnapshotAct::Record {
            property, value, ..
        }) => record::Record::read(&[(property, value)].into())?.size,
        other => panic!("{other:?}"),
    });
    assert_eq!(
        recorded.collect::<Vec<_>>(),
        [Some(64 << 20), Some(4 << 20)]
    );
}

#[test]
fn a_group_is_taken_in_one_act_with_the_properties_of_its_object() {
    let group = wanted(&["v", "w"]);
    let now = seen(vec![untaken("v"), untaken("w")]);
    let (operation, steps) = steps(plan(&group, &now, &site()).unwrap());
    assert_eq!(operation, "agent.snapshot");
    let [SnapshotStep::Act(SnapshotAct::Take { names, properties })] = steps.as_slice() else {
        panic!("{steps:?}");
    };
    assert_eq!(
        names,
        &["tank/csi/block/v@s.0f9d2c1e", "tank/csi/block/w@s.0f9d2c1e"]
    );
    for (key, value) in [
        ("handle", "s"),
        ("uid", UID),
        ("name", "s"),
        ("kind", "group"),
    ] {
        assert!(
            properties.contains(&(property_name(key), value.to_owned())),
            "{key}"
        );
    }
}

#[test]
fn the_status_of_a_taken_snapshot_is_what_zfs_says() {
    let snapshot = ready();
    let status = &snapshot.status;
    assert_eq!(status.state, SnapshotState::Ready);
    let taken = &status.members[0];
    assert_eq!(taken.volume_id, "v");
    assert_eq!(taken.snapshot_path, "tank/csi/block/v@s.0f9d2c1e");
    assert_eq!((taken.guid.as_str(), taken.created), ("5", 1_790_000_000));
    assert_eq!(taken.size, 1 << 30);
}

#[test]
fn a_snapshot_without_the_record_of_its_member_gets_it_once() {
    let snapshot = ready();
    let record = record::property(&snapshot, &snapshot.spec.members[0], None);
    let mut again = seen(vec![found("tank/csi/block/v", 5)]);
    let planned = plan(&snapshot, &again, &site()).unwrap();
    assert_eq!(names(planned), ["zfs.record-snapshot"]);
    let taken = again.members[0].found.as_mut().unwrap();
    taken.user_properties.extend([record]);
    assert_eq!(plan(&snapshot, &again, &site()), Ok(None));
}

#[test]
fn the_status_of_a_moved_snapshot_gets_its_new_path() {
    let snapshot = ready();
    let now = seen(vec![found("tank/csi/deleted/v.00000000", 5)]);
    let (operation, _) = steps(plan(&snapshot, &now, &site()).unwrap());
    assert_eq!(operation, "agent.follow-snapshot");
    let status = status(plan(&snapshot, &now, &site()).unwrap());
    assert_eq!(
        status.members[0].snapshot_path,
        "tank/csi/deleted/v.00000000@s.0f9d2c1e"
    );
}

#[test]
fn rule_02_a_snapshot_that_was_ready_is_never_taken_again() {
    let missing = failure(&ready(), &seen(vec![Member::default()]));
    assert_eq!(
        (missing.reason, missing.class),
        (reason::DATASET_MISSING, Class::Permanent)
    );
    assert!(missing.message.contains("guid 5"), "{missing}");
    assert_eq!(
        failed_status(&ready(), &missing, "now").state,
        SnapshotState::Error
    );
    let mut another = seen(vec![untaken("v")]);
    another.pool.as_mut().unwrap().guid = 78;
    assert_eq!(failure(&ready(), &another).reason, reason::POOL_REPLACED);
    another.pool = None;
    assert_eq!(failure(&ready(), &another).reason, reason::POOL_NOT_FOUND);
}

#[test]
fn a_new_snapshot_waits_for_a_late_pool() {
    let mut late = seen(vec![Member::default()]);
    late.pool = None;
    assert_eq!(failure(&wanted(&["v"]), &late).class, Class::Transient);
}

#[test]
fn a_snapshot_is_only_taken_of_the_volume_that_the_member_names() {
    let refused = |change: &dyn Fn(&mut Dataset)| {
        let mut found = source("v");
        change(&mut found);
        let member = Member {
            found: None,
            source: Some(found),
        };
        failure(&wanted(&["v"]), &seen(vec![member])).reason
    };
    for change in [
        (&|d: &mut Dataset| d.uid = Some("an earlier one".into())) as &dyn Fn(&mut Dataset),
        &|d| d.handle = None,
        &|d| d.volsize = None,
    ] {
        assert_eq!(refused(change), reason::SOURCE_MISSING);
    }
    let none = seen(vec![Member::default()]);
    assert_eq!(
        failure(&wanted(&["v"]), &none).reason,
        reason::SOURCE_MISSING
    );
    let both = seen(vec![untaken("v"), Member::default()]);
    assert_eq!(
        failure(&wanted(&["v", "w"]), &both).reason,
        reason::SOURCE_MISSING,
        "a group snapshot fails if any source is missing"
    );
    let mut elsewhere = wanted(&["v"]);
    elsewhere.spec.members[0].dataset_path = "tank/home".into();
    assert_eq!(
        failure(&elsewhere, &seen(vec![untaken("v")])).reason,
        reason::BAD_PROPERTY
    );
}

#[test]
fn a_partial_group_is_destroyed_before_all_of_it_is_taken() {
    let group = wanted(&["v", "w"]);
    let half = seen(vec![found("tank/csi/block/v", 5), untaken("w")]);
    assert_eq!(
        names(plan(&group, &half, &site()).unwrap()),
        ["zfs.destroy-snapshot"]
    );
    let lost = seen(vec![found("tank/csi/block/v", 5), Member::default()]);
    assert_eq!(failure(&group, &lost).reason, reason::SOURCE_MISSING);
}

#[test]
fn a_deletion_leaves_clones_alone_and_does_not_wait_for_them() {
    let snapshot = deleting(ready());
    let there = seen(vec![found("tank/csi/block/v", 5)]);
    assert_eq!(
        names(plan(&snapshot, &there, &site()).unwrap()),
        ["zfs.destroy-snapshot", "store.finalize"]
    );
    let mut deferred = there;
    deferred.members[0].found.as_mut().unwrap().is_deferred = true;
    for done in [deferred, seen(vec![Member::default()])] {
        assert_eq!(
            names(plan(&snapshot, &done, &site()).unwrap()),
            ["store.finalize"]
        );
    }
    let mut others = snapshot;
    others.metadata.finalizers = vec!["example.com/other".into()];
    let there = seen(vec![found("tank/csi/block/v", 5)]);
    assert_eq!(plan(&others, &there, &site()), Ok(None));
}

#[test]
fn a_deletion_destroys_snapshots_that_the_status_does_not_list() {
    let mut now = seen(vec![Member::default()]);
    now.strays = vec![taken("tank/csi/block/c", 5)];
    let Some(Work::Finish(_, acts)) = plan(&deleting(wanted(&["v"])), &now, &site()).unwrap()
    else {
        panic!("expected a deletion plan");
    };
    assert!(
        matches!(&acts[0], SnapshotAct::Destroy { snapshot, .. }
            if snapshot == "tank/csi/block/c@s.0f9d2c1e"),
        "{acts:?}"
    );
}

#[test]
fn rule_15_a_deletion_waits_for_the_pool_that_may_hold_the_snapshot() {
    let mut away = seen(vec![Member::default()]);
    away.pool = None;
    assert_eq!(
        failure(&deleting(ready()), &away).reason,
        reason::POOL_NOT_FOUND
    );
    assert_eq!(
        failure(&deleting(wanted(&["v"])), &away).reason,
        reason::POOL_NOT_FOUND,
        "the snapshot may have been taken just before the pool disappeared"
    );
    let mut failed = deleting(wanted(&["v"]));
    failed.status.state = SnapshotState::Error;
    assert!(plan(&failed, &away, &site()).is_ok());
    let mut stuck = seen(vec![Member::default()]);
    stuck.pool.as_mut().unwrap().health = "SUSPENDED".into();
    let waiting = failure(&deleting(ready()), &stuck);
    assert_eq!(
        (waiting.reason, waiting.class),
        (reason::KERNEL, Class::Transient)
    );
    assert_eq!(
        failed_status(&deleting(ready()), &waiting, "now").state,
        SnapshotState::Deleting
    );
}
