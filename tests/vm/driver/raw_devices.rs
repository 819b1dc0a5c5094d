//! The device that a pod gets for a raw volume over NVMe: a device-mapper layer on the disk.

use std::time::Duration;

use tonic::Code;
use zvolt_bench::job::RAW;
use zvolt_lab::Vm;
use zvolt_lab::earlier::EarlierDriver;
use zvolt_lab::fleet::target_path;
use zvolt_lab::orchestrator::Wanted;

use crate::fleet::{Fleet, SOON, TestVolume, assert_refused, lab, retry_while_busy};
use crate::has_linux;

const NODE: &str = "node0";

/// Runs a command when it is dropped, also after a failure.
struct Undo<'a>(&'a Vm, &'a str);

impl Drop for Undo<'_> {
    fn drop(&mut self) {
        drop(self.0.run(self.1));
    }
}

fn wanted(name: &str) -> Wanted {
    Wanted::named(name).fs(RAW).parameter("compression", "lz4")
}

/// Runs a script on the node, in which `$at` is the pod's path, and `$sys` the directory of its device in sysfs.
fn on_device(volume: &TestVolume<'_>, script: &str) -> String {
    let script = format!(
        "at={}; sys=/sys/dev/block/$(stat -c %Hr:%Lr $at); {script}",
        volume.target()
    );
    volume.fleet.vm(NODE).ok(&script).unwrap().trim().to_owned()
}

/// Whether `command` zeroes 40 MiB from this MiB on, up to their end. It has to succeed.
fn zeroes_all(volume: &TestVolume<'_>, command: &str, from: i64) -> bool {
    let last = from + 39;
    let left = on_device(
        volume,
        &format!(
            "dd if=/dev/urandom of=$at bs=1M seek={last} count=1 oflag=direct status=none && \
         {command} --offset {from}MiB --length 40MiB $at && \
         dd if=$at bs=1M skip={last} count=1 iflag=direct status=none | tr -d '\\0' | wc -c"
        ),
    );
    left == "0"
}

fn doctor_names(volume: &TestVolume<'_>) -> bool {
    let report = volume
        .fleet
        .vm(NODE)
        .run("zvolt doctor --output json")
        .unwrap()
        .stdout;
    assert!(!report.is_empty());
    report.contains("raw.zeroing") && report.contains(&volume.id)
}

fn restart_node(fleet: &Fleet) {
    fleet.node0.kill().unwrap();
    fleet.node0.start().unwrap();
}

fn finish(volume: &TestVolume<'_>) {
    volume.unmount_and_detach(NODE);
    volume.delete();
    volume.fleet.assert_clean();
}

#[test]
fn a_raw_volume_zeroes_all_that_it_confirms_also_after_it_has_grown() {
    let fleet = Fleet::fresh();
    let node = fleet.vm(NODE);
    let volume = fleet.create(&wanted("pvc-zeroing"));
    volume.attach_and_mount(NODE);
    assert!(zeroes_all(&volume, "blkdiscard --zeroout", 0));
    if has_linux(node, [6, 12]) {
        assert!(zeroes_all(&volume, "fallocate --punch-hole", 3));
    }
    assert!(!doctor_names(&volume));
    assert_eq!(
        on_device(&volume, "cat $sys/queue/write_cache"),
        "write back"
    );
    assert_eq!(on_device(&volume, "lsblk -dno TYPE $at"), "disk");

    restart_node(&fleet);
    on_device(&volume, "mkswap -q $at 1024");
    volume.expand(2 << 30).unwrap();
    // Like a disk, it grows without NodeExpandVolume.
    SOON.until_ok(
        node,
        &format!(
            "[ $(blockdev --getsize64 {}) = {} ]",
            volume.target(),
            2_u64 << 30
        ),
    );
    // The controller refuses a size that the lab's pool could never hold.
    let size: i64 = 64 << 40;
    fleet
        .vm("storage0")
        .ok(&format!(
            "zfs set volsize={size} tank/csi/block/pvc-zeroing && \
         echo 1 | tee /sys/kernel/config/nvmet/subsystems/*/namespaces/*/revalidate_size"
        ))
        .unwrap();
    volume.expand_on_node(NODE, size).unwrap();
    assert_eq!(
        on_device(&volume, "blockdev --getsize64 $at"),
        size.to_string()
    );
    assert!(zeroes_all(
        &volume,
        "blkdiscard --zeroout",
        (size >> 20) - 40
    ));
    let properties = on_device(&volume, "udevadm trigger --settle $sys; udevadm info $sys");
    assert!(
        !properties.contains("ID_FS_TYPE"),
        "udev has read it:\n{properties}"
    );
    finish(&volume);
}

