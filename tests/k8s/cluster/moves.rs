//! Volumes move to another host while programs write to them.

use serde_json::{Value, json};
use zvolt::model::volume::copies::MovePhase;
use zvolt::model::volume::{Volume, reason};
use zvolt_bench::job::RAW;
use zvolt_lab::orchestrator::{SHARED, Wanted};
use zvolt_lab::wait::{Wait, accept};

use super::fixture::driver_objects;
use super::two_pools::{kill_after_intent, start};
use crate::copies::volume::replicated_at;
use crate::copies::{FIRST, SECOND, WAIT, small};
use crate::fixture::objects::Objects;
use crate::plane::plane;

#[test]
fn volume_move_of_a_mounted_ext4_costs_its_writer_nothing() {
    move_there_and_back([small("pvc-pooled", "ext4").parameter("attach", "pooled")]);
}

#[test]
fn volume_move_of_a_write_back_or_encrypted_device_costs_its_writer_nothing() {
    move_there_and_back([
        small("pvc-own", RAW)
            .per_volume()
            .parameter("sync", "standard"),
        small("pvc-secret", RAW).parameter("encryption", "transit"),
    ]);
}

/// Moves each volume while it is written to, beside another one that stays.
fn move_there_and_back(volumes: impl IntoIterator<Item = Wanted>) {
    let hosts = start();
    let stays = hosts.create(&small("pvc-stays", RAW).parameter("attach", "pooled"));
    stays.attach_and_mount();
    let mut beside = stays.start_writer();
    for wanted in volumes {
        let volume = hosts.create(&wanted.parameter("readIOPS", "50000"));
        volume.attach_and_mount();
        let mut writer = volume.start_writer();
        for host in [SECOND, FIRST] {
            hosts.scene(&format!("{} moves to storage{host}", volume.id));
            volume.move_to(host);
            assert!(volume.is_open_on(host));
            // The limited disk is that of the moved volume.
            WAIT.until("the disk keeps its limit, and sends flushes", || {
                let script = "for disk in $(grep -h riops=50000 /sys/fs/cgroup/*/io.max | cut -d' ' -f1 | sort -u); do \
                              cat /sys/dev/block/$disk/queue/write_cache; done; true";
                hosts.node.vm().ok(script).unwrap().trim() == "write back"
            });
            WAIT.until("the new path has the longer timeout", || {
                let timeouts = "cat /sys/block/nvme*c*n*/queue/io_timeout | sort -u";
                hosts
                    .node
                    .vm()
                    .ok(timeouts)
                    .is_ok_and(|all| all.trim() == "300000")
            });
            volume.assert_gone_from(1 - host);
            writer = volume.assert_writes(writer);
            beside = stays.assert_writes(beside);
        }
        volume.finish_writer(writer);
        volume.unmount_and_detach();
        volume.delete();
    }
    stays.finish_writer(beside);
    stays.unmount_and_detach();
    stays.delete();
    hosts.assert_clean();
}

#[test]
fn volume_move_between_pools_of_the_same_name_keeps_tls() {
    let hosts = start();
    let node = hosts.node.vm();
    // The daemon is left running, because the pools keep their TLS logins until the next test's agents have replaced them.
    for vm in [node, hosts.vm(FIRST), hosts.vm(SECOND)] {
        vm.ok("systemctl start tlshd").unwrap();
    }
    hosts.restart_with(FIRST, "--access tls");
    // The volumes are created while only the first host has a `tank`.
    let wanted = [
        small("pvc-own", RAW).per_volume(),
        small("pvc-pooled", "ext4").parameter("attach", "pooled"),
    ];
    let volumes = wanted.each_ref().map(|wanted| hosts.create(wanted));
    hosts.agents[SECOND].stop().unwrap();
    hosts.ok(SECOND, "zvolt-lab-pool tank /dev/vdb");
    hosts.restart_with(SECOND, "--access tls");
    Objects::new().wait_for(
        &driver_objects("storagenodes/storage1"),
        "with tank",
        |host| {
            let mut pools = host["status"]["pools"].as_array()?.iter();
            pools.any(|pool| pool["name"] == "tank").then_some(())
        },
    );
    let has_only_tls = || {
        let portals = node.ok("cat /sys/class/nvme/*/address; true").unwrap();
        !portals.is_empty() && portals.lines().all(|line| line.contains("trsvcid=4424"))
    };

    for volume in &volumes {
        volume.attach_and_mount();
        WAIT.until("the node uses TLS", has_only_tls);
        let mut writer = volume.start_writer();
        // Only a volume that has moved before needs the name of the host.
        for (host, options) in [(SECOND, ""), (FIRST, "--host storage0")] {
            let command = format!("volume move {} --to tank {options}", volume.id);
            hosts.scene(&command);
            hosts.zvolt(FIRST, &command);
            volume.wait_for_arrival(host);
            volume.assert_served_once();
            volume.assert_gone_from(1 - host);
            writer = volume.assert_writes(writer);
            assert!(has_only_tls());
        }
        volume.finish_writer(writer);
        volume.unmount_and_detach();
    }

    hosts.scene("a replica needs only the name of the pool, too");
    volumes[0].modify(&[("replicaPool", "tank")]);
    volumes[0].wait("the replica is complete", |v| replicated_at(v).is_some());
    assert_eq!(volumes[0].roles(SECOND), ["Replica"]);
    for volume in &volumes {
        volume.delete();
    }
    hosts.assert_clean();
}

