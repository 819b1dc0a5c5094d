//! Transfers that meet full pools, foreign snapshots and damage. Unlike a recipe, each test looks at the cluster while its fault lasts.

mod stalls;

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::sim;

use super::cluster::Cluster;
use super::disks::Disks;
use super::history::Operation::{
    self, Create, Delete, DeleteSnapshot, FailOver, Fill, Move, RunOn, Snapshot, StopPods,
};
use super::history::{Class, Fault, Modes};
use super::io::{BLOCK, Request};
use super::ledger::moment;
use super::node::Attach;
use super::peers::OldSenders;
use super::recipes::REPLICATED;
use super::run::Report;
use super::{faults, network, operations, recovery, safety};
use crate::controller::requests::{Destination, Observed, Setting};
use crate::controller::{drains, intents};
use crate::model::host_access::AccessLevel;
use crate::model::volume::copies::{CopyState, CopyStatus, parse_moment};
use crate::model::volume::{Relocation, Volume};
use crate::ops::Locked as _;
use crate::ops::fault::Side;
use crate::store::{Objects as _, Store as _};

const ALONE: Class = Class {
    has_replica: false,
    ..REPLICATED
};
const ENCRYPTED: Class = Class {
    is_encrypted: true,
    ..REPLICATED
};
const SOURCE: &str = "tank/csi/block/pvc-0";
const COPY: &str = "depot/csi/replicas/pvc-0";

struct Scene(Arc<Cluster>);

/// Starts a pod for a claim of each class, plays the script, and ends with the checks of every history.
#[track_caller]
fn play(classes: &[Class], script: impl AsyncFnOnce(&Scene)) {
    let outcome = sim::run(0, async {
        let modes = Modes {
            attach: Attach::Direct,
            access: Some(AccessLevel::Tls),
            hosts_differ: false,
        };
        let scene = Scene(Cluster::boot(modes, Arc::default()));
        scene.0.api.on_volume_write(safety::check_write);
        pass(3).await;
        for (claim, class) in classes.iter().enumerate() {
            scene.ask_for(claim, Create(*class)).await;
            scene.ask_for(claim, RunOn(0)).await;
        }
        pass(10).await;
        script(&scene).await;
        (0..2).for_each(|host| scene.pool(host).leave_free(None));
        let end = scene.0.faults.locked().end;
        sim::delay(end.saturating_sub(sim::elapsed())).await;
        recovery::check(&scene.0, Vec::new()).await;
    });
    let report = Report {
        outcome,
        ..Report::default()
    };
    report.log().for_each(|line| println!("{line}"));
    assert_eq!(report.outcome.violation, None);
}

async fn pass(seconds: u64) {
    sim::delay(Duration::from_secs(seconds)).await;
}

/// Methods without a claim's number are about the first claim.
impl Scene {
    async fn ask_for(&self, claim: usize, operation: Operation) {
        sim::note(format_args!("* {operation:?}"));
        operations::begin(&self.0, claim, operation).await.unwrap();
        // A pod writes within this time.
        pass(if matches!(operation, Fill(_)) { 4 } else { 0 }).await;
    }

    async fn ask(&self, operation: Operation) {
        self.ask_for(0, operation).await;
    }

    fn strike(&self, fault: Fault, seconds: u64) {
        faults::begin(&self.0, fault, Duration::from_secs(seconds));
    }

    fn pool(&self, host: usize) -> &Disks {
        &self.0.hosts[host].disks
    }

    fn volume(&self) -> Arc<Volume> {
        self.0.api.volume("pvc-0").unwrap()
    }

    fn copy(&self) -> CopyStatus {
        self.volume()
            .status
            .copies
            .first()
            .cloned()
            .unwrap_or_default()
    }

    fn require(&self, what: &'static str, is_so: bool) {
        if !is_so {
            let all = self.0.api.volumes();
            let copies = Vec::from_iter(all.iter().map(|v| (&v.status.moving, &v.status.copies)));
            sim::violate(what, format_args!("{copies:?}"));
        }
    }

    async fn until(&self, what: &'static str, is_so: impl Fn() -> bool) {
        let end = sim::elapsed() + Duration::from_secs(90);
        while !is_so() {
            self.require(what, sim::elapsed() < end);
            sim::delay(Duration::from_millis(100)).await;
        }
        sim::note(format_args!("* {what}"));
    }

