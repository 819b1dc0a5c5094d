//! Tests of what deleting a volume destroys, and what it keeps.

use zvolt_kernel::zfs::{self, SnapshotAndClones};

use super::*;
use crate::agent::host::real::zfs::check_guid;
use crate::agent::host::snapshots::{Dependents, SnapshotAct};
use crate::agent::volumes::plan::delete::{Next, next_for_kept};

#[test]
fn rule_04_a_deleted_volume_is_fenced_first() {
    let volume = deleting(ready(&["node0"], &["node0"]));
    let now = seen(Some(exported(&["node0"])), None);
    assert_eq!(run(&volume, &now).0, "agent.fence");
    assert!(written(&volume, &now).published_initiators.is_empty());
    assert_eq!(written(&volume, &now).state, State::Deleting);
}

#[test]
fn rule_06_only_its_own_dataset_is_destroyed() {
    let destroys = |volume: Volume, found: Option<Dataset>| {
        let now = seen(None, Some(storage(found)));
        run(&deleting(volume), &now).1
    };
    assert_eq!(
        destroys(ready(&[], &[]), Some(dataset())),
        ["zfs.destroy", "store.finalize"]
    );
    assert_eq!(
        destroys(new_volume(), Some(dataset())),
        ["zfs.destroy", "store.finalize"]
    );
    assert_eq!(destroys(new_volume(), None), ["store.finalize"]);
    assert_eq!(
        destroys(ready(&[], &[]), None),
        ["store.finalize"],
        "if the dataset is already gone, only the finalizer is removed"
    );
    let foreign = |change: fn(&mut Dataset)| {
        let mut found = dataset();
        change(&mut found);
        Some(found)
    };
    assert_eq!(
        destroys(new_volume(), foreign(|d| d.handle = None)),
        ["store.finalize"]
    );
    assert_eq!(
        destroys(new_volume(), foreign(|d| d.uid = Some("uid-0".into()))),
        ["store.finalize"]
    );
    assert_eq!(
        destroys(new_volume(), foreign(|d| d.volsize = None)),
        ["store.finalize"]
    );
    assert_eq!(
        destroys(ready(&[], &[]), foreign(|d| d.guid += 1)),
        ["store.finalize"]
    );
}

/// The pool could be replaced by another one with the same name before the zvol is destroyed.
#[test]
fn rule_06_a_zvol_is_destroyed_by_its_guid() {
    let (name, found) = ("tank/csi/block/v", dataset());
    let destruction = DatasetAct::Destroy {
        dataset: name.into(),
        guid: GUID,
    };
    assert_eq!(
        delete_with(Vec::new(), &[]),
        Ok(Plan::Finish(vec![destruction.into()]))
    );
    assert_eq!(check_guid(name, &found, GUID), Ok(()));
    let other = check_guid(name, &found, GUID + 1).unwrap_err();
    assert_eq!(other.reason, reason::DATASET_FOREIGN);
}

#[test]
fn rule_06_the_policy_retain_keeps_the_zvol() {
    let mut volume = deleting(ready(&[], &[]));
    volume.spec.deletion_policy = DeletionPolicy::Retain;
    assert_eq!(run(&volume, &seen(None, None)).1, ["store.finalize"]);
}

#[test]
fn a_deletion_waits_for_the_pool_that_holds_the_data() {
    let mut away = storage(None);
    away.pool = None;
    let now = seen(None, Some(away));
    assert_eq!(
        failure(&deleting(ready(&[], &[])), &now).reason,
        reason::POOL_NOT_FOUND
    );
    assert_eq!(
        run(&deleting(new_volume()), &now).1,
        ["store.finalize"],
        "a volume that was never Ready can be deleted without its pool"
    );
    let mut other = storage(None);
    other.pool.as_mut().unwrap().guid += 1;
    let now = seen(None, Some(other));
    assert_eq!(
        failure(&deleting(ready(&[], &[])), &now).reason,
        reason::POOL_REPLACED
    );
}

#[test]
fn a_deleted_volume_without_our_finalizer_is_left_alone() {
    let mut volume = deleting(ready(&[], &[]));
    volume.metadata.finalizers = vec!["example.com/other".into()];
    assert_eq!(plan(&volume, &seen(None, None), &site()), Ok(Plan::Nothing));
}

