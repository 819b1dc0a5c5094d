//! The storage host writes to a zvol while the store says that a node has it. Both must never write at once.

use tonic::Code;
use zvolt_bench::job::RAW;
use zvolt_lab::earlier::{EarlierDriver, runs_on};
use zvolt_lab::fleet::{Member, STORE};
use zvolt_lab::install::DRIVER;
use zvolt_lab::orchestrator::Wanted;
use zvolt_lab::{BOOT, Vm, quote};

use crate::fleet::{Fleet, SOON, TestVolume, assert_refused, lab, retry_while_busy};

const ID: &str = "pvc-two-writers";
const IS_EXPORTED: &str = "grep -s 1 /sys/kernel/config/nvmet/subsystems/*/namespaces/*/enable";

fn volume_of<'a>(fleet: &'a Fleet, fs_type: &str) -> TestVolume<'a> {
    TestVolume {
        fleet,
        id: ID.into(),
        fs_type: fs_type.into(),
    }
}

/// Waits until the agent has either said why the node must wait, or exported the volume.
fn assert_withheld(storage: &Vm) {
    let waits = format!("grep 'still used on this host' {STORE}/volumes/{ID}.json");
    SOON.until_ok(storage, &format!("{waits} || {IS_EXPORTED}"));
    let exported = storage.run(IS_EXPORTED).unwrap();
    assert_ne!(exported.status, 0, "the volume has two writers");
}

/// Reboots the storage host under node0's mount, and writes the file `rescued` there before an agent runs.
fn write_by_hand_after_a_boot() -> Fleet {
    write_after_a_boot(&format!("{DRIVER} attach {ID}"))
}

fn write_after_a_boot(mount: &str) -> Fleet {
    let fleet = Fleet::fresh();
    let storage = fleet.vm("storage0");
    fleet.create(&Wanted::named(ID)).attach_and_mount("node0");
    let target = volume_of(&fleet, "ext4").target();
    let cache = format!("echo old > {target}/old && ls {target} && sync");
    fleet.vm("node0").ok(&cache).unwrap();
    storage.ok("sync").unwrap();
    storage.reboot_hard().unwrap();
    storage.wait_ready(BOOT).unwrap();
    let write = format!(
        "systemctl start zvolt-lab-pool && udevadm settle && {mount} && echo new > /run/zvolt/mounts/{ID}/rescued"
    );
    storage.ok(&write).unwrap();
    fleet
}

/// The old mount must fail, and a new one must have what was written by hand.
fn assert_mount_ends(fleet: &Fleet) {
    let (volume, node) = (volume_of(fleet, "ext4"), fleet.vm("node0"));
    SOON.until_ok(fleet.vm("storage0"), IS_EXPORTED);
    let write = format!("echo late | dd of={}/late conv=fsync", volume.target());
    assert!(node.ok(&write).is_err(), "the old mount goes on");
    volume.unpublish("node0").unwrap();
    retry_while_busy(|| volume.unstage("node0"));
    volume.attach_and_mount("node0");
    let read = format!("cd {} && cat old rescued", volume.target());
    assert_eq!(node.ok(&read).unwrap(), "old\nnew\n");
    volume.unmount_and_detach("node0");
    volume.delete();
}

#[test]
fn rule_04_an_attach_by_hand_after_a_boot_keeps_the_node_away_and_ends_its_mount() {
    let mut fleet = write_by_hand_after_a_boot();
    let storage = fleet.vm("storage0");
    fleet.start_storage();
    assert_withheld(storage);
    storage.ok(&format!("{DRIVER} detach {ID}")).unwrap();
    assert_mount_ends(&fleet);
    fleet.assert_clean();
}

#[test]
fn rule_04_a_plain_mount_after_a_boot_keeps_the_node_away_and_ends_its_mount() {
    let path = format!("/run/zvolt/mounts/{ID}");
    let mount = format!("mkdir -p {path} && mount /dev/zvol/tank/csi/block/{ID} {path}");
    let mut fleet = write_after_a_boot(&mount);
    let storage = fleet.vm("storage0");
    fleet.start_storage();
    assert_withheld(storage);
    storage
        .ok(&format!("umount {path} && rmdir {path}"))
        .unwrap();
    assert_mount_ends(&fleet);
    fleet.assert_clean();
}

