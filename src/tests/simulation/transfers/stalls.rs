//! Copies that could wait for ever. Each has to go on, or to say what it needs.

use zvolt_sim_zfs::Change;

use super::{ALONE, COPY, ENCRYPTED, SOURCE, pass, play};
use crate::agent::host::aside::Cause;
use crate::agent::host::copy_record::{self, CopyRecord};
use crate::agent::host::keys::notes_dataset;
use crate::agent::host::properties::property_name;
use crate::model::volume::copies::CopyState;
use crate::tests::simulation::history::Operation::{
    CancelMove, Delete, DeleteSnapshot, FailOver, Fill, Move, Snapshot, StopPods,
};
use crate::tests::simulation::history::{Class, Fault, Kind};
use crate::tests::simulation::io::BLOCK;
use crate::tests::simulation::recipes::REPLICATED;

const THICK: Class = Class {
    is_thick: true,
    ..ALONE
};

#[test]
fn a_thick_volume_with_another_snapshot_leaves_a_nearly_full_pool() {
    play(&[THICK], async |s| {
        s.ask(Fill(250)).await;
        s.ask(StopPods).await;
        pass(40).await;
        s.pool(0).snapshot_recursively("hourly");
        s.pool(0).leave_free(Some(50 * BLOCK));
        s.ask(Move(1)).await;
        s.until_moved().await;
    });
}

#[test]
fn the_snapshot_of_a_thick_volume_is_given_up_if_that_frees_a_nearly_full_pool() {
    play(&[THICK], async |s| {
        s.ask(Fill(250)).await;
        s.ask(Move(1)).await;
        s.until_received(20).await;
        s.strike(Fault::Kill("storage1"), 60);
        s.pool(0).leave_free(Some(50 * BLOCK));
        pass(7).await;
        s.require("it is gone", s.pool(0).snapshots_of(SOURCE).is_empty());
    });
}

#[test]
fn the_reservation_of_a_cancelled_move_does_not_stop_the_replica() {
    let class = Class {
        kind: Kind::Nfs,
        has_replica: true,
        ..THICK
    };
    play(&[class], async |s| {
        s.ask(Move(1)).await;
        s.until("it awaits a detach", || s.volume().awaits_detach())
            .await;
        s.pool(1).leave_free(Some(2 * BLOCK));
        s.ask(Fill(10)).await;
        s.ask(CancelMove).await;
        s.until_fresh().await;
    });
}

#[test]
fn a_replica_that_does_not_fit_beside_the_former_copy_points_to_the_trash() {
    play(&[REPLICATED], async |s| {
        s.ask(Fill(200)).await;
        s.until_fresh().await;
        s.pool(0).leave_free(Some(100 * BLOCK));
        s.ask(FailOver).await;
        s.until_said("zvolt trash list").await;
        s.pool(0).purge(&s.pool(0).trash()[0]);
        s.until_fresh().await;
    });
}

#[test]
fn an_encrypted_move_names_a_foreign_hold_and_pauses_nothing() {
    play(&[ENCRYPTED], async |s| {
        s.ask(StopPods).await;
        pass(40).await;
        let pool = s.pool(1);
        let held = format!("{COPY}@hourly");
        pool.allow_destroying_foreign_snapshots();
        pool.snapshot_recursively("hourly");
        pool.change_by_hand(&Change::Hold(held.clone(), "backup".into()));
        pool.snapshot_recursively("later");
        s.ask(Move(1)).await;
        s.until("the hold is named", || {
            s.require("no switch begins", s.volume().switch().is_none());
            s.copy().message.contains(&format!("zfs holds {held}"))
        })
        .await;
        pool.change_by_hand(&Change::Release(held, "backup".into()));
        s.until_moved().await;
    });
}

#[test]
fn an_outdated_replica_leaves_the_trash_although_it_has_a_deleted_snapshot() {
    play(&[REPLICATED], async |s| {
        s.ask(Fill(100)).await;
        s.ask(Snapshot).await;
        s.until_fresh().await;
        s.strike(Fault::Kill("storage1"), 60);
        s.ask(Move(2)).await;
        pass(55).await;
        s.until("it has diverged", || s.copy().state == CopyState::Diverged)
            .await;
        s.strike(Fault::Kill("storage1"), 10);
        s.ask(DeleteSnapshot).await;
        let trash = || s.pool(1).trash();
        s.until("it is outdated", || {
            trash().iter().any(|it| it.record.cause == Cause::Outdated)
        })
        .await;
        s.until("it is gone", || trash().is_empty()).await;
    });
}

/// No pool changes hosts here. So the test makes the note and the replica name a host that had the pool before.
#[test]
fn the_replica_of_a_deleted_volume_goes_after_the_pool_of_the_volume_has_changed_hosts() {
    play(&[REPLICATED], async |s| {
        s.until_fresh().await;
        let record = property_name(copy_record::COPY);
        let lineage = CopyRecord::parse(&s.pool(1).property(COPY, &record).unwrap()).lineage;
        let label = copy_record::label(&lineage, &s.copy().place);
        let note = property_name(&format!("unused-copy.{label}"));
        s.strike(Fault::Kill("storage1"), 120);
        s.ask(Delete).await;
        for (host, dataset, name) in [(0, &*notes_dataset("tank"), note), (1, COPY, record)] {
            let text = s.pool(host).property(dataset, &name).unwrap();
            let change = Change::set(dataset, &name, &text.replace("storage0", "former"));
            s.pool(host).change_by_hand(&change);
        }
        pass(120).await;
        s.until("it is gone", || s.pool(1).blocks(COPY).is_none())
            .await;
    });
}
