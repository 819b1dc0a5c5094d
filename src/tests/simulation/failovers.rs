//! Histories for the checks that come before a failover or a move.

use std::time::Duration;

use super::history::Operation::{
    CancelFailover, Create, DeclareOff, FailOver, Fill, Move, RunOn, Snapshot, StopPods,
};
use super::history::{Action, Class, Fault, Kind};
use super::network::HOSTS;
use super::recipes::{REPLICATED, ask, assert_passes, strike};
use crate::ops::fault::Side;

const ENCRYPTED: Class = Class {
    is_encrypted: true,
    ..REPLICATED
};
const NFS: Class = Class {
    kind: Kind::Nfs,
    ..REPLICATED
};
/// Lets ten seconds pass.
const WAIT: Action = Action::Operation(0, Fill(0));
/// Only a volume that has stayed on storage0 ends like this.
const HAS_STAYED: &str = "storage0 pvc-0 store.finalize";

#[test]
fn a_group_stays_for_good_if_one_member_lacks_its_key() {
    let member = Create(Class {
        is_grouped: true,
        ..ENCRYPTED
    });
    assert_passes(
        Class {
            is_grouped: true,
            ..REPLICATED
        },
        &[
            strike(Fault::KeyMissing(1), 90),
            Action::Operation(1, member),
            ask(FailOver),
        ],
        &[
            "ReplicaUnusable on pvc-1",
            "pvc-1 of its group cannot",
            HAS_STAYED,
        ],
    );
}

#[test]
fn a_failover_that_is_cancelled_during_its_check_never_happens() {
    assert_passes(
        REPLICATED,
        &[
            strike(Fault::Kill("storage1"), 25),
            ask(FailOver),
            ask(CancelFailover),
        ],
        &["the failover was cancelled", "end of Kill", HAS_STAYED],
    );
}

#[test]
fn a_recorded_failover_is_cancelled_while_no_controller_runs() {
    assert_passes(
        REPLICATED,
        &[
            strike(Fault::KillAt("FailoverRequested", Side::Before), 30),
            ask(FailOver),
            ask(CancelFailover),
        ],
        &["is FailoverRequested", HAS_STAYED],
    );
}

#[test]
fn a_controller_that_comes_late_checks_again() {
    assert_passes(
        REPLICATED,
        &[
            strike(Fault::KillAt("FailoverRequested", Side::Before), 30),
            ask(FailOver),
            strike(Fault::Cut("storage1", "storage0"), 90),
        ],
        &["FailoverDropped", HAS_STAYED],
    );
}

#[test]
fn no_pod_writes_on_if_either_agent_dies_after_the_point_of_no_return() {
    for trap in [
        Fault::KillAt("FailoverArriving", Side::After),
        Fault::KillAt("copy.demote", Side::Before),
    ] {
        assert_passes(
            REPLICATED,
            &[strike(trap, 120), ask(FailOver), WAIT],
            &["end of Kill", "is FailoverArrived"],
        );
    }
}

#[test]
fn rule_16_a_host_that_lives_is_not_taken_for_off() {
    assert_passes(
        REPLICATED,
        &[
            ask(DeclareOff(0)),
            WAIT,
            strike(Fault::Kill("storage0"), 40),
            ask(DeclareOff(0)),
        ],
        &["its agent answers", "it refuses connections", HAS_STAYED],
    );
}

#[test]
fn a_pod_that_hangs_after_a_failover_ends_when_its_host_is_declared_off() {
    assert_passes(
        NFS,
        &[
            strike(Fault::Cut("node0", "storage0"), 200),
            ask(FailOver),
            ask(DeclareOff(0)),
        ],
        &["is FailoverArrived", "pvc-0-pod2 runs", "end of Cut"],
    );
}

#[test]
fn nothing_goes_to_a_host_whose_nfs_server_is_taken() {
    assert_passes(
        NFS,
        &[
            strike(Fault::NfsTaken(1), 200),
            ask(FailOver),
            ask(StopPods),
            ask(Move(1)),
        ],
        &[
            "cannot fail over: the kernel's NFS server",
            "ReplicaUnusable",
            "end of NfsTaken",
            "is Released",
        ],
    );
}

