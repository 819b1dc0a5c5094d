//! Snapshots, group snapshots, and volumes that are made from snapshots or volumes. The answers of the driver are compared with
//! ZFS.

mod backups;
pub(crate) mod changed;
mod crash;
mod images;
mod orders;

use std::collections::{BTreeMap, HashMap};

use tonic::Code;
use zvolt_bench::job::RAW;
use zvolt_lab::orchestrator::{Wanted, create_request};
use zvolt_lab::snapshots::ContentSource;
use zvolt_lab::{Running, Vm};
use zvolt_proto::csi;

use crate::fleet::{Fleet, TestVolume, assert_refused};

const GIB: i64 = 1 << 30;

pub(crate) fn make_from<'a>(
    fleet: &'a Fleet,
    wanted: &Wanted,
    source: ContentSource<'_>,
) -> TestVolume<'a> {
    let volume = fleet.controller.create_from(wanted, source).unwrap();
    let reported = volume.content_source.expect("it says what it is made from");
    assert_eq!(reported, source.to_csi());
    assert!(volume.capacity_bytes >= wanted.size);
    TestVolume {
        fleet,
        id: volume.volume_id,
        fs_type: wanted.fs_type.clone(),
    }
}

/// A property of a dataset or snapshot, by `zfs get`. Sizes are in bytes.
fn get(storage: &Vm, name: &str, property: &str) -> String {
    let out = storage.ok(&format!("zfs get -Hp -o value {property} {name}"));
    out.unwrap().trim().to_owned()
}

/// The names that the ZFS snapshots of a CSI snapshot have at the moment. A promotion moves them to another dataset.
fn zfs_snapshots(storage: &Vm, object: &str) -> Vec<String> {
    let out = storage.ok(&format!(
        "zfs list -H -o name -t snapshot -r tank | grep '@{object}\\.' || true"
    ));
    out.unwrap().lines().map(str::to_owned).collect()
}

fn zvols(storage: &Vm) -> Vec<String> {
    let out = storage.ok("zfs list -H -o name -t volume -r tank/csi 2>/dev/null || true");
    out.unwrap().lines().map(str::to_owned).collect()
}

/// The size of the filesystem of a volume on a node.
fn filesystem_bytes(volume: &TestVolume<'_>, node: &str) -> i64 {
    let command = format!("stat -f -c '%b %S' {}", volume.target());
    let out = volume.fleet.vm(node).ok(&command).unwrap();
    let numbers: Vec<i64> = out.split_whitespace().map(|n| n.parse().unwrap()).collect();
    numbers[0] * numbers[1]
}

/// A raw volume of 4 MiB, which is written and read by its zvol on the storage host.
pub(super) struct Raw<'a> {
    fleet: &'a Fleet,
    id: String,
}

impl<'a> Raw<'a> {
    fn request(name: &str) -> csi::CreateVolumeRequest {
        create_request(&Wanted::named(name).size(4 << 20).fs(RAW))
    }

    fn make(fleet: &'a Fleet, name: &str) -> Self {
        let volume = fleet.controller.create_raw(Self::request(name)).unwrap();
        Self {
            fleet,
            id: volume.volume_id,
        }
    }

    fn make_from(fleet: &'a Fleet, name: &str, source: ContentSource<'_>) -> Self {
        let mut request = Self::request(name);
        request.volume_content_source = Some(source.to_csi());
        let volume = fleet.controller.create_raw(request).unwrap();
        Self {
            fleet,
            id: volume.volume_id,
        }
    }

    fn dataset(&self) -> String {
        format!("tank/csi/block/{}", self.id)
    }

    /// Writes random data to the first MiB. Returns the checksum of the whole volume.
    fn write(&self) -> String {
        let device = format!("/dev/zvol/{}", self.dataset());
        let out = self.fleet.vm("storage0").ok(&format!(
            "udevadm settle; dd if=/dev/urandom of={device} bs=1M count=1 oflag=direct status=none && sha256sum < {device}"
        ));
        out.unwrap().trim().to_owned()
    }

    fn read(&self) -> String {
        let device = format!("/dev/zvol/{}", self.dataset());
        let out = self
            .fleet
            .vm("storage0")
            .ok(&format!("udevadm settle; sha256sum < {device}"));
        out.unwrap().trim().to_owned()
    }

