//! Volumes fail over to their replicas.

use zvolt_bench::job::RAW;
use zvolt_lab::orchestrator::SHARED;

use super::two_pools::start;
use crate::copies::{FIRST, PATIENCE, SECOND};

#[test]
fn rule_16_replica_serves_the_same_node_while_the_old_host_is_off_and_after_it_returns() {
    let hosts = start();
    let wanted = [
        hosts.replicated("pvc-own", RAW).per_volume(),
        hosts
            .replicated("pvc-pooled", "ext4")
            .parameter("attach", "pooled"),
        hosts.replicated("pvc-files", SHARED),
    ];
    let volumes = wanted.each_ref().map(|wanted| hosts.create(wanted));
    let used = volumes.each_ref().map(|volume| {
        volume.attach_and_mount();
        let writer = volume.start_writer();
        let confirmed = writer.confirmed().unwrap();
        volume.round();
        (volume, writer, confirmed)
    });

    hosts.scene("storage0 loses power");
    hosts.vm(FIRST).kill().unwrap();
    hosts.zvolt(
        SECOND,
        "volume failover --all-of storage0 --host-is-off storage0 --yes",
    );
    let written = used.map(|(volume, mut writer, confirmed)| {
        hosts.scene(&format!(
            "{}: the old pod gets an error, and a new one the replica",
            volume.id
        ));
        volume.wait_for_arrival(SECOND);
        assert!(
            !writer.advance(PATIENCE).unwrap(),
            "the old pod must not go on with older data"
        );
        assert!(writer.stop().unwrap().error.is_some());
        volume.remount();
        volume.assert_records(confirmed);
        (volume, volume.write(1))
    });

    hosts.scene("storage0 returns");
    hosts.power_on(FIRST);
    assert!(volumes.iter().all(|volume| !volume.is_open_on(FIRST)));
    for (volume, sum) in written {
        volume.wait_for_divergence();
        volume.assert_served_once();
        assert_eq!(volume.roles(FIRST), ["Diverged"]);
        hosts.scene(&format!("{}: a resync, and a failover back", volume.id));
        volume.resync();
        volume.fail_over();
        volume.assert_takes_no_write();
        volume.remount();
        volume.assert_reads(&sum);
        volume.unmount_and_detach();
        volume.delete();
    }
    hosts.assert_clean();
}

#[test]
fn replica_group_fails_over_as_of_one_moment_after_half_a_round() {
    let hosts = start();
    // A round sends the members in the order of their names.
    let volumes = ["pvc-ahead", "pvc-behind"].map(|name| {
        hosts.create(
            &hosts
                .replicated(name, RAW)
                .parameter("replicaGroup", "both"),
        )
    });
    let [ahead, behind] = &volumes;
    let written = volumes.each_ref().map(|volume| {
        volume.attach_and_mount();
        (volume, volume.write(1))
    });
    for volume in &volumes {
        volume.round();
        volume.wait("it has joined its group", |v| {
            v.replica().is_some_and(|replica| replica.group == "both")
        });
    }

    hosts.scene("the next round has room for only one member");
    // No round may come between the two writes.
    hosts.agents[SECOND].stop().unwrap();
    hosts.ok(
        SECOND,
        "zfs set quota=$(($(zfs get -Hpo value used depot) + (12 << 20))) depot",
    );
    for (volume, mebibytes) in [(ahead, 1), (behind, 16)] {
        volume.write(mebibytes);
        volume.unmount_and_detach();
    }
    let newest =
        "zfs list -Ho name -t snapshot -s createtxg -r depot | grep -F /pvc-ahead@ | tail -n 1";
    let before = hosts.ok(SECOND, newest);
    hosts.restart(SECOND);
    ahead.start_round();
    behind.wait("its transfer fails", |v| {
        v.replica()
            .is_some_and(|replica| replica.message.contains("no space"))
    });
    assert_ne!(hosts.ok(SECOND, newest), before, "one replica is ahead");

    hosts.scene("the failover of one member takes both to the round before");
    ahead.fail_over();
    behind.wait_for_arrival(SECOND);
    hosts.ok(SECOND, "zfs set quota=none depot");
    for (volume, sum) in written {
        volume.assert_has(&sum);
        volume.delete();
    }
    hosts.assert_clean();
}
