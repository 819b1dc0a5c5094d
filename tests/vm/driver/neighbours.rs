//! Other programs on a node: those that copy its mounts, and those that have a raw device open.

use std::time::Duration;

use tonic::Code;
use zvolt_bench::job::RAW;
use zvolt_lab::durability::{Case, Writer};
use zvolt_lab::orchestrator::{SHARED, Wanted};
use zvolt_lab::{Vm, quote};

use crate::fleet::{Fleet, assert_refused, retry_until_explained, retry_while_busy};

/// A process with private copies of all mounts, as a pod with the hostPath `/var/lib` has them.
struct Neighbour<'a>(&'a Vm);

impl<'a> Neighbour<'a> {
    /// Starts it, and waits until it has run `script`.
    fn start(vm: &'a Vm, script: &str) -> Self {
        let script = quote(&format!(
            "{script} && touch /run/neighbour && exec sleep 900"
        ));
        let neighbour = Self(vm);
        vm.ok(&format!(
            "rm -f /run/neighbour; systemd-run --quiet --collect --unit=neighbour unshare --mount sh -c {script} && \
             until [ -e /run/neighbour ]; do systemctl -q is-active neighbour || exit 1; done"
        ))
        .unwrap();
        neighbour
    }

    /// How many mounts of the volume it has.
    fn copies_of(&self, volume: &str) -> usize {
        let read = "cat /proc/$(systemctl show -P MainPID neighbour)/mountinfo";
        let table = self.0.ok(read).unwrap();
        let folder = format!("/{volume}/");
        table.lines().filter(|line| line.contains(&folder)).count()
    }
}

impl Drop for Neighbour<'_> {
    fn drop(&mut self) {
        let _ = self.0.ok("systemctl stop neighbour");
    }
}

#[test]
fn a_volume_leaves_its_node_though_a_neighbour_has_copied_its_mounts() {
    let fleet = Fleet::fresh();
    for (fs_type, attach, node) in [
        ("ext4", "pooled", "node0"),
        ("xfs", "per-volume", "node0"),
        (RAW, "pooled", "node0"),
        (SHARED, "", "node0"),
        ("ext4", "pooled", "storage0"),
    ] {
        let volume = fleet.create(&Case::new(fs_type, "", attach).wanted());
        let vm = fleet.vm(node);
        volume.attach_and_mount(node);
        let writer = Writer::start(vm, &volume.id, &volume.target()).unwrap();
        let written = writer.stop().unwrap();
        let neighbour = Neighbour::start(vm, "true");
        assert_ne!(neighbour.copies_of(&volume.id), 0, "{fs_type}");
        volume.unmount_and_detach(node);
        assert_eq!(neighbour.copies_of(&volume.id), 0, "{fs_type}");
        // The staging directory is the caller's.
        let mode = vm.ok(&format!("stat -c %a {}", volume.staging())).unwrap();
        assert_eq!(mode.trim(), "755");
        volume.attach_and_mount("node1");
        written.check(fleet.vm("node1"), &volume.target()).unwrap();
        volume.unmount_and_detach("node1");
        volume.delete();
    }
    fleet.assert_clean();
}

#[test]
fn the_copies_of_dead_mounts_and_of_an_interrupted_unstage_are_dropped() {
    let fleet = Fleet::fresh();
    let vm = fleet.vm("node0");
    for fs_type in ["xfs", SHARED] {
        let volume = fleet.create(&Case::new(fs_type, "", "pooled").wanted());
        volume.attach_and_mount("node0");
        let neighbour = Neighbour::start(vm, "true");
        volume.detach("node0").unwrap();
        volume.assert_takes_no_write("node0");
        volume.unpublish("node0").unwrap();
        volume.attach_and_mount("node0");
        assert_eq!(neighbour.copies_of(&volume.id), 0, "{fs_type}");
        volume.write("node0");
        drop(neighbour);

        let neighbour = Neighbour::start(vm, "true");
        volume.unpublish("node0").unwrap();
        vm.ok(&format!("umount {}", volume.staging())).unwrap();
        retry_while_busy(|| volume.unstage("node0"));
        assert_eq!(neighbour.copies_of(&volume.id), 0, "{fs_type}");
        volume.detach("node0").unwrap();
        volume.delete();
    }
    fleet.assert_clean();
}

#[test]
fn a_neighbour_with_an_open_file_keeps_the_volume_and_is_named() {
    let fleet = Fleet::fresh();
    for fs_type in ["ext4", SHARED] {
        let volume = fleet.create(&Case::new(fs_type, "", "pooled").wanted());
        volume.attach_and_mount("node0");
        let open = format!("exec 3> {}/log", volume.staging());
        let neighbour = Neighbour::start(fleet.vm("node0"), &open);
        volume.unpublish("node0").unwrap();
        for code in [Code::FailedPrecondition, Code::Unavailable] {
            assert_refused(volume.unstage("node0"), code, &["sleep", "/log"]);
        }
        drop(neighbour);
        retry_while_busy(|| volume.unstage("node0"));
        volume.detach("node0").unwrap();
        volume.delete();
    }
    fleet.assert_clean();
}