    fn delete(self) {
        self.fleet.controller.delete(&self.id).unwrap();
    }
}

/// The restored volumes are mounted on the same node as their source. XFS refuses a second filesystem with the same UUID unless
/// it is mounted with `nouuid`. The filesystem of a larger volume has to grow when it is staged.
#[test]
fn a_restore_of_the_same_size_and_a_larger_one_beside_their_source() {
    let fleet = Fleet::fresh();
    for fs_type in ["ext4", "xfs"] {
        let source = fleet.create(&Wanted::named("pvc-source").fs(fs_type));
        source.attach_and_mount("node0");
        let before = source.write("node0");
        let snapshot = fleet
            .controller
            .create_snapshot("snap-1", &source.id)
            .unwrap();
        let after = source.write("node0");
        assert_ne!(before, after);

        let same = Wanted::named("pvc-same").fs(fs_type);
        let larger = Wanted::named("pvc-larger").fs(fs_type).size(2 * GIB);
        for wanted in [same, larger] {
            let restored = make_from(
                &fleet,
                &wanted,
                ContentSource::Snapshot(&snapshot.snapshot_id),
            );
            restored.attach_and_mount("node0");
            assert_eq!(restored.read("node0"), before, "{fs_type}");
            assert_eq!(source.read("node0"), after, "{fs_type}");
            let room = filesystem_bytes(&restored, "node0");
            let least = wanted.size / 10 * 9;
            assert!(room > least, "{fs_type}: {room} of {}", wanted.size);
            restored.write("node0");
            assert_eq!(
                source.read("node0"),
                after,
                "{fs_type}: writes to the copy must not change the source"
            );
            restored.unmount_and_detach("node0");
            restored.delete();
        }
        let small = Wanted::named("pvc-small").fs(fs_type).size(GIB / 2);
        assert_refused(
            fleet
                .controller
                .create_from(&small, ContentSource::Snapshot(&snapshot.snapshot_id)),
            Code::OutOfRange,
            &["required_bytes"],
        );
        source.unmount_and_detach("node0");
        source.delete();
        fleet
            .controller
            .delete_snapshot(&snapshot.snapshot_id)
            .unwrap();
    }
    fleet.assert_clean();
}

#[test]
fn snapshots_are_reported_as_they_are_in_zfs() {
    let fleet = Fleet::fresh();
    let storage = fleet.vm("storage0");
    let volume = Raw::make(&fleet, "pvc-reported");
    let mut reported = BTreeMap::new();
    for name in ["snap-a", "snap-b", "snap-c"] {
        let snapshot = fleet.controller.create_snapshot(name, &volume.id).unwrap();
        assert!(snapshot.ready_to_use);
        assert_eq!(snapshot.source_volume_id, volume.id);
        let again = fleet.controller.create_snapshot(name, &volume.id).unwrap();
        assert_eq!(
            again, snapshot,
            "a repeated call must return the same snapshot"
        );
        let [path] = zfs_snapshots(storage, name).try_into().unwrap();
        let path: String = path;
        let created = snapshot.creation_time.unwrap();
        assert_eq!(created.seconds.to_string(), get(storage, &path, "creation"));
        let size = get(storage, &path, "volsize");
        assert_eq!(snapshot.size_bytes.to_string(), size);
        reported.insert(snapshot.snapshot_id.clone(), snapshot);
    }
    let listed = fleet.controller.snapshots(2).unwrap();
    assert_eq!(listed.len(), 3, "each once, over two pages");
    for snapshot in listed {
        assert_eq!(reported[&snapshot.snapshot_id], snapshot);
    }
    // Somebody destroys a snapshot without the driver.
    let [path] = zfs_snapshots(storage, "snap-b").try_into().unwrap();
    let path: String = path;
    storage.ok(&format!("zfs destroy {path}")).unwrap();
    fleet.storage.stop().unwrap();
    fleet.storage.start().unwrap();
    let mut wanted = Raw::request("pvc-lost");
    let lost = format!("{}@snap-b", volume.id);
    wanted.volume_content_source = Some(ContentSource::Snapshot(&lost).to_csi());
    let refused = fleet.controller.create_raw(wanted);
    assert!(refused.is_err(), "{refused:?}");
    assert!(
        zfs_snapshots(storage, "snap-b").is_empty(),
        "the snapshot must not be taken again"
    );
    for id in reported.keys() {
        fleet.controller.delete_snapshot(id).unwrap();
    }
    volume.delete();
    fleet.assert_clean();
}