    async fn until_fresh(&self) {
        let since = Some(moment());
        self.until("the replica is fresh", || {
            self.copy().as_of.as_deref().and_then(parse_moment) > since
        })
        .await;
    }

    async fn until_said(&self, text: &'static str) {
        self.until(text, || self.copy().message.contains(text))
            .await;
    }

    async fn until_received(&self, blocks: u64) {
        self.until("a part has arrived", || {
            self.pool(1).partial_bytes(COPY) >= blocks * BLOCK
        })
        .await;
    }

    async fn until_moved(&self) {
        self.until("it is in depot", || {
            self.volume().spec.pool == "depot" && self.volume().relocation() == Relocation::Settled
        })
        .await;
    }
}

#[test]
fn a_drain_to_a_pool_with_room_for_one_volume_moves_one_and_says_what_the_other_needs() {
    for are_old in [false, true] {
        play(&[ALONE, ALONE], async |s| {
            network::shared::<OldSenders>().0.store(are_old, Relaxed);
            s.ask_for(0, Fill(100)).await;
            s.ask_for(1, Fill(100)).await;
            s.pool(1).leave_free(Some(150 * BLOCK));
            let store = &*s.0.api.client("");
            let wanted = Destination {
                to: Some("depot".into()),
                host: None,
            };
            intents::request_drain(store, "storage0", &wanted)
                .await
                .unwrap();
            s.until("one has moved", || {
                s.require("a margin stays", s.pool(1).available() >= 8 * BLOCK);
                s.0.api.volumes().iter().any(|v| v.spec.pool == "depot")
            })
            .await;
            pass(30).await;
            let seen = Observed::read(store, &Setting::default()).await.unwrap();
            let staying = drains::plan::plan(&seen, "storage0", &wanted).staying;
            s.require(
                "the drain says why",
                matches!(&staying[..], [why] if why.contains("free at least")),
            );
            s.require("the other takes nothing", s.pool(1).bytes_of_copies() == 0);
        });
    }
}

#[test]
fn a_pool_that_runs_short_drops_partial_data_also_without_its_sender() {
    for is_away in [false, true] {
        play(&[ALONE], async |s| {
            s.ask(Fill(200)).await;
            s.ask(Move(1)).await;
            s.until_received(40).await;
            if is_away {
                s.strike(Fault::Kill("storage0"), 120);
                s.strike(Fault::Kill("storage1"), 1);
                pass(10).await;
                s.require("it can resume", s.pool(1).partial_bytes(COPY) > 0);
            }
            s.pool(1)
                .leave_free(Some(if is_away { 2 } else { 60 } * BLOCK));
            s.until("it is dropped", || {
                s.require("the pool is not full", s.pool(1).available() > 0);
                s.pool(1).bytes_of_copies() == 0
            })
            .await;
        });
    }
}

#[test]
fn a_snapshot_that_does_not_fit_or_cannot_be_read_is_replaced() {
    play(&[REPLICATED], async |s| {
        s.pool(1).leave_free(Some(40 * BLOCK));
        s.ask(Fill(100)).await;
        s.until_said("no space").await;
        s.require(
            "no snapshot stays",
            s.pool(0).snapshots_of(SOURCE).is_empty(),
        );
        s.pool(0).damage(SOURCE, 50);
        s.pool(1).leave_free(None);
        s.until_said("damaged").await;
        s.ask(Fill(100)).await;
        s.until_fresh().await;
    });
}

#[test]
fn a_first_copy_goes_on_when_its_snapshot_is_deleted_and_no_hold_outlives_the_agent() {
    for is_killed in [false, true] {
        play(&[ALONE], async |s| {
            s.ask(Fill(250)).await;
            s.ask(Snapshot).await;
            s.ask(Move(1)).await;
            s.until_received(60).await;
            s.ask(DeleteSnapshot).await;
            pass(2).await;
            s.require("it goes on", s.pool(1).partial_bytes(COPY) >= 60 * BLOCK);
            if is_killed {
                s.strike(Fault::Kill("storage0"), 10);
                pass(9).await;
                s.require(
                    "the hold has ended",
                    !s.pool(0)
                        .snapshots_of(SOURCE)
                        .concat()
                        .contains("@snapshot-"),
                );
            }
            s.until_moved().await;
            let arrived = s.pool(1).snapshots_of("depot/csi/block/pvc-0");
            s.require("it stays deleted", !arrived.concat().contains("@snapshot-"));
        });
    }
}

