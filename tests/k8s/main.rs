//! Tier `k8s`: the store in the Kubernetes API, the chart and the driver on a cluster, against a real API server.
//!
//! The tests share one control plane and run one at a time. Each has a namespace of its own, except those of `cluster`: they
//! use the lab's machines and the namespace of the plain manifests.

#![allow(clippy::unwrap_used, reason = "a test that cannot continue fails")]
#![allow(
    clippy::disallowed_methods,
    reason = "a test may poll, and may wait to see that nothing happens"
)]

mod chart;
mod claim_lookup;
mod claims;
mod cluster;
#[path = "../copies/mod.rs"]
mod copies;
mod definitions;
mod density;
mod fixture;
#[path = "../hung_pool/mod.rs"]
mod hung_pool;
mod lifecycle;
mod outage;
mod placement;
mod plane;
mod pods;
mod release;
mod scale;
mod scenarios;
mod store;
mod tutorial;
mod workloads;

use std::io::Write;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Prints a line past the capture of the test program, so that it is shown when the test passes too.
fn print_uncaptured(line: &str) {
    let written = writeln!(std::io::stderr(), "{line}");
    written.unwrap();
}

/// Calls `act` with each number below `count`, on so many threads.
fn for_each(count: usize, threads: usize, act: impl Fn(usize) + Sync) {
    let next = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                let numbers = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
                numbers.take_while(|number| *number < count).for_each(&act);
            });
        }
    });
}
