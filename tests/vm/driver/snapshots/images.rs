//! Restores as block-level backup tools make them: an image is written to a raw volume, which is then mounted.

use tonic::Code;
use zvolt_bench::job::RAW;
use zvolt_lab::orchestrator::Wanted;
use zvolt_lab::snapshots::ContentSource;

use super::changed::{list, start, take};
use super::{filesystem_bytes, make_from};
use crate::fleet::{Fleet, TestVolume, assert_refused};

/// The same volume, as a PersistentVolume with this `fsType` asks for it.
fn with_fs<'a>(volume: &TestVolume<'a>, fs_type: &str) -> TestVolume<'a> {
    TestVolume {
        fleet: volume.fleet,
        id: volume.id.clone(),
        fs_type: fs_type.into(),
    }
}

#[test]
fn changed_blocks_restore_of_an_image_becomes_an_ordinary_filesystem() {
    let fleet = start();
    for (fs_type, other, bytes, mover) in [
        ("ext4", "xfs", 64_i64 << 20, "node1"),
        ("xfs", "ext4", 320 << 20, "storage0"),
    ] {
        let wanted = |name: &str, kind: &str| Wanted::named(name).size(bytes).fs(kind);
        let original = fleet.create(&wanted("pvc-original", fs_type));
        original.attach_and_mount("node0");
        let sum = original.write("node0");
        let backup = take(&fleet, &original.id, 0);
        let image = make_from(
            &fleet,
            &wanted("pvc-image", RAW),
            ContentSource::Snapshot(&backup),
        );
        let raw = fleet.create(&wanted("pvc-restored", RAW));
        image.attach_and_mount(mover);
        raw.attach_and_mount(mover);
        let copy = format!(
            "dd if={} of={} bs=1M iflag=direct conv=sparse,fsync status=none",
            image.target(),
            raw.target()
        );
        fleet.vm(mover).ok(&copy).unwrap();
        let restored = with_fs(&raw, fs_type);
        assert_refused(
            restored.attach(mover),
            Code::FailedPrecondition,
            &[mover, "raw device"],
        );
        image.unmount_and_detach(mover);
        raw.unmount_and_detach(mover);
        assert_refused(
            with_fs(&raw, other).attach("node0"),
            Code::InvalidArgument,
            &[fs_type, "fsType"],
        );

        let base = take(&fleet, &restored.id, 1);

        // The original has the same UUID, and is still mounted on this node.
        restored.attach_and_mount("node0");
        assert_eq!(restored.read("node0"), sum);
        assert_refused(
            restored.attach("node1"),
            Code::FailedPrecondition,
            &["node0"],
        );
        assert_refused(raw.attach("node0"), Code::InvalidArgument, &["raw device"]);
        // A snapshot from before the conversion stays raw.
        let early = ContentSource::Snapshot(&base);
        let refused = fleet
            .controller
            .create_from(&wanted("pvc-early", fs_type), early);
        assert_refused(refused, Code::InvalidArgument, &["ask for a raw device"]);
        make_from(
            &fleet,
            &wanted("pvc-early", RAW),
            ContentSource::Snapshot(&base),
        )
        .delete();
        let sum = restored.write("node0");
        let next = take(&fleet, &restored.id, 2);
        assert!(!list(&fleet, Some(base.as_str()), &next).is_empty());
        for source in [
            ContentSource::Snapshot(&next),
            ContentSource::Volume(&restored.id),
        ] {
            let clone = make_from(&fleet, &wanted("pvc-clone", fs_type), source);
            clone.attach_and_mount("node0");
            assert_eq!(clone.read("node0"), sum);
            clone.unmount_and_detach("node0");
            clone.delete();
        }
        restored.expand(2 * bytes).unwrap();
        restored.expand_on_node("node0", 2 * bytes).unwrap();
        assert!(filesystem_bytes(&restored, "node0") > bytes);

        restored.unmount_and_detach("node0");
        original.unmount_and_detach("node0");
        image.delete();
        for snapshot in [backup, base, next] {
            fleet.controller.delete_snapshot(&snapshot).unwrap();
        }
        restored.delete();
        original.delete();
    }
    fleet.assert_clean();
}

#[test]
fn changed_blocks_restore_of_other_data_is_refused_and_stays_raw() {
    let fleet = Fleet::fresh();
    let raw = fleet.create(&Wanted::named("pvc-raw").size(16 << 20).fs(RAW));
    // Runs a script on the raw device, and returns the checksum of its start.
    let run = |script: &str| {
        raw.attach_and_mount("node0");
        let script = format!(
            "set -e; device={}; {script}; sync $device; head -c 1M $device | sha256sum",
            raw.target()
        );
        let sum = fleet.vm("node0").ok(&script).unwrap();
        raw.unmount_and_detach("node0");
        sum
    };
    for (script, content) in [
        ("true", "only zeros"),
        ("seq 10000 > $device", "unknown data"),
        (
            "mkfs.ext4 -qF $device >&2; debugfs -w -R 'ssv state 3' $device >&2",
            "needs e2fsck",
        ),
        (
            "mkfs.ext4 -qF $device 8M >&2; echo md | dd of=$device bs=4k seek=4094 status=none",
            "md or DRBD",
        ),
    ] {
        let sum = run(script);
        assert_refused(
            with_fs(&raw, "ext4").attach("node0"),
            Code::FailedPrecondition,
            &[content, "volumeMode Block"],
        );
        assert_eq!(run("true"), sum);
    }
    raw.delete();
    fleet.assert_clean();
}

#[test]
fn an_image_that_cannot_be_mounted_can_be_written_again() {
    let fleet = Fleet::fresh();
    for (fs_type, mkfs, damage) in [
        ("ext4", "mkfs.ext4 -qF", "debugfs -w -R 'clri <2>'"),
        (
            "xfs",
            "mkfs.xfs -qfK",
            "xfs_db -x -c 'sb 0' -c 'addr rootino' -c 'write -d core.magic 0'",
        ),
    ] {
        let raw = fleet.create(&Wanted::named("pvc-raw").size(320 << 20).fs(RAW));
        let write = |programs: &[&str]| {
            raw.attach_and_mount("storage0");
            for program in programs {
                fleet
                    .vm("storage0")
                    .ok(&format!("{program} {}", raw.target()))
                    .unwrap();
            }
            raw.unmount_and_detach("storage0");
        };
        write(&[mkfs, damage]);
        let restored = with_fs(&raw, fs_type);
        let context = restored.attach("node0").unwrap();
        assert_refused(
            restored.stage("node0", &context),
            Code::Internal,
            &["is damaged", "the kernel has last said"],
        );
        restored.detach("node0").unwrap();

        write(&[mkfs]);
        restored.attach_and_mount("node0");
        restored.write("node0");
        restored.unmount_and_detach("node0");
        assert_refused(
            raw.attach("node0"),
            Code::InvalidArgument,
            &["raw device", "clone"],
        );
        raw.delete();
    }
    fleet.assert_clean();
}
