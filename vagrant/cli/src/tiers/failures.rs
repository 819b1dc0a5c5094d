//! Repeats the failed tests at the end of a run, where they would otherwise be thousands of lines up.

use std::sync::Mutex;

use zvolt_support::threads::lock;

/// The first line of each failure so far.
static FAILURES: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Prints the outcome of a test, and remembers it if it is a failure.
pub(super) fn show(outcome: &str) {
    println!("{outcome}");
    if outcome.starts_with("FAILED ") {
        lock(&FAILURES).extend(outcome.lines().next().map(str::to_owned));
    }
}

pub(super) fn repeat() {
    let failures = lock(&FAILURES);
    if !failures.is_empty() {
        println!("--- failures\n{}", failures.join("\n"));
    }
}
