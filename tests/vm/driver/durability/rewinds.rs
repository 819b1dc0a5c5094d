//! A mount never goes on with a volume that has gone back to an older state.

use std::collections::HashMap;
use std::time::Duration;

use zvolt_bench::job::RAW;
use zvolt_lab::Vm;
use zvolt_lab::durability::{Case, FailingReplay, Writer};
use zvolt_lab::earlier::{EarlierDriver, runs_on};
use zvolt_lab::fleet::STORE;
use zvolt_lab::orchestrator::{SHARED, Wanted};

use super::{Outage, start_writers, volume_of};
use crate::fleet::{Fleet, SOON, TestVolume, lab, retry_while_busy};

pub(super) const PATIENCE: Duration = Duration::from_secs(180);

/// Waits until the agent has replaced the admissions of a volume for this cause.
pub(super) fn wait_for_loss(storage: &Vm, id: &str, cause: &str) {
    SOON.until_ok(
        storage,
        &format!("grep '{cause}.*which was found' {STORE}/volumes/{id}.json"),
    );
}

#[test]
fn rule_14_a_rollback_ends_the_mounts_of_its_volume() {
    let fleet = Fleet::fresh();
    let storage = fleet.vm("storage0");
    let cases = [
        Case::new("ext4", "", "pooled"),
        Case::new(RAW, "", "per-volume"),
        Case::new(SHARED, "", ""),
    ];
    for mut used in start_writers(&fleet, &cases) {
        let volume = volume_of(&fleet, used.case, &used.id);
        let is_shared = used.case.fs_type == SHARED;
        let parent = if is_shared { "fs" } else { "block" };
        let snapshot = format!("tank/csi/{parent}/{}@earlier", used.id);
        let in_snapshot = used.writer.report().unwrap();
        storage
            .ok(&format!(
                "zfs snapshot {snapshot} && zfs rollback {snapshot} && zfs destroy {snapshot}"
            ))
            .unwrap();
        wait_for_loss(storage, &used.id, "was rolled back");
        used.writer.advance(PATIENCE).unwrap();
        used.writer.wait_for_failure().unwrap();

        volume.unpublish("node0").unwrap();
        retry_while_busy(|| volume.unstage("node0"));
        // A zvol keeps its publish context.
        if is_shared {
            used.context = volume.attach("node0").unwrap();
        }
        volume.stage("node0", &used.context).unwrap();
        volume.publish("node0", &used.context, false).unwrap();
        in_snapshot
            .check(fleet.vm("node0"), &volume.target())
            .unwrap();
        volume.unmount_and_detach("node0");
        volume.delete();
    }
    fleet.assert_clean();
}

#[test]
fn rule_14_a_rollback_shuts_down_a_filesystem_on_the_storage_host() {
    let fleet = Fleet::fresh();
    let storage = fleet.vm("storage0");
    let other = fleet.create(&Wanted::named("pvc-other"));
    other.attach_and_mount("storage0");
    for fs_type in ["ext4", "xfs"] {
        let volume = fleet.create(&Wanted::named("pvc-local").fs(fs_type).size(320 << 20));
        volume.attach_and_mount("storage0");
        let mut writer = Writer::start(storage, &volume.id, &volume.target()).unwrap();
        let in_snapshot = writer.report().unwrap();
        let snapshot = "tank/csi/block/pvc-local@earlier";
        storage.ok(&format!("zfs snapshot {snapshot}")).unwrap();
        assert!(writer.advance(PATIENCE).unwrap());
        let rollback = format!("zfs rollback {snapshot}");
        storage.ok(&rollback).unwrap();
        writer.wait_for_failure().unwrap();
        other.write("storage0");

        volume.unmount_and_detach("storage0");
        let repeat = format!("{rollback} && zfs destroy {snapshot}");
        storage.ok(&repeat).unwrap();
        volume.attach_and_mount("storage0");
        in_snapshot.check(storage, &volume.target()).unwrap();
        volume.write("storage0");
        volume.unmount_and_detach("storage0");
        volume.delete();
    }
    other.unmount_and_detach("storage0");
    other.delete();
    fleet.assert_clean();
}

/// Writes a block to a raw volume on node0, past its cache.
pub(super) fn write_to(volume: &TestVolume<'_>) -> anyhow::Result<String> {
    let device = volume.target();
    lab().vm("node0").ok(&format!(
        "dd if=/dev/zero of={device} bs=4k count=1 oflag=direct conv=fsync"
    ))
}

/// A fleet whose agent can be held by files in `/run/holds`.
fn fleet_with_holds() -> Fleet {
    let mut fleet = Fleet::fresh();
    fleet.storage.stop().unwrap();
    let holds = [("ZVOLT_HOLD_IN", "/run/holds")];
    fleet.storage.start_with(&holds).unwrap();
    fleet.controller = fleet.storage.csi().unwrap();
    fleet
}

