//! A pool on an iSCSI disk, whose reservation keeps the last host from writing.

use zvolt_bench::job::RAW;
use zvolt_lab::{Vm, container};

use super::fixture::FS;
use super::pair::{ADDRESS, POOL, Pair, has_address, has_event};
use crate::fixture::machines::lab;
use crate::plane::plane;

const ROOT: &str = "/var/tmp/iscsi";
const PACKAGES: [&str; 4] = [
    "open-iscsi",
    "libopeniscsiusr",
    "libisns0t64",
    "util-linux-extra",
];
const IQN: &str = "iqn.2026-01.test.zvolt";
const DISK: &str = "/dev/sda";
const HOSTS: [&str; 2] = ["storage0", "storage1"];

/// A disk that node1 serves to both storage hosts. Dropping the value disconnects them.
struct Shelf;

impl Shelf {
    fn new() -> Self {
        let server = lab().vm("node1");
        let address = server.ipv4();
        let serve = format!(
            "set -e; mkdir -p /etc/target/pr; modprobe -a target_core_file iscsi_target_mod; \
             mountpoint -q /sys/kernel/config || mount -t configfs none /sys/kernel/config; cd /sys/kernel/config/target; \
             disk=$PWD/core/fileio_0/shelf; [ -e $disk ] && exit; truncate -s 1G /var/tmp/shelf; mkdir -p $disk; \
             echo fd_dev_name=/var/tmp/shelf,fd_dev_size=$((1 << 30)),fd_buffered_io=1 > $disk/control; echo 1 > $disk/enable; \
             mkdir -p iscsi/{IQN}:shelf/tpgt_1; cd iscsi/{IQN}:shelf/tpgt_1; mkdir lun/lun_0 np/{address}:3260; ln -s $disk lun/lun_0/disk; \
             for host in storage0 storage1; do mkdir -p acls/{IQN}:$host/lun_0; ln -s $PWD/lun/lun_0 acls/{IQN}:$host/lun_0/lun; done; \
             echo 0 > attrib/authentication; echo None > param/AuthMethod; echo 1 > enable"
        );
        server.ok(&serve).unwrap();
        for name in HOSTS {
            let vm = lab().vm(name);
            container::unpack_packages_on(vm, "iscsi", &PACKAGES, ROOT).unwrap();
            let connect = format!(
                "set -e; modprobe -a iscsi_tcp sd_mod; mkdir -p /etc/iscsi /var/lib/iscsi; touch /etc/iscsi/iscsid.conf; \
                 echo InitiatorName={IQN}:{name} > /etc/iscsi/initiatorname.iscsi; iscsid < /dev/null &> /dev/null; \
                 node='iscsiadm -m node -T {IQN}:shelf -p {address}'; $node -o new; $node --login; udevadm wait --timeout 60 {DISK}"
            );
            vm.ok(&with_tools(&connect)).unwrap();
        }
        Self
    }
}

impl Drop for Shelf {
    fn drop(&mut self) {
        for name in HOSTS {
            let disconnect = with_tools("iscsiadm -m node --logout; pkill iscsid");
            let _ = lab().vm(name).run(&disconnect);
        }
    }
}

fn with_tools(script: &str) -> String {
    format!(
        "export PATH=$PATH:{ROOT}/usr/sbin LD_LIBRARY_PATH={ROOT}/usr/lib/x86_64-linux-gnu; {script}"
    )
}

/// Whether the disk takes a write from this host, to the partition that ZFS leaves unused.
fn can_write(vm: &Vm) -> bool {
    let write = format!("dd if=/dev/zero of={DISK}9 bs=4k count=1 oflag=direct conv=nocreat");
    let output = vm.run(&write).unwrap();
    let is_conflict = output.stderr.contains("Invalid exchange");
    assert!(output.status == 0 || is_conflict, "{}", output.stderr);
    !is_conflict
}

#[test]
fn slow_rule_04_a_host_that_stood_still_cannot_write_to_a_pool_that_was_taken_over() {
    let _shelf = Shelf::new();
    let pair = Pair::on(DISK, |agent| agent.taking_over().reserving_disks());
    let [first, second] = pair.agents.each_ref().map(|agent| agent.vm());
    let writers = || [first, second].map(can_write);
    let written = [("pvc-ext4", FS), ("pvc-raw", RAW)].map(|(name, fs)| pair.write_to(name, fs));
    let wait_for_progress = || {
        written
            .iter()
            .for_each(|(_, w)| w.wait_for_progress().unwrap())
    };
    assert_eq!(writers(), [true, true]);
    pair.move_to("storage1");
    wait_for_progress();
    assert_eq!(writers(), [false, true]);

    // A host that still writes is not fenced, although the other one does not reach its address.
    let hide = format!("ip route add blackhole {ADDRESS}");
    first.ok(&hide).unwrap();
    pair.wait_until("the import is refused", || has_event("writes to the pool"));
    assert_eq!(writers(), [false, true]);
    first.ok(&hide.replace("add", "del")).unwrap();

    // With this, ZFS does not notice that it has stood still, as when the machine's clock stops too.
    let unaware = "echo 0 > /sys/module/zfs/parameters/zfs_multihost_fail_intervals; sleep 3";
    second.ok(unaware).unwrap();
    second.pause().unwrap();
    pair.wait_for_host("storage0");
    wait_for_progress();
    second.resume().unwrap();
    let state = format!("cat /proc/spl/kstat/zfs/{POOL}/state");
    pair.wait_until("the disk has refused the pool's writes", || {
        second.ok(&state).is_ok_and(|s| s.contains("SUSPENDED"))
    });
    pair.wait_until("the address is gone", || !has_address(second));
    // The connection that carries its requests to the API server may have ended during the pause.
    let _ = second.reverse_forward(plane().port());
    // An agent that starts beside the lost pool must not let its host in again.
    pair.agents[1].kill().unwrap();
    pair.agents[1].start().unwrap();
    assert_eq!(writers(), [true, false]);

    wait_for_progress();
    let scrub = format!("zpool scrub -w {POOL}; zpool status {POOL}");
    let status = first.ok(&scrub).unwrap();
    let is_whole = status.contains("repaired 0B") && status.contains("with 0 errors");
    assert!(is_whole, "{status}");
    for (volume, writer) in written {
        writer.finish_and_check(lab()).unwrap();
        volume.unmount_and_detach("node0");
        volume.delete();
    }
    pair.restart(1);

    // The commands of docs/moving-pools.md.
    let release = format!(
        "blkpr --command register --key 1 --flag ignore-key {DISK} && blkpr --command clear --key 1 {DISK}"
    );
    first.ok(&with_tools(&release)).unwrap();
    assert!(can_write(first));
}

#[test]
fn slow_a_pool_whose_disks_have_no_reservations_stays_with_its_host() {
    let pair = Pair::new(|agent| agent.reserving_disks());
    let first = pair.agents[0].vm();
    first
        .ok(&format!("zpool set multihost=off {POOL}"))
        .unwrap();
    let (volume, writer) = pair.write_to("pvc-ext4", FS);
    writer.wait_for_progress().unwrap();
    pair.try_move_to("storage1", 1).unwrap_err();
    pair.wait_until("the import is refused", || has_event("has no reservations"));
    pair.wait_until("the pool is back", || has_event("served here again"));
    writer.finish_and_check(lab()).unwrap();
    volume.unmount_and_detach("node0");
    volume.delete();
}
