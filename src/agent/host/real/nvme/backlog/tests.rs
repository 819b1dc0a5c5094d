//! Tests of the plan, with counters that are made up.

use std::time::{Duration, Instant};

use zvolt_kernel::block::Activity;

use super::plan::{Facts, OVERDUE, Phase, ProbeKind, STUCK, Zvol, Zvols};

/// A pool with the zvols `busy` and `idle`.
struct Scene {
    zvols: Zvols,
    facts: Facts,
    now: Instant,
    activity: Activity,
}

impl Scene {
    fn new() -> Self {
        Self {
            zvols: Zvols(
                ["busy", "idle"]
                    .map(|name| (name.to_owned(), Zvol::default()))
                    .into(),
            ),
            facts: Facts {
                threads: 1024,
                may_look_again: true,
                ..Facts::default()
            },
            now: Instant::now(),
            // The sum of the durations wraps around in each test.
            activity: Activity {
                millis: u32::MAX,
                ..Activity::default()
            },
        }
    }

    /// Lets some seconds pass. In each, `done` requests of `millis` end. Returns the last probe that was planned.
    fn run(&mut self, seconds: u32, in_flight: u64, done: u32, millis: u32) -> Option<ProbeKind> {
        let mut probe = None;
        for _ in 0..seconds {
            self.now += Duration::from_secs(1);
            self.activity = Activity {
                done: self.activity.done + u64::from(done),
                millis: self.activity.millis.wrapping_add(done * millis),
                in_flight,
            };
            for (zvol, activity) in self
                .zvols
                .0
                .values_mut()
                .zip([self.activity, Activity::default()])
            {
                if zvol.phase == Phase::Closing {
                    zvol.phase = Phase::Draining;
                }
                zvol.note(activity, self.now);
            }
            probe = self
                .zvols
                .plan(Facts {
                    in_flight,
                    ..self.facts
                })
                .or(probe);
        }
        probe.map(|(kind, _)| kind)
    }

    fn held_back(&self) -> Vec<&str> {
        let held = self
            .zvols
            .0
            .iter()
            .filter(|(_, zvol)| zvol.phase != Phase::Serving);
        held.map(|(name, _)| name.as_str()).collect()
    }
}

#[test]
fn a_busy_pool_is_not_held_back() {
    for (in_flight, done, millis) in [(1, 1000, 1), (120, 1200, 100), (1000, 200, 5000)] {
        let mut scene = Scene::new();
        scene.facts.writing_for = STUCK;
        scene.run(600, in_flight, done, millis);
        assert!(scene.held_back().is_empty(), "{in_flight} in flight");
    }
}

#[test]
fn rule_17_a_hung_a_slow_and_an_overtaken_request_are_noticed_within_twenty_seconds() {
    for (in_flight, done, millis) in [(120, 0, 0), (120, 4, 30_000), (1, 100, 1)] {
        for healthy_seconds in 0..12 {
            let mut scene = Scene::new();
            scene.run(healthy_seconds, 8, 800, 10);
            assert_eq!(scene.run(20, in_flight, done, millis), None);
            assert_eq!(scene.held_back(), ["busy"]);
        }
    }
}

#[test]
fn rule_17_a_zvol_serves_again_only_after_the_requests_that_waited_for_a_thread() {
    let mut scene = Scene::new();
    scene.run(20, 120, 0, 0);
    assert_eq!(scene.run(5, 1, 20, 20_000), None);
    assert_eq!(scene.run(1, 0, 1, 20_000), Some(ProbeKind::Barrier));
    scene.zvols.note_probed(&[]);
    assert_eq!(
        scene.run(5, 0, 0, 0),
        Some(ProbeKind::Barrier),
        "a probe that failed is repeated"
    );
    scene.zvols.note_probed(&["busy".into()]);
    scene.run(2, 1, 0, 0);
    assert_eq!(scene.held_back(), ["busy"]);
    scene.run(1, 0, 1, 2000);
    assert!(scene.held_back().is_empty());
}

#[test]
fn rule_17_a_pool_that_hangs_is_held_back_as_a_whole_and_blocks_no_probe() {
    for (threads, writing_for) in [(1024, STUCK), (32, Duration::ZERO)] {
        let mut scene = Scene::new();
        scene.facts = Facts {
            threads,
            writing_for,
            ..scene.facts
        };
        assert_eq!(scene.run(600, 32, 0, 0), None);
        assert_eq!(scene.held_back(), ["busy", "idle"]);
    }
}

#[test]
fn rule_17_probes_find_what_the_counters_hide() {
    for (kind, in_flight, writing_for) in [
        (ProbeKind::Read, 1024, Duration::ZERO),
        (ProbeKind::Flush, 0, STUCK),
    ] {
        let mut scene = Scene::new();
        scene.facts.writing_for = writing_for;
        assert_eq!(scene.run(2, in_flight, 1024, 1000), Some(kind));
        assert!(scene.held_back().is_empty());
        scene.facts.probing_for = Some(OVERDUE);
        assert_eq!(scene.run(1, in_flight, 1024, 1000), None);
        assert_eq!(scene.held_back(), ["busy", "idle"]);
    }
}