#[test]
fn a_busy_volume_leaves_a_nearly_full_pool_or_says_what_it_needs() {
    for free in [60, 28] {
        play(&[ALONE], async |s| {
            s.ask(Fill(250)).await;
            s.pool(0).leave_free(Some(free * BLOCK));
            s.ask(Move(1)).await;
            s.until("the first copy ends, or waits", || {
                s.0.claims.locked()[0].state.locked().to_fill = 20;
                s.copy().as_of.is_some() || s.copy().message.contains("stop the pod, or free")
            })
            .await;
            s.require(
                "it ends if there is room",
                s.copy().as_of.is_some() == (free == 60),
            );
            s.ask(StopPods).await;
            s.until_moved().await;
        });
    }
}

#[test]
fn a_volume_leaves_a_wholly_full_pool() {
    play(&[ALONE], async |s| {
        s.ask(StopPods).await;
        pass(40).await;
        s.pool(0).leave_free(Some(0));
        s.ask(Move(1)).await;
        s.until_moved().await;
    });
}

#[test]
fn a_replica_that_is_gone_is_not_complete_and_leaves_its_group() {
    let member = Class {
        is_grouped: true,
        ..REPLICATED
    };
    play(&[member, member], async |s| {
        s.ask_for(1, Fill(100)).await;
        s.until_fresh().await;
        pass(3).await;
        s.pool(1).destroy_replica("depot/csi/replicas/pvc-1");
        s.pool(1).leave_free(Some(40 * BLOCK));
        s.until_fresh().await;
        let gone = s.0.api.volume("pvc-1").unwrap();
        s.require(
            "it promises nothing",
            gone.status.replicated_at.is_none() && gone.status.copies[0].group.is_empty(),
        );
    });
}

#[test]
fn replicas_stay_fresh_and_moves_end_beside_a_snapshot_tool() {
    // With the setting, an increment may take longer than the tool's period.
    for (class, seconds, is_allowed) in [
        (REPLICATED, 11, false),
        (REPLICATED, 4, true),
        (ENCRYPTED, 4, true),
    ] {
        play(&[class], async |s| {
            s.strike(
                Fault::SnapshotTool {
                    seconds,
                    is_allowed,
                },
                300,
            );
            let guid = s.pool(1).property(COPY, "guid");
            for _ in 0..3 {
                s.ask(Fill(100)).await;
                s.until_fresh().await;
            }
            s.require(
                "it is the same copy",
                s.pool(1).property(COPY, "guid") == guid,
            );
            s.ask(Move(1)).await;
            s.until_moved().await;
            s.until_fresh().await;
        });
    }
}

#[test]
fn rule_15_a_foreign_snapshot_of_a_replica_stays_if_it_has_data_of_its_own() {
    play(&[REPLICATED], async |s| {
        let pool = s.pool(1);
        pool.allow_destroying_foreign_snapshots();
        pool.write_by_hand(COPY, &[(9, 1)].into());
        pool.snapshot_recursively("rescue");
        pool.write_by_hand(COPY, &[(9, 2)].into());
        s.until_fresh().await;
        let has_it = |name: &String| {
            pool.blocks(&format!("{name}@rescue"))
                .is_some_and(|found| found.get(&9) == Some(&1))
        };
        s.require("it is kept", pool.datasets().iter().any(has_it));
    });
}

#[test]
fn rule_15_a_foreign_snapshot_of_a_replica_stays_if_its_data_has_just_been_overwritten() {
    play(&[REPLICATED], async |s| {
        let pool = &s.0.hosts[1].disks;
        pool.allow_destroying_foreign_snapshots();
        s.until_fresh().await;
        pass(10).await;
        pool.write_by_hand(COPY, &[(9, 1)].into());
        pool.snapshot_recursively("rescue");
        while s.pool(0).snapshots_of(SOURCE).is_empty() {
            sim::delay(Duration::from_millis(1)).await;
        }
        // A round has begun, and finds this write in the open transaction group.
        let device = pool.open_device(COPY).unwrap();
        let _ = device.request(&Request::Write([(9, 2)].into()));
        s.until("it has diverged", || s.copy().state == CopyState::Diverged)
            .await;
        s.require(
            "it is kept",
            pool.blocks(&format!("{COPY}@rescue")).is_some(),
        );
    });
}

