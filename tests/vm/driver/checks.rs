//! The check of an ext4 between two admissions, and the errors of mounts that fail.

use std::time::Duration;

use tonic::Code;
use zvolt_lab::Vm;
use zvolt_lab::durability::{Writer, Written};
use zvolt_lab::earlier::EarlierDriver;
use zvolt_lab::fleet::{STORE, scrub};
use zvolt_lab::orchestrator::Wanted;
use zvolt_lab::wait::accept;

use crate::copies::WAIT;
use crate::fleet::{Fleet, TestVolume, assert_refused, lab};

const ZVOL: &str = "small/csi/block/pvc-checked";

/// A script that leaves the pool this many MiB. It makes one change, because the agent uses any room that it sees.
fn leave(mebibytes: u32) -> String {
    format!(
        "zpool sync small && free=$(zfs get -Hpo value available small) && taken=$(zfs get -Hpo value reservation small/taken) && \
         zfs set reservation=$((taken + free - ({mebibytes} << 20))) small/taken"
    )
}

/// The same, and uses up the working reserve. The agent refills that only in a pool with more room.
fn leave_without_reserve(mebibytes: u32) -> String {
    let leave = leave(mebibytes);
    format!("{leave} && zfs set refreservation=none small/csi/reserve && {leave}")
}

/// A script that fills the pool. A reservation alone leaves a few bytes, and ZFS accepts a write as long as any are left.
fn fill_pool() -> String {
    let write = "dd if=/dev/urandom of=/small/fill bs=128k count=64 oflag=append conv=notrunc 2> /dev/null || true; zpool sync small";
    format!(
        "{} && for round in 1 2; do {write}; done",
        leave_without_reserve(1)
    )
}

/// A volume with confirmed data that is mounted on node0, in a pool of its own.
fn in_use<'a>(fleet: &'a Fleet, provisioning: &str) -> (TestVolume<'a>, Written) {
    let create = "truncate -s 1G /var/tmp/small.img && zpool create -f small /var/tmp/small.img && \
         zfs create -o mountpoint=none small/taken";
    fleet.vm("storage0").ok(create).unwrap();
    let wanted = Wanted::named("pvc-checked")
        .size(128 << 20)
        .parameter("pool", "small");
    let volume = fleet.create(&wanted.parameter("provisioning", provisioning));
    volume.attach_and_mount("node0");
    let writer = Writer::start(fleet.vm("node0"), &volume.id, &volume.target());
    (volume, writer.unwrap().stop().unwrap())
}

/// Removes the pool of a test that fails.
struct PoolGuard;

impl Drop for PoolGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let host = lab().vm("storage0");
            drop(scrub(lab().vm("node0")));
            drop(scrub(host));
            drop(host.run(
                "dmsetup remove squatter || true; zpool destroy -f small; rm /var/tmp/small.img",
            ));
        }
    }
}

fn finish(volume: &TestVolume<'_>) {
    volume.delete();
    on_host(volume, "zpool destroy small; rm /var/tmp/small.img");
    volume.fleet.assert_clean();
}

fn on_host(volume: &TestVolume<'_>, script: &str) -> String {
    volume.fleet.vm("storage0").ok(script).unwrap()
}

fn has_snapshot(volume: &TestVolume<'_>) -> bool {
    on_host(volume, &format!("zfs list -Ho name -t snapshot {ZVOL}")).contains("@check.")
}

fn record_error(volume: &TestVolume<'_>) {
    let script = "for e in /sys/fs/ext4/nvme*/trigger_fs_error; do echo 1 > $e; done";
    volume.fleet.vm("node0").ok(script).unwrap();
}

/// Fills the pool, and writes until the journal is aborted.
fn abort_in_full_pool(volume: &TestVolume<'_>) {
    on_host(volume, &fill_pool());
    let write = format!(
        "cd {} && head -c 1M /dev/urandom > $RANDOM; sync -f .; touch x",
        volume.target()
    );
    WAIT.until("the journal is aborted", || {
        volume.fleet.vm("node0").run(&write).unwrap().status != 0
    });
}