/// The hold stands for an API server that has stored the admission, but is slow to say so.
#[test]
fn rule_14_a_rollback_ends_a_mount_that_began_before_the_agent_has_finished_its_admission() {
    let fleet = fleet_with_holds();
    let storage = fleet.vm("storage0");
    let volume = fleet.create(&Wanted::named("pvc-early").fs(RAW));
    let snapshot = "tank/csi/block/pvc-early@empty";
    let hold = "/run/holds/pvc-early@store.status";
    let prepare = format!("zfs snapshot {snapshot} && mkdir -p /run/holds && touch {hold}");
    storage.ok(&prepare).unwrap();
    volume.attach_and_mount("node0");
    write_to(&volume).unwrap();

    // The agent must get the event before the hold ends.
    let rollback = format!(
        "test -e {hold}.held && zfs rollback {snapshot} && zfs destroy {snapshot} && sleep 3 && rm -r /run/holds"
    );
    storage.ok(&rollback).unwrap();
    wait_for_loss(storage, &volume.id, "was rolled back");
    assert!(write_to(&volume).is_err(), "the old mount goes on");
    volume.unpublish("node0").unwrap();
    retry_while_busy(|| volume.unstage("node0"));
    volume.detach("node0").unwrap();
    volume.delete();
    fleet.assert_clean();
}

#[test]
fn a_rollback_while_the_store_refuses_the_admission_to_a_share_costs_no_mount() {
    let fleet = fleet_with_holds();
    let storage = fleet.vm("storage0");
    let volume = fleet.create(&Wanted::named("pvc-refused").fs(SHARED));
    let snapshot = "tank/csi/fs/pvc-refused@empty";
    let hold = "/run/holds/pvc-refused@nfs.export";
    let prepare = format!("zfs snapshot {snapshot} && mkdir -p /run/holds && touch {hold}");
    storage.ok(&prepare).unwrap();
    let hasty = fleet.controller.within(Duration::from_secs(3));
    hasty
        .controller_publish(&volume.id, "node0", SHARED)
        .unwrap_err();
    SOON.until_ok(storage, &format!("test -e {hold}.held"));

    let object = format!("{STORE}/volumes/{}.json", volume.id);
    let rollback = format!(
        "chattr +i {object} && trap 'chattr -i {object}' EXIT && rm -r /run/holds && sleep 5 && \
         zfs rollback {snapshot} && zfs destroy {snapshot} && sleep 3"
    );
    storage.ok(&rollback).unwrap();
    volume.attach_and_mount("node0");
    volume.write("node0");
    let stored = storage.ok(&format!("cat {object}")).unwrap();
    assert!(!stored.contains("was rolled back"), "{stored}");
    volume.unmount_and_detach("node0");
    volume.delete();
    fleet.assert_clean();
}

#[test]
fn rule_14_a_rollback_while_no_agent_runs_ends_only_the_mounts_that_are_older() {
    let mut fleet = Fleet::fresh();
    let storage = fleet.vm("storage0");
    let case = Case::new(RAW, "", "pooled");
    let roll_back = |id: &str| {
        let snapshot = format!("tank/csi/block/{id}@earlier");
        let command =
            format!("zfs snapshot {snapshot} && zfs rollback {snapshot} && zfs destroy {snapshot}");
        storage.ok(&command).unwrap();
    };
    for id in ["pvc-newer", "pvc-older"] {
        let volume = fleet.create(&Wanted::named(id).fs(RAW));
        roll_back(id);
        volume.attach_and_mount("node0");
    }

    fleet.storage.stop().unwrap();
    roll_back("pvc-older");
    storage
        .ok("zfs set sync=standard tank/csi/block/pvc-newer")
        .unwrap();
    fleet.start_storage();
    SOON.until_ok(
        storage,
        "zfs get -Ho value sync tank/csi/block/pvc-newer | grep always",
    );
    wait_for_loss(storage, "pvc-older", "was rolled back");
    let volume = volume_of(&fleet, case, "pvc-older");
    assert!(write_to(&volume).is_err(), "the old mount goes on");
    volume.unpublish("node0").unwrap();
    retry_while_busy(|| volume.unstage("node0"));
    volume.attach_and_mount("node0");

    // A rollback is found only once.
    fleet.storage.stop().unwrap();
    fleet.start_storage();
    storage.ok("sleep 3").unwrap();
    for id in ["pvc-newer", "pvc-older"] {
        let volume = volume_of(&fleet, case, id);
        write_to(&volume).unwrap();
        volume.unmount_and_detach("node0");
        volume.delete();
    }
    fleet.assert_clean();
}

