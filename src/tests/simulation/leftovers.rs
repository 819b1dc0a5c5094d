//! Histories in which a host misses deletions, or is lost and forgotten.

use std::sync::Arc;
use std::time::Duration;

use tokio::sim;

use super::cluster::Cluster;
use super::disks::Disks;
use super::history::Operation::{Create, Delete, DeleteSnapshot, FailOver, RunOn, Snapshot};
use super::history::{Class, Fault, Kind, Modes, Operation};
use super::network::{API, CONTROLLERS, HOSTS};
use super::node::Attach;
use super::{faults, operations, recovery, safety};
use crate::agent::host::aside::{ASIDE, Cause};
use crate::agent::host::properties::property_name;
use crate::controller::forget::{self, Gone};
use crate::controller::requests::{Observed, Setting};
use crate::model::forgotten::Forgettable as _;
use crate::model::host_access::AccessLevel;
use crate::ops::Locked as _;
use crate::ops::fault::Side;
use crate::store::{Objects as _, Store as _};

pub(super) const PLAIN: Class = Class {
    kind: Kind::Ext4,
    host: 0,
    has_replica: false,
    is_encrypted: true,
    is_write_back: false,
    is_pooled: true,
    is_thick: false,
    is_grouped: false,
    keeps_deleted: false,
};
const REPLICATED: Class = Class {
    has_replica: true,
    ..PLAIN
};
pub(super) const POWER_CUT: Fault = Fault::PowerCut("storage0", Duration::ZERO);

/// Whether this is what a withdrawn volume has left in the trash, for longer than a history lasts.
pub(super) fn is_withdrawn_in_trash(cluster: &Cluster, disks: &Disks, name: &str) -> bool {
    let property = |key| disks.property(name, &property_name(key));
    let claim = name
        .rsplit(['/', '.'])
        .nth(1)
        .and_then(|handle| cluster.claim(handle));
    let uids = claim
        .map(|claim| claim.state.locked().withdrawn.clone())
        .unwrap_or_default();
    property(ASIDE).is_some() && property("uid").map_or(!uids.is_empty(), |uid| uids.contains(&uid))
}

#[track_caller]
pub(super) fn play(attach: Attach, script: impl AsyncFnOnce(&Arc<Cluster>)) {
    let outcome = sim::run(0, async {
        let modes = Modes {
            attach,
            access: Some(AccessLevel::Tls),
            hosts_differ: false,
        };
        let cluster = Cluster::boot(modes, Arc::default());
        cluster.api.on_volume_write(safety::check_write);
        tokio::spawn(safety::watch_writers(cluster.clone()));
        pause(3).await;
        script(&cluster).await;
    });
    for (time, process, text) in &outcome.log {
        println!("{time:.3?} {} {text}", process.machine());
    }
    assert_eq!(outcome.violation, None);
}

pub(super) async fn pause(seconds: u64) {
    sim::delay(Duration::from_secs(seconds)).await;
}

/// Waits up to two minutes. Unlike a panic, a violation keeps the log.
pub(super) async fn expect(what: &str, is_so: impl Fn() -> bool) {
    for _ in 0..120 {
        if is_so() {
            return;
        }
        pause(1).await;
    }
    sim::violate("expected", what);
}

pub(super) async fn ask(cluster: &Arc<Cluster>, claim: usize, all: &[Operation]) {
    for operation in all {
        let running = operations::begin(cluster, claim, *operation);
        expect(&format!("{operation:?} of {claim} ends"), || {
            running.is_finished()
        })
        .await;
        pause(5).await;
    }
}

pub(super) fn strike(cluster: &Arc<Cluster>, fault: Fault, seconds: u64) {
    faults::begin(cluster, fault, Duration::from_secs(seconds));
}