#[test]
fn rule_15_a_volume_that_has_left_keeps_its_key_if_its_creation_is_taken_back() {
    play(&[], async |s| {
        s.strike(Fault::StoreRestoredTo("zfs.create"), 60);
        s.ask(Create(Class {
            is_encrypted: true,
            ..ALONE
        }))
        .await;
        s.ask(RunOn(0)).await;
        pass(10).await;
        s.ask(Move(1)).await;
        s.until_moved().await;
        s.until("it is new again", || !s.volume().status.was_ready)
            .await;
        pass(5).await;
        // CreateVolume does this after any permanent failure, such as a refusal by the key source.
        let volume = s.volume();
        s.0.api.client("").volumes().delete(&volume).await.unwrap();
        pass(30).await;
        s.require("the key stays", !s.0.keys.references().is_empty());
    });
}

#[test]
fn a_move_ends_after_foreign_snapshots_during_its_first_and_last_streams() {
    play(&[ALONE], async |s| {
        s.ask(Fill(100)).await;
        s.ask(Move(1)).await;
        s.until_received(20).await;
        s.pool(1).snapshot_recursively("hourly-first");
        s.until("it switches", || s.volume().switch().is_some())
            .await;
        for number in 0..20 {
            s.pool(1).snapshot_recursively(&format!("hourly-{number}"));
            sim::delay(Duration::from_millis(10)).await;
        }
        s.until_moved().await;
    });
}

#[test]
fn an_encrypted_replica_waits_for_a_foreign_snapshot_and_can_take_over() {
    play(&[ENCRYPTED], async |s| {
        let guid = s.pool(1).property(COPY, "guid");
        s.pool(1).snapshot_recursively("hourly");
        s.until_said("pvc-0@hourly").await;
        s.pool(1).destroy_foreign_snapshots();
        s.until_fresh().await;
        s.require(
            "it is the same copy",
            s.pool(1).property(COPY, "guid") == guid,
        );
        s.pool(1).snapshot_recursively("hourly");
        s.until_said("pvc-0@hourly").await;
        s.ask(FailOver).await;
        s.until_moved().await;
    });
}

#[test]
fn a_replica_that_an_older_agent_took_for_diverged_follows_again() {
    play(&[REPLICATED], async |s| {
        let guid = s.pool(1).property(COPY, "guid");
        s.ask(Fill(100)).await;
        s.until_received(20).await;
        s.strike(Fault::Kill("storage0"), 10);
        pass(3).await;
        s.pool(1).snapshot_recursively("hourly");
        let mut volume = Volume::clone(&s.volume());
        volume.status.copies[0].state = CopyState::Diverged;
        s.0.api
            .client("")
            .volumes()
            .update_status(volume)
            .await
            .unwrap();
        s.until_fresh().await;
        s.require(
            "it is the same copy",
            s.pool(1).property(COPY, "guid") == guid,
        );
    });
}

#[test]
fn a_snapshot_that_arrives_just_before_a_power_cut_does_not_keep_its_copy() {
    for class in [ALONE, REPLICATED] {
        play(&[class], async |s| {
            s.ask(Snapshot).await;
            s.strike(Fault::PowerCutAt("copy.receive", Side::After), 30);
            s.ask(Move(1)).await;
            s.until("it is bare", || {
                let all = s.pool(1).snapshots_of(COPY);
                all.iter()
                    .any(|name| name.contains("@snapshot-") && s.pool(1).is_bare(name))
            })
            .await;
            s.ask(DeleteSnapshot).await;
            s.ask(Delete).await;
            s.until("nothing is left", || {
                !s.pool(1).datasets().concat().contains("pvc-0")
            })
            .await;
        });
    }
}

#[test]
fn a_transfer_out_of_a_nearly_full_pool_outlasts_a_restart_of_both_agents() {
    play(&[ALONE], async |s| {
        s.ask(Fill(250)).await;
        s.pool(0).leave_free(Some(60 * BLOCK));
        s.ask(Move(1)).await;
        s.until_received(40).await;
        let before = s.pool(0).snapshots_of(SOURCE);
        let is_kept = || s.pool(0).snapshots_of(SOURCE) == before;
        s.strike(Fault::Kill("storage1"), 60);
        s.ask(Fill(20)).await;
        pass(5).await;
        s.require("its snapshot outlasts a break", is_kept());
        s.strike(Fault::Kill("storage0"), 1);
        pass(30).await;
        s.require("its snapshot outlasts a restart", is_kept());
    });
}
