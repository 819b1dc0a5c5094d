//! Prepares the machines, looks at their kernels, and cleans them.

use anyhow::Result;
use zvolt::model::DRIVER_NAME;
use zvolt_lab::fleet::{DISCONNECT_ALL, STORE, TICKETS, scrub};
use zvolt_lab::{BOOT, Lab, Vm};

use crate::hung_pool::Hung;

/// Makes a machine a storage host without `tank`, so that a pool's name says where a volume is. Sets `$disk` to its third disk or a file.
const PREPARE: &str = "set -e; modprobe -a nvmet nvmet-tcp zfs; \
    mountpoint -q /sys/kernel/config || mount -t configfs none /sys/kernel/config; \
    [ -c /dev/zfs ] || udevadm settle; [ ! -e /proc/spl/kstat/zfs/tank ] || zpool export tank; \
    disk=/dev/vdc; [ -b $disk ] || disk=/var/tmp/depot.img";
/// Prints the NGUID, the ANA group and the state of each namespace of the target.
pub(super) const NAMESPACES: &str = "for n in /sys/kernel/config/nvmet/subsystems/*/namespaces/*; do \
    read -r id < $n/device_nguid && read -r group < $n/ana_grpid && read -r on < $n/enable && \
    echo ${id//-/} group=$group enabled=$on ${n#*/subsystems/}; done 2>/dev/null; true";
/// Undoes [`cut_link`] on one machine, and removes its packet filters.
pub(crate) const RESTORE_LINK: &str =
    "tc qdisc del dev lan0 ingress 2>/dev/null; ip neighbour flush dev lan0 nud permanent";

pub(crate) fn create_second_pool(vm: &Vm) {
    let create = "[ -b $disk ] || truncate -s '>2G' $disk; zpool create -f -o cachefile=none -O mountpoint=none -O compression=off depot $disk";
    vm.ok(&format!("{PREPARE}; {create}")).unwrap();
}

pub(crate) fn import_second_pool(vm: &Vm, options: &str) {
    vm.ok(&format!(
        "{PREPARE}; zpool import {options} -f -o cachefile=none -d ${{disk%/*}} depot; udevadm settle"
    ))
    .unwrap();
}

/// Undoes [`create_second_pool`], and all that an agent has done to the machine.
pub(crate) fn remove_second_pool(vm: &Vm) -> Result<()> {
    scrub(vm)?;
    let script = format!(
        "[ ! -e /proc/spl/kstat/zfs/depot ] || {{ udevadm settle; zpool destroy -f depot || exit; }}; rm -rf /var/tmp/depot.img {STORE}; \
         if [ -b /dev/vdb ]; then zvolt-lab-pool tank /dev/vdb; else systemctl stop zvolt-shutdown; true; fi"
    );
    vm.ok(&script).map(drop)
}

pub(super) fn boot(vm: &Vm) -> Result<()> {
    vm.start()?;
    vm.wait_ready(BOOT)?;
    vm.ok("systemctl start zvolt-lab-pool && udevadm settle")
        .map(drop)
}

/// Stops the drivers, and removes whatever a test has left, wherever it has ended.
pub(crate) fn reset(lab: &Lab, second: &str) -> Result<()> {
    for vm in ["node0", "storage0", second].map(|name| lab.vm(name)) {
        if vm.run("true").is_err() {
            boot(vm)?;
        }
        vm.restore_network()?;
        // The controllers are deleted before anything is unmounted, because an unmount would wait for a paused path.
        vm.ok(&format!(
            "systemctl kill -s KILL zvolt; {RESTORE_LINK}; rm -f /run/records-*/run {TICKETS}/{second}; {DISCONNECT_ALL}; true"
        ))?;
    }
    scrub(lab.vm("node0"))?;
    scrub(lab.vm("storage0"))?;
    Hung::remove_from(lab.vm("storage0"));
    lab.vm("storage0").ok(
        "zfs set quota=none tank/csi; zpool destroy -f extra; rm -f /var/tmp/extra.img; \
         zfs get -Hr -s local -o property,name all tank | grep -E ':(unused-copy|unused-key|shared-key|key-in-pool|old-versions|held-key|last-withdrawn|foreign-snapshots)' | xargs -r -n2 zfs inherit; true",
    )?;
    remove_second_pool(lab.vm(second))
}

/// Makes all that two machines send to each other vanish without an error. Both still reach the others.
pub(crate) fn cut_link(one: &Vm, other: &Vm) {
    for (vm, peer) in [(one, other), (other, one)] {
        for address in [peer.ipv4(), peer.ipv6()] {
            vm.ok(&format!(
                "ip neighbour replace {address} lladdr 52:54:00:77:00:fe dev lan0 nud permanent"
            ))
            .unwrap();
        }
    }
}

/// The time by a machine's clock, in milliseconds since the Unix epoch.
pub(crate) fn clock(vm: &Vm) -> i64 {
    vm.ok("echo $((${EPOCHREALTIME/./} / 1000))")
        .unwrap()
        .trim()
        .parse()
        .unwrap()
}

/// The datasets, namespaces, paths and last kernel messages of a machine.
pub(super) fn describe(vm: &Vm) -> String {
    let script = format!(
        "[ -e /sys/module/zfs ] && timeout 20 zfs list -t all -o name,used,volmode,{DRIVER_NAME}:copy | head -n 50; {NAMESPACES}; \
         grep -s . /sys/class/nvme/*/{{address,state,subsysnqn,nvme*/ana_state}}; dmesg | tail -n 30"
    );
    vm.run(&script)
        .map_or_else(|_| vm.console_tail(10), |output| output.stdout)
}
