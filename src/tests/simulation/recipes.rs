//! Histories for cases that the short run is too short for. A seed would not keep them, because it changes with the product.

use std::time::Duration;

use super::history::Operation::{CancelMove, Create, FailOver, Move, RunOn};
use super::history::{Action, Class, Fault, History, Kind, Modes, Operation};
use super::node::Attach;
use super::run::run_history;
use crate::model::host_access::AccessLevel;
use crate::ops::fault::{Planted, Side};

pub(super) const REPLICATED: Class = Class {
    kind: Kind::Raw,
    host: 0,
    has_replica: true,
    is_encrypted: false,
    is_write_back: false,
    is_pooled: true,
    is_thick: false,
    is_grouped: false,
    keeps_deleted: false,
};

pub(super) fn ask(operation: Operation) -> Action {
    Action::Operation(0, operation)
}

pub(super) fn strike(fault: Fault, seconds: u64) -> Action {
    Action::Fault(fault, Duration::from_secs(seconds))
}

/// Starts a pod with one claim, and takes an action every ten seconds.
fn history_of(class: Class, actions: &[Action]) -> History {
    let all = [&[ask(Create(class)), ask(RunOn(0))], actions].concat();
    History {
        modes: Modes {
            attach: Attach::Direct,
            access: Some(AccessLevel::Tls),
            hosts_differ: false,
        },
        actions: all
            .into_iter()
            .map(|action| (Duration::from_secs(10), action))
            .collect(),
    }
}

/// Runs the [`history_of`] these actions. All checks must pass, and the log must have these texts in order.
#[track_caller]
pub(super) fn assert_passes(class: Class, actions: &[Action], expected: &[&str]) {
    let report = run_history(0, history_of(class, actions), None);
    report.log().for_each(|line| println!("{line}"));
    assert_eq!(report.outcome.violation, None);
    let mut log = report.log();
    for text in expected {
        assert!(log.any(|line| line.contains(text)), "{text}");
    }
}

#[test]
fn a_failover_that_a_restore_brings_back_would_lose_writes_if_it_were_repeated() {
    let actions = [
        strike(Fault::StoreRestoredTo("FailoverRequested"), 45),
        ask(FailOver),
        ask(Operation::Resync),
        ask(FailOver),
    ];
    assert_passes(
        REPLICATED,
        &actions,
        &[
            "is FailoverArrived",
            "is FailoverArrived",
            "the store is restored",
        ],
    );
    let repeated = run_history(
        0,
        history_of(REPLICATED, &actions),
        Some(Planted::ArrivalRepeated),
    );
    assert_eq!(repeated.outcome.violation.unwrap().rule, "lost write");
}

#[test]
fn a_failover_from_a_lost_host_goes_through_when_it_is_repeated_after_a_restore() {
    assert_passes(
        REPLICATED,
        &[
            strike(Fault::StoreRestored, 35),
            ask(Move(2)),
            ask(Move(1)),
            strike(Fault::PowerCut("storage0", Duration::ZERO), 60),
            ask(FailOver),
            ask(FailOver),
        ],
        &[
            "the store is older than the pools",
            "in depot on storage1 is FailoverArrived",
            "end of PowerCut",
        ],
    );
}

#[test]
fn rule_16_a_diverged_copy_stays_if_a_restored_store_takes_it_for_that_of_a_move() {
    assert_passes(
        REPLICATED,
        &[
            strike(Fault::StoreRestoredTo("Copying"), 25),
            ask(Move(2)),
            strike(Fault::KillAt("copy.set-aside", Side::Before), 15),
            ask(FailOver),
            ask(Operation::Fill(0)),
        ],
        &[
            "pvc-0 is sent to depot",
            "the copy in vault on storage2 may have data",
        ],
    );
}

#[test]
fn an_idle_agent_is_reached_after_a_restore_has_brought_back_its_former_key() {
    assert_passes(
        REPLICATED,
        &[
            strike(Fault::StoreRestored, 15),
            strike(Fault::Kill("storage2"), 1),
            ask(Move(2)),
        ],
        &["the store is restored", "is MoveArrived"],
    );
}

#[test]
fn a_move_begins_anew_if_it_is_asked_for_while_its_cancelled_copy_is_destroyed() {
    assert_passes(
        Class {
            kind: Kind::Nfs,
            has_replica: false,
            ..REPLICATED
        },
        &[
            ask(Move(1)),
            strike(Fault::KillAt("copy.destroy", Side::Before), 15),
            ask(CancelMove),
            ask(Move(1)),
            ask(RunOn(1)),
        ],
        &["Before copy.destroy", "is AwaitingDetach"],
    );
}

#[test]
fn a_pod_is_replaced_after_a_failover_although_its_node_cannot_reach_the_old_host() {
    assert_passes(
        REPLICATED,
        &[strike(Fault::Cut("node0", "storage0"), 120), ask(FailOver)],
        &["pvc-0-pod2 runs", "end of Cut"],
    );
}

#[test]
fn a_repeated_command_does_not_fail_a_volume_back_to_its_new_replica() {
    assert_passes(
        REPLICATED,
        &[
            ask(FailOver),
            ask(RunOn(1)),
            ask(RunOn(0)),
            ask(FailOver),
            ask(Move(2)),
        ],
        &[
            "in depot on storage1 is FailoverArrived",
            "in depot on storage1 is MoveRequested",
        ],
    );
}

#[test]
fn a_snapshot_is_not_taken_for_its_twin_that_a_clone_keeps_after_a_failback() {
    assert_passes(
        REPLICATED,
        &[
            Action::Operation(1, Operation::Restore(0)),
            // Meanwhile a round sends the snapshot.
            ask(Operation::Fill(1)),
            ask(Operation::Fill(1)),
            ask(Operation::Fill(1)),
            ask(FailOver),
            ask(Move(2)),
            ask(Operation::Delete),
            ask(Operation::DeleteSnapshot),
        ],
        &[
            "is FailoverArrived",
            "in tank on storage0 is MoveArrived",
            "DestroySnapshot(\"tank/csi/deleted/pvc-0",
        ],
    );
}
