//! Starting a cluster takes longer than most scenarios, so a test runs several of them on one cluster.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Instant;

/// The variable with parts of names, separated by commas. If it is set, only those scenarios run.
const ONLY: &str = "ZVOLT_K8S_SCENARIOS";

/// It leaves no pod and no claim behind.
pub(crate) type Scenario<C> = (&'static str, fn(&mut C));

macro_rules! scenarios {
    ($($name:ident),+ $(,)?) => { &[$((stringify!($name), $name as fn(&mut Cluster))),+] };
}
pub(crate) use scenarios;

pub(crate) fn is_wanted(name: &str) -> bool {
    let only = std::env::var(ONLY).unwrap_or_default();
    only.split(',').any(|part| name.contains(part))
}

/// Runs the scenarios, and returns the names of those that have failed. `recover` runs after each failure.
pub(crate) fn run_each<C>(
    cluster: &mut C,
    all: &[Scenario<C>],
    recover: impl Fn(&C),
) -> Vec<&'static str> {
    let mut failed = Vec::new();
    for (name, scenario) in all {
        if !is_wanted(name) {
            continue;
        }
        let begin = Instant::now();
        let outcome = catch_unwind(AssertUnwindSafe(|| scenario(cluster)));
        let word = if outcome.is_ok() { "passed" } else { "FAILED" };
        crate::print_uncaptured(&format!("{name}: {word} after {:.0?}", begin.elapsed()));
        if let Err(panic) = outcome {
            // The test's own output appears only at its end, which may be an hour away.
            if let Some(message) = panic.downcast_ref::<String>() {
                crate::print_uncaptured(message.lines().next().unwrap_or_default());
            }
            failed.push(*name);
            recover(cluster);
        }
    }
    failed
}
