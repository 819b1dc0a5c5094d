//! What goes on in a pool without a free block.

use std::sync::Arc;
use std::time::Duration;

use tokio::sim;
use zvolt_sim_zfs::BLOCK;

use super::cluster::Cluster;
use super::history::Operation::{Create, Delete, RunOn, StopPods};
use super::history::{Class, Fault, Kind, Modes, Operation};
use super::node::Attach;
use super::storage::{SimHost, config};
use super::{faults, operations};
use crate::agent::host::copies::ZfsCalls as _;
use crate::agent::host::real::zfs_errors::zfs_failure;
use crate::agent::host::reserve::loans::WorkingReserve;

const THIN: Class = Class {
    kind: Kind::Ext4,
    host: 0,
    has_replica: true,
    is_encrypted: false,
    is_write_back: false,
    is_pooled: true,
    is_thick: false,
    is_grouped: false,
    keeps_deleted: false,
};
const ZVOL: &str = "tank/csi/block/pvc-0";

async fn wait(seconds: u64) {
    sim::delay(Duration::from_secs(seconds)).await;
}

async fn ask(cluster: &Arc<Cluster>, operation: Operation) {
    drop(operations::begin(cluster, 0, operation));
    wait(20).await;
}

/// The blocks that the working reserve of the first pool holds.
fn held(cluster: &Cluster) -> u64 {
    let bytes = cluster.hosts[0]
        .disks
        .property("tank/csi/reserve", "refreservation");
    bytes.unwrap().parse::<u64>().unwrap().div_ceil(BLOCK)
}

/// Runs a test when the first pool has one claim without a pod, and is full.
fn in_full_pool(test: impl AsyncFnOnce(&Arc<Cluster>)) {
    let modes = Modes {
        attach: Attach::Direct,
        access: None,
        hosts_differ: false,
    };
    let outcome = sim::run(0, async {
        let cluster = Cluster::boot(modes, Arc::default());
        wait(3).await;
        ask(&cluster, Create(THIN)).await;
        assert_eq!(held(&cluster), 128);
        faults::begin(&cluster, Fault::NearlyFull(0, 0), Duration::from_secs(7200));
        test(&cluster).await;
    });
    for (time, _, text) in &outcome.log {
        println!("{time:?} {text}");
    }
    assert_eq!(outcome.violation, None);
}

#[test]
fn a_mount_has_half_of_the_reserve_until_it_ends_or_the_agent_is_killed() {
    for is_killed in [false, true] {
        in_full_pool(async |cluster| {
            let disks = &cluster.hosts[0].disks;
            ask(cluster, RunOn(0)).await;
            assert_eq!(held(cluster), 64);
            assert!(!disks.blocks(ZVOL).unwrap().is_empty(), "the pod writes");
            if is_killed {
                faults::begin(cluster, Fault::Kill("storage0"), Duration::from_secs(1));
            } else {
                ask(cluster, StopPods).await;
            }
            wait(40).await;
            assert!(held(cluster) > 96, "what is left is taken back");
        });
    }
}

#[test]
fn a_snapshot_borrows_the_reserve_for_a_moment() {
    in_full_pool(async |cluster| {
        cluster.kill("storage0");
        let machine = cluster.hosts[0].clone();
        let work = tokio::task::spawn_blocking(move || {
            let host = SimHost::new(machine.clone(), &config("storage0", None, "")).unwrap();
            let take = || {
                machine
                    .disks
                    .snapshot(&[format!("{ZVOL}@out")], &[])
                    .map_err(zfs_failure)
            };
            assert!(take().is_err());
            WorkingReserve::default().with_room(&host, ZVOL, take)
        });
        work.await.unwrap().unwrap();
        assert_eq!(held(cluster), 128);
    });
}

#[test]
fn the_replica_of_a_deleted_volume_is_destroyed_when_its_host_returns() {
    in_full_pool(async |cluster| {
        let has_copy = |host: usize| {
            let datasets = cluster.hosts[host].disks.datasets();
            datasets.iter().any(|name| name.contains("pvc-0"))
        };
        faults::begin(cluster, Fault::Kill("storage1"), Duration::from_secs(60));
        ask(cluster, Delete).await;
        assert!(!has_copy(0) && has_copy(1));
        wait(240).await;
        assert!(!has_copy(1));
    });
}