/// The plan for a deleted volume whose zvol has these snapshots.
fn delete_with(
    snapshots: Vec<SnapshotAndClones>,
    foreign_clones: &[&str],
) -> Result<Plan, Failure> {
    let mut now = seen(None, Some(storage(Some(dataset()))));
    now.dependents = Some(Dependents {
        snapshots,
        foreign_clones: foreign_clones.iter().map(|s| (*s).to_owned()).collect(),
    });
    plan(&deleting(ready(&[], &[])), &now, &site())
}

fn snap(name: &str, owner: &str, clones: &[&str]) -> SnapshotAndClones {
    SnapshotAndClones {
        snapshot: zfs::Snapshot {
            name: format!("tank/csi/block/v@{name}"),
            user_properties: [(property_name(owner), "x".to_owned())].into(),
            ..Default::default()
        },
        clones: clones.iter().map(|c| (*c).to_owned()).collect(),
    }
}

fn first(plan: Result<Plan, Failure>) -> VolumeAct {
    match plan {
        Ok(Plan::Run("agent.delete", steps)) => match steps.into_iter().next() {
            Some(VolumeStep::Act(act)) => act,
            other => panic!("{other:?}"),
        },
        other => panic!("{other:?}"),
    }
}

#[test]
fn rule_06_a_zvols_snapshots_are_observed_before_it_is_destroyed() {
    let mut now = seen(None, Some(storage(Some(dataset()))));
    now.dependents = None;
    let volume = deleting(ready(&[], &[]));
    assert_eq!(plan(&volume, &now, &site()), Ok(Plan::ObserveSnapshots));
}

#[test]
fn rule_06_the_newest_snapshot_with_clones_is_given_to_a_clone_of_ours() {
    let act = first(delete_with(
        vec![
            snap("old", "uid", &["tank/csi/block/a"]),
            snap("new", "uid", &["tank/home/x", "tank/csi/block/b"]),
            snap("newest", "uid", &[]),
        ],
        &["tank/home/x"],
    ));
    assert_eq!(
        act,
        VolumeAct::Dataset(DatasetAct::Promote {
            from: "tank/csi/block/v".into(),
            clone: "tank/csi/block/b".into()
        })
    );
}

#[test]
fn a_deletion_ends_although_a_foreign_clone_snapshot_or_hold_keeps_the_zvol() {
    let mut held = snap("held", "clone", &[]);
    held.snapshot.holds = 1;
    for (snapshots, words) in [
        (
            vec![snap("s", "uid", &["tank/home/x"])],
            "zfs promote tank/home/x",
        ),
        (
            vec![snap("s", "uid", &[]), snap("backup", "example", &[])],
            "zfs destroy tank/csi/block/v@backup",
        ),
        (vec![held], "zfs holds tank/csi/block/v@held"),
    ] {
        let plan = delete_with(snapshots.clone(), &["tank/home/x"]).unwrap();
        assert_eq!(
            steps(&plan),
            [
                "zvol.released",
                "zvol.released",
                "zfs.set-aside",
                "store.finalize"
            ]
        );
        let dependents = Dependents {
            snapshots,
            foreign_clones: ["tank/home/x".to_owned()].into(),
        };
        let next = next_for_kept("tank/csi/block/v", &dependents);
        assert!(
            matches!(&next, Next::Wait(why) if why.contains(words)),
            "{next:?}"
        );
    }
}

#[test]
fn rule_06_internal_snapshots_are_destroyed_and_wanted_ones_are_kept() {
    let internal = vec![snap("s", "uid", &[]), snap("clone.x", "clone", &[])];
    assert!(matches!(
        first(delete_with(internal, &[])),
        VolumeAct::Snapshot(SnapshotAct::Destroy { snapshot, .. })
            if snapshot == "tank/csi/block/v@clone.x"
    ));
    let wanted = vec![snap("s", "uid", &[]), snap("t", "uid", &[])];
    let plan = delete_with(wanted, &[]).unwrap();
    assert_eq!(
        steps(&plan),
        [
            "zfs.unreserve",
            "zfs.rollback",
            "zfs.bury",
            "store.finalize"
        ]
    );
    let Plan::Finish(acts) = plan else {
        panic!("{plan:?}");
    };
    assert!(
        matches!(&acts[1], VolumeAct::Dataset(DatasetAct::Rollback { snapshot }) if snapshot.ends_with("@t")),
        "the rollback targets the newest snapshot"
    );
    assert!(
        matches!(&acts[2], VolumeAct::Dataset(DatasetAct::KeepDeleted { to, .. }) if to == "tank/csi/deleted/v.uid-1"),
        "{acts:?}"
    );
}
