//! `zvolt volume promote`.

use serde_json::Value;
use zvolt_lab::Output;
use zvolt_lab::earlier::{EarlierDriver, runs_on};
use zvolt_lab::fleet::STORE;
use zvolt_lab::orchestrator::{SHARED, Wanted};
use zvolt_lab::snapshots::ContentSource;

use super::{MIB, destroy, import_as, properties};
use crate::fleet::{Fleet, TestVolume, lab};
use crate::shares;

fn run(volume: &TestVolume<'_>, options: &str) -> Output {
    let command = format!(
        "zvolt volume promote {} --store {STORE} -o json {options}",
        volume.id
    );
    volume.fleet.vm("storage0").run(&command).unwrap()
}

#[track_caller]
pub(super) fn assert_is_refused(volume: &TestVolume<'_>, options: &str, words: &str) {
    let refused = run(volume, options);
    assert!(
        refused.status == 1 && refused.stderr.contains(words),
        "{}",
        refused.stderr
    );
}

fn promote<'a>(volume: &TestVolume<'a>, options: &str) -> TestVolume<'a> {
    let promoted = run(volume, options);
    assert_eq!(promoted.status, 0, "{}", promoted.stderr);
    let answer: Value = serde_json::from_str(&promoted.stdout).unwrap();
    TestVolume {
        fleet: volume.fleet,
        id: answer["volume"].as_str().unwrap().into(),
        fs_type: volume.fs_type.clone(),
    }
}

/// Changes the volume, clones it, reads both, and deletes them.
fn assert_is_ordinary(volume: &TestVolume<'_>, clone: Wanted, sum: &str) {
    let fleet = volume.fleet;
    volume.modify("compression", "off").unwrap();
    assert_eq!(volume.expand(96 * MIB).unwrap(), 96 * MIB);
    fleet
        .controller
        .create_from(&clone.size(96 * MIB), ContentSource::Volume(&volume.id))
        .unwrap();
    let clone = TestVolume {
        fleet,
        id: "pvc-clone".into(),
        fs_type: volume.fs_type.clone(),
    };
    for (volume, node) in [(&clone, "node0"), (volume, "storage0")] {
        volume.attach_and_mount(node);
        assert_eq!(volume.read(node), sum);
        volume.unmount_and_detach(node);
        volume.delete();
    }
}

#[test]
fn a_zvol_is_checked_first_and_promoted_although_the_agent_is_killed() {
    const PATH: &str = "tank/locked/disk";
    let mut fleet = Fleet::fresh();
    let vm = fleet.vm("storage0");
    vm.ok(&format!(
        "zfs destroy -r tank/locked 2>/dev/null; head -c 32 /dev/urandom | \
         zfs create -o mountpoint=none -o encryption=on -o keyformat=raw tank/locked && zfs create -o quota=8M tank/locked/small && \
         zfs create -V 64M {PATH} && udevadm settle && mkfs.ext4 -q /dev/zvol/{PATH}"
    ))
    .unwrap();
    let volume = import_as(&fleet, PATH, "ext4");
    let before = properties(vm, PATH);
    for (options, words) in [
        ("", "add --to tank/locked"),
        ("--to tank/locked/small", "has no room"),
        ("--to tank/locked/none", "does not exist"),
        ("--to depot", "must be in the pool tank"),
    ] {
        assert_is_refused(&volume, options, words);
    }
    assert_eq!(properties(vm, PATH), before);
    volume.attach_and_mount("node0");
    let sum = volume.write("node0");
    assert_is_refused(&volume, "--to tank/locked", "stop its pods");
    volume.unmount_and_detach("node0");

    fleet.storage.kill().unwrap();
    fleet
        .storage
        .start_with(&[("ZVOLT_KILL_AT", "zfs.set:after")])
        .unwrap();
    assert_is_refused(
        &volume,
        "--to tank/locked --timeout 20",
        "run this command again",
    );
    fleet.storage.wait_dead().unwrap();
    let TestVolume { id, fs_type, .. } = volume;
    fleet.start_storage();
    let volume = promote(
        &TestVolume {
            fleet: &fleet,
            id,
            fs_type,
        },
        "",
    );
    assert_is_ordinary(
        &volume,
        Wanted::named("pvc-clone")
            .fs("ext4")
            .parameter("pool", "tank/locked"),
        &sum,
    );
    assert_eq!(
        vm.ok("zfs list -Ho name -r -t volume tank/locked").unwrap(),
        ""
    );
    destroy(vm, "tank/locked");
    fleet.assert_clean();
}