/// Mounts a raw volume, and calls `change` with its dataset. That must end the mount.
fn assert_ends_the_mount(change: impl FnOnce(&Fleet, &str)) {
    const ID: &str = "pvc-changed";
    let fleet = Fleet::fresh();
    fleet
        .create(&Wanted::named(ID).fs(RAW))
        .attach_and_mount("node0");
    let (storage, dataset) = (fleet.vm("storage0"), format!("tank/csi/block/{ID}"));
    storage.ok(&format!("zfs snapshot {dataset}@a")).unwrap();
    change(&fleet, &dataset);
    wait_for_loss(storage, ID, "was rolled back");
    let volume = volume_of(&fleet, Case::new(RAW, "", "pooled"), ID);
    assert!(write_to(&volume).is_err(), "the old mount goes on");
    storage.ok(&format!("zfs destroy {dataset}@%")).unwrap();
    volume.unpublish("node0").unwrap();
    retry_while_busy(|| volume.unstage("node0"));
    volume.detach("node0").unwrap();
    volume.delete();
    fleet.assert_clean();
}

#[test]
fn rule_14_a_stream_that_another_program_receives_ends_the_mounts_of_its_volume() {
    assert_ends_the_mount(|fleet, dataset| {
        let restore = format!(
            "zfs snapshot {dataset}@b && zfs send -i @a {dataset}@b > /tmp/stream && zfs destroy {dataset}@b && \
             zfs receive -F {dataset} < /tmp/stream && rm /tmp/stream"
        );
        fleet.vm("storage0").ok(&restore).unwrap();
    });
}

#[test]
fn rule_14_a_rollback_and_a_change_of_sync_are_found_although_zfs_drops_their_events() {
    assert_ends_the_mount(|fleet, dataset| {
        let storage = fleet.vm("storage0");
        let other = fleet.create(&Wanted::named("pvc-relaxed").fs(RAW));
        other.attach_and_mount("node0");
        // Each property makes an event.
        let flood = "zfs create tank/flood && zfs set $(seq -f test:%g=x 600) tank/flood && zfs destroy tank/flood";
        // As if the agent had just begun to raise the counter of the pool's progress.
        let counter = "zfs.csi.randomvariable.co.uk:progress";
        let rise = format!(
            "zfs set {counter}=$(( $(zfs get -Ho value {counter} tank/csi) + 1 )) tank/csi"
        );
        let unheard = format!(
            "pkill -STOP -x zvolt; zfs set sync=standard tank/csi/block/pvc-relaxed && zfs rollback {dataset}@a && {flood} && {rise}; \
             status=$?; pkill -CONT -x zvolt; exit $status"
        );
        storage.ok(&unheard).unwrap();
        let is_set_back = "zfs get -Ho value sync tank/csi/block/pvc-relaxed | grep always";
        SOON.until_ok(storage, is_set_back);
        write_to(&other).unwrap();
        other.unmount_and_detach("node0");
        other.delete();
    });
}

/// A raw volume on node0 that was written to and then rolled back. The agent died when it had removed the namespace, before it told the store.
struct RolledBack {
    fleet: Fleet,
    context: HashMap<String, String>,
    is_read_only: bool,
}

impl RolledBack {
    const ID: &str = "pvc-rolled-back";

    fn new(is_read_only: bool) -> Self {
        let fleet = fleet_with_holds();
        let (storage, node) = (fleet.vm("storage0"), fleet.vm("node0"));
        let volume = fleet.create(&Wanted::named(Self::ID).fs(RAW));
        let snapshot = format!("tank/csi/block/{}@empty", Self::ID);
        storage.ok(&format!("zfs snapshot {snapshot}")).unwrap();
        volume.attach_and_mount("node0");
        let write = format!("echo newer | dd of={} conv=fsync", volume.target());
        node.ok(&write).unwrap();
        volume.unmount_and_detach("node0");
        let context = match is_read_only {
            true => volume.attach_read_only("node0"),
            false => volume.attach("node0"),
        };
        let this = Self {
            context: context.unwrap(),
            fleet,
            is_read_only,
        };
        this.mount();
        assert_eq!(this.read().unwrap(), "newer\n");

        // A node that sees its namespace go drops the disk by itself.
        node.cut_network().unwrap();
        let hold = format!("/run/holds/{}@nvmet.remove-namespace", Self::ID);
        let rollback = format!(
            "mkdir -p /run/holds && touch {hold} && zfs rollback {snapshot} && zfs destroy {snapshot}"
        );
        let count = "zfs get -Ho value zfs.csi.randomvariable.co.uk:progress tank/csi";
        let before = storage.ok(count).unwrap();
        storage.ok(&rollback).unwrap();
        // Until the counter has risen, the next agent would find the rollback in the pool's history, and not need the dataset's record.
        SOON.until_ok(storage, &format!("[ $({count}) != {} ]", before.trim()));
        SOON.until_ok(storage, &format!("[ -e {hold}.held ] && zpool sync"));
        this.fleet.storage.kill().unwrap();
        storage.ok("rm -r /run/holds").unwrap();
        this
    }

