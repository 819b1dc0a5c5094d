//! The trash of a standalone host.

use zvolt::model::DRIVER_NAME;
use zvolt_lab::fleet::STORE;
use zvolt_lab::orchestrator::Wanted;
use zvolt_lab::wait::Wait;

use crate::fleet::{Fleet, TestVolume};

pub(crate) fn wait_until_empty(fleet: &Fleet) {
    let list = || fleet.vm("storage0").ok("zvolt trash list -o json").unwrap();
    Wait::seconds(90).until("the trash is empty", || list().trim() == "[]");
}

#[test]
fn trash_restores_the_newest_data_beside_a_new_volume_of_the_same_name() {
    let fleet = Fleet::fresh();
    let on_host = |command: &str| fleet.vm("storage0").ok(command).unwrap();
    let wanted = Wanted::named("pvc-trash").parameter("keepDeleted", "7d");
    let first = fleet.create(&wanted);
    first.attach_and_mount("node0");
    let snapshot = fleet
        .controller
        .create_snapshot("snap-trash", &first.id)
        .unwrap();
    let sum = first.write("node0");
    first.unmount_and_detach("node0");
    first.delete();
    let second = fleet.create(&wanted);

    let restore = format!("zvolt trash restore pvc-trash --store {STORE}");
    let refused = fleet.vm("storage0").run(&restore).unwrap();
    assert!(
        refused.stderr.contains("pvc-trash exists"),
        "{}",
        refused.stderr
    );
    on_host(&format!("{restore} --to pvc-back"));
    let back = TestVolume {
        fleet: &fleet,
        id: "pvc-back".into(),
        fs_type: wanted.fs_type.clone(),
    };
    back.attach_and_mount("node0");
    assert_eq!(back.read("node0"), sum);
    back.unmount_and_detach("node0");

    on_host("zfs snapshot tank/csi/block/pvc-trash@theirs");
    second.delete();
    back.delete();
    fleet
        .controller
        .delete_snapshot(&snapshot.snapshot_id)
        .unwrap();
    on_host("zvolt trash purge --all --foreign-snapshots --yes");
    wait_until_empty(&fleet);
    fleet.assert_clean();
}

#[test]
fn trash_expires_after_a_restart_although_another_tool_has_snapshotted_it() {
    let mut fleet = Fleet::fresh();
    let storage = fleet.vm("storage0");
    let setting = format!("{DRIVER_NAME}:foreign-snapshots");
    fleet
        .create(&Wanted::named("pvc-expiring").parameter("keepDeleted", "20s"))
        .delete();
    fleet.storage.stop().unwrap();
    assert!(storage.ok("zvolt trash list").unwrap().contains(" kept "));
    storage
        .ok(&format!(
            "zfs set {setting}=destroy tank/csi/block && zfs snapshot -r tank/csi/block@hourly"
        ))
        .unwrap();
    fleet.start_storage();
    wait_until_empty(&fleet);
    storage
        .ok(&format!(
            "zfs inherit {setting} tank/csi/block && zfs destroy tank/csi/block@hourly"
        ))
        .unwrap();
    fleet.assert_clean();
}