#[test]
fn a_thick_volume_with_a_snapshot_is_released_only_after_its_space_is_reserved() {
    assert_passes(
        Class {
            is_thick: true,
            ..REPLICATED
        },
        &[
            ask(Fill(64)),
            ask(Snapshot),
            WAIT,
            WAIT,
            WAIT,
            strike(Fault::NearlyFull(1, 225), 90),
            ask(Move(1)),
        ],
        &[
            "no space to reserve",
            "end of NearlyFull",
            "depot/csi/replicas/pvc-0\", {\"refreservation",
            "is Released",
        ],
    );
}

#[test]
fn rule_16_no_failover_passes_over_a_host_that_a_restored_store_has_forgotten() {
    assert_passes(
        REPLICATED,
        &[
            strike(Fault::StoreRestored, 25),
            ask(Move(2)),
            WAIT,
            ask(FailOver),
            WAIT,
        ],
        &["the store is restored", "FailOver is refused"],
    );
}

#[test]
fn rule_16_a_host_that_has_missed_a_forgotten_failover_serves_nothing() {
    assert_passes(
        REPLICATED,
        &[
            strike(Fault::StoreRestored, 40),
            strike(Fault::PowerCut("storage0", Duration::ZERO), 50),
            ask(FailOver),
        ],
        &[
            "is FailoverArrived",
            "the store is restored",
            "end of PowerCut",
            "pvc-0 is sent to depot",
        ],
    );
}

#[test]
fn rule_16_a_move_is_not_repeated_to_a_host_that_has_missed_a_failover() {
    for step in ["arrival.status", "MoveArriving"] {
        for distance in [2, 1] {
            assert_passes(
                REPLICATED,
                &[
                    strike(Fault::StoreRestoredTo(step), 50),
                    ask(Move(distance)),
                    WAIT,
                    strike(Fault::PowerCut(HOSTS[distance], Duration::ZERO), 50),
                    ask(FailOver),
                ],
                &[
                    "is MoveArrived",
                    "is FailoverArrived",
                    "the store is restored",
                    "end of PowerCut",
                ],
            );
        }
    }
}

#[test]
fn a_pod_is_healed_if_the_source_loses_its_write_cache_in_the_switch() {
    for step in ["move.pause", "move.send", "move.release"] {
        for is_pooled in [true, false] {
            assert_passes(
                Class {
                    is_write_back: true,
                    is_pooled,
                    ..REPLICATED
                },
                &[
                    strike(Fault::PowerCutAt(step, Side::After), 5),
                    ask(Move(1)),
                    WAIT,
                ],
                &["end of PowerCut", "is MoveArrived"],
            );
        }
    }
}

#[test]
fn a_host_whose_pool_hangs_cuts_off_its_nodes_before_it_recovers() {
    for (class, fence) in [(REPLICATED, "is inaccessible"), (NFS, "is withdrawn")] {
        // By the time of the failover, a round hangs too.
        assert_passes(
            class,
            &[strike(Fault::Hung(0), 150), WAIT, WAIT, WAIT, ask(FailOver)],
            &[
                "is FailoverArriving",
                fence,
                "end of Hung",
                "is FailoverArrived",
            ],
        );
    }
}

#[test]
fn rule_02_a_volume_that_has_left_is_not_created_again_from_a_backup_of_its_first_moment() {
    for (has_replica, departure) in [(false, Move(1)), (true, Move(2)), (true, FailOver)] {
        let class = Class {
            has_replica,
            ..ENCRYPTED
        };
        let [create, run, leave] =
            [Create(class), RunOn(0), departure].map(|it| Action::Operation(1, it));
        assert_passes(
            REPLICATED,
            &[
                strike(Fault::StoreRestoredTo("zfs.create"), 50),
                create,
                run,
                leave,
            ],
            &[
                "Arrived",
                "the store is restored",
                "pvc-1 is sent to",
                "is FailoverArrived",
            ],
        );
    }
}

#[test]
fn a_pod_is_healed_if_the_destination_comes_back_without_its_pool_in_the_switch() {
    for is_pooled in [true, false] {
        assert_passes(
            Class {
                is_pooled,
                ..REPLICATED
            },
            &[
                strike(Fault::KillAt("move.open", Side::After), 30),
                ask(Move(1)),
                strike(Fault::PowerCut("storage1", Duration::from_secs(50)), 3),
            ],
            &["end of PowerCut", "is MoveArrived"],
        );
    }
}
