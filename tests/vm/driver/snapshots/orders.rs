//! Volumes, snapshots and copies are deleted in different orders. What is left must keep its data.

use zvolt_lab::snapshots::ContentSource;

use super::{Raw, get, zfs_snapshots, zvols};
use crate::fleet::Fleet;

/// The objects that are deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Part {
    /// A volume.
    Source,
    /// A snapshot of it.
    Snapshot,
    /// A volume from that snapshot.
    Restored,
    /// A volume from that volume.
    Cloned,
}

use Part::{Cloned, Restored, Snapshot, Source};

fn orders(parts: &[Part]) -> Vec<Vec<Part>> {
    if parts.is_empty() {
        return vec![Vec::new()];
    }
    let mut all = Vec::new();
    for first in parts {
        let rest: Vec<Part> = parts.iter().filter(|p| *p != first).copied().collect();
        for mut order in orders(&rest) {
            order.insert(0, *first);
            all.push(order);
        }
    }
    all
}

#[test]
fn rule_06_each_order_of_deletion_keeps_what_is_left() {
    let fleet = Fleet::fresh();
    // The unit tests cover every order on a simulated host. In these eight orders, each part is deleted first twice, and last at
    // least once.
    let orders = orders(&[Source, Snapshot, Restored, Cloned]);
    for (number, order) in orders.iter().step_by(3).enumerate() {
        eprintln!("{order:?}");
        delete_in(&fleet, order, number);
    }
}

/// ZFS does not destroy a zvol that is open, and udev opens every new or changed device for a moment.
#[test]
fn a_zvol_is_destroyed_although_it_is_open_for_a_moment() {
    let fleet = Fleet::fresh();
    let volume = Raw::make(&fleet, "pvc-read");
    let snapshot = fleet.controller.create_snapshot("snap-read", &volume.id);
    let storage = fleet.vm("storage0");
    let link = format!("/dev/zvol/{}", volume.dataset());
    let device = storage.ok(&format!("udevadm settle; realpath {link}"));
    let device = device.unwrap().trim().to_owned();
    volume.delete();
    let [kept] = zvols(storage).try_into().unwrap();
    let kept: String = kept;
    assert!(kept.starts_with("tank/csi/deleted/"), "{kept}");
    let mark = "/run/zvolt-reads";
    let reads = format!("exec < {device}; touch {mark}; sleep 0.5; rm {mark}");
    let reader = storage.spawn(&reads).unwrap();
    while storage.run(&format!("test -e {mark}")).unwrap().status != 0 {}
    fleet
        .controller
        .delete_snapshot(&snapshot.unwrap().snapshot_id)
        .unwrap();
    fleet.assert_clean();
    reader.wait().unwrap();
}

fn delete_in(fleet: &Fleet, order: &[Part], number: usize) {
    let name = |what: &str| format!("pvc-{what}-{number}");
    let source = Raw::make(fleet, &name("source"));
    let first = source.write();
    let snapshot = format!("snap-{number}");
    let taken = fleet
        .controller
        .create_snapshot(&snapshot, &source.id)
        .unwrap();
    let second = source.write();
    let restored = ContentSource::Snapshot(&taken.snapshot_id);
    let restored = Raw::make_from(fleet, &name("restored"), restored);
    assert_eq!(restored.read(), first, "{order:?}");
    let third = restored.write();
    let clone = Raw::make_from(fleet, &name("clone"), ContentSource::Volume(&restored.id));
    let mut volumes = vec![
        (Source, source, second),
        (Restored, restored, third.clone()),
        (Cloned, clone, third),
    ];
    let storage = fleet.vm("storage0");
    let mut is_taken = true;
    // Where the snapshot was when a volume was last made from it.
    let mut tried_at = zfs_snapshots(storage, &snapshot);
    for part in order {
        match volumes.iter().position(|(p, ..)| p == part) {
            Some(at) => volumes.remove(at).1.delete(),
            None => {
                fleet
                    .controller
                    .delete_snapshot(&taken.snapshot_id)
                    .unwrap();
                is_taken = false;
            }
        }
        for (left, volume, sum) in &volumes {
            assert_eq!(volume.read(), *sum, "{left:?} after {part:?} of {order:?}");
        }
        let names = zfs_snapshots(storage, &snapshot);
        let listed = fleet.controller.snapshots(10).unwrap();
        if is_taken {
            assert_eq!(
                listed,
                std::slice::from_ref(&taken),
                "after {part:?} of {order:?}"
            );
            assert_eq!(names.len(), 1);
            let created = get(storage, &names[0], "creation");
            let reported = taken.creation_time.unwrap().seconds.to_string();
            assert_eq!(
                created, reported,
                "the creation time must not change when the snapshot moves"
            );
            if names != tried_at {
                let from = ContentSource::Snapshot(&taken.snapshot_id);
                let again = Raw::make_from(fleet, &name("again"), from);
                assert_eq!(again.read(), first, "after {part:?} of {order:?}");
                again.delete();
                tried_at = names;
            }
        } else {
            assert_eq!(listed, [], "after {part:?} of {order:?}");
            let kept = zvols(storage);
            assert_eq!(kept.len(), volumes.len(), "{kept:?}: {order:?}");
        }
    }
    fleet.assert_clean();
}

