//! The size of a filesystem volume, through snapshots, copies, expansions, refusals and imports.

use serde_json::Value;
use tonic::Code;
use zvolt_lab::Output;
use zvolt_lab::fleet::{REMOVE_EXPORTS, STORE};
use zvolt_lab::orchestrator::{SHARED, Wanted};
use zvolt_lab::snapshots::ContentSource;
use zvolt_proto::csi;

use crate::crash::kill_during;
use crate::fleet::{Fleet, TestVolume, assert_refused};
use crate::shares;

const MIB: i64 = 1 << 20;

fn on_storage(fleet: &Fleet, command: &str) -> String {
    fleet.vm("storage0").ok(command).unwrap().trim().to_owned()
}

fn bytes(fleet: &Fleet, dataset: &str, property: &str) -> i64 {
    let command = format!("zfs get -Hp -o value {property} {dataset}");
    on_storage(fleet, &command).parse().unwrap()
}

/// The properties that are set on a dataset itself, without the record of fences, which the agent writes in the background.
fn properties(fleet: &Fleet, dataset: &str) -> String {
    let get = "zfs get -Hp -s local,received -o property,value all";
    on_storage(fleet, &format!("{get} {dataset} | grep -v :ended | sort"))
}

fn handle<'a>(fleet: &'a Fleet, id: &str) -> TestVolume<'a> {
    TestVolume {
        fleet,
        id: id.into(),
        fs_type: SHARED.into(),
    }
}

/// Makes a copy, and asserts that it has exactly the size that was asked for.
fn copy<'a>(fleet: &'a Fleet, wanted: &Wanted, source: ContentSource<'_>) -> TestVolume<'a> {
    let made = fleet.controller.create_from(wanted, source).unwrap();
    assert_eq!(made.capacity_bytes, wanted.size, "{}", made.volume_id);
    handle(fleet, &made.volume_id)
}

/// Asserts that `df` and NodeGetVolumeStats show this size on node0. Both round to blocks of up to 1 MiB.
fn assert_seen_size(volume: &TestVolume<'_>, size: i64) {
    let df = format!("df -B1 --output=size {} | tail -1", volume.target());
    let df = volume.fleet.vm("node0").ok(&df).unwrap();
    let request = csi::NodeGetVolumeStatsRequest {
        volume_id: volume.id.clone(),
        volume_path: volume.target(),
        staging_target_path: volume.staging(),
    };
    let node = &volume.fleet.nodes["node0"];
    let mut client = node.node();
    let stats = node.call(client.node_get_volume_stats(node.request(request)));
    let usage = stats.unwrap().usage;
    let unit = i32::from(csi::volume_usage::Unit::Bytes);
    let in_bytes = usage.iter().find(|usage| usage.unit == unit).unwrap();
    for seen in [df.trim().parse().unwrap(), in_bytes.total] {
        assert!((seen - size).abs() <= MIB, "{seen} is not {size}");
    }
}

/// Runs a test with a pool `small` of 1 GiB, on which snapshots are visible.
fn with_small_pool(test: impl FnOnce(&Fleet)) {
    let fleet = Fleet::fresh();
    on_storage(
        &fleet,
        "zpool destroy -f small 2>/dev/null; rm -f /var/tmp/small.img; truncate -s 1G /var/tmp/small.img && \
         zpool create -f -O mountpoint=none -O snapdir=visible small /var/tmp/small.img",
    );
    test(&fleet);
    on_storage(
        &fleet,
        "udevadm settle; for _ in $(seq 20); do zpool destroy small && break; sleep 0.5; done; rm /var/tmp/small.img",
    );
    fleet.assert_clean();
}