async fn forget_storage0(cluster: &Cluster) {
    let store = &*cluster.api.client("");
    let setting = Setting {
        down: [HOSTS[0].into()].into(),
        ..Setting::default()
    };
    let seen = Observed::read(store, &setting).await.unwrap();
    let gone = Gone::host(
        &seen,
        &store.pools().list().await.unwrap().objects,
        HOSTS[0],
    )
    .unwrap();
    for volume in seen.volumes.iter().filter(|volume| gone.has_volume(volume)) {
        cluster
            .claim(&volume.metadata.name)
            .unwrap()
            .allow_failure(Duration::ZERO);
    }
    forget::forget(store, &gone).await.unwrap();
    cluster.api.delete_lease(HOSTS[0]);
}

async fn adopt_on_storage0(cluster: &Cluster) {
    let store = &*cluster.api.client("");
    let pools = store.pools().list().await.unwrap().objects;
    let pool = pools.iter().find(|pool| pool.is_forgotten()).unwrap();
    forget::take_back(store, pool, HOSTS[0]).await.unwrap();
}

#[test]
fn rule_15_all_of_a_forgotten_host_can_be_deleted_and_its_data_and_keys_stay() {
    for attach in [Attach::Direct, Attach::Attacher] {
        play(attach, async |cluster| {
            let classes = [
                PLAIN,
                Class {
                    is_pooled: false,
                    ..PLAIN
                },
                Class {
                    kind: Kind::Nfs,
                    ..PLAIN
                },
            ];
            for (claim, class) in classes.into_iter().enumerate() {
                ask(cluster, claim, &[Create(class), RunOn(0), Snapshot]).await;
            }
            let kept = || (cluster.hosts[0].disks.datasets(), cluster.keys.references());
            let before = kept();
            strike(cluster, POWER_CUT, 500);
            operations::begin(cluster, 0, DeleteSnapshot);
            pause(40).await;
            forget_storage0(cluster).await;
            for claim in 0..3 {
                ask(cluster, claim, &[Delete, DeleteSnapshot]).await;
            }
            expect("nothing is left", || {
                cluster.api.volumes().is_empty()
                    && cluster.api.snapshots().is_empty()
                    && cluster.nodes[0].leftovers().is_empty()
            })
            .await;
            pause(500).await;
            expect("its datasets and keys stay", || kept() == before).await;
        });
    }
}

#[test]
fn rule_16_a_forgotten_host_that_returns_serves_nothing_until_it_is_adopted() {
    play(Attach::Direct, async |cluster| {
        ask(cluster, 0, &[Create(PLAIN), RunOn(0), Snapshot]).await;
        ask(cluster, 1, &[Create(REPLICATED), RunOn(1)]).await;
        ask(
            cluster,
            2,
            &[
                Create(Class {
                    host: 2,
                    ..REPLICATED
                }),
                RunOn(2),
            ],
        )
        .await;
        strike(cluster, POWER_CUT, 100);
        ask(cluster, 1, &[FailOver]).await;
        pause(40).await;
        forget_storage0(cluster).await;
        expect("no copy is listed", || {
            cluster
                .api
                .volumes()
                .iter()
                .all(|v| v.status.copies.is_empty())
        })
        .await;
        ask(cluster, 0, &[RunOn(3)]).await;
        pause(120).await;
        expect("it serves and receives nothing", || {
            cluster.hosts[0].writers().is_empty()
                && cluster
                    .api
                    .volumes()
                    .iter()
                    .all(|v| v.status.replicated_at.is_none())
        })
        .await;
        adopt_on_storage0(cluster).await;
        expect("the former volume is kept", || {
            cluster.hosts[0]
                .disks
                .trash()
                .iter()
                .any(|entry| entry.record.handle == "pvc-1" && entry.record.seconds_left.is_none())
        })
        .await;
        recovery::check(cluster, Vec::new()).await;
    });
}