/// Snapshots and clones that the driver has not made are neither destroyed nor promoted. The deletion ends, and the trash names them.
#[test]
fn rule_06_a_deletion_spares_foreign_snapshots_and_clones() {
    let fleet = Fleet::fresh();
    let storage = fleet.vm("storage0");
    let mut remedies = Vec::new();
    for (number, (obstacle, remedy, words)) in [
        (
            "zfs snapshot D@backup",
            "zfs destroy D@backup",
            &["snapshot", "zfs destroy", "@backup"][..],
        ),
        (
            "zfs snapshot D@base && zfs clone D@base tank/mine",
            "zfs destroy tank/mine && zfs destroy D@base",
            &["tank/mine", "zfs promote"][..],
        ),
    ]
    .into_iter()
    .enumerate()
    {
        let volume = Raw::make(&fleet, &format!("pvc-theirs-{number}"));
        let dataset = volume.dataset();
        storage.ok(&obstacle.replace('D', &dataset)).unwrap();
        volume.delete();
        let listed = storage
            .ok(&format!("zvolt trash list pvc-theirs-{number}"))
            .unwrap();
        assert!(words.iter().all(|word| listed.contains(word)), "{listed}");
        let aside = zvols(storage)
            .into_iter()
            .find(|name| name.starts_with(&format!("{dataset}.")));
        remedies.push(remedy.replace('D', &aside.unwrap()));
    }
    storage.ok(&remedies.join(" && ")).unwrap();
    crate::trash::wait_until_empty(&fleet);
    fleet.assert_clean();
}

/// Seven volumes that depend on each other are deleted at the same time, together with their snapshots.
#[test]
fn rule_06_volumes_that_depend_on_each_other_can_be_deleted_at_once() {
    let fleet = Fleet::fresh();
    let mut volumes = vec![Raw::make(&fleet, "pvc-root")];
    volumes[0].write();
    let mut snapshots = Vec::new();
    for n in 0..3 {
        let of = &volumes[n].id;
        let snapshot = fleet
            .controller
            .create_snapshot(&format!("snap-{n}"), of)
            .unwrap();
        let restored = ContentSource::Snapshot(&snapshot.snapshot_id);
        let restored = Raw::make_from(&fleet, &format!("pvc-r{n}"), restored);
        let clone = Raw::make_from(
            &fleet,
            &format!("pvc-c{n}"),
            ContentSource::Volume(&restored.id),
        );
        volumes.extend([restored, clone]);
        snapshots.push(snapshot.snapshot_id);
    }
    std::thread::scope(|scope| {
        for volume in volumes {
            scope.spawn(|| volume.delete());
        }
        for id in &snapshots {
            scope.spawn(|| fleet.controller.delete_snapshot(id).unwrap());
        }
    });
    fleet.assert_clean();
}