#[test]
fn rule_07_a_full_volume_is_restored_and_cloned_at_its_own_size() {
    let mut fleet = Fleet::fresh();
    let wanted = |name: &str| shares::wanted(name).size(16 * MIB);
    let thick = |name: &str| wanted(name).parameter("provisioning", "thick");
    let source = fleet.create(&wanted("pvc-full"));
    source.attach_and_mount("node0");
    let sum = source.write("node0");
    let fill = format!(
        "dd if=/dev/urandom of={}/fill bs=1M count=24 conv=fsync",
        source.target()
    );
    assert_ne!(fleet.vm("node0").run(&fill).unwrap().status, 0);
    source.unmount_and_detach("node0");
    let snapshot = fleet.controller.create_snapshot("snap-full", &source.id);
    let snapshot = snapshot.unwrap();
    assert_eq!(snapshot.size_bytes, 16 * MIB);
    let data = bytes(&fleet, "tank/csi/fs/pvc-full", "referenced");
    assert!(data > 16 * MIB, "ZFS lets writes exceed the quota: {data}");

    // The source is deleted before it has a clone, so that it is rolled back and kept for its snapshot.
    source.delete();
    let from_snapshot = ContentSource::Snapshot(&snapshot.snapshot_id);
    let restored = copy(&fleet, &wanted("pvc-restored"), from_snapshot);
    copy(
        &fleet,
        &thick("pvc-cloned"),
        ContentSource::Volume(&restored.id),
    );
    let reserved = |fleet: &Fleet| bytes(fleet, "tank/csi/fs/pvc-cloned", "refreservation");
    assert_eq!(reserved(&fleet), 16 * MIB);

    fleet.storage.stop().unwrap();
    on_storage(&fleet, &format!("rm -r {STORE}; {REMOVE_EXPORTS}"));
    fleet.start_storage();
    let adopt = format!("zvolt adopt --node-id storage0 --store {STORE} --yes");
    on_storage(&fleet, &adopt);
    assert_eq!(
        fleet.controller.snapshots(0).unwrap()[0].size_bytes,
        16 * MIB
    );
    // A repeated CreateVolume waits until the adopted volume is ready, and reports its size.
    let restored = copy(&fleet, &wanted("pvc-restored"), from_snapshot);
    let cloned = copy(
        &fleet,
        &thick("pvc-cloned"),
        ContentSource::Volume(&restored.id),
    );
    for volume in [restored, cloned] {
        volume.attach_and_mount("node0");
        assert_eq!(volume.read("node0"), sum);
        assert_eq!(volume.expand(32 * MIB).unwrap(), 32 * MIB);
        assert_seen_size(&volume, 32 * MIB);
        volume.write("node0");
        volume.unmount_and_detach("node0");
    }
    assert_eq!(reserved(&fleet), 32 * MIB);
    for id in ["pvc-cloned", "pvc-restored"] {
        fleet.controller.delete(id).unwrap();
    }
    let deleted = fleet.controller.delete_snapshot(&snapshot.snapshot_id);
    deleted.unwrap();
    fleet.assert_clean();
}

#[test]
fn a_snapshot_has_the_size_that_its_volume_had_and_no_copy_shows_the_snapshot_folder() {
    with_small_pool(|fleet| {
        let wanted = |name: &str| shares::wanted(name).parameter("pool", "small");
        let listing = |volume: &TestVolume<'_>| {
            let list = format!("ls -A {}", volume.target());
            fleet.vm("node0").ok(&list).unwrap()
        };
        let controller = &fleet.controller;
        let source = fleet.create(&wanted("pvc-source"));
        let other = fleet.create(&wanted("pvc-tiny").size(8 * MIB));
        source.attach_and_mount("node0");
        assert_eq!(listing(&source), "");
        source.write("node0");
        let single = controller.create_snapshot("snap-size", &source.id).unwrap();
        let group = controller.create_group("group-size", &[&source.id, &other.id]);
        let group = group.unwrap();
        source.expand(128 * MIB).unwrap();
        source.unmount_and_detach("node0");
        source.delete();
        let listed = controller.snapshots(0).unwrap();
        assert_eq!(listed.len(), 3);
        for snapshot in listed.iter().chain(&group.snapshots).chain([&single]) {
            let is_of_source = snapshot.source_volume_id == source.id;
            let size = if is_of_source { 64 * MIB } else { 8 * MIB };
            assert_eq!(snapshot.size_bytes, size, "{}", snapshot.snapshot_id);
        }

        let from = ContentSource::Snapshot(&single.snapshot_id);
        let smaller = controller.create_from(&wanted("pvc-smaller").size(32 * MIB), from);
        assert_refused(smaller, Code::OutOfRange, &["67108864"]);
        let restored = copy(fleet, &wanted("pvc-restored").size(single.size_bytes), from);
        restored.attach_and_mount("node0");
        assert_eq!(listing(&restored), "data\n");
        assert_seen_size(&restored, 64 * MIB);
        restored.write("node0");
        restored.unmount_and_detach("node0");
        restored.delete();
        controller.delete_snapshot(&single.snapshot_id).unwrap();
        controller.delete_group(&group).unwrap();
        other.delete();
    });
}

#[test]
fn rule_07_a_refused_expansion_of_a_thick_volume_changes_nothing() {
    with_small_pool(|fleet| {
        let thick = |wanted: Wanted, size: i64| {
            let wanted = wanted.size(size).parameter("pool", "small");
            fleet.create(&wanted.parameter("provisioning", "thick"))
        };
        let files = thick(shares::wanted("pvc-files"), 64 * MIB);
        let device = thick(Wanted::named("pvc-device").fs("raw"), 64 * MIB);
        // The space is taken by a volume, so that the controller leaves it to the agent to refuse.
        let large = thick(Wanted::named("pvc-large").fs("raw"), 448 * MIB);
        for (volume, dataset) in [
            (&files, "small/csi/fs/pvc-files"),
            (&device, "small/csi/block/pvc-device"),
        ] {
            let before = properties(fleet, dataset);
            assert_refused(volume.expand(512 * MIB), Code::OutOfRange, &[dataset]);
            assert_eq!(properties(fleet, dataset), before);
            assert_eq!(volume.expand(64 * MIB).unwrap(), 64 * MIB);
            assert_eq!(volume.expand(80 * MIB).unwrap(), 80 * MIB);
            assert!(bytes(fleet, dataset, "refreservation") >= 80 * MIB);
        }
        for volume in [files, device, large] {
            volume.delete();
        }
    });
}