    fn volume(&self) -> TestVolume<'_> {
        volume_of(&self.fleet, Case::new(RAW, "", "pooled"), Self::ID)
    }

    fn mount(&self) {
        let volume = self.volume();
        volume.stage("node0", &self.context).unwrap();
        volume
            .publish("node0", &self.context, self.is_read_only)
            .unwrap();
    }

    /// The text at the beginning of the device, past the node's cache.
    fn read(&self) -> anyhow::Result<String> {
        let device = self.volume().target();
        self.fleet.vm("node0").ok(&format!(
            "set -o pipefail; dd if={device} bs=4k count=1 iflag=direct status=none | tr -d '\\0'"
        ))
    }

    /// Starts the next agent. The old mount must fail, and a new one must have the older data.
    fn assert_next_agent_ends_the_mount(&mut self) {
        self.fleet.start_storage();
        let is_exported = "ls /sys/kernel/config/nvmet/subsystems/*/namespaces/*/enable";
        SOON.until_ok(self.fleet.vm("storage0"), is_exported);
        self.fleet.vm("node0").restore_network().unwrap();
        assert!(self.read().is_err(), "the old mount goes on");
        self.volume().unpublish("node0").unwrap();
        retry_while_busy(|| self.volume().unstage("node0"));
        self.mount();
        assert_eq!(self.read().unwrap(), "");
    }

    fn delete(self) {
        self.volume().unmount_and_detach("node0");
        self.volume().delete();
        self.fleet.assert_clean();
    }
}

#[test]
fn rule_14_a_rollback_ends_the_mount_of_a_reader_although_the_agent_dies_meanwhile() {
    let mut scene = RolledBack::new(true);
    scene.assert_next_agent_ends_the_mount();
    wait_for_loss(lab().vm("storage0"), RolledBack::ID, "has lost writes");
    scene.delete();
}

#[test]
fn slow_upgrade_an_older_agent_ends_a_writers_mount_by_the_record_of_a_rollback() {
    let mut scene = RolledBack::new(false);
    let earlier = EarlierDriver::install(lab(), "ab42570").unwrap();
    scene.assert_next_agent_ends_the_mount();
    assert!(runs_on(lab().vm("storage0")).unwrap());
    drop(earlier);
    scene.fleet.storage.stop().unwrap();
    scene.fleet.start_storage();
    // This makes the agent read the record, which must not match the new mount.
    scene.volume().expand(2 << 30).unwrap();
    assert_eq!(scene.read().unwrap(), "");
    scene.delete();
}

#[test]
fn rule_14_mounts_end_if_zfs_cannot_replay_their_log() {
    let mut fleet = Fleet::fresh();
    let storage = fleet.vm("storage0");
    let cases = [Case::new(RAW, "", "pooled"), Case::new(SHARED, "", "")];
    let mut all = start_writers(&fleet, &cases);
    let replay = FailingReplay::prepare(storage, "tank/csi/block tank/csi/fs").unwrap();
    for used in &mut all {
        assert!(used.writer.advance(PATIENCE).unwrap());
    }

    // The writers must not fail because of the quotas.
    fleet.vm("node0").cut_network().unwrap();
    Outage::PowerCut.happen(storage);
    storage
        .ok("systemctl start zvolt-lab-pool && udevadm settle")
        .unwrap();
    fleet.start_storage();
    replay.wait_for_failures(2).unwrap();
    fleet.vm("node0").restore_network().unwrap();
    for used in &mut all {
        assert!(
            !used.writer.advance(PATIENCE).unwrap(),
            "{} goes on without its writes",
            used.id
        );
        wait_for_loss(storage, &used.id, "could not replay");
    }
    // A loss is found only once.
    let losses = format!("grep -h 'which was found' {STORE}/volumes/*.json");
    let found = storage.ok(&losses).unwrap();
    fleet.storage.stop().unwrap();
    fleet.start_storage();
    assert_eq!(storage.ok(&format!("sleep 3; {losses}")).unwrap(), found);
    for used in all {
        used.writer.stop().unwrap();
        let volume = volume_of(&fleet, used.case, &used.id);
        volume.unpublish("node0").unwrap();
        retry_while_busy(|| volume.unstage("node0"));
        volume.detach("node0").unwrap();
        volume.delete();
    }
    fleet.assert_clean();
    // Later agents would read this log record by record, and exceed the limit of their system calls.
    storage.ok("dmesg --clear").unwrap();
}
