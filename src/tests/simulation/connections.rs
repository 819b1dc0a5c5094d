//! Histories in which a node has to end or restore a connection.

use std::time::Duration;

use super::history::Operation::{Create, FailOver, Move, RunOn};
use super::history::{Action, Class, Fault, History, Kind, Modes, Operation};
use super::network::API;
use super::node::Attach;
use super::recipes::{self, ask, strike};
use super::run::{Report, run_history};
use crate::model::host_access::AccessLevel;
use crate::ops::fault::Side;

const REPLICATED: Class = Class {
    is_pooled: false,
    ..recipes::REPLICATED
};

/// Starts a pod, and takes each action after its pause in milliseconds.
fn run(seed: u64, class: Class, actions: &[(u64, Action)]) -> Report {
    run_with(Some(AccessLevel::Closed), seed, class, actions)
}

fn run_with(
    access: Option<AccessLevel>,
    seed: u64,
    class: Class,
    actions: &[(u64, Action)],
) -> Report {
    let all = [&[(0, ask(Create(class))), (5000, ask(RunOn(0)))], actions].concat();
    let history = History {
        modes: Modes {
            attach: Attach::Direct,
            access,
            hosts_differ: false,
        },
        actions: Vec::from_iter(
            all.into_iter()
                .map(|(pause, action)| (Duration::from_millis(pause), action)),
        ),
    };
    let report = run_history(seed, history, None);
    if let Some(violation) = &report.outcome.violation {
        report.log().for_each(|line| println!("{line}"));
        panic!("seed {seed}: {violation:?}");
    }
    report
}

fn says(report: &Report, text: &str) -> bool {
    report.log().any(|line| line.contains(text))
}

#[test]
fn rule_17_a_failover_from_a_host_that_is_off_spares_the_neighbours() {
    let neighbour = Class {
        has_replica: false,
        is_pooled: true,
        ..REPLICATED
    };
    let actions = [
        (0, Action::Operation(1, Create(neighbour))),
        (5000, Action::Operation(1, RunOn(0))),
        (
            10_000,
            strike(Fault::PowerCut("storage0", Duration::ZERO), 90),
        ),
        (10_000, ask(FailOver)),
    ];
    let report = run(0, REPLICATED, &actions);
    assert!(says(&report, "has failed over from its host"));
    assert!(!says(&report, "pvc-1-pod3"), "the neighbour was restarted");
}

#[test]
fn an_nfs_pod_is_replaced_after_a_failover_although_the_old_host_has_no_share_left() {
    let class = Class {
        kind: Kind::Nfs,
        ..REPLICATED
    };
    let actions = [
        (10_000, strike(Fault::Cut("node0", "storage0"), 40)),
        (5000, ask(FailOver)),
        (
            10_000,
            strike(Fault::PowerCut("storage0", Duration::ZERO), 5),
        ),
    ];
    assert!(says(&run(0, class, &actions), "shut down by the driver"));
    // Here nobody tells the node.
    assert!(says(
        &run_with(None, 0, class, &actions),
        "stale file handle"
    ));
}

#[test]
fn a_host_that_refuses_a_repeated_failover_does_not_cut_off_its_nodes() {
    let actions = [
        (
            10_000,
            strike(Fault::StoreRestoredTo("arrival.confirm"), 100),
        ),
        (1000, ask(FailOver)),
        (50_000, ask(Move(2))),
        (40_000, strike(Fault::Kill("storage1"), 40)),
    ];
    let report = run(0, REPLICATED, &actions);
    let mut log = report.log();
    for text in [
        "in tank on storage0 is MoveArrived",
        "the store is restored",
    ] {
        assert!(log.any(|line| line.contains(text)), "{text}");
    }
    let mut meanwhile = log.take_while(|line| !line.contains("end of Kill"));
    assert!(!meanwhile.any(|line| line.contains("is inaccessible")));
}

#[test]
fn rule_17_a_volume_that_is_staged_anew_just_before_its_switch_keeps_its_disk() {
    let class = Class {
        has_replica: false,
        ..REPLICATED
    };
    let begin = [
        (
            5000,
            strike(Fault::PowerCutAt("move.release", Side::After), 2),
        ),
        (0, ask(Move(1))),
    ];
    let end = [(10_000, ask(Operation::Fill(1)))];
    let time_of = |report: &Report, text: &str| {
        let mut log = report.outcome.log.iter();
        log.find(|(.., line)| line.contains(text)).unwrap().0
    };
    let is_staged_in_the_gap = |seed| {
        // A first run shows when the switch begins. The second holds it up just before, while the pod is replaced.
        let trial = run(seed, class, &[&begin[..], &end].concat());
        let gap = time_of(&trial, "move.begin") - time_of(&trial, "Move(1)");
        let delay = [
            (
                gap.as_millis() as u64 - 40,
                strike(Fault::Cut("storage0", API), 3),
            ),
            (0, ask(RunOn(0))),
        ];
        let report = run(seed, class, &[&begin[..], &delay, &end].concat());
        let before = report.log().take_while(|line| !line.contains("move.pause"));
        let last = before
            .filter(|line| line.contains("move.path") || line.contains("its volume is unstaged"))
            .last();
        last.is_some_and(|line| line.contains("unstaged"))
    };
    assert!((0..16).any(is_staged_in_the_gap));
}
