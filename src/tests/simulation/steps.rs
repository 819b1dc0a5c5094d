//! Counts the steps that the product reaches, and springs the faults that wait for one.

use std::collections::BTreeMap;

use tokio::sim::{self, Process};

use super::cluster::Cluster;
use super::{faults, restores, safety};
use crate::ops::Locked as _;
use crate::ops::fault::Side;

/// The steps that a run must reach and interrupt. Those in capitals are the writes that lead to a `RelocationState`.
pub(super) const MOVE_STEPS: &[&str] = &[
    "copy.snapshot",
    "copy.bookmark",
    "copy.send",
    "copy.receive",
    "copy.abort",
    "copy.record",
    "copy.commit",
    "copy.prune",
    "move.check",
    "move.prepare",
    "move.standby",
    "move.path",
    "move.begin",
    "move.pause",
    "move.snapshot",
    "move.send",
    "move.release",
    "move.open",
    "move.resume",
    "move.report",
    "copy.destroy",
    "MoveRequested",
    "Copying",
    "AwaitingDetach",
    "Cancelling",
    "Switching",
    "Released",
    "MoveArriving",
    "MoveArrived",
];
pub(super) const FAILOVER_STEPS: &[&str] = &[
    "arrival.confirm",
    "copy.demote",
    "copy.cut-off",
    "copy.rename",
    "copy.promote",
    "arrival.status",
    "FailoverRequested",
    "FailoverArriving",
    "FailoverArrived",
];

#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Count {
    pub reached: u64,
    /// How often its process was killed right before or after it.
    pub interrupted: u64,
}

pub(super) type Counts = BTreeMap<String, Count>;

/// Called by each timeline. Does not return if a fault kills the caller.
pub(crate) fn reach(volume: &str, step: &str, side: Side) {
    let Some(cluster) = sim::get::<Cluster>() else {
        return;
    };
    if step.ends_with("observe") {
        return;
    }
    match side {
        Side::Before => sim::note(format_args!("{volume} {step}")),
        Side::After => safety::check_roles(&cluster, volume),
    }
    pass(&cluster, step, side, &[Process::current().machine()]);
    Process::halt_if_killed();
}

/// Counts a step. A fault that waits for it strikes these machines.
pub(super) fn pass(cluster: &std::sync::Arc<Cluster>, step: &str, side: Side, machines: &[&str]) {
    restores::back_up_at(cluster, step);
    let has_struck = faults::spring_trap(cluster, step, side, machines);
    let mut report = cluster.report.locked();
    let count = report.steps.entry(step.to_owned()).or_default();
    count.reached += u64::from(side == Side::Before);
    count.interrupted += u64::from(has_struck);
}