#[test]
fn rule_04_a_loop_mount_after_a_boot_keeps_the_node_away_from_a_raw_volume() {
    let mut fleet = Fleet::fresh();
    let (storage, node) = (fleet.vm("storage0"), fleet.vm("node0"));
    fleet
        .create(&Wanted::named(ID).fs(RAW))
        .attach_and_mount("node0");
    let device = volume_of(&fleet, RAW).target();
    node.ok(&format!("mkfs.ext4 -q {device} 32M")).unwrap();
    storage.ok("sync").unwrap();
    storage.reboot_hard().unwrap();
    storage.wait_ready(BOOT).unwrap();
    let mount = format!(
        "systemctl start zvolt-lab-pool && udevadm settle && mount -m -o loop /dev/zvol/tank/csi/block/{ID} /run/image"
    );
    storage.ok(&mount).unwrap();
    fleet.start_storage();
    assert_withheld(storage);
    storage.ok("umount /run/image").unwrap();
    SOON.until_ok(storage, IS_EXPORTED);
    let write = format!("dd if=/dev/zero of={device} bs=4k count=1 oflag=direct");
    assert!(node.ok(&write).is_err(), "the old device goes on");
    let volume = volume_of(&fleet, RAW);
    volume.unpublish("node0").unwrap();
    retry_while_busy(|| volume.unstage("node0"));
    volume.detach("node0").unwrap();
    volume.delete();
    fleet.assert_clean();
}

#[test]
fn rule_05_a_reader_by_hand_keeps_its_protection_while_a_copy_of_its_mount_is_left() {
    let fleet = Fleet::fresh();
    let (volume, storage) = (fleet.create(&Wanted::named(ID)), fleet.vm("storage0"));
    let script = format!(
        "{DRIVER} attach {ID} --read-only && mkdir -p /run/copy && mount --bind /run/zvolt/mounts/{ID} /run/copy && {DRIVER} detach {ID}"
    );
    storage.ok(&script).unwrap();
    let flag = format!("blockdev --getro /dev/zvol/tank/csi/block/{ID}; umount /run/copy");
    assert_eq!(storage.ok(&flag).unwrap(), "1\n");
    for node in ["storage0", "node0"] {
        volume.attach_and_mount(node);
        let write = format!("echo new > {}/file && sync", volume.target());
        fleet.vm(node).ok(&write).unwrap();
        volume.unmount_and_detach(node);
    }
    volume.delete();
    fleet.assert_clean();
}

/// The commands look at the exports first, and then wait: for the pool, or as here for their context.
#[test]
fn rule_04_a_command_by_hand_gives_way_to_a_node_that_was_admitted_meanwhile() {
    let fleet = Fleet::fresh();
    let storage = fleet.vm("storage0");
    for (fs_type, command) in [("ext4", "attach"), (RAW, "publish --attached /run/unused")] {
        let volume = fleet.create(&Wanted::named(ID).fs(fs_type));
        let context = serde_json::to_string(&volume.attach("storage0").unwrap()).unwrap();
        volume.detach("storage0").unwrap();
        storage.ok("dmesg -C && mkfifo /run/context.fifo").unwrap();
        let script = format!("{DRIVER} {command} {ID} /run/by-hand --context /run/context.fifo");
        let by_hand = storage.spawn(&script).unwrap();
        let feed = format!(
            "exec > /run/context.fifo && rm /run/context.fifo && until {IS_EXPORTED} >&2; do sleep 0.2; done; printf %s {}",
            quote(&context)
        );
        let feed = storage.spawn(&feed).unwrap();
        SOON.until_ok(storage, "test ! -e /run/context.fifo");
        volume.attach("node0").unwrap();
        feed.wait().unwrap();

        let refused = by_hand.wait().unwrap();
        assert!(
            refused.stderr.contains("is let in to volume"),
            "{refused:?}"
        );
        let log = storage.kernel_log().unwrap();
        assert!(!log.contains("EXT4-fs (zd"), "it was mounted: {log}");
        volume.detach("node0").unwrap();
        // The command has left no mark that keeps nodes away.
        volume.attach_and_mount("node0");
        volume.unmount_and_detach("node0");
        volume.delete();
        storage.ok("rm -df /run/by-hand").unwrap();
    }
    fleet.assert_clean();
}

