//! Replicas, failovers and moves between two standalone hosts: storage0, and node1 with a pool in a file.
//!
//! Moves in use need a cluster, and are in `tests/k8s/cluster/moves.rs`.

mod checks;
mod interrupted;
mod outages;
mod postgres;
mod transfers;

use tonic::Code;
use zvolt::model::volume::Volume;
use zvolt::model::volume::copies::MovePhase;
use zvolt_bench::job::RAW;
use zvolt_lab::fleet::{Member, STORE};
use zvolt_lab::orchestrator::{Csi, SHARED};
use zvolt_lab::snapshots::ContentSource;
use zvolt_lab::{Output, Vm};

use crate::copies::{Control, FIRST, Hosts, PATIENCE, SECOND, WAIT, machines, small};
use crate::fleet::{assert_refused, lab};
use crate::snapshots::changed::{MIB, write_mebibyte};

const NAMES: [&str; 2] = ["storage0", "node1"];
const FAIL_OVER_ALL: &str =
    "volume failover --all-of storage0 --host-is-off storage0 --yes -o json";

struct Standalone;

impl Control for Standalone {
    fn controller(&self, host: &Member<'_>) -> Csi {
        host.csi().unwrap()
    }

    fn volume(&self, host: &Vm, id: &str) -> Option<Volume> {
        let text = host
            .ok(&format!("echo \"$(< {STORE}/volumes/{id}.json)\""))
            .ok()?;
        serde_json::from_str(&text).ok()
    }

    fn run(&self, host: &Vm, arguments: &str) -> Output {
        host.run(&format!("timeout {} zvolt {arguments}", PATIENCE.as_secs()))
            .unwrap()
    }

    fn port(&self) -> Option<u16> {
        None
    }
}

/// A host that expects the other one to have the key of the store in this folder.
fn trusting(host: usize, store: &str) -> Member<'static> {
    let peer = lab().vm(NAMES[1 - host]);
    let key = peer
        .ok(&format!("zvolt host identity --store {store}"))
        .unwrap();
    Member::standalone(lab(), NAMES[host]).with_options(&format!(
        "--peer {}={}@{}",
        peer.name(),
        key.trim(),
        peer.ipv4()
    ))
}

fn start() -> Hosts {
    machines::reset(lab(), NAMES[SECOND]).unwrap();
    let agents = [FIRST, SECOND].map(|host| trusting(host, STORE));
    let hosts = Hosts::start(lab(), agents, Member::node(lab(), "node0"), Standalone);
    hosts.node.start().unwrap();
    hosts
}

#[test]
fn rule_16_replica_of_a_zvol_takes_over_and_the_old_host_serves_nothing() {
    fail_over_and_move_back("pvc-zvol", "ext4", "block");
}

#[test]
fn rule_16_replica_of_a_share_takes_over_and_the_old_host_serves_nothing() {
    fail_over_and_move_back("pvc-files", SHARED, "fs");
}

fn fail_over_and_move_back(id: &str, fs_type: &str, parent: &str) {
    let hosts = start();
    hosts.scene(&format!(
        "{id}: the first copy, an increment, and an idle round"
    ));
    let volume = hosts.create(
        &hosts
            .replicated(id, fs_type)
            .parameter("compression", "lz4"),
    );
    volume.attach_and_mount();
    let in_snapshot = volume.write(3);
    let snapshot = volume.snapshot();
    let full = volume.round();
    let in_replica = volume.write(1);
    volume.unmount_and_detach();
    let sent = volume.round();
    assert!(
        full > 3 << 20 && (1 << 20..3 << 20).contains(&(sent - full)),
        "{full} bytes, then {sent}"
    );
    assert_eq!(volume.round(), sent, "an idle volume costs no transfer");
    assert_eq!(volume.kept('@'), "");
    assert_eq!(volume.kept('#').lines().count(), 1);

    hosts.scene("a failover, which the old host confirms");
    volume.attach_and_mount();
    hosts.zvolt(SECOND, &format!("volume failover {id}"));
    assert_eq!(
        volume.roles(SECOND),
        ["Replica"],
        "nothing changes without --yes"
    );
    assert_eq!(volume.is_open_on(FIRST), fs_type != SHARED);
    let late = format!("{}/late", volume.target());
    volume.on_node(&format!(
        "echo only-on-the-old-host > {late} && sync {late}"
    ));
    volume.fail_over();
    volume.assert_takes_no_write();
    volume.wait_for_divergence();
    let old = format!("{}@look", volume.diverged_copy().unwrap());
    assert!(
        old.starts_with(&format!("tank/csi/{parent}/{id}.")),
        "{old}"
    );
    hosts.ok(FIRST, &format!("zfs snapshot {old} && zfs send {old} | grep -ac only-on-the-old-host && zfs destroy {old}"));
    volume.unmount();
    volume.attach_and_mount();
    volume.assert_reads(&in_replica);

    hosts.scene("a new replica, a restore, and a move back");
    volume.wait_for_new_replica();
    volume.assert_restores(&snapshot, &in_snapshot);
    let last = volume.write(1);
    volume.unmount_and_detach();
    volume.move_to(FIRST);
    volume.assert_has(&last);
    volume.round();
    volume.delete_snapshot(&snapshot);
    volume.delete();
    hosts.assert_clean();
}

