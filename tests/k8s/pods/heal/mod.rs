//! When a fault has ended, every pod writes again without a command, and has its confirmed data. The chart has its default values.

mod workload;

use std::thread;
use std::time::{Duration, Instant};

use serde_json::json;
use zvolt_lab::durability::keep_caches;
use zvolt_lab::{Vm, stall};

use super::fixture::{CONSUMER_LABEL, Cluster, Mode};
use super::machine;
use crate::fixture::kubernetes::{DRIVER, in_release};
use crate::fixture::machines::{MACHINES, lab};
use crate::scenarios::{Scenario, run_each, scenarios};
use workload::{Kind, Workload, finish, remove, start, start_both};

const EXT4: &str = "zvolt-ext4";
const XFS: &str = "zvolt-xfs";
const NFS: &str = "zvolt-shared";
const SHUT_DOWN: &str = "xfs_io -x -c shutdown $mount";
const FREE_SPACE: &str = "zfs destroy -r tank/filler";

fn storage() -> &'static Vm {
    lab().vm("storage0")
}

fn run(all: &[Scenario<Cluster>]) {
    let mut cluster = Cluster::bare().with_release(Mode::Direct, &[]);
    let failed = run_each(&mut cluster, all, |_| {
        eprintln!("{}", machine::logs());
        let _ = storage().run(FREE_SPACE);
        for name in MACHINES {
            let _ = lab().vm(name).restore_network();
        }
    });
    assert!(failed.is_empty(), "{failed:?}");
    cluster.assert_clean();
}

#[test]
fn heal_pods_write_again_after_each_fault() {
    run(scenarios![
        an_xfs_shutdown,
        an_ext4_journal_that_a_full_pool_has_aborted,
        an_ext4_error_and_a_successor_on_the_same_node,
        a_rollback_under_pods_on_the_storage_host,
        a_stale_nfs_root,
        a_stall_during_a_reconnect,
        a_late_pool_and_a_lost_write_cache,
    ]);
}

#[test]
fn slow_heal_does_no_harm() {
    run(scenarios![ten_minutes_without_a_restart]);
}

fn an_xfs_shutdown(cluster: &mut Cluster) {
    let mut both = start_both(&cluster.objects, "xfs", XFS);
    for one in &both {
        // The neighbour's copy of the mount must not keep the dead filesystem alive.
        one.on_node("grep -l \" /host/.*/globalmount [^ ]* - xfs /dev/$disk \" $(pgrep -x sleep | sed 's,.*,/proc/&/mountinfo,') | grep .");
        one.on_node(SHUT_DOWN);
    }
    both.iter_mut().for_each(Workload::assert_healed);
    finish(both);
}

fn an_ext4_journal_that_a_full_pool_has_aborted(cluster: &mut Cluster) {
    let mut both = start_both(&cluster.objects, "full", EXT4);
    let fill = "zfs create -o mountpoint=/run/filler tank/filler && \
        zfs create -o reservation=$(($(zfs list -Hpo available tank) - (24 << 20))) tank/filler/most && \
        ! dd if=/dev/zero of=/run/filler/rest bs=128k conv=fsync";
    lab().vm("node0").ok("dmesg --clear").unwrap();
    storage().ok(fill).unwrap();
    for one in &both {
        // The pod's own first error may be in its data, which aborts nothing.
        one.on_node(
            "for i in {1..200}; do dmesg | grep -q \"Aborting journal on device $disk-\" && exit; \
             dd if=/dev/zero of=$mount/more$i bs=256k count=1 conv=fsync; sync -f $mount; done; false",
        );
    }
    for one in &both {
        let message = one.wait_for_event("HealingWithheld");
        assert!(message.contains("tank"), "{message}");
        assert!(one.has_its_pod(), "a new pod could not start either");
    }
    storage().ok(FREE_SPACE).unwrap();
    for one in &mut both {
        one.assert_healed();
        assert_checked(one);
    }
    finish(both);
}

fn assert_checked(workload: &Workload) {
    workload.on_node("grep -x 0 /sys/fs/ext4/$disk/errors_count && [ ! -e $mount/lost+found ]");
}

/// The pod is deleted before the node has looked at its mount, and its successor exists before it has ended.
fn an_ext4_error_and_a_successor_on_the_same_node(cluster: &mut Cluster) {
    let [mut one] = start(
        &cluster.objects,
        "error",
        "node0",
        [(Kind::Deployment, EXT4)],
    );
    one.on_node("echo test > /sys/fs/ext4/$disk/trigger_fs_error");
    one.delete_pod();
    one.assert_replaced();
    assert_checked(&one);
    finish([one]);
}

/// The agent's container does not have these mounts. The writers are stopped, so that the rollback takes no record back.
fn a_rollback_under_pods_on_the_storage_host(cluster: &mut Cluster) {
    let (label, yes) = CONSUMER_LABEL;
    let run_driver = |value: Option<&str>| {
        let labels = json!({"metadata": {"labels": {label: value}}});
        cluster.objects.patch("/api/v1/nodes/storage0", &labels);
    };
    machine::import_node_images();
    run_driver(Some(yes));
    let wanted = [(Kind::StatefulSet, EXT4), (Kind::Deployment, XFS)];
    let mut both = start(&cluster.objects, "local", "storage0", wanted);
    storage().ok("pkill -STOP -x perl").unwrap();
    for one in &both {
        one.on_node(
            "snapshot=$(/lib/udev/zvol_id /dev/$disk)@now && sync -f $mount && zfs snapshot $snapshot && \
             zfs rollback $snapshot && zfs destroy $snapshot",
        );
    }
    both.iter_mut().for_each(Workload::assert_healed);
    finish(both);
    run_driver(None);
    cluster.wait_for_drivers(&[]);
}

