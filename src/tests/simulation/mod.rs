//! The whole cluster in one process. Controllers, agents and the nodes' links are the product's code, and the rest is a model.
//!
//! | modules | job |
//! | --- | --- |
//! | `history`, `scenarios`, `run` | turn a seed into operations and faults, and run them |
//! | `recipes`, `leftovers` | histories that are written by hand |
//! | `safety`, `recovery`, `ledger`, `steps` | judge a history |
//! | `operations`, `faults`, `restores`, `claims`, `pods` | play users, accidents and Kubernetes |
//! | `cluster` | starts and kills the product's processes |
//! | `disks`, `storage`, `node`, `store`, `network`, `grpc`, `peers` | the models |

mod claims;
mod cluster;
mod connections;
mod disks;
mod failovers;
mod faults;
mod full_pools;
pub(crate) mod grpc;
mod history;
mod io;
mod ledger;
mod leftovers;
mod network;
mod node;
mod operations;
pub(crate) mod peers;
mod pods;
mod recipes;
mod recovery;
mod restores;
mod run;
mod safety;
mod scenarios;
mod slow_pools;
pub(crate) mod steps;
mod storage;
mod store;
mod transfers;
mod trash;
mod unbound_claims;

use std::io::Write as _;
use std::time::{Duration, Instant};

use self::run::{Summary, run};
use self::steps::{FAILOVER_STEPS, MOVE_STEPS};
use crate::ops::fault::Planted;

const HISTORIES: u64 = 300;

fn number_in(variable: &str) -> Option<u64> {
    let text = std::env::var(variable).ok()?;
    Some(
        text.trim()
            .parse()
            .unwrap_or_else(|_| panic!("{variable} must be a whole number")),
    )
}

/// Prints also if the test passes.
fn print(text: impl std::fmt::Display) {
    drop(writeln!(std::io::stderr(), "{text}"));
}

fn require_no_failure(summary: &Summary) {
    print(summary);
    assert!(
        summary.failures.is_empty(),
        "these seeds fail: {:?}",
        summary.failures.keys()
    );
}

#[test]
fn histories_are_safe_and_recover() {
    let seed = number_in("ZVOLT_SEED");
    if let Some(seconds) = number_in("ZVOLT_SIMULATE_SECONDS") {
        let end = Instant::now() + Duration::from_secs(seconds);
        return require_no_failure(&Summary::of(
            (seed.unwrap_or(HISTORIES)..).take_while(|_| Instant::now() < end),
        ));
    }
    if let Some(seed) = seed {
        let report = run(seed, None);
        report.log().for_each(print);
        return assert_eq!(report.outcome.violation, None);
    }
    let summary = Summary::of(0..HISTORIES);
    require_no_failure(&summary);
    for step in [MOVE_STEPS, FAILOVER_STEPS].concat() {
        assert!(
            summary
                .steps
                .get(step)
                .is_some_and(|count| count.interrupted > 0),
            "{step} was never interrupted"
        );
    }
}

#[test]
fn planted_faults_are_found() {
    for (fault, rules) in [
        (Planted::ServedBeforeRelease, &["rule 16"][..]),
        (Planted::LastIncrementSkipped, &["lost write", "rule 14"]),
        (Planted::LoginInUseRevoked, &["rule 17"]),
        (Planted::AdmittedBeforeFence, &["rule 4"]),
        (Planted::CacheLostInSilence, &["rule 14"]),
        (Planted::ArrivalRepeated, &["lost write", "rule 16"]),
    ] {
        let find = |seed| {
            let violation = run(seed, Some(fault))
                .outcome
                .violation
                .filter(|found| rules.contains(&found.rule))?;
            run(seed, None)
                .outcome
                .violation
                .is_none()
                .then_some((seed, violation))
        };
        let (seed, violation) = (0..HISTORIES)
            .filter(|seed| {
                fault != Planted::ArrivalRepeated || scenarios::repeats_an_arrival(*seed)
            })
            .find_map(find)
            .unwrap_or_else(|| panic!("{fault:?} was not found"));
        print(format_args!(
            "{fault:?} is found by seed {seed}: {}",
            violation.message
        ));
    }
}

#[test]
fn a_seed_repeats_the_order_of_steps() {
    for seed in 0..4 {
        let [first, second] = [(); 2].map(|()| run(seed, None));
        let difference = first
            .log()
            .zip(second.log())
            .find(|(one, other)| one != other);
        assert_eq!(difference, None, "seed {seed}");
        assert_eq!(first.log().count(), second.log().count(), "seed {seed}");
    }
}