#[test]
fn crash_in_the_middle_of_the_expansion_of_a_thick_volume() {
    let fleet = Fleet::fresh();
    let thick = |wanted: Wanted| wanted.size(16 * MIB).parameter("provisioning", "thick");
    for (wanted, point, dataset, property) in [
        (
            shares::wanted("pvc-files"),
            "zfs.set:after",
            "tank/csi/fs/pvc-files",
            "refquota",
        ),
        (
            Wanted::named("pvc-device").fs("raw"),
            "zfs.reserve:after",
            "tank/csi/block/pvc-device",
            "volsize",
        ),
    ] {
        let volume = fleet.create(&thick(wanted));
        kill_during(&fleet.storage, point, || volume.expand(32 * MIB).map(drop));
        assert_eq!(volume.expand(32 * MIB).unwrap(), 32 * MIB);
        assert_eq!(bytes(&fleet, dataset, property), 32 * MIB);
        assert!(bytes(&fleet, dataset, "refreservation") >= 32 * MIB);
        assert!(!properties(&fleet, dataset).contains(":size"));
        volume.delete();
    }
    fleet.assert_clean();
}

fn import(fleet: &Fleet, dataset: &str) -> Output {
    let command =
        format!("zvolt import {dataset} --store {STORE} --output json --nfs-network 10.77.0.0/24");
    fleet.vm("storage0").run(&command).unwrap()
}

fn imported<'a>(fleet: &'a Fleet, dataset: &str) -> TestVolume<'a> {
    let done = import(fleet, dataset);
    assert_eq!(done.status, 0, "{}{}", done.stdout, done.stderr);
    let object: Value = serde_json::from_str(&done.stdout).unwrap();
    assert_eq!(object["status"]["actualCapacity"], 16 * MIB, "{dataset}");
    handle(fleet, object["status"]["volumeHandle"].as_str().unwrap())
}

/// Such a pool has no dataset for the keys and addresses of nodes yet.
#[test]
fn an_imported_dataset_is_shared_from_a_pool_that_never_had_a_volume() {
    with_small_pool(|fleet| {
        on_storage(fleet, "zfs create -o refquota=16M small/old");
        let volume = imported(fleet, "small/old");
        volume.attach_and_mount("node0");
        assert_seen_size(&volume, 16 * MIB);
        volume.unmount_and_detach("node0");
        volume.delete();
    });
}

#[test]
fn an_expanded_import_has_room_or_the_refusal_names_the_quota() {
    let fleet = Fleet::fresh();
    on_storage(
        &fleet,
        "zfs destroy -r tank/old 2>/dev/null; zfs create -o mountpoint=none -o quota=256M tank/old && \
         zfs create -o quota=16M -o refquota=16M tank/old/both && zfs create -o quota=16M -o reservation=16M tank/old/thick && \
         zfs snapshot tank/old/thick@s && zfs send -p tank/old/thick@s | zfs receive -u tank/old/received",
    );
    for name in ["received", "both", "thick"] {
        let dataset = format!("tank/old/{name}");
        let volume = imported(&fleet, &dataset);
        let before = properties(&fleet, &dataset);
        let words = ["tank/old has a quota"];
        assert_refused(volume.expand(300 * MIB), Code::OutOfRange, &words);
        assert_eq!(properties(&fleet, &dataset), before);
        assert_eq!(volume.expand(48 * MIB).unwrap(), 48 * MIB);
        let room = bytes(&fleet, &dataset, "available");
        assert!((47 * MIB..=48 * MIB).contains(&room), "{name}: {room}");
        volume.delete();
    }
    assert_eq!(bytes(&fleet, "tank/old/thick", "reservation"), 48 * MIB);
    on_storage(&fleet, "zfs destroy -r tank/old");
    fleet.assert_clean();
}

#[test]
fn a_dataset_with_a_dataset_below_it_is_not_imported() {
    let fleet = Fleet::fresh();
    on_storage(
        &fleet,
        "zfs destroy -r tank/nest 2>/dev/null; zfs create -o mountpoint=none -o refquota=16M tank/nest && zfs create tank/nest/inner",
    );
    let refused = import(&fleet, "tank/nest");
    let text = refused.stdout + &refused.stderr;
    assert_ne!(refused.status, 0, "{text}");
    assert!(
        text.contains("ChildDatasets") && text.contains("tank/nest/inner"),
        "{text}"
    );
    on_storage(&fleet, "zfs destroy tank/nest/inner");
    imported(&fleet, "tank/nest").delete();
    on_storage(&fleet, "zfs destroy tank/nest");
    fleet.assert_clean();
}
