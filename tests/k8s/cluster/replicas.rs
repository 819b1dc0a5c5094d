//! Volumes fail over to their replicas.

use std::time::Duration;

use zvolt_bench::job::RAW;
use zvolt_lab::Vm;
use zvolt_lab::orchestrator::SHARED;

use super::two_pools::{kill_after_intent, start};
use crate::copies::machines::RESTORE_LINK;
use crate::copies::volume::Copied;
use crate::copies::{FIRST, PATIENCE, SECOND, WAIT, small};
use crate::hung_pool::Hung;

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
    kill_after_intent("volume failover --all-of storage0 --host-is-off storage0 --yes");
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
        hosts.scene(&format!(
            "{}: a new replica, and a failover back",
            volume.id
        ));
        volume.wait_for_new_replica();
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
fn replica_of_a_hung_pool_takes_over_before_the_nodes_requests_time_out() {
    fail_over_from_a_hung_pool(Duration::from_secs(90), |_, _| {});
}

#[test]
fn replica_takes_over_from_a_host_that_hangs_or_reboots_and_that_host_refuses_its_nodes() {
    let hosts = start();
    let hung = Hung::make(hosts.vm(FIRST));
    let wanted = hosts.replicated("pvc-stuck", RAW).parameter("pool", "hung");
    WAIT.until("the pool is known", || {
        hosts.controller(FIRST).create(&wanted)
    });
    let volume = hosts.create(&wanted);
    volume.attach_and_mount();
    let writer = volume.start_writer();
    volume.round();
    hung.hang();
    kill_after_intent("volume failover pvc-stuck --yes --force");
    WAIT.until("the node is cut off", || {
        !volume.is_open_on(FIRST) && hosts.agents[FIRST].log().unwrap().contains("cut off now")
    });
    hung.resume();
    volume.wait_for_arrival(SECOND);
    writer.write_slowly().unwrap();
    writer.wait_for_failure().unwrap();
    volume.wait_for_divergence();
    volume.unmount_and_detach();
    volume.delete();
    hosts.assert_clean();
    hung.undo();

    hosts.scene("a host without any share starts its NFS server");
    let files = hosts.create(&hosts.replicated("pvc-files", SHARED));
    files.attach_and_mount();
    files.round();
    hosts.vm(FIRST).kill().unwrap();
    kill_after_intent("volume failover pvc-files --host-is-off storage0 --yes");
    files.wait_for_arrival(SECOND);
    hosts.power_on(FIRST);
    WAIT.until("it listens", || {
        !hosts.ok(FIRST, "ss -Hltn sport = :2049").is_empty()
    });
    files.wait_for_divergence();
    files.unmount_and_detach();
    files.delete();
    hosts.assert_clean();
}

/// The node's reconnect takes two minutes to fail, and leaves requests in a stopped queue.
#[test]
fn slow_replica_of_a_hung_pool_takes_over_from_a_full_queue_and_a_silent_host() {
    fail_over_from_a_hung_pool(Duration::from_secs(220), |host, beside| {
        beside.on_node(&format!(
            "systemd-run --quiet --collect fio --name=deep --filename={} --ioengine=libaio --direct=1 --rw=randwrite --bs=4k \
             --iodepth=512 --thread --invalidate=0 --offset=50%",
            beside.target()
        ));
        WAIT.until("the queue is full", || {
            let stacks = beside.on_node("cat /proc/$(pgrep -x fio)/task/*/stack; true");
            stacks.contains("blk_mq_get_tag")
        });
        host.ok(
            "tc qdisc add dev lan0 ingress && tc filter add dev lan0 ingress protocol ip \
             u32 match ip dport 4420 0xffff match u8 0x02 0x12 at 33 action drop",
        )
        .expect("each SYN is dropped");
    });
}

/// No agent holds the requests back, and another volume keeps sending more over the same connection. `worsen` gets the old host and that
/// volume before the failover.
fn fail_over_from_a_hung_pool(patience: Duration, worsen: fn(&Vm, &Copied<'_>)) {
    let hosts = start();
    let hung = Hung::make(hosts.vm(FIRST));
    let wanted = hosts
        .replicated("pvc-stuck", RAW)
        .parameter("pool", "hung")
        .parameter("attach", "pooled");
    WAIT.until("the pool is known", || {
        hosts.controller(FIRST).create(&wanted)
    });
    let volume = hosts.create(&wanted);
    let beside = hosts.create(&small("pvc-beside", RAW).parameter("pool", "hung"));
    let [mut writer, other] = [&volume, &beside].map(|one| {
        one.attach_and_mount();
        one.start_writer()
    });
    let confirmed = writer.confirmed().unwrap();
    volume.round();
    volume.on_node("grep -x 300000 /sys/block/nvme*c*n*/queue/io_timeout");
    hosts.agents[FIRST].stop().unwrap();
    hung.hang();
    for one in [&writer, &other] {
        one.write_slowly().unwrap();
    }
    worsen(hosts.vm(FIRST), &beside);

    hosts.zvolt(
        SECOND,
        "volume failover pvc-stuck --host-is-off storage0 --yes --force",
    );
    volume.wait_for_arrival(SECOND);
    assert!(!writer.advance(patience).unwrap());
    for one in [writer, other] {
        one.wait_for_failure().unwrap();
    }
    volume.remount();
    volume.assert_records(confirmed);

    hung.resume();
    hosts.ok(FIRST, RESTORE_LINK);
    hosts.restart(FIRST);
    volume.wait_for_divergence();
    for one in [&volume, &beside] {
        one.unmount_and_detach();
        one.delete();
    }
    hosts.assert_clean();
    hung.undo();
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
        "zfs set quota=$(($(zfs get -Hpo value used depot) + (16 << 20))) depot",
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
