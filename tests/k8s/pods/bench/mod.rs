//! The measurements of `cargo lab bench pods` that need real kubelets. `bench/README.md` has the method; the command judges the
//! values.

mod journal;
mod reads;
mod sample;
mod starts;
mod stateful;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};
use std::{env, thread};

use rand::seq::SliceRandom;
use serde_json::{Value, json};
use zvolt_bench_runner::pods::{FEW_PODS, PARTS, PODS, Part};
use zvolt_lab::orchestrator::Csi;
use zvolt_lab::wait::Wait;

use super::fixture::{Cluster, Mode};
use super::heartbeat::Heartbeat;
use super::machine;
use super::pod::{PodVolume, pod_spec};
use crate::fixture::machines::CONSUMERS;
use crate::fixture::objects::{Objects, USERS, pod_at};

/// A RuntimeClass whose handler no node has. kubelet mounts the volumes of such a pod as usual, and then fails to start it. That
/// saves the seconds of processor time that containers take on emulated machines.
const NO_RUNTIME: &str = "none";
/// Looks at the API server are rare, because they take processor time from what is measured.
const BETWEEN_LOOKS: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(300);

#[test]
fn the_waits_of_pods_with_direct_attach() {
    measure(Mode::Direct);
}

#[test]
fn the_waits_of_pods_with_the_attacher() {
    measure(Mode::Attacher);
}

fn is_wanted(part: Part) -> bool {
    let parts = env::var(PARTS).ok();
    parts.is_none_or(|parts| parts.split(',').any(|name| name == part.name()))
}

fn measure(mode: Mode) {
    let policy = format!("attach.failoverAfterSeconds={}", stateful::FAILOVER_AFTER);
    let values: &[&str] = match mode == Mode::Direct && is_wanted(Part::Failover) {
        true => &["--set", &policy],
        false => &[],
    };
    let cluster = Cluster::bare_with(&[]).with_release(mode, values);
    super::neighbours::remove(&cluster.objects);
    // That kubelet has no part in any figure, and would only take processor time from the others.
    let _heartbeat = Heartbeat::start("storage0");
    machine::stop_kubelet("storage0");
    let bench = Bench {
        objects: &cluster.objects,
        controller: cluster.controller(),
        mode,
        pods: env::var(PODS).map_or(FEW_PODS.into(), |pods| pods.parse().unwrap()),
    };
    let class = json!({
        "apiVersion": "node.k8s.io/v1", "kind": "RuntimeClass", "metadata": {"name": NO_RUNTIME}, "handler": NO_RUNTIME,
    });
    // An earlier test may have created it.
    let classes = "/apis/node.k8s.io/v1/runtimeclasses";
    let _ = bench.objects.try_send("POST", classes, Some(&class));
    starts::warm_up(&bench);
    let mut failed = Vec::new();
    let mut run = |part: Part, measure: &dyn Fn()| {
        if is_wanted(part) {
            let begin = Instant::now();
            // The other parts are still measured.
            if catch_unwind(AssertUnwindSafe(measure)).is_err() {
                return failed.push(part);
            }
            let (part, mode, took) = (part.name(), mode.name(), begin.elapsed().as_secs());
            crate::print_uncaptured(&format!("{part}, {mode}: measured in {took} s"));
        }
    };
    run(Part::Start, &|| starts::with_existing_volumes(&bench));
    run(Part::Move, &|| stateful::moves(&bench));
    run(Part::Claim, &|| starts::with_new_claims(&bench));
    run(Part::Failover, &|| stateful::failover(&bench, &cluster));
    assert_eq!(failed, []);
}

/// What all parts of a run have in common.
struct Bench<'a> {
    objects: &'a Objects,
    controller: &'a Csi,
    mode: Mode,
    /// How many pods a figure has.
    pods: usize,
}

/// The turn of one pod.
struct Turn {
    number: usize,
    node: &'static str,
    pause: Duration,
}

impl Bench<'_> {
    /// Gives `count` pods their turns, on the nodes by turns. With the attacher, which leaves the machines idle for most of the
    /// time, the two nodes have theirs side by side. No node ever has two pods that start.
    fn take_turns<T: Send>(&self, count: usize, act: impl Fn(&Turn) -> T + Sync) -> Vec<T> {
        let turn = |(number, pause)| Turn {
            number,
            node: CONSUMERS[number % CONSUMERS.len()],
            pause,
        };
        let pauses = self.pauses(count);
        let turns: Vec<Turn> = pauses.into_iter().enumerate().map(turn).collect();
        if self.mode == Mode::Direct {
            return turns.iter().map(act).collect();
        }
        thread::scope(|scope| {
            let (turns, act) = (&turns, &act);
            let lanes = CONSUMERS.map(|node| {
                let own = turns.iter().filter(move |turn| turn.node == node);
                scope.spawn(move || own.map(act).collect::<Vec<T>>())
            });
            let lanes = lanes.into_iter();
            lanes.flat_map(|lane| lane.join().unwrap()).collect()
        })
    }

    /// Random pauses that cover the longest period of kubelet that a pod waits for. Each is from another part of that period, so that
    /// few pods already give the true distribution.
    fn pauses(&self, count: usize) -> Vec<Duration> {
        let period = match self.mode {
            Mode::Attacher => 10.0,
            // A multiple of 100 and 300 ms.
            Mode::Direct => 0.9,
        };
        let pause = |part| period * (part as f64 + rand::random::<f64>()) / count as f64;
        let mut pauses: Vec<_> = (0..count).map(pause).map(Duration::from_secs_f64).collect();
        pauses.shuffle(&mut rand::rng());
        pauses
    }

    /// Waits until `check` returns a value for the object or the list at `target`.
    fn wait_for<T>(&self, target: &str, state: &str, check: impl Fn(&Value) -> Option<T>) -> T {
        let what = format!("{target} is {state}");
        Wait::up_to(TIMEOUT).every_ms(0).until(&what, || {
            // The first look must not disturb the measurement either.
            thread::sleep(BETWEEN_LOOKS);
            let found = self.objects.find(target);
            found.as_ref().and_then(&check).ok_or(found)
        })
    }

    /// Waits until a pod without a runtime has its volumes.
    fn wait_until_mounted(&self, pod: &Value) {
        let uid = pod["metadata"]["uid"].as_str().unwrap();
        let selector = format!("involvedObject.uid={uid},reason=FailedCreatePodSandBox");
        let target = format!("{USERS}/events?fieldSelector={selector}");
        self.wait_for(&target, "past its mounts", |events| {
            events["items"].get(0).map(drop)
        });
    }

    /// Creates a pod without a runtime, waits until it has its volume, and deletes it. Returns its object.
    fn mount_once(&self, name: &str, node: &str, volume: &PodVolume<'_>) -> Value {
        let mut spec = pod_spec(Some(node), volume);
        spec["runtimeClassName"] = NO_RUNTIME.into();
        let pod =
            json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec});
        let pod = self.objects.create(&format!("{USERS}/pods"), &pod);
        self.wait_until_mounted(&pod);
        self.objects.delete_and_wait(&pod_at(name));
        pod
    }
}
