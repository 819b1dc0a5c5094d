//! Short sequences that chance alone rarely brings about. Each comes early in an otherwise random history.

use std::time::Duration;

use super::history::Action::{Fault as Strike, Operation as Do};
use super::history::Operation::{
    CancelMove, DeleteSnapshot, FailOver, Fill, Move, Resync, Snapshot,
};
use super::history::{Action, Class, Fault, Generator, Kind};
use super::network::HOSTS;
use super::steps::{FAILOVER_STEPS, MOVE_STEPS};

/// It has no factor in common with the periods of the modes.
const PERIOD: u64 = 13;
const REPEATED_ARRIVAL: u64 = 1;

pub(super) fn repeats_an_arrival(seed: u64) -> bool {
    seed % PERIOD == REPEATED_ARRIVAL
}

/// Returns the actions for the first two claims, each with the seconds before it, and adapts their classes. Some seeds get none.
pub(super) fn choose(
    seed: u64,
    random: &mut Generator,
    [first, second]: &mut [Class; 2],
) -> Vec<(u64, Action)> {
    let strike = |fault, seconds| Strike(fault, Duration::from_secs(seconds));
    let power_cut = Fault::PowerCut(HOSTS[first.host], Duration::ZERO);
    let of_replica = (first.host + 1) % HOSTS.len();
    let block = random.pick(&[Kind::Ext4, Kind::Raw]);
    let actions = match seed % PERIOD {
        0 => {
            first.kind = block;
            first.is_write_back = true;
            vec![(5, strike(power_cut, 3))]
        }
        // The store goes back to a move or failover that has since been reversed.
        REPEATED_ARRIVAL => {
            first.kind = block;
            let (step, away) = random.pick(&[
                ("FailoverRequested", FailOver),
                ("FailoverArriving", FailOver),
                ("Released", Move(1)),
                ("MoveArriving", Move(1)),
            ]);
            let back = random.pick(&[FailOver, Move(2)]);
            vec![
                (0, strike(Fault::StoreRestoredTo(step), 35)),
                (0, Do(0, away)),
                (8, Do(0, Resync)),
                (8, Do(0, back)),
            ]
        }
        // There is room for either increment, but not for both.
        2 => {
            *second = Class {
                kind: second.kind,
                has_replica: true,
                ..*first
            };
            vec![
                (0, strike(Fault::NearlyFull(of_replica, 36), 40)),
                (0, Do(0, Fill(24))),
                (0, Do(1, Fill(24))),
            ]
        }
        3 => {
            first.is_encrypted = true;
            vec![
                (0, strike(Fault::KeyMissing(of_replica), 60)),
                (1, Do(0, FailOver)),
            ]
        }
        4 => vec![
            (0, strike(Fault::ForeignSnapshots(first.host), 0)),
            (1, Do(0, Move(1))),
        ],
        5 => {
            first.kind = random.pick(&[block, Kind::Nfs]);
            vec![
                (0, strike(power_cut, random.pick(&[20, 100]))),
                (3, Do(0, FailOver)),
            ]
        }
        6 => {
            let step = FAILOVER_STEPS[(seed / PERIOD) as usize % FAILOVER_STEPS.len()];
            vec![(0, strike(random.trap_at(step), 2)), (0, Do(0, FailOver))]
        }
        // A snapshot is deleted while it is being sent.
        7 => {
            let step = random.pick(&["copy.abort", "Cancelling"]);
            vec![
                (0, strike(random.trap_at(step), 2)),
                (0, Do(0, Fill(64))),
                (4, Do(0, Snapshot)),
                (1, Do(0, Move(2))),
                (1, Do(0, DeleteSnapshot)),
                (3, Do(0, CancelMove)),
            ]
        }
        // The replica has not heard of the deletion yet.
        8 => vec![
            (0, Do(0, Snapshot)),
            (31, Do(0, DeleteSnapshot)),
            (1, Do(0, FailOver)),
        ],
        9 | 10 => {
            let step = MOVE_STEPS[(seed / PERIOD * 2 + seed % PERIOD) as usize % MOVE_STEPS.len()];
            first.kind = if step == "AwaitingDetach" {
                Kind::Nfs
            } else {
                block
            };
            vec![(0, strike(random.trap_at(step), 2)), (0, Do(0, Move(2)))]
        }
        _ => return Vec::new(),
    };
    first.has_replica = true;
    actions
}
