//! Histories of the trash. The pod of a restored claim checks that it has all confirmed writes.

use std::time::Duration;

use crate::ops::fault::Side;
use crate::tests::simulation::history::Operation::{
    self, Delete, FailOver, Fill, FromTrash, Move, RotateKey, RunOn, Snapshot,
};
use crate::tests::simulation::history::{Action, Class, Fault, Kind};
use crate::tests::simulation::recipes::{REPLICATED, ask, assert_passes, strike};

const KEPT: Class = Class {
    keeps_deleted: true,
    is_encrypted: true,
    is_thick: true,
    ..REPLICATED
};

/// Only lets ten seconds pass.
const PAUSE: Action = Action::Operation(0, Fill(0));

#[test]
fn a_restored_claim_has_what_was_written_after_its_last_snapshot() {
    for kind in [Kind::Ext4, Kind::Nfs] {
        for step in ["zfs.set-aside", "zfs.rename"] {
            assert_passes(
                Class { kind, ..KEPT },
                &[
                    ask(Snapshot),
                    ask(Fill(24)),
                    strike(Fault::PowerCutAt(step, Side::After), 2),
                    ask(Delete),
                    Action::Operation(1, FromTrash(0)),
                    Action::Operation(1, RunOn(1)),
                ],
                &[
                    &format!("After {step}"),
                    "pvc-1 is restored from Deleted",
                    "pvc-1-pod1 runs",
                ],
            );
        }
    }
}

#[test]
fn a_clone_is_restored_after_its_origin_has_changed_their_key_and_was_deleted() {
    assert_passes(
        KEPT,
        &[
            Action::Operation(1, Operation::Clone(0)),
            Action::Operation(1, RunOn(1)),
            Action::Operation(1, Delete),
            ask(RotateKey),
            ask(Delete),
            Action::Operation(2, FromTrash(1)),
            strike(Fault::PowerCut("storage0", Duration::ZERO), 2),
        ],
        &[
            "zfs.change-key",
            "pvc-2 is restored from Deleted",
            "pvc-2-pod1 runs",
        ],
    );
}

#[test]
fn a_deletion_ends_in_a_full_pool_with_or_without_a_trash() {
    for keeps_deleted in [false, true] {
        assert_passes(
            Class {
                keeps_deleted,
                has_replica: false,
                ..REPLICATED
            },
            &[
                ask(Operation::StopPods),
                ask(Snapshot),
                strike(Fault::NearlyFull(0, 0), 40),
                ask(Delete),
            ],
            &["pvc-0 store.finalize", "end of NearlyFull"],
        );
    }
}

#[test]
fn rule_16_a_diverged_copy_makes_way_for_a_replica_and_is_restored_with_its_intent_log() {
    for kind in [Kind::Raw, Kind::Nfs] {
        assert_passes(
            Class {
                kind,
                is_encrypted: true,
                ..REPLICATED
            },
            &[
                ask(Fill(24)),
                strike(Fault::PowerCut("storage0", Duration::ZERO), 15),
                ask(FailOver),
                PAUSE,
                PAUSE,
                ask(RotateKey),
                Action::Operation(1, FromTrash(0)),
            ],
            &[
                "copy.set-aside",
                "zfs receive tank/csi/replicas/pvc-0",
                "pvc-1 is restored from Diverged",
                "pvc-1-pod1 runs",
            ],
        );
    }
}

#[test]
fn the_old_copy_stays_as_the_replica_beside_foreign_snapshots_and_plain_clones() {
    for (is_encrypted, parent) in [(false, "block"), (true, "replicas")] {
        assert_passes(
            Class {
                is_encrypted,
                ..REPLICATED
            },
            &[
                Action::Operation(1, Operation::Clone(0)),
                strike(Fault::ForeignSnapshots(0), 0),
                ask(Move(1)),
                PAUSE,
                PAUSE,
            ],
            &[
                "is MoveArrived",
                &format!("zfs receive tank/csi/{parent}/pvc-0"),
                "all faults have ended",
            ],
        );
    }
}

#[test]
fn a_replica_that_its_volume_has_passed_stays_until_its_successor_is_complete() {
    assert_passes(
        REPLICATED,
        &[strike(Fault::Kill("storage1"), 40), ask(Move(2))],
        &[
            "copy.set-aside",
            "zfs receive depot/csi/replicas/pvc-0",
            "Destroy(\"depot/csi/replicas/pvc-0.",
        ],
    );
}

#[test]
fn rule_15_both_pools_note_the_key_of_a_replica_that_is_set_aside() {
    assert_passes(
        Class {
            is_encrypted: true,
            ..REPLICATED
        },
        &[strike(Fault::Kill("storage1"), 40), ask(Move(2))],
        &["copy.set-aside", "key-in-pool", "key-in-pool"],
    );
}
