//! The destination of a move loses confirmed writes while the store still names the source (rule 14).

use zvolt::model::write_cache::LOST_CONDITION;
use zvolt_bench::job::RAW;
use zvolt_lab::durability::{FailingReplay, Writer};

use super::{HOLDS, allow_holds, wait_until_held};
use crate::cluster::fixture::driver_objects;
use crate::cluster::two_pools::start;
use crate::copies::volume::Copied;
use crate::copies::{FIRST, Hosts, PATIENCE, SECOND, WAIT, small};
use crate::fixture::objects::Objects;

/// A volume that the destination serves, and its writer, which is at rest. The source is held before it tells the store.
fn switch(hosts: &Hosts) -> (Copied<'_>, Writer<'static>) {
    allow_holds(hosts);
    let volume = hosts.create(&small("pvc-switched", RAW));
    volume.attach_and_mount();
    hosts.ok(FIRST, &format!(": > {HOLDS}/{}@move.open", volume.id));
    volume.request_move(SECOND, "--no-wait");
    wait_until_held(hosts, FIRST, &volume.id, "move.open");
    hosts.scene("the destination serves the volume");
    let writer = Writer::start(hosts.node.vm(), &volume.id, &volume.target()).unwrap();
    (volume, writer)
}

/// Lets the move end. The writer must fail without another write, and a new mount must work.
#[track_caller]
fn assert_mount_ends(hosts: &Hosts, volume: &Copied<'_>, mut writer: Writer<'_>) {
    hosts.scene("the move goes on");
    let written = writer.written().unwrap();
    hosts.ok(FIRST, &format!("rm -r {HOLDS}"));
    volume.wait_for_arrival(SECOND);
    let goes_on = writer.advance(PATIENCE).unwrap();
    assert!(!goes_on, "the old mount goes on without its writes");
    writer.wait_for_failure().unwrap();
    assert_eq!(writer.written().unwrap(), written);
    volume.wait("the loss is reported", |v| {
        v.condition(LOST_CONDITION).is_some()
    });
    volume.remount();
    volume.assert_reads(&volume.write(1));
    volume.unmount_and_detach();
    volume.delete();
    hosts.assert_clean();
}

#[test]
fn slow_rule_14_a_failed_replay_ends_the_mount_also_after_another_reboot() {
    let hosts = &start();
    let (volume, writer) = switch(hosts);
    let replay = FailingReplay::prepare(hosts.vm(SECOND), "depot/csi/block").unwrap();
    let writer = volume.assert_writes(writer);
    hosts.vm(SECOND).kill().unwrap();
    hosts.power_on(SECOND);
    replay.wait_for_failures(1).unwrap();
    // The move would resume any namespace that it finds.
    let namespaces = "find /sys/kernel/config/nvmet/subsystems -path '*/namespaces/*'";
    assert_eq!(hosts.ok(SECOND, namespaces), "");
    hosts.vm(SECOND).kill().unwrap();
    hosts.power_on(SECOND);
    assert_mount_ends(hosts, &volume, writer);
}

#[test]
fn slow_rule_14_a_rewind_ends_the_mount() {
    let hosts = &start();
    let (volume, writer) = switch(hosts);
    let read = "zfs get -Ho value zfs.csi.randomvariable.co.uk:progress depot/csi";
    let before = hosts.ok(SECOND, &format!("{read} && zpool checkpoint depot"));
    let before: u64 = before.trim().parse().unwrap();
    let objects = Objects::new();
    WAIT.until("the store has a newer count", || {
        let host = objects.get(&driver_objects("storagenodes/storage1"));
        host["status"]["progress"][0]["count"].as_u64() > Some(before)
    });
    let writer = volume.assert_writes(writer);
    hosts.vm(SECOND).kill().unwrap();
    hosts.power_on_importing(SECOND, "--rewind-to-checkpoint");
    // The first agent has removed the evidence.
    hosts.restart(SECOND);
    assert_mount_ends(hosts, &volume, writer);
}

#[test]
fn slow_rule_14_a_declared_loss_ends_the_mount() {
    let hosts = &start();
    let (volume, writer) = switch(hosts);
    let writer = volume.assert_writes(writer);
    hosts.vm(SECOND).kill().unwrap();
    hosts.power_on(SECOND);
    let listed = hosts.zvolt(FIRST, "pool caches-lost depot --yes");
    assert!(listed.contains(&volume.id), "{listed}");
    assert_mount_ends(hosts, &volume, writer);
}