/// The snapshot keeps its identifier when its volume is deleted, also after a restart of the agent.
#[test]
fn a_snapshot_of_a_deleted_volume_can_be_restored() {
    let fleet = Fleet::fresh();
    let storage = fleet.vm("storage0");
    let source = fleet.create(&Wanted::named("pvc-gone"));
    source.attach_and_mount("node0");
    let sum = source.write("node0");
    let snapshot = fleet
        .controller
        .create_snapshot("snap-left", &source.id)
        .unwrap();
    source.write("node0");
    source.unmount_and_detach("node0");
    source.delete();
    let [kept] = zvols(storage).try_into().unwrap();
    let kept: String = kept;
    assert!(kept.starts_with("tank/csi/deleted/pvc-gone."), "{kept}");
    let written: u64 = get(storage, &kept, "written").parse().unwrap();
    assert!(
        written < 64 << 10,
        "{written} bytes: data that was written after the snapshot must be freed"
    );
    assert_eq!(get(storage, &kept, "volmode"), "none");
    let listed = fleet.controller.snapshots(10).unwrap();
    assert_eq!(
        listed,
        std::slice::from_ref(&snapshot),
        "the snapshot must be listed as before"
    );

    fleet.storage.kill().unwrap();
    fleet.storage.start().unwrap();
    // Another volume can have the same name.
    let namesake = fleet.create(&Wanted::named("pvc-gone"));
    let restored = make_from(
        &fleet,
        &Wanted::named("pvc-back"),
        ContentSource::Snapshot(&snapshot.snapshot_id),
    );
    restored.attach_and_mount("node1");
    assert_eq!(restored.read("node1"), sum);
    fleet
        .controller
        .delete_snapshot(&snapshot.snapshot_id)
        .unwrap();
    assert_eq!(
        zvols(storage),
        ["tank/csi/block/pvc-back", "tank/csi/block/pvc-gone"],
        "the zvol that was kept for the snapshot must be destroyed"
    );
    assert_eq!(restored.read("node1"), sum);
    restored.unmount_and_detach("node1");
    restored.delete();
    namesake.delete();
    fleet.assert_clean();
}

/// A process that appends numbers to all of these files in turn, each write synced before the next.
struct Counter<'a> {
    vm: &'static Vm,
    process: Running<'a>,
}

impl Counter<'_> {
    fn start(vm: &'static Vm, files: &[String]) -> Self {
        Self::start_with_pause(vm, files, ":")
    }

    /// Runs the command `pause` after each number.
    fn start_with_pause(vm: &'static Vm, files: &[String], pause: &str) -> Self {
        vm.ok("rm -f /run/counted; touch /run/counting").unwrap();
        let each: Vec<String> = files
            .iter()
            .map(|file| format!("echo $i >> {file} && sync {file}"))
            .collect();
        let process = vm
            .spawn(&format!(
                "i=0; while [ -e /run/counting ]; do i=$((i+1)); {} && echo $i > /run/next && \
                 mv /run/next /run/counted || exit 1; {pause}; done",
                each.join(" && ")
            ))
            .unwrap();
        vm.ok("until [ -e /run/counted ]; do :; done").unwrap();
        Self { vm, process }
    }

    fn counted(&self) -> u64 {
        self.vm
            .ok("cat /run/counted")
            .unwrap()
            .trim()
            .parse()
            .unwrap()
    }

    fn finish(self) {
        self.vm.ok("rm -f /run/counting").unwrap();
        let out = self.process.wait().unwrap();
        assert_eq!(out.status, 0, "no write failed: {}", out.stderr);
    }
}