#[test]
fn volume_move_by_a_drain_outlasts_restarts_of_the_driver_and_the_new_host() {
    let hosts = start();
    let wanted = [
        small("pvc-own", RAW).per_volume(),
        small("pvc-pooled", "ext4").parameter("attach", "pooled"),
        small("pvc-secret", RAW).parameter("encryption", "transit"),
    ];
    let volumes = wanted.each_ref().map(|wanted| hosts.create(wanted));
    let used = volumes.each_ref().map(|volume| {
        volume.attach_and_mount();
        (volume, volume.start_writer())
    });

    hosts.scene("storage0 is drained, and takes no new volume until it is uncordoned");
    let drain = "host drain storage0 --to depot";
    kill_after_intent(drain);
    for volume in &volumes {
        volume.wait("the controller begins its move", |v| {
            v.spec.move_to.is_some() || v.spec.arrival.is_some()
        });
    }
    // This has nothing left to begin, and only watches.
    hosts.zvolt(FIRST, drain);
    for volume in &volumes {
        assert!(
            volume.has_arrived(SECOND),
            "the drain waits for {}",
            volume.id
        );
        volume.assert_gone_from(FIRST);
    }
    kill_after_intent(drain);
    Objects::new().wait_for(
        &driver_objects("storagenodes/storage0"),
        "without the intent of a drain that is done",
        |host| host["spec"]["drain"].is_null().then_some(()),
    );
    let new = small("pvc-new", RAW);
    hosts.controller(FIRST).create(&new).unwrap_err();
    hosts.zvolt(FIRST, "host uncordon storage0");

    hosts.scene("the node's driver restarts");
    hosts.node.stop().unwrap();
    hosts.node.start().unwrap();
    let used = used.map(|(volume, writer)| (volume, volume.assert_writes(writer)));
    hosts.create(&new).delete();

    hosts.scene("the new host loses power, and boots");
    hosts.vm(SECOND).kill().unwrap();
    hosts.power_on(SECOND);
    let used = used.map(|(volume, writer)| (volume, volume.assert_writes(writer)));

    for (volume, writer) in used {
        hosts.scene(&format!(
            "{} is staged with its old publish context, and then attached anew",
            volume.id
        ));
        volume.finish_writer(writer);
        let sum = volume.write(1);
        volume.unmount_and_detach();
        volume.assert_has(&sum);
        volume.delete();
    }
    hosts.assert_clean();
}