#[test]
fn a_host_that_was_only_cut_off_stops_serving_when_it_learns_that_it_is_forgotten() {
    play(Attach::Direct, async |cluster| {
        ask(cluster, 0, &[Create(PLAIN), RunOn(0)]).await;
        ask(
            cluster,
            1,
            &[
                Create(Class {
                    kind: Kind::Nfs,
                    ..PLAIN
                }),
                RunOn(1),
            ],
        )
        .await;
        strike(cluster, Fault::Cut("storage0", API), 60);
        pause(40).await;
        forget_storage0(cluster).await;
        expect("it serves nothing", || {
            cluster.hosts[0].writers().is_empty()
        })
        .await;
        adopt_on_storage0(cluster).await;
        recovery::check(cluster, Vec::new()).await;
    });
}

#[test]
fn a_volume_can_still_fail_over_after_its_host_was_forgotten() {
    play(Attach::Direct, async |cluster| {
        ask(cluster, 0, &[Create(REPLICATED), RunOn(0), Snapshot]).await;
        pause(30).await;
        strike(cluster, POWER_CUT, 200);
        pause(40).await;
        forget_storage0(cluster).await;
        ask(cluster, 0, &[FailOver]).await;
        expect("the replica is served", || {
            !cluster.hosts[1].writers().is_empty()
        })
        .await;
        pause(200).await;
        adopt_on_storage0(cluster).await;
        recovery::check(cluster, Vec::new()).await;
    });
}

#[test]
fn a_host_that_returns_removes_the_copy_of_a_deleted_volume_and_no_deleted_snapshot_comes_back() {
    play(Attach::Direct, async |cluster| {
        ask(cluster, 0, &[Create(REPLICATED), RunOn(0), Snapshot]).await;
        pause(30).await;
        strike(cluster, Fault::Cut("storage0", "storage1"), 10);
        ask(cluster, 0, &[DeleteSnapshot]).await;
        strike(cluster, POWER_CUT, 100);
        ask(cluster, 0, &[FailOver, Delete]).await;
        pause(100).await;
        recovery::check(cluster, Vec::new()).await;
    });
}

#[test]
fn rule_16_a_host_that_returns_keeps_what_a_failover_has_lost_if_the_volume_had_a_trash() {
    for seconds_away in [60, 300] {
        play(Attach::Direct, async |cluster| {
            let class = Class {
                keeps_deleted: true,
                ..REPLICATED
            };
            ask(cluster, 0, &[Create(class), RunOn(0), Snapshot]).await;
            pause(30).await;
            strike(cluster, POWER_CUT, seconds_away);
            ask(cluster, 0, &[FailOver, DeleteSnapshot, Delete]).await;
            pause(seconds_away + 100).await;
            expect("the former copy outlives the volume, with its key", || {
                let trash = cluster.hosts[0].disks.trash();
                trash.iter().any(|it| it.record.cause == Cause::Diverged)
                    && cluster.hosts[1].disks.trash().is_empty()
                    && !cluster.keys.references().is_empty()
            })
            .await;
            recovery::check(cluster, Vec::new()).await;
        });
    }
}

#[test]
fn a_new_volume_leaves_a_dead_host_after_a_restart_of_the_controllers() {
    for (kind, side) in [
        (Kind::Ext4, Side::Before),
        (Kind::Ext4, Side::After),
        (Kind::Raw, Side::After),
    ] {
        play(Attach::Direct, async |cluster| {
            strike(cluster, Fault::PowerCutAt("zfs.create", side), 200);
            let creation = operations::begin(cluster, 0, Create(Class { kind, ..PLAIN }));
            let claim = cluster.claim("pvc-0").unwrap();
            claim.state.locked().may_go_anywhere = true;
            pause(5).await;
            for controller in CONTROLLERS {
                strike(cluster, Fault::Kill(controller), 1);
            }
            expect("it is made elsewhere", || {
                creation.is_finished() && claim.state.locked().withdrawn.len() == 1
            })
            .await;
            pause(200).await;
            recovery::check(cluster, Vec::new()).await;
        });
    }
}
