//! Reports how a server command has ended.

use std::io::Write;

use zvolt_kernel::preflight::Finding;

use super::Exit;
use crate::serve::Ended;

/// If the machine cannot serve, prints what it lacks and how to fix that.
pub(super) fn report(ended: Ended) -> Exit {
    let Ended::Unfit(findings) = ended else {
        return Exit::Success;
    };
    let mut out = std::io::stderr().lock();
    let _ = writeln!(out, "zvolt: this machine cannot serve:");
    for Finding {
        check,
        problem,
        harm,
        remedy,
        ..
    } in findings
    {
        let remedy = remedy.replace('\n', "\n    ");
        let _ = writeln!(out, "  {check}: {problem}: {harm}\n    {remedy}");
    }
    Exit::Preflight
}