#[test]
fn rule_14_the_path_of_a_fenced_raw_volume_never_leads_to_another_volume() {
    let fleet = Fleet::fresh();
    let node = fleet.vm(NODE);
    let [old, new] = ["pvc-old", "pvc-new"]
        .map(|name| fleet.create(&wanted(name).parameter("attach", "pooled")));
    old.attach_and_mount(NODE);
    restart_node(&fleet);
    old.detach(NODE).unwrap();
    SOON.until_ok(node, "! ls /sys/block | grep nvme");
    new.attach_and_mount(NODE);
    for flags in ["count=1 oflag=direct", "count=0 conv=fsync"] {
        on_device(&old, &format!("! dd if=/dev/urandom of=$at bs=4k {flags}"));
    }
    on_device(&new, "cmp -n 4096 $at /dev/zero");

    // The next admission gets a new device on the same path.
    old.attach_and_mount(NODE);
    on_device(&old, "dd if=/dev/urandom of=$at bs=4k count=1 conv=fsync");
    old.unmount_and_detach(NODE);
    old.delete();
    finish(&new);
}

#[test]
fn slow_a_raw_volume_that_is_in_use_at_the_upgrade_keeps_its_device_and_doctor_names_it() {
    let fleet = Fleet::fresh();
    let earlier = EarlierDriver::install(lab(), "ab42570").unwrap();
    restart_node(&fleet);
    let volume = fleet.create(&wanted("pvc-upgraded"));
    let context = volume.attach_and_mount(NODE);
    let is_kernel_safe = zeroes_all(&volume, "blkdiscard --zeroout", 0);
    drop(earlier);
    restart_node(&fleet);
    assert_eq!(doctor_names(&volume), !is_kernel_safe);

    volume.stage(NODE, &context).unwrap();
    volume.publish(NODE, &context, false).unwrap();
    let second = target_path(&volume.id, "pod-2");
    on_device(&volume, &format!("mkdir -p $(dirname {second})"));
    let socket = &fleet.nodes[NODE];
    socket
        .publish(&volume.id, &context, &volume.staging(), &second, RAW, false)
        .unwrap();
    on_device(
        &volume,
        &format!("[ -e $sys/nsid ] && [ $at -ef {second} ]"),
    );
    socket.unpublish(&volume.id, &second).unwrap();

    volume.unpublish(NODE).unwrap();
    volume.publish(NODE, &context, false).unwrap();
    assert!(zeroes_all(&volume, "blkdiscard --zeroout", 0));
    assert!(!doctor_names(&volume));
    finish(&volume);
}

#[test]
fn fault_a_node_without_device_mapper_publishes_the_disk_and_warns() {
    let fleet = Fleet::fresh();
    let node = fleet.vm(NODE);
    node.ok("mount -t tmpfs none /dev/mapper").unwrap();
    let _hidden = Undo(node, "umount /dev/mapper");
    let volume = fleet.create(&wanted("pvc-bare"));
    volume.attach_and_mount(NODE);
    on_device(&volume, "[ -e $sys/nsid ]");
    assert!(doctor_names(&volume));
    finish(&volume);
}

#[test]
fn a_kernel_that_cannot_split_a_zeroing_writes_the_zeros() {
    let fleet = Fleet::fresh();
    let node = fleet.vm(NODE);
    node.ok(
        "echo 6.8.0 > /run/osrelease && mount --bind /run/osrelease /proc/sys/kernel/osrelease",
    )
    .unwrap();
    let _older = Undo(node, "umount /proc/sys/kernel/osrelease; rm /run/osrelease");
    let volume = fleet.create(&wanted("pvc-hidden"));
    volume.attach_and_mount(NODE);
    volume
        .expand_on_node(NODE, volume.expand(2 << 30).unwrap())
        .unwrap();
    assert_eq!(
        on_device(&volume, "cat $sys/queue/write_zeroes_max_bytes"),
        "0"
    );
    for command in ["blkdiscard --zeroout", "blkdiscard"] {
        assert!(zeroes_all(&volume, command, 1000), "{command}");
    }
    finish(&volume);
}

