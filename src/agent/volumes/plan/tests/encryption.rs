//! Tests of the plans for volumes that have their own encryption key.

use zvolt_kernel::zfs::{self, SnapshotAndClones};

use super::*;
use crate::agent::host::snapshots::Dependents;
use crate::agent::keys::acts::{DatasetFate, KeyAct};
use crate::agent::volumes::status;

const KEY: &str = "transit/zvolt-v-0a1b2c3d";

fn encrypted(mut volume: Volume, key: &str) -> Volume {
    volume.spec.encryption_key_ref = Some(key.into());
    volume
}

fn encrypted_by(root: &str, locked: bool) -> Dataset {
    Dataset {
        encryption_root: Some(root.into()),
        locked_by: locked.then(|| root.to_owned()),
        ..dataset()
    }
}

#[test]
fn a_new_volume_is_created_with_its_key_and_says_so() {
    let volume = encrypted(new_volume(), KEY);
    let Ok(DatasetAct::Create { key, .. }) = kind::of(&volume).create() else {
        panic!("expected DatasetAct::Create")
    };
    assert_eq!(key.as_deref(), Some(KEY));
    let own = volume.dataset();
    let status = written(
        &volume,
        &seen(None, Some(storage(Some(encrypted_by(&own, false))))),
    );
    assert_eq!(status.key_status.as_deref(), Some("Available"));
    let condition = status.conditions.iter().find(|c| c.kind == "Encrypted");
    assert!(condition.unwrap().message.contains(KEY));
    assert_eq!(status.portal.as_deref(), Some("192.0.2.1:4421"));
}

#[test]
fn a_key_that_is_not_loaded_is_loaded_before_anything_else() {
    for volume in [new_volume(), ready(&["node0"], &["node0"])] {
        let volume = encrypted(volume, KEY);
        let own = volume.dataset();
        let now = seen(None, Some(storage(Some(encrypted_by(&own, true)))));
        assert_eq!(run(&volume, &now).1, ["zfs.load-key"]);
        let failure = Failure::transient(reason::KEY_SOURCE, "sealed");
        let status = status::failed(&volume, &failure, NOW);
        assert_eq!(status.key_status.as_deref(), Some("Unavailable"));
        assert_eq!(
            status.state, volume.status.state,
            "a temporary key error does not change the state"
        );
    }
}

#[test]
fn a_per_volume_key_is_deleted_after_the_data_and_shared_keys_are_kept() {
    let steps_of = |key: &str, found: Option<Dataset>| {
        let volume = deleting(encrypted(ready(&[], &[]), key));
        run(&volume, &seen(None, Some(storage(found)))).1
    };
    let all = ["key.note", "zfs.destroy", "key.shred", "store.finalize"];
    assert_eq!(steps_of(KEY, Some(dataset())), all);
    assert_eq!(steps_of("kv/zvolt/v-0a", Some(dataset())), all);
    // The agent was killed between destroying the dataset and deleting the key.
    assert_eq!(steps_of(KEY, None), all[2..]);
    for shared in ["transit/team", "file/2026"] {
        assert_eq!(
            steps_of(shared, Some(dataset())),
            ["zfs.destroy", "store.finalize"]
        );
    }
    let mut retained = deleting(encrypted(ready(&[], &[]), KEY));
    retained.spec.deletion_policy = DeletionPolicy::Retain;
    assert_eq!(
        run(&retained, &seen(None, None)).1,
        ["key.retain", "store.finalize"]
    );
}

/// A replica's encryption root may have no `keylocation`. A promoted clone of it then uses the key without naming it.
#[test]
fn rule_15_a_key_stays_for_an_encryption_root_that_zvolt_has_not_made() {
    let volume = deleting(encrypted(ready(&[], &[]), KEY));
    let now = seen(None, Some(storage(Some(encrypted_by("tank/mine", false)))));
    let Ok(Plan::Finish(acts)) = plan(&volume, &now, &site()) else {
        panic!("expected a deletion plan")
    };
    let [_, VolumeAct::Key(KeyAct::Shred(_, fate))] = acts.as_slice() else {
        panic!("{acts:?}")
    };
    assert_eq!(*fate, DatasetFate::ForeignRoot("tank/mine".into()));
}

/// ZFS refuses to rename a clone that uses its origin's key.
#[test]
fn a_deleted_clone_is_only_set_aside_if_it_has_the_key_of_a_foreign_origin() {
    let kept = |root: &str, origin: Option<&str>| {
        let found = Dataset {
            origin: origin.map(str::to_owned),
            ..encrypted_by(root, false)
        };
        let mut now = seen(None, Some(storage(Some(found))));
        let snapshot = zfs::Snapshot {
            name: "tank/csi/block/v@s".into(),
            user_properties: [(property_name("uid"), "x".to_owned())].into(),
            ..Default::default()
        };
        now.dependents = Some(Dependents {
            snapshots: vec![SnapshotAndClones {
                snapshot,
                clones: Vec::new(),
            }],
            foreign_clones: Default::default(),
        });
        let plan = plan(&deleting(encrypted(ready(&[], &[]), KEY)), &now, &site());
        plan.map(|plan| steps(&plan))
    };
    let origin = Some("tank/csi/block/w@clone.1");
    assert_eq!(kept("tank/csi/block/w", origin).unwrap()[2], "zfs.bury");
    assert_eq!(
        kept("tank/mine", Some("tank/mine@s")).unwrap()[2],
        "zfs.set-aside"
    );
    for (root, origin) in [("tank/csi/block/v", None), ("tank", origin)] {
        assert_eq!(kept(root, origin).unwrap()[2], "zfs.bury", "{root}");
    }
}

#[test]
fn a_new_label_gives_an_encrypted_volume_a_new_key() {
    let now = || seen(Some(exported(&[])), Some(storage(Some(dataset()))));
    let change = |mut volume: Volume| {
        volume.spec.tuning.key_rotation = "2026-12".into();
        volume.metadata.generation += 1;
        run(&volume, &now())
    };
    let (plain, secret) = (ready(&[], &[]), encrypted(ready(&[], &[]), KEY));
    let mut earlier = secret.clone();
    earlier.metadata.generation += 1;
    let secret = Volume {
        status: written(&earlier, &now()),
        ..earlier
    };
    assert_eq!(change(secret), ("agent.modify", vec!["zfs.change-key"]));
    assert_eq!(change(plain), ("agent.modify", vec!["zfs.set"]));
}
