//! Tier `vm`: the driver on several machines, called over its real sockets.
//!
//! The tests share one lab and run one at a time. Each begins on machines without leftovers of earlier tests, and most end by
//! asserting that they leave nothing behind.

#![allow(clippy::unwrap_used, reason = "a test that cannot continue fails")]

mod adopt;
mod authentication;
mod bare_move;
mod bases;
mod busy_node;
mod by_hand;
mod checker;
mod checks;
mod closed;
mod conformance;
#[path = "../../copies/mod.rs"]
mod copies;
mod crash;
mod dead_mounts;
mod doctor;
mod durability;
mod encryption;
mod explain;
mod faults;
mod fences;
mod first_start;
mod fleet;
mod full_pool;
mod hung;
#[path = "../../hung_pool/mod.rs"]
mod hung_pool;
mod image;
mod imports;
mod input;
mod io_limits;
mod lifecycle;
mod local_writers;
mod metrics;
mod model;
mod modes;
mod mount_options;
mod neighbours;
mod new_address;
mod outages;
mod parameters;
mod paths;
mod pooled;
mod raw_devices;
mod replicas;
mod retired;
mod rules;
mod scale;
mod shares;
mod sizes;
mod snapshots;
mod storage;
mod syscalls;
mod topology;
mod trash;
mod trim;
mod tuning;
mod upgrade;
mod waiting;

use std::io::Write;

/// Whether the storage host's kernel can make a volume read-only. If it cannot, the test ends, and counts as skipped, with the
/// reason.
fn can_protect_writes() -> bool {
    let found = fleet::lab().vm("storage0").run("modinfo nvme-loop");
    let has_module = found.unwrap().status == 0;
    if !has_module {
        skip("the storage host's kernel is built without nvme-loop");
    }
    has_module
}

/// Whether a machine has this version of Linux or a later one.
fn has_linux(machine: &zvolt_lab::Vm, version: [u32; 2]) -> bool {
    let release = machine.ok("uname -r").unwrap();
    let numbers: Vec<u32> = release.split('.').map_while(|n| n.parse().ok()).collect();
    numbers.as_slice() >= version.as_slice()
}

/// Tells the runner that this test is skipped. `println!` would be captured.
fn skip(reason: &str) {
    let mut output = std::io::stdout();
    writeln!(output, "skipped: {reason}").unwrap();
}