#[test]
fn rule_15_a_dataset_is_promoted_once_it_is_unmounted_and_again_after_a_restore_of_the_store() {
    let mut fleet = Fleet::fresh();
    let vm = fleet.vm("storage0");
    vm.ok("zfs destroy -r tank/files 2>/dev/null; zfs create -o quota=64M -o mountpoint=/srv/files tank/files && chmod 777 /srv/files")
        .unwrap();
    let volume = import_as(&fleet, "tank/files", SHARED);
    volume.attach_and_mount("node0");
    let sum = volume.write("node0");
    volume.unmount_and_detach("node0");
    assert_is_refused(&volume, "", "zfs unmount tank/files");
    vm.ok("zfs unmount tank/files && zfs snapshot tank/files@daily")
        .unwrap();
    vm.ok(&format!(
        "rm -rf /tmp/volumes && cp -a {STORE}/volumes /tmp"
    ))
    .unwrap();
    promote(&volume, "");

    let TestVolume { id, fs_type, .. } = volume;
    fleet.storage.stop().unwrap();
    vm.ok(&format!("rm -r {STORE}/volumes && mv /tmp/volumes {STORE}"))
        .unwrap();
    fleet.start_storage();
    let volume = promote(
        &TestVolume {
            fleet: &fleet,
            id,
            fs_type,
        },
        "",
    );
    let name = format!("tank/csi/fs/{}", volume.id);
    let found = vm.ok(&format!(
        "zfs destroy {name}@daily && zfs list -Ho quota,refquota,mountpoint {name}"
    ));
    assert_eq!(found.unwrap(), "none\t64M\tnone\n");
    assert_is_ordinary(&volume, shares::wanted("pvc-clone"), &sum);
    fleet.assert_clean();
}

#[test]
fn upgrade_an_older_agent_promotes_nothing_but_serves_a_promoted_volume() {
    const PATH: &str = "tank/mixed";
    let mut fleet = Fleet::fresh();
    let vm = fleet.vm("storage0");
    // The commands stay those of this build.
    let start_older_agent = |fleet: &mut Fleet| {
        fleet.storage.stop().unwrap();
        let _earlier = EarlierDriver::install(lab(), "ab42570").unwrap();
        fleet.start_storage();
        assert!(runs_on(vm).unwrap());
    };
    vm.ok(&format!(
        "zfs destroy -r {PATH} 2>/dev/null; zfs create -V 64M {PATH} && udevadm settle && mkfs.ext4 -q /dev/zvol/{PATH}"
    ))
    .unwrap();
    let volume = import_as(&fleet, PATH, "ext4");
    // This sets a property that the older agent does not know.
    volume.expand(80 * MIB).unwrap();

    let TestVolume { id, fs_type, .. } = volume;
    start_older_agent(&mut fleet);
    let volume = TestVolume {
        fleet: &fleet,
        id,
        fs_type,
    };
    volume.attach_and_mount("node0");
    let sum = volume.write("node0");
    volume.unmount_and_detach("node0");
    assert_is_refused(&volume, "", "upgrade the agent of storage0 first");

    let TestVolume { id, fs_type, .. } = volume;
    fleet.storage.stop().unwrap();
    fleet.start_storage();
    let empty = vm
        .ok("zfs list -Ho name -r -t volume tank/csi/block")
        .unwrap();
    destroy(vm, empty.trim());
    let volume = promote(
        &TestVolume {
            fleet: &fleet,
            id,
            fs_type,
        },
        "",
    );

    let TestVolume { id, fs_type, .. } = volume;
    start_older_agent(&mut fleet);
    let volume = TestVolume {
        fleet: &fleet,
        id,
        fs_type,
    };
    assert_is_ordinary(&volume, Wanted::named("pvc-clone").fs("ext4"), &sum);
    fleet.assert_clean();
    fleet.storage.stop().unwrap();
}