/// The last number in the file of a [`Counter`], which must have all numbers from 1 on, each once.
fn last_number(volume: &TestVolume<'_>, node: &str) -> u64 {
    let file = format!("{}/log", volume.target());
    let check = format!("n=$(wc -l < {file}); seq 1 $n | cmp - {file} && echo $n");
    let out = volume.fleet.vm(node).ok(&check);
    out.unwrap().trim().parse().unwrap()
}

#[test]
fn a_clone_of_a_volume_under_writes_has_all_that_was_synced() {
    let fleet = Fleet::fresh();
    let source = fleet.create(&Wanted::named("pvc-busy"));
    source.attach_and_mount("node0");
    let file = format!("{}/log", source.target());
    let counter = Counter::start(fleet.vm("node0"), &[file]);
    let before = counter.counted();
    let clone = make_from(
        &fleet,
        &Wanted::named("pvc-twin"),
        ContentSource::Volume(&source.id),
    );
    let after = counter.counted();
    clone.attach_and_mount("node1");
    let last = last_number(&clone, "node1");
    assert!(
        last >= before,
        "{last} of {before}: synced before the clone"
    );
    assert!(last <= after + 1, "{last} of {after}");
    counter.finish();
    let storage = fleet.vm("storage0");
    let origin = get(storage, "tank/csi/block/pvc-twin", "origin");
    assert_eq!(get(storage, &origin, "defer_destroy"), "on");
    source.unmount_and_detach("node0");
    source.delete();
    assert_eq!(
        get(storage, "tank/csi/block/pvc-twin", "origin"),
        "-",
        "the clone must not depend on the deleted source"
    );
    assert_eq!(last_number(&clone, "node1"), last);
    clone.unmount_and_detach("node1");
    clone.delete();
    fleet.assert_clean();
}

/// Each number is written to the first volume and synced, and then to the second. So at any moment the second volume has all
/// numbers of the first, except at most the last one.
#[test]
fn a_group_snapshot_is_of_one_moment() {
    let fleet = Fleet::fresh();
    let storage = fleet.vm("storage0");
    let sources = ["pvc-first", "pvc-second"].map(|name| fleet.create(&Wanted::named(name)));
    for source in &sources {
        source.attach_and_mount("node0");
    }
    let files = sources.each_ref().map(|s| format!("{}/log", s.target()));
    let counter = Counter::start(fleet.vm("node0"), &files);
    let ids = sources.each_ref().map(|s| s.id.as_str());
    let group = fleet.controller.create_group("group-1", &ids).unwrap();
    counter.finish();
    assert!(group.ready_to_use);
    assert_eq!(group.snapshots.len(), 2);
    let object = &group.group_snapshot_id;
    let paths = zfs_snapshots(storage, object);
    assert_eq!(paths.len(), 2, "{object}: {paths:?}");
    let txgs = paths.iter().map(|path| get(storage, path, "createtxg"));
    let txgs: std::collections::BTreeSet<String> = txgs.collect();
    assert_eq!(txgs.len(), 1, "one transaction group");
    assert_refused(
        fleet
            .controller
            .delete_snapshot(&group.snapshots[0].snapshot_id),
        Code::InvalidArgument,
        &["DeleteVolumeGroupSnapshot"],
    );
    let by_source: HashMap<&str, &str> = group
        .snapshots
        .iter()
        .map(|s| (s.source_volume_id.as_str(), s.snapshot_id.as_str()))
        .collect();
    let last = |source: &str, name: &str| {
        let snapshot = ContentSource::Snapshot(by_source[source]);
        let restored = make_from(&fleet, &Wanted::named(name), snapshot);
        restored.attach_and_mount("node1");
        let last = last_number(&restored, "node1");
        restored.unmount_and_detach("node1");
        restored.delete();
        last
    };
    let first = last("pvc-first", "pvc-third");
    let second = last("pvc-second", "pvc-fourth");
    assert!(
        first == second || first == second + 1,
        "{first} and {second}: the snapshots are of different moments"
    );
    for source in &sources {
        source.unmount_and_detach("node0");
        source.delete();
    }
    assert_eq!(
        zvols(storage).len(),
        2,
        "both zvols are kept for the group snapshot"
    );
    fleet.controller.delete_group(&group).unwrap();
    fleet.assert_clean();
}
