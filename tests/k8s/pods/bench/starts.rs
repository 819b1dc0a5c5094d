//! Single pods that start, with a volume that exists and with a new claim.

use std::collections::HashMap;
use std::thread;
use std::time::Duration;

use serde_json::json;
use zvolt_lab::orchestrator::Csi;

use super::journal::{Journal, Start, Visit, now};
use super::sample::{Sample, record, record_steps, record_waits};
use super::{Bench, Turn, reads};
use crate::fixture::machines::CONSUMERS;
use crate::pods::admissions::wait_for_admissions;
use crate::pods::fixture::{Mode, driver_on};
use crate::pods::pod::PodVolume;

/// The default class, with the binding mode that the chart gives it.
const CLASS: &str = "zvolt-ext4";
/// A class whose volumes are created without a pod.
const IMMEDIATE: &str = "zvolt-immediate";
const CONTROLLER_CALLS: &[&str] = &["CreateVolume", "ControllerPublishVolume"];
const NODE_CALLS: &[&str] = &["NodeStageVolume", "NodePublishVolume"];

/// Mounts a volume on each node, so that no figure has the first connections of the drivers in it.
pub(super) fn warm_up(bench: &Bench<'_>) {
    thread::scope(|scope| {
        for node in CONSUMERS {
            scope.spawn(move || {
                let name = format!("first-on-{node}");
                bench.objects.claim(&name, CLASS, json!({}));
                bench.mount_once(&name, node, &PodVolume::Claim(&name));
                settle(bench, &name);
            });
        }
    });
}

/// Waits until the pod before has left no work. With the attacher the rest is done at kubelet's next report, in the pause.
fn settle(bench: &Bench<'_>, claim: &str) {
    if bench.mode == Mode::Direct {
        wait_for_admissions(bench.objects, &bench.objects.bound(claim), &[]);
    }
}

pub(super) fn starts_of<'a>(visits: impl Iterator<Item = &'a Visit>) -> Vec<Start> {
    let mut journals = HashMap::new();
    let start = |visit: &Visit| {
        let journal = journals.entry(visit.node);
        journal
            .or_insert_with(|| Journal::of(visit.node))
            .start(visit)
    };
    visits.map(start).collect()
}

/// Pods whose volume exists and is attached nowhere. With direct attach, each is followed by one with an emptyDir.
pub(super) fn with_existing_volumes(bench: &Bench<'_>) {
    let objects = bench.objects;
    // Each node has two, so that one is detached while the other is used.
    let claims = [0, 1, 2, 3].map(|number| format!("existing-{number}"));
    for claim in &claims {
        objects.claim(claim, IMMEDIATE, json!({}));
    }
    let volumes = claims.map(|claim| objects.bound(&claim));
    let turns = bench.take_turns(bench.pods, |turn| {
        let bound = &volumes[turn.number % volumes.len()];
        wait_for_admissions(objects, bound, &[]);
        let before = Calls::so_far(&driver_on(turn.node), &bound.handle);
        thread::sleep(turn.pause);
        let with_volume = visit(bench, "start", turn, &PodVolume::Claim(&bound.claim));
        settle(bench, &bound.claim);
        let calls = Calls::so_far(&driver_on(turn.node), &bound.handle).since(&before);
        let without = (bench.mode == Mode::Direct).then(|| {
            thread::sleep(turn.pause);
            visit(bench, "empty", turn, &PodVolume::EmptyDir)
        });
        (with_volume, calls, without)
    });
    let variant = bench.mode.name();
    let with_volume = turns.iter().map(|(visit, ..)| visit);
    let without = turns.iter().filter_map(|(.., visit)| visit.as_ref());
    let all = starts_of(with_volume.chain(without));
    let (starts, empty) = all.split_at(turns.len());
    let sample = |start: &Start| Sample::new(start.arrived, &[], start);
    record_waits(
        "start",
        variant,
        &starts.iter().map(sample).collect::<Vec<_>>(),
    );
    let until_begun = |start: &Start| start.begun - start.arrived;
    let until_continued = |start: &Start| start.continued - start.arrived;
    record("begin", variant, starts.iter().map(until_begun));
    record("continues", variant, starts.iter().map(until_continued));
    let spent = |names: &'static [&str]| turns.iter().map(|(_, calls, _)| calls.seconds(names));
    record("driver", variant, spent(NODE_CALLS));
    if bench.mode == Mode::Direct {
        record("begin", "emptyDir", empty.iter().map(until_begun));
        record("continues", "emptyDir", empty.iter().map(until_continued));
        record("admission", variant, spent(&["node.await-admission"]));
        record_steps("begin", variant, &reads::until_begun(starts));
    }
}