#[test]
fn volume_move_is_cancelled_swaps_with_the_replica_or_waits_for_the_detach() {
    let hosts = start();
    hosts.scene("a move is cancelled in the middle of its first transfer");
    hosts.restart_with(FIRST, "--copy-bandwidth 1M");
    let volume = hosts.create(&small("pvc-block", "ext4"));
    volume.attach_and_mount();
    let in_snapshot = volume.write(8);
    let snapshot = volume.snapshot();
    let writer = volume.start_writer();
    volume.request_move(SECOND, "--no-wait");
    volume.wait("a part is sent", |v| {
        v.status.copies.iter().any(|copy| copy.progress.is_some())
    });
    // The sender reports its progress before the receiver has made the dataset.
    WAIT.until("a part has arrived", || volume.roles(SECOND) == ["Replica"]);
    hosts.zvolt(FIRST, "volume move pvc-block --cancel");
    volume.wait("the move is forgotten", |v| {
        v.status.moving.is_none() && v.status.copies.is_empty()
    });
    volume.assert_gone_from(SECOND);
    assert_eq!([volume.kept('@'), volume.kept('#')], ["", ""]);
    hosts.restart(FIRST);

    hosts.scene("the volume swaps places with its replica, and its snapshot follows");
    volume.modify(&hosts.replica_parameters());
    volume.wait("the replica is complete", |v| replicated_at(v).is_some());
    volume.write(1);
    volume.move_to(SECOND);
    let sent = volume.round();
    assert!(
        sent < 16 << 20,
        "the old copy needs only increments, but got {sent} bytes"
    );
    assert_eq!(volume.roles(FIRST), ["Replica"]);
    volume.finish_writer(writer);
    volume.assert_restores(&snapshot, &in_snapshot);
    volume.unmount_and_detach();
    volume.delete_snapshot(&snapshot);
    volume.delete();

    hosts.scene("a filesystem volume is copied ahead, and moves at its detach");
    let volume = hosts.create(&small("pvc-files", SHARED));
    volume.attach_and_mount();
    volume.write(2);
    volume.request_move(SECOND, "");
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
    // The next pod comes at once, and has to wait for the switch.
    volume.attach_and_mount();
    volume.wait_for_arrival(SECOND);
    volume.assert_reads(&last);
    volume.assert_gone_from(FIRST);
    volume.unmount_and_detach();
    volume.delete();
    hosts.assert_clean();
}

#[test]
fn a_promoted_volume_gets_a_snapshot_a_limit_and_a_replica_and_moves() {
    let hosts = start();
    let ask = |command: &str, field: &str| {
        let answer = hosts.zvolt(FIRST, &format!("{command} --output json"));
        let answer: Value = serde_json::from_str(&answer).unwrap();
        answer.pointer(field).unwrap().as_str().unwrap().to_owned()
    };
    hosts.ok(FIRST, "zfs destroy -r tank/old 2>/dev/null; zfs create -V 64M tank/old && udevadm settle && mkfs.ext4 -q /dev/zvol/tank/old");
    let former = ask(
        "import tank/old --node-id storage0 --claim shop/db",
        "/status/volumeHandle",
    );
    let objects = Objects::new();
    let persistent = format!("/api/v1/persistentvolumes/{former}");
    objects.wait_for(&persistent, "created", |_| Some(()));
    let imported = hosts.track(FIRST, &small(&former, "ext4"));
    imported.attach_and_mount();
    let sum = imported.write(2);
    imported.unmount_and_detach();

    let handle = ask(&format!("volume promote {former}"), "/volume");
    let volume = hosts.track(FIRST, &small(&handle, "ext4"));
    let snapshot = volume.snapshot();
    volume.attach_and_mount();
    let writer = volume.start_writer();
    volume.modify(&[("readIOPS", "50000")]);
    WAIT.until_ok(hosts.node.vm(), "grep riops=50000 /sys/fs/cgroup/*/io.max");
    volume.modify(&hosts.replica_parameters());
    volume.round();
    volume.move_to(SECOND);
    volume.finish_writer(volume.assert_writes(writer));
    volume.unmount_and_detach();
    volume.assert_has(&sum);
    volume.assert_restores(&snapshot, &sum);

    volume.delete_snapshot(&snapshot);
    volume.delete();
    // No controller manager runs here.
    objects.patch(&persistent, &json!({"metadata": {"finalizers": null}}));
    objects.delete(&persistent);
    hosts.assert_clean();
}

/// The failover is that of docs/recovery.md. The restore is a plain copy, so only the outage shows it.
#[test]
fn slow_volume_move_is_found_again_after_a_restore_of_etcd() {
    let hosts = start();
    let volume = hosts.create(&small("pvc-moved", "ext4"));
    volume.attach_and_mount();
    plane().back_up().unwrap();
    volume.move_to(SECOND);
    let newest = volume.write(1);

    hosts.scene("etcd has the volume on its old host again");
    plane().restore().unwrap();
    let is_reported = |found: &Option<Box<Volume>>| {
        let mut conditions = found.iter().flat_map(|v| &v.status.conditions);
        conditions.any(|c| [reason::NOT_SERVED, reason::DATASET_MISSING].contains(&&*c.reason))
    };
    Wait::seconds(50)
        .every_ms(2000)
        .until("the old host misses the volume", || {
            accept(volume.object().map(Box::new), is_reported)
        });
    hosts.scene("the failover");
    hosts.zvolt(
        FIRST,
        "volume failover pvc-moved --to depot --host storage1 --yes",
    );
    volume.wait_for_arrival(SECOND);
    volume.assert_served_once();
    volume.unmount_and_detach();
    volume.assert_has(&newest);
    volume.delete();
    hosts.assert_clean();
}