#[test]
fn slow_upgrade_an_older_agent_ends_a_mount_by_the_record_of_an_attach_by_hand() {
    let mut fleet = write_by_hand_after_a_boot();
    let storage = fleet.vm("storage0");
    storage.ok(&format!("{DRIVER} detach {ID}")).unwrap();
    let _earlier = EarlierDriver::install(lab(), "ab42570").unwrap();
    fleet.start_storage();
    assert!(runs_on(storage).unwrap());
    assert_mount_ends(&fleet);
}

#[test]
fn rule_04_a_restored_store_gives_no_node_the_volume_of_a_pod_on_the_storage_host() {
    for fs_type in ["ext4", RAW] {
        let mut fleet = Fleet::fresh();
        let storage = fleet.vm("storage0");
        let volume = fleet.create(&Wanted::named(ID).fs(fs_type));
        volume.attach_and_mount("node0");
        let back_up = format!("cp -aT {STORE} /var/tmp/backup");
        storage.ok(&back_up).unwrap();
        volume.unmount_and_detach("node0");
        volume.attach_and_mount("storage0");
        let pod = format!(
            "exec 3< {}; touch /run/opened; sleep infinity",
            volume.target()
        );
        let pod = storage.spawn(&pod).unwrap();
        SOON.until_ok(storage, "rm /run/opened && zpool sync");

        fleet.storage.stop().unwrap();
        let restore = format!("rm -r {STORE} && mv /var/tmp/backup {STORE}");
        storage.ok(&restore).unwrap();
        fleet.start_storage();
        assert_withheld(storage);

        pod.stop().unwrap();
        let volume = volume_of(&fleet, fs_type);
        retry_while_busy(|| volume.unpublish("storage0"));
        retry_while_busy(|| volume.unstage("storage0"));
        SOON.until_ok(storage, IS_EXPORTED);
        volume.attach_and_mount("node0");
        volume.unmount_and_detach("node0");
        volume.delete();
        fleet.assert_clean();
    }
}

#[test]
fn rule_04_a_restored_store_gives_no_pod_on_the_storage_host_the_volume_of_a_node() {
    // A pod does not see a configfs that its host has mounted later.
    let without_configfs = "unshare --mount --propagation unchanged sh /var/tmp/without-configfs";
    let script = r#"mount --make-rprivate /sys && umount /sys/kernel/config && exec "$@""#;
    for (fs_type, runner) in [("ext4", without_configfs), (RAW, "")] {
        let mut fleet = Fleet::fresh();
        let storage = fleet.vm("storage0");
        let write_script = format!("echo {} > /var/tmp/without-configfs", quote(script));
        storage.ok(&write_script).unwrap();
        let volume = fleet.create(&Wanted::named(ID).fs(fs_type));
        let context = volume.attach_and_mount("storage0");
        let back_up = format!("cp -aT {STORE} /var/tmp/backup");
        storage.ok(&back_up).unwrap();
        volume.unmount_and_detach("storage0");
        volume.attach_and_mount("node0");

        fleet.storage.stop().unwrap();
        let restore = format!("rm -r {STORE} && mv /var/tmp/backup {STORE}");
        storage.ok(&restore).unwrap();
        // In a cluster, the node's driver can hear of the restore before the agent does.
        let driver = Member::node(lab(), "storage0")
            .beside_agent()
            .run_by(runner);
        driver.start().unwrap();
        fleet.nodes.insert("storage0", driver.csi().unwrap());
        let staged = volume_of(&fleet, fs_type).stage("storage0", &context);
        assert_refused(staged, Code::FailedPrecondition, &["another node"]);
        driver.stop().unwrap();

        fleet.start_storage();
        SOON.until_ok(storage, &format!("! {IS_EXPORTED}"));
        let volume = volume_of(&fleet, fs_type);
        volume.attach_and_mount("storage0");
        volume.unpublish("node0").unwrap();
        retry_while_busy(|| volume.unstage("node0"));
        volume.unmount_and_detach("storage0");
        volume.delete();
        fleet.assert_clean();
        storage
            .ok("! ls /dev/zvolt-exported | grep two-writers")
            .unwrap();
    }
}