/// A layer takes several system calls, between which the driver has no fault point. So dmsetup leaves what a crash would.
#[test]
fn crash_in_the_making_of_a_layer_is_finished_or_undone() {
    let fleet = Fleet::fresh();
    let node = fleet.vm(NODE);
    let volume = fleet.create(&wanted("pvc-half"));
    let context = volume.attach(NODE).unwrap();
    let calls = [
        "disk=$(cat /sys/block/nvme*n*/dev | grep -v ^0:); name=zvolt-${disk/:/-}-pvc-half; dmsetup create $name --notable",
        "dmsetup load $name --table \"0 2097152 linear $disk 0\"",
        "dmsetup resume $name",
    ];
    for count in 1..=calls.len() {
        for is_repeated in [true, false] {
            volume.stage(NODE, &context).unwrap();
            node.ok(&calls[..count].join(" && ")).unwrap();
            if is_repeated {
                volume.publish(NODE, &context, false).unwrap();
                assert!(zeroes_all(&volume, "blkdiscard --zeroout", 0));
                volume.unpublish(NODE).unwrap();
            }
            node.ok("udevadm settle").unwrap();
            volume.unstage(NODE).unwrap();
            node.ok("! dmsetup ls | grep zvolt").unwrap();
        }
    }
    finish(&volume);
}

#[test]
fn a_layer_that_a_forgotten_loop_device_holds_can_be_unstaged_and_used_again() {
    let fleet = Fleet::fresh();
    let node = fleet.vm(NODE);
    let volume = fleet.create(&wanted("pvc-loop").parameter("attach", "pooled"));
    let context = volume.attach_and_mount(NODE);
    let looped = on_device(
        &volume,
        "losetup --show -f /dev/$(basename $(readlink $sys)) && udevadm settle",
    );
    let detach = format!("losetup -d {looped}; udevadm settle");
    let looped = Undo(node, &detach);
    on_device(&volume, "printf cached > $at");
    volume.unpublish(NODE).unwrap();
    volume.unstage(NODE).unwrap();
    let read = "dd if=/dev/zvol/tank/csi/block/pvc-loop bs=4k count=1 iflag=direct status=none";
    assert!(fleet.vm("storage0").ok(read).unwrap().starts_with("cached"));
    volume.stage(NODE, &context).unwrap();
    volume.publish(NODE, &context, false).unwrap();
    drop(looped);
    assert_eq!(on_device(&volume, "head -c 6 $at"), "cached");
    finish(&volume);
}

#[test]
fn rule_10_a_layer_with_a_dead_path_blocks_no_call_and_loses_no_write() {
    let fleet = Fleet::fresh();
    let node = fleet.vm(NODE);
    let volume = fleet.create(&wanted("pvc-dead-path"));
    volume.attach_and_mount(NODE);
    let device = on_device(&volume, "basename $(readlink $sys)");
    // The disk grows while no driver runs. So the next one replaces the table while a write waits below it.
    fleet.node0.kill().unwrap();
    let size = volume.expand(2 << 30).unwrap();
    SOON.until_ok(
        node,
        &format!("grep -x {} /sys/block/{device}/slaves/*/size", size / 512),
    );
    node.ok("ip rule add priority 1 ipproto tcp dport 4420 blackhole")
        .unwrap();
    let outage = Undo(node, "ip rule del priority 1");
    let write = node
        .spawn(&format!(
            "dd if=/dev/zero of=/dev/{device} bs=4k count=1 oflag=direct"
        ))
        .unwrap();
    SOON.until_ok(node, "grep -q connecting /sys/class/nvme/nvme*/state");
    fleet.node0.start().unwrap();
    SOON.until_ok(node, "grep dm_suspend /proc/$(pgrep -x zvolt)/task/*/stack");
    restart_node(&fleet);
    assert_refused(
        volume.expand_on_node(NODE, size),
        Code::Unavailable,
        &["live"],
    );
    let impatient = fleet.nodes[NODE].within(Duration::from_secs(5));
    impatient
        .unstage(&volume.id, &volume.staging())
        .unwrap_err();
    drop(outage);
    assert_eq!(write.wait().unwrap().status, 0);
    retry_while_busy(|| volume.expand_on_node(NODE, size));
    assert_eq!(
        on_device(&volume, "blockdev --getsize64 $at"),
        size.to_string()
    );
    finish(&volume);
}