#[test]
fn replica_of_an_encrypted_volume_opens_after_a_rotation_and_a_reboot() {
    let hosts = start();
    let encrypted = |name: &str| {
        hosts
            .replicated(name, RAW)
            .parameter("encryption", "transit")
    };
    let [early, late] = ["pvc-early", "pvc-late"].map(|name| hosts.create(&encrypted(name)));
    let [early_sum, late_sum] = [&early, &late].map(|volume| {
        volume.attach_and_mount();
        let sum = volume.write(1);
        volume.unmount_and_detach();
        volume.round();
        sum
    });
    let clone = hosts.create_from(
        FIRST,
        &encrypted("pvc-clone"),
        ContentSource::Volume(&early.id),
    );
    clone.round();

    hosts.scene("one rotation before the last round, and one after it");
    early.modify(&[("keyRotation", "1")]);
    early.round();
    clone.round();
    let keys = hosts.ok(SECOND, "zfs list -Ho keystatus -t volume");
    assert_eq!(
        Vec::from_iter(keys.lines()),
        ["unavailable"; 3],
        "a replica is encrypted, and needs no key"
    );
    hosts.vm(SECOND).kill().unwrap();
    late.modify(&[("keyRotation", "1")]);
    hosts.agents[FIRST].stop().unwrap();

    hosts.scene("the replica's host boots, and takes over");
    hosts.power_on(SECOND);
    // Only the agent of the old host is stopped, which the check would notice.
    hosts.zvolt(SECOND, &format!("{FAIL_OVER_ALL} --force"));
    for (volume, sum) in [
        (&early, &early_sum),
        (&late, &late_sum),
        (&clone, &early_sum),
    ] {
        volume.wait_for_arrival(SECOND);
        volume.assert_has(sum);
    }

    hosts.scene("the old copies go to the trash");
    hosts.restart(FIRST);
    for volume in [clone, early, late] {
        volume.wait_for_divergence();
        volume.delete();
    }
    hosts.assert_clean();
}

#[test]
fn volume_move_between_two_pools_of_a_host_finishes_at_the_detach() {
    let hosts = start();
    hosts.ok(FIRST, "truncate -s 1G /var/tmp/extra.img && zpool create -o cachefile=none -O mountpoint=none extra /var/tmp/extra.img");
    hosts.restart(FIRST);
    let volume = hosts.create(&hosts.replicated("pvc-moved", "ext4"));
    volume.attach_and_mount();
    let in_snapshot = volume.write(2);
    let snapshot = volume.snapshot();
    volume.round();

    hosts.scene("the volume is copied ahead");
    hosts.zvolt(FIRST, "volume move pvc-moved --to extra");
    assert_eq!(
        volume
            .object()
            .unwrap()
            .status
            .moving
            .map(|moving| moving.phase),
        Some(MovePhase::AwaitingDetach)
    );
    let last = volume.write(1);
    volume.unmount_and_detach();
    volume.wait_for_arrival(FIRST);
    WAIT.until("only the new pool has it", || {
        hosts.ok(FIRST, "zfs list -Ho name -t volume -r tank/csi extra")
            == "extra/csi/block/pvc-moved"
    });
    volume.assert_has(&last);

    hosts.scene("its replica in a third pool and its snapshot follow it");
    volume.round();
    let wanted = small("pvc-restored", "ext4").parameter("pool", "extra");
    let restored = hosts.create_from(FIRST, &wanted, ContentSource::Snapshot(&snapshot));
    restored.assert_has(&in_snapshot);
    restored.delete();
    volume.delete_snapshot(&snapshot);
    volume.delete();
    hosts.assert_clean();
}

#[test]
fn slow_changed_blocks_after_a_move_need_a_base_that_has_moved_too() {
    let hosts = start();
    for host in [FIRST, SECOND] {
        hosts.restart_with(host, "--changed-blocks");
    }
    let volume = hosts.create(&hosts.replicated("pvc-moved", RAW));
    let [deleted, base, target] = [0, 1, 2].map(|number| {
        write_mebibyte(&volume.id, number);
        let taken = hosts
            .controller(FIRST)
            .create_snapshot(&format!("snap-{number}"), &volume.id);
        taken.unwrap().snapshot_id
    });
    volume.round();
    volume.delete_snapshot(&deleted);
    volume.round();
    let has_bookmark = || {
        hosts
            .ok(FIRST, "zfs list -Ho name -t bookmark")
            .contains("#delta.")
    };
    assert!(has_bookmark(), "a round leaves it alone");

    volume.move_to(SECOND);
    let delta = |base: &str| {
        hosts
            .controller(SECOND)
            .changed_blocks(Some(base), &target, 0, 0)
    };
    let (_, extents) = WAIT.until("the snapshots have arrived", || delta(&base));
    assert_eq!(extents, [(2 * MIB, 3 * MIB)]);
    assert_refused(delta(&deleted), Code::NotFound, &["full backup"]);
    WAIT.until("the former host has no bookmark", || !has_bookmark());
    volume.delete_snapshot(&base);
    volume.delete_snapshot(&target);
    volume.delete();
    hosts.assert_clean();
}