/// Pods that are created together with their claims.
pub(super) fn with_new_claims(bench: &Bench<'_>) {
    let turns = bench.take_turns(bench.pods, |turn| {
        thread::sleep(turn.pause);
        let claim = format!("new-{}", turn.number);
        let begin = now();
        bench.objects.claim(&claim, CLASS, json!({}));
        let visit = visit(bench, "new", turn, &PodVolume::Claim(&claim));
        settle(bench, &claim);
        let in_calls =
            (bench.mode == Mode::Attacher).then(|| seconds_in_calls(bench, turn.node, &claim));
        (begin, visit, in_calls)
    });
    let starts = starts_of(turns.iter().map(|(_, visit, _)| visit));
    let sample = |((begin, ..), start): (&(f64, Visit, _), &Start)| {
        Sample::new(*begin, &[("creation and scheduling", start.arrived)], start)
    };
    let samples: Vec<Sample> = turns.iter().zip(&starts).map(sample).collect();
    record_waits("claim", bench.mode.name(), &samples);
    if bench.mode == Mode::Attacher {
        let in_calls = turns.iter().filter_map(|(.., seconds)| *seconds);
        record("calls", bench.mode.name(), in_calls);
    }
}

/// How long the driver took to create, attach and mount a claim's volume, with the attacher.
fn seconds_in_calls(bench: &Bench<'_>, node: &str, claim: &str) -> f64 {
    let handle = bench.objects.bound(claim).handle;
    let of_controller = Calls::so_far(bench.controller, &handle);
    let of_node = Calls::so_far(&driver_on(node), &handle);
    let seconds = |name: &&str| {
        let seconds = of_controller.seconds(&[name]) + of_node.seconds(&[name]);
        assert!(seconds > 0.0, "no trace has {name} for {claim}");
        seconds
    };
    CONTROLLER_CALLS.iter().chain(NODE_CALLS).map(seconds).sum()
}

fn visit(bench: &Bench<'_>, prefix: &str, turn: &Turn, volume: &PodVolume<'_>) -> Visit {
    let pod = bench.mount_once(&format!("{prefix}-{}", turn.number), turn.node, volume);
    Visit::of(&pod, turn.node)
}

/// What a controller or a node's driver has done for a volume, by its trace: the begin, name and length of each operation.
struct Calls(Vec<(u64, String, Duration)>);

impl Calls {
    fn so_far(csi: &Csi, handle: &str) -> Self {
        let operations = csi.operations(handle).unwrap().into_iter();
        let calls = operations.map(|one| {
            let took = Duration::from_nanos(one.total_nanos);
            (one.started_unix_nanos, one.name, took)
        });
        Self(calls.collect())
    }

    /// The calls of one pod, which has come after `before`.
    fn since(mut self, before: &Self) -> Self {
        self.0.retain(|call| !before.0.contains(call));
        let has_stage = self.0.iter().any(|(_, name, _)| name == "NodeStageVolume");
        assert!(has_stage, "the trace has no stage");
        self
    }

    /// How long the operations with these names took together.
    fn seconds(&self, names: &[&str]) -> f64 {
        let named = self
            .0
            .iter()
            .filter(|(_, name, _)| names.contains(&&**name));
        let took: Duration = named.map(|(.., took)| *took).sum();
        took.as_secs_f64()
    }
}