/// Asks for the volume until the refusal has these words. The node goes on waiting.
fn assert_waits(volume: &TestVolume<'_>, words: &str) {
    let controller = volume.fleet.controller.within(Duration::from_secs(4));
    WAIT.until(words, || {
        let refusal = controller.controller_publish(&volume.id, "node0", "ext4");
        refusal.unwrap_err().message().contains(words)
    });
}

/// Mounts the checked volume, reads and writes it, and takes it from the node again.
fn assert_recovers(volume: &TestVolume<'_>, written: &Written) {
    WAIT.until("the node is admitted", || volume.attach("node0"));
    assert!(has_snapshot(volume), "no mount has worked yet");
    volume.attach_and_mount("node0");
    written
        .check(volume.fleet.vm("node0"), &volume.target())
        .unwrap();
    volume.write("node0");
    WAIT.until("the snapshot is destroyed", || !has_snapshot(volume));
    volume.unmount_and_detach("node0");
}

/// Makes the pool run full just when e2fsck starts, and runs a script when that has ended.
struct FillingE2fsck(&'static Vm);

impl FillingE2fsck {
    fn install(host: &'static Vm, after: &str) -> Self {
        let script = format!(
            "#!/bin/bash\nPATH=/usr/sbin:/usr/bin\n{}\n/var/tmp/e2fsck \"$@\"\nstatus=$?\n{after}\nexit $status\n",
            fill_pool()
        );
        host.ok(&format!(
            "cp /usr/sbin/e2fsck /var/tmp/ && printf %s {} > /var/tmp/filling && chmod +x /var/tmp/filling && \
             mount --bind /var/tmp/filling /usr/sbin/e2fsck",
            zvolt_lab::quote(&script)
        ))
        .unwrap();
        Self(host)
    }
}

impl Drop for FillingE2fsck {
    fn drop(&mut self) {
        drop(
            self.0
                .run("umount -l /usr/sbin/e2fsck; rm /var/tmp/e2fsck /var/tmp/filling"),
        );
    }
}

#[test]
fn fault_a_check_waits_for_room_and_is_undone_if_its_writes_fail() {
    let fleet = Fleet::fresh();
    let _pool = PoolGuard;
    let (volume, written) = in_use(&fleet, "thin");
    abort_in_full_pool(&volume);
    volume.unmount_and_detach("node0");
    assert_waits(&volume, "pool small on storage0, or a quota in it, is full");
    let checksum = format!("dd if=/dev/zvol/{ZVOL} bs=1M iflag=direct status=none | cksum");
    let before = on_host(&volume, &checksum);

    let filling = FillingE2fsck::install(fleet.vm("storage0"), "");
    on_host(&volume, &leave(20));
    assert_waits(&volume, "was undone");
    drop(filling);
    assert_eq!(on_host(&volume, &checksum), before);

    on_host(&volume, &leave(200));
    assert_recovers(&volume, &written);
    finish(&volume);
}

/// sanoid and the like take their snapshots at any time. A rollback would have to destroy them.
#[test]
fn slow_fault_a_check_is_undone_although_another_tool_has_taken_a_snapshot() {
    let fleet = Fleet::fresh();
    let _pool = PoolGuard;
    let (volume, written) = in_use(&fleet, "thin");
    abort_in_full_pool(&volume);
    volume.unmount_and_detach("node0");
    assert_waits(&volume, "pool small on storage0, or a quota in it, is full");
    let checksum = format!("dd if=/dev/zvol/{ZVOL} bs=1M iflag=direct status=none | cksum");
    let before = on_host(&volume, &checksum);

    // The failed run also spoils the journal and the inodes. The pool is left with too little room for another.
    let after = format!(
        "zfs set reservation=none small/taken && dd if=/dev/urandom of=/dev/zvol/{ZVOL} bs=1M seek=1 count=4 conv=fsync status=none && \
         zfs snapshot {ZVOL}@hourly && zfs set reservation=1M small/taken && {}",
        leave_without_reserve(1)
    );
    let filling = FillingE2fsck::install(fleet.vm("storage0"), &after);
    on_host(&volume, &leave(20));
    assert_waits(&volume, "undoing it needs room");
    drop(filling);
    assert_ne!(on_host(&volume, &checksum), before);

    on_host(&volume, &leave(200));
    WAIT.until("the node is admitted", || volume.attach("node0"));
    // The snapshot before the second run shows what was copied back.
    let copy = format!(
        "zfs clone $(zfs list -Ho name -t snapshot {ZVOL} | grep @check) small/copy && udevadm settle && \
         until [ -b /dev/zvol/small/copy ]; do sleep 1; done && {} && udevadm settle && zfs destroy small/copy",
        checksum.replace(ZVOL, "small/copy")
    );
    assert_eq!(on_host(&volume, &copy), before);
    assert_recovers(&volume, &written);
    assert_eq!(
        on_host(&volume, &format!("zfs get -Ho value snapdev {ZVOL}")).trim(),
        "hidden"
    );
    on_host(&volume, &format!("zfs destroy {ZVOL}@hourly"));
    finish(&volume);
}

#[test]
fn fault_a_read_only_flag_that_a_reader_has_left_does_not_stop_a_check() {
    let fleet = Fleet::fresh();
    let _pool = PoolGuard;
    let (volume, written) = in_use(&fleet, "thin");
    record_error(&volume);
    volume.unpublish("node0").unwrap();
    volume.unstage("node0").unwrap();
    on_host(&volume, &format!("blockdev --setro /dev/zvol/{ZVOL}"));
    volume.detach("node0").unwrap();
    assert_recovers(&volume, &written);
    finish(&volume);
}

#[test]
fn fault_a_thick_volume_is_checked_in_a_pool_that_has_no_room_for_its_data_twice() {
    let fleet = Fleet::fresh();
    let _pool = PoolGuard;
    let (volume, written) = in_use(&fleet, "thick");
    let reservation = || {
        on_host(
            &volume,
            &format!("zfs get -Hpo value refreservation {ZVOL}"),
        )
    };
    let before = reservation();
    let fill = format!(
        "dd if=/dev/urandom of={}/fill bs=1M count=20 conv=fsync status=none",
        volume.target()
    );
    fleet.vm("node0").ok(&fill).unwrap();
    on_host(&volume, &leave_without_reserve(4));
    record_error(&volume);
    volume.unmount_and_detach("node0");
    assert_recovers(&volume, &written);
    // Read past the page cache, which is outdated until the target has closed the zvol.
    let root = on_host(&volume, &format!("debugfs -D -R ls /dev/zvol/{ZVOL}"));
    assert!(
        root.contains("fill") && !root.contains("lost+found"),
        "{root}"
    );
    WAIT.until("the volume is thick again", || {
        accept(reservation(), |now| *now == before)
    });

    // Another tool's snapshot keeps the space that the check has borrowed.
    volume.attach_and_mount("node0");
    record_error(&volume);
    volume.unmount_and_detach("node0");
    WAIT.until("the node is admitted", || volume.attach("node0"));
    on_host(&volume, &format!("zfs snapshot {ZVOL}@hourly"));
    assert_recovers(&volume, &written);
    WAIT.until("the volume says what it lacks", || {
        on_host(&volume, &format!("cat {STORE}/volumes/{}*", volume.id))
            .contains("not fully reserved")
    });
    on_host(&volume, &format!("zfs destroy {ZVOL}@hourly"));
    WAIT.until("the volume is thick again", || {
        accept(reservation(), |now| *now == before)
    });
    finish(&volume);
}

#[test]
fn fault_an_ext4_beyond_repair_is_checked_once_and_waits_for_a_person() {
    let mut fleet = Fleet::fresh();
    let _pool = PoolGuard;
    let (volume, written) = in_use(&fleet, "thin");
    volume.write("node0");
    record_error(&volume);
    volume.unpublish("node0").unwrap();
    volume.unstage("node0").unwrap();
    on_host(
        &volume,
        &format!(
            "blockdev --flushbufs /dev/zvol/{ZVOL} && debugfs -w -R 'unlink data' /dev/zvol/{ZVOL}"
        ),
    );
    volume.detach("node0").unwrap();
    let remedy = format!("e2fsck -f /dev/zvol/{ZVOL}");
    assert_waits(&volume, &remedy);

    let TestVolume { id, fs_type, .. } = volume;
    fleet.storage.kill().unwrap();
    fleet.start_storage();
    let volume = TestVolume {
        fleet: &fleet,
        id,
        fs_type,
    };
    // The agent looks at the zvol again and again, and must never keep e2fsck from opening it.
    let trace = "timeout 20 strace -f -e trace=openat,openat2,open -p $(pgrep -xo zvolt) 2>&1 | grep /dev/zd";
    let opens = on_host(&volume, trace);
    assert!(!opens.contains("O_EXCL"), "{opens}");
    assert_waits(&volume, &remedy);
    assert!(!on_host(&volume, "zvolt trace --output json").contains("zvol.e2fsck"));
    on_host(&volume, &format!("{remedy} -y || [ $? = 1 ]"));
    assert_recovers(&volume, &written);
    finish(&volume);
}

#[test]
fn fault_a_failed_mount_or_deletion_names_the_holder_or_the_full_pool() {
    let fleet = Fleet::fresh();
    let _pool = PoolGuard;
    let (volume, _) = in_use(&fleet, "thin");
    let node = fleet.vm("node0");
    let disk = node
        .ok(&format!("findmnt -no source {}", volume.staging()))
        .unwrap();
    let hold = |device: &str| {
        format!("modprobe dm-mod && dmsetup create squatter --table '0 8 linear {device} 0'")
    };
    let release = "dmsetup remove --retry squatter";
    let context = volume.attach("node0").unwrap();
    volume.unpublish("node0").unwrap();
    volume.unstage("node0").unwrap();

    node.ok(&hold(disk.trim())).unwrap();
    let staged = volume.stage("node0", &context);
    node.ok(release).unwrap();
    assert_refused(
        staged,
        Code::FailedPrecondition,
        &["device-mapper squatter"],
    );

    on_host(&volume, &fill_pool());
    assert_refused(
        volume.stage("node0", &context),
        Code::Internal,
        &["pool small on storage0 is full"],
    );
    on_host(&volume, &leave(200));
    volume.detach("node0").unwrap();

    WAIT.until("the zvol is held", || {
        fleet
            .vm("storage0")
            .ok(&hold(&format!("/dev/zvol/{ZVOL}")))
            .is_ok()
    });
    let controller = fleet.controller.within(Duration::from_secs(6));
    WAIT.until("the deletion names the holder", || {
        controller
            .delete(&volume.id)
            .unwrap_err()
            .message()
            .contains("device-mapper squatter")
    });
    on_host(&volume, release);
    finish(&volume);
}

#[test]
fn upgrade_taken_back_deletes_a_volume_with_the_snapshot_of_a_check() {
    let mut fleet = Fleet::fresh();
    let _pool = PoolGuard;
    let (volume, _) = in_use(&fleet, "thin");
    record_error(&volume);
    volume.unmount_and_detach("node0");
    volume.attach("node0").unwrap();
    volume.detach("node0").unwrap();
    assert!(has_snapshot(&volume));
    let TestVolume { id, fs_type, .. } = volume;
    fleet.storage.stop().unwrap();
    let _earlier = EarlierDriver::install(lab(), "ab42570").unwrap();
    fleet.start_storage();
    finish(&TestVolume {
        fleet: &fleet,
        id,
        fs_type,
    });
    fleet.storage.stop().unwrap();
}