/// The Volumes go back to a state without admissions, as with a restore of etcd. So the agent ends the shares that are mounted.
fn a_stale_nfs_root(cluster: &mut Cluster) {
    let mut both = start_both(&cluster.objects, "stale", NFS);
    for one in &both {
        let earlier = json!({"status": {"mappedInitiators": null}});
        let status = format!("{}/status", one.volume());
        cluster.objects.patch(&status, &earlier);
    }
    both.iter_mut().for_each(Workload::assert_healed);
    finish(both);
}

/// The node's driver keeps the disks through the stall. If it cannot act in time, the kernel removes them, and the pods are replaced.
fn a_stall_during_a_reconnect(cluster: &mut Cluster) {
    let node = lab().vm("node0");
    let mut both = start_both(&cluster.objects, "stalled", EXT4);
    stall::during_reconnect(storage(), node).unwrap();
    both.iter().for_each(Workload::assert_undisturbed);

    node.ok("pkill -STOP -x zvolt").unwrap();
    let failed =
        stall::during_reconnect(storage(), node).and_then(|()| both[0].writer().wait_for_failure());
    // kubelet may have replaced the driver by now.
    node.run("pkill -CONT -x zvolt").unwrap();
    failed.unwrap();
    both.iter_mut().for_each(Workload::assert_healed);
    finish(both);
}

/// After a power cut, the pool is imported two minutes after the agent's start. Only pods with write-back volumes are restarted.
fn a_late_pool_and_a_lost_write_cache(cluster: &mut Cluster) {
    let objects = &cluster.objects;
    let classes = "/apis/storage.k8s.io/v1/storageclasses";
    let class = json!({
        "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "cached"}, "provisioner": DRIVER,
        "parameters": {"pool": "tank", "csi.storage.k8s.io/fstype": "ext4", "sync": "standard"},
    });
    objects.create(classes, &class);
    let wanted = [
        (Kind::StatefulSet, EXT4),
        (Kind::Deployment, EXT4),
        (Kind::Deployment, NFS),
    ];
    let waiting = start(objects, "late", "node0", wanted);
    let kinds = [Kind::StatefulSet, Kind::Deployment, Kind::Raw];
    let mut cached = start(
        objects,
        "cached",
        "node1",
        kinds.map(|kind| (kind, "cached")),
    );
    objects.delete(&format!("{classes}/cached"));
    keep_caches(storage()).unwrap();
    for one in &cached {
        one.writer().stop_syncing().unwrap();
    }

    storage().reboot_hard().unwrap();
    cluster.reconnect("storage0");
    storage().ok("udevadm settle; zpool export tank").unwrap();
    machine::start_kubelet("storage0");
    storage()
        .ok("until pgrep -x zvolt; do sleep 2; done")
        .unwrap();
    thread::sleep(Duration::from_secs(120));
    storage().ok("zpool import tank").unwrap();

    cached.iter_mut().for_each(Workload::assert_healed);
    waiting.iter().for_each(Workload::assert_undisturbed);
    finish(waiting.into_iter().chain(cached));
}

/// For ten minutes, node1 cannot reach the storage host. Meanwhile node0 has dead mounts whose pods must not be restarted, or only once.
fn ten_minutes_without_a_restart(cluster: &mut Cluster) {
    let objects = cluster.objects.clone();
    // The first one is the agent.
    let node_drivers = cluster.wait_for_drivers(&[]).split_off(1);
    let wanted = [
        (Kind::StatefulSet, EXT4),
        (Kind::Deployment, XFS),
        (Kind::Deployment, NFS),
        (Kind::Raw, "zvolt-raw"),
    ];
    let waiting = start(&objects, "waiting", "node1", wanted);
    lab().vm("node1").cut_network().unwrap();
    let cut_at = Instant::now();

    let wanted = [
        (Kind::Job, EXT4),
        (Kind::Ephemeral, EXT4),
        (Kind::Deployment, EXT4),
    ];
    let [job, ephemeral, broken] = start(&objects, "dead", "node0", wanted);
    // The disk stays open, so that it is damaged before the node can release it. The superblock stays, and all else is garbage.
    broken.on_node(&format!(
        "exec 3< $mount; {SHUT_DOWN} && \
         yes | dd of=/dev/$disk bs=1M count=16 seek=4096 iflag=fullblock oflag=direct,seek_bytes"
    ));
    for spared in [&job, &ephemeral] {
        spared.on_node(SHUT_DOWN);
        spared.wait_for_event("HealingWithheld");
    }
    objects.wait_for(&broken.volume(), "wanted by a new pod", |_| {
        (!broken.has_its_pod() && !broken.live_pods().is_empty()).then_some(())
    });
    let successor = broken.live_pods();

    cluster.restart_controller();
    let drivers = in_release(
        "/api/v1",
        "pods?labelSelector=app.kubernetes.io/component=node",
    );
    objects.delete(&drivers);
    let rest = Duration::from_secs(600).saturating_sub(cut_at.elapsed());
    thread::sleep(rest.max(Duration::from_secs(180)));

    lab().vm("node1").restore_network().unwrap();
    cluster.wait_for_drivers(&node_drivers);
    waiting.iter().for_each(Workload::assert_undisturbed);
    assert!(job.has_its_pod() && ephemeral.has_its_pod());
    assert_eq!(broken.live_pods(), successor, "there is no loop");
    remove([job, ephemeral, broken]);
    finish(waiting);
}