/// This is how QEMU uses a disk that KubeVirt has hotplugged.
#[test]
fn rule_04_a_raw_volume_stays_while_a_process_has_it_open_by_a_node_of_its_own() {
    const OWN_NODE: &str = "/dev/hotplugged";
    let fleet = Fleet::fresh();
    let vm = fleet.vm("node0");
    for attach in ["pooled", "per-volume"] {
        let volume = fleet.create(&Case::new(RAW, "", attach).wanted());
        volume.attach_and_mount("node0");
        let target = volume.target();
        vm.ok(&format!(
            "rm -f {OWN_NODE}; mknod {OWN_NODE} b $(stat -c '%Hr %Lr' {target})"
        ))
        .unwrap();
        let mut writer = Writer::start(vm, &volume.id, OWN_NODE).unwrap();
        volume.unpublish("node0").unwrap();
        let words = ["perl", OWN_NODE];
        assert_refused(volume.unstage("node0"), Code::FailedPrecondition, &words);
        assert!(writer.advance(Duration::from_secs(60)).unwrap());
        let written = writer.stop().unwrap();
        vm.ok(&format!("rm {OWN_NODE}")).unwrap();
        volume.unmount_and_detach("node0");
        volume.attach_and_mount("node1");
        written.check(fleet.vm("node1"), &target).unwrap();
        volume.unmount_and_detach("node1");
        volume.delete();
    }
    fleet.assert_clean();
}

/// No process has a device open here, and the path that sysfs gives for the loop device is gone.
#[test]
fn rule_04_a_raw_volume_stays_while_a_loop_device_on_it_is_mounted() {
    let fleet = Fleet::fresh();
    let vm = fleet.vm("node0");
    let volume = fleet.create(&Case::new(RAW, "", "pooled").wanted());
    volume.attach_and_mount("node0");
    let target = volume.target();
    let mount = format!(
        "mknod /dev/guest b $(stat -c '%Hr %Lr' {target}) && mount -o loop /dev/guest /mnt && rm /dev/guest"
    );
    vm.ok(&format!("mkfs.ext4 -q {target} && {mount}")).unwrap();
    let writer = Writer::start(vm, &volume.id, "/mnt").unwrap();
    volume.unpublish("node0").unwrap();
    let unstaged = volume.unstage("node0");
    let written = writer.finish();
    vm.ok("umount /mnt").unwrap();
    assert_refused(unstaged, Code::FailedPrecondition, &["/dev/loop", "/mnt"]);
    retry_while_busy(|| volume.unstage("node0"));
    volume.detach("node0").unwrap();

    let next = fleet.vm("node1");
    volume.attach_and_mount("node1");
    next.ok(&mount).unwrap();
    let checked = written.and_then(|written| written.check(next, "/mnt"));
    next.ok("umount /mnt").unwrap();
    checked.unwrap();
    volume.unmount_and_detach("node1");
    volume.delete();
    fleet.assert_clean();
}

#[test]
fn rule_04_a_local_raw_volume_stays_while_a_loop_device_on_it_is_mounted() {
    let fleet = Fleet::fresh();
    let host = fleet.vm("storage0");
    let volume = fleet.create(&Wanted::named("pvc-looped").fs(RAW));
    volume.attach_and_mount("storage0");
    let zvol = "/dev/zvol/tank/csi/block/pvc-looped";
    host.ok(&format!(
        "udevadm settle && mkfs.ext4 -q {zvol} && mount -o loop {zvol} /mnt && udevadm settle"
    ))
    .unwrap();
    volume.unpublish("storage0").unwrap();
    volume.unstage("storage0").unwrap();
    let hasty = fleet.controller.within(Duration::from_secs(5));
    let refused = retry_until_explained(|| hasty.controller_unpublish(&volume.id, "storage0"));
    host.ok("umount /mnt").unwrap();
    assert_refused(refused, Code::DeadlineExceeded, &["/dev/loop"]);
    volume.detach("storage0").unwrap();
    volume.delete();
    fleet.assert_clean();
}

/// The last copy of a mount writes the filesystem's data when it goes.
#[test]
fn rule_10_dropping_a_copy_ends_by_the_deadline_while_the_target_is_away() {
    let fleet = Fleet::fresh();
    let volume = fleet.create(&Wanted::named("pvc-copied"));
    volume.attach_and_mount("node0");
    let _neighbour = Neighbour::start(fleet.vm("node0"), "true");
    volume.unpublish("node0").unwrap();
    fleet.vm("storage0").cut_network().unwrap();
    let hasty = fleet.nodes["node0"].within(Duration::from_secs(5));
    let unstaged = hasty.unstage(&volume.id, &volume.staging());
    fleet.vm("storage0").restore_network().unwrap();
    assert_refused(unstaged, Code::DeadlineExceeded, &["still waits"]);
    retry_while_busy(|| volume.unstage("node0"));
    volume.detach("node0").unwrap();
    volume.delete();
    fleet.assert_clean();
}
