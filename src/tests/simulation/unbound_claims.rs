//! Histories in which the store is restored to a time when a claim was not bound yet. Its volume has been used since.

use std::sync::Arc;
use std::time::Duration;

use super::cluster::Cluster;
use super::history::Operation::{Create, Delete, Move, RunOn, StopPods};
use super::history::{Fault, Operation};
use super::leftovers::{PLAIN, POWER_CUT, ask, expect, pause, play, strike};
use super::network::API;
use super::node::Attach;
use super::{operations, restores};
use crate::agent::adopt::trash::State;
use crate::controller::wait::delete_failed;
use crate::ops::fault::Side;
use crate::ops::{Locked as _, clock};
use crate::store::{Objects as _, Store as _};

const CLAIM: &str = "pvc-0";

/// Creates the claim, has a pod write to it, and does `then`. Returns what restores the store to the middle of the creation.
async fn use_after_backup(cluster: &Arc<Cluster>, then: &[Operation]) -> impl FnOnce() {
    strike(cluster, Fault::KillAt("zfs.create", Side::After), 5);
    let creation = operations::begin(cluster, 0, Create(PLAIN));
    pause(3).await;
    let backup = cluster.api.backup();
    expect("it is bound", || creation.is_finished()).await;
    ask(cluster, 0, &[&[RunOn(0), StopPods], then].concat()).await;
    move || {
        cluster.claim(CLAIM).unwrap().state.locked().needs_person = true;
        cluster.api.restore(&backup);
    }
}

async fn provision_again(cluster: &Cluster) {
    cluster.claim(CLAIM).unwrap().create(cluster, None).await;
}

async fn provision_elsewhere(cluster: &Cluster) {
    cluster.claim(CLAIM).unwrap().state.locked().may_go_anywhere = true;
    provision_again(cluster).await;
    assert_ne!(cluster.api.volume(CLAIM).unwrap().spec.pool, "tank");
}

fn has_all_writes(cluster: &Cluster, dataset: &str) -> bool {
    let ledger = cluster.claim(CLAIM).unwrap().state.locked().ledger.clone();
    let blocks = cluster.hosts[0].disks.blocks(dataset);
    blocks.is_some_and(|blocks| ledger.find_lost(&blocks).is_none())
}

async fn expect_in_trash(cluster: &Cluster) {
    expect("its data waits for a person", || {
        cluster.hosts[0].disks.trash().iter().any(|entry| {
            entry.state == State::Waiting
                && entry.spec.is_some()
                && has_all_writes(cluster, &entry.dataset)
        })
    })
    .await;
}

fn key_of(cluster: &Cluster) -> String {
    let volume = cluster.api.volume(CLAIM).unwrap();
    volume.spec.encryption_key_ref.clone().unwrap()
}

async fn expect_to_stay(cluster: &Cluster, key: &String) {
    pause(400).await;
    expect("the key stays", || cluster.keys.references().contains(key)).await;
}

#[test]
fn rule_15_a_used_volume_that_is_withdrawn_stays_in_the_trash() {
    play(Attach::Direct, async |cluster| {
        let restore = use_after_backup(cluster, &[]).await;
        strike(cluster, POWER_CUT, 200);
        restore();
        provision_elsewhere(cluster).await;
        pause(200).await;
        expect_in_trash(cluster).await;
    });
}

#[test]
fn rule_15_a_used_volume_whose_creation_is_taken_back_stays_in_the_trash() {
    play(Attach::Direct, async |cluster| {
        let restore = use_after_backup(cluster, &[]).await;
        strike(cluster, Fault::Cut("storage0", API), 20);
        restore();
        let store = cluster.api.client("");
        let (found, mut watch) = store.volumes().get_and_watch(CLAIM).await.unwrap();
        let deadline = clock::now() + Duration::from_secs(120);
        let taken_back = delete_failed(store.volumes(), &mut watch, found.unwrap(), deadline);
        taken_back.await.unwrap();
        expect_in_trash(cluster).await;
    });
}

#[test]
fn a_used_volume_that_a_client_deletes_before_it_is_ready_again_is_destroyed() {
    play(Attach::Direct, async |cluster| {
        let restore = use_after_backup(cluster, &[]).await;
        strike(cluster, Fault::Cut("storage0", API), 20);
        restore();
        ask(cluster, 0, &[Delete]).await;
        expect("nothing is left", || {
            let mut left = cluster.hosts[0].disks.datasets().into_iter();
            !left.any(|name| name.contains(CLAIM))
        })
        .await;
    });
}

#[test]
fn rule_02_the_claim_waits_for_a_late_pool_and_gets_its_volume_back() {
    play(Attach::Direct, async |cluster| {
        let restore = use_after_backup(cluster, &[]).await;
        let late_pool = Fault::PowerCut("storage0", Duration::from_secs(120));
        strike(cluster, late_pool, 5);
        pause(20).await;
        restore();
        provision_again(cluster).await;
        expect("it has its data", || {
            has_all_writes(cluster, &cluster.api.volume(CLAIM).unwrap().dataset())
        })
        .await;
    });
}

#[test]
fn rule_15_a_moved_volume_that_is_withdrawn_keeps_its_key_while_its_pool_is_away() {
    play(Attach::Direct, async |cluster| {
        let restore = use_after_backup(cluster, &[Move(1)]).await;
        let key = key_of(cluster);
        strike(cluster, POWER_CUT, 200);
        restore();
        provision_elsewhere(cluster).await;
        let late_pool = Fault::PowerCut("storage1", Duration::from_secs(600));
        strike(cluster, late_pool, 5);
        expect_to_stay(cluster, &key).await;
    });
}

#[test]
fn rule_15_a_moved_volume_that_is_deleted_keeps_its_key_while_its_pool_is_away() {
    play(Attach::Direct, async |cluster| {
        let restore = use_after_backup(cluster, &[Move(1)]).await;
        let key = key_of(cluster);
        let late_pool = Fault::PowerCut("storage1", Duration::from_secs(600));
        strike(cluster, late_pool, 5);
        restore();
        pause(30).await;
        ask(cluster, 0, &[Delete]).await;
        expect_to_stay(cluster, &key).await;
    });
}

#[test]
fn a_moved_volume_comes_back_by_a_failover() {
    play(Attach::Direct, async |cluster| {
        let restore = use_after_backup(cluster, &[Move(1)]).await;
        restore();
        pause(30).await;
        restores::repair(cluster, &cluster.claim(CLAIM).unwrap()).await;
        provision_again(cluster).await;
        assert_eq!(cluster.api.volume(CLAIM).unwrap().spec.pool, "depot");
    });
}

#[test]
fn rule_15_a_moved_volume_keeps_its_key_when_a_newer_one_of_its_name_is_deleted() {
    play(Attach::Direct, async |cluster| {
        let backup = cluster.api.backup();
        ask(cluster, 0, &[Create(PLAIN), RunOn(0), StopPods, Move(1)]).await;
        let key = key_of(cluster);
        cluster.api.restore(&backup);
        pause(10).await;
        provision_again(cluster).await;
        ask(cluster, 0, &[Delete]).await;
        expect_to_stay(cluster, &key).await;
    });
}
