//! Kill points and hold points for the crash tests. They do nothing without the feature `fault-points`.
//!
//! With `ZVOLT_KILL_AT=<step>:before` or `<step>:after` the process kills itself by SIGKILL as soon as any operation
//! reaches that step.
//!
//! With `ZVOLT_HOLD_IN=<folder>`, a file `<volume>@<step>` in that folder holds the volume's operation after that step. The file gets the
//! ending `.held`, and the operation goes on when it is removed. So one power cut can strike many volumes, each at another step.

use std::sync::LazyLock;
use std::time::Duration;
use std::{env, fs, thread};

/// When to kill the process, relative to the step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    /// Before the step does anything.
    Before,
    /// After the step has succeeded.
    After,
}

/// A fault that the simulation plants in the product, to show that it finds such faults.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Planted {
    /// The destination of a move serves before the source has released the volume.
    ServedBeforeRelease,
    /// A move does not send its last increment.
    LastIncrementSkipped,
    /// A node's old login is revoked without its word.
    LoginInUseRevoked,
    /// A node is admitted while another one is not fenced yet.
    AdmittedBeforeFence,
    /// Nodes go on using a zvol that has lost its write cache.
    CacheLostInSilence,
    /// A restored store has a move or failover carried out for a second time.
    ArrivalRepeated,
}

/// Whether the running simulation has planted this fault.
#[cfg(test)]
pub fn is_planted(fault: Planted) -> bool {
    tokio::sim::get::<Planted>().is_some_and(|planted| *planted == fault)
}

/// Only unit tests can plant a fault.
#[cfg(not(test))]
pub const fn is_planted(_: Planted) -> bool {
    false
}

/// Kills the process if `ZVOLT_KILL_AT` names this point.
#[cfg(feature = "fault-points")]
pub fn kill_point(step: &str, side: Side) {
    static KILL_AT: LazyLock<Option<String>> = LazyLock::new(|| env::var("ZVOLT_KILL_AT").ok());
    let Some(kill_at) = KILL_AT.as_deref() else {
        return;
    };
    let side = match side {
        Side::Before => "before",
        Side::After => "after",
    };
    if kill_at.split_once(':') == Some((step, side)) {
        let _ =
            rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::KILL);
    }
}

/// Does nothing: the feature is off.
#[cfg(not(feature = "fault-points"))]
pub fn kill_point(_step: &str, _side: Side) {}

/// The folder in which a test asks for operations to be held.
fn hold_folder() -> Option<&'static str> {
    static FOLDER: LazyLock<Option<String>> = LazyLock::new(|| env::var("ZVOLT_HOLD_IN").ok());
    cfg!(feature = "fault-points").then(|| FOLDER.as_deref())?
}

/// Whether a test may be holding operations. It removes the folder when it is done.
pub fn may_hold() -> bool {
    hold_folder().is_some_and(|folder| fs::exists(folder).unwrap_or(false))
}

/// Blocks for as long as a test wants this volume held after this step.
#[expect(clippy::disallowed_methods, reason = "only tests hold operations")]
pub fn hold_point(volume: &str, step: &str) {
    let Some(folder) = hold_folder() else { return };
    let request = format!("{folder}/{volume}@{step}");
    let held = format!("{request}.held");
    if fs::rename(request, &held).is_ok() {
        while fs::exists(&held).unwrap_or(false) {
            thread::sleep(Duration::from_millis(300));
        }
    }
}
