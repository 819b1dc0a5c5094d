//! Tier `k8s`: the driver with a real Kubernetes control plane.

use anyhow::Result;
use zvolt_lab::kubernetes::test_groups::for_each_group;
use zvolt_lab::logs;

use super::{Counts, Selection, libtest};

/// Runs some of the tests.
pub(super) fn run(selection: &Selection<'_>, counts: &mut Counts) -> Result<()> {
    for_each_group(selection.has, |command, lab| {
        let failed = counts.failed;
        let outcome = libtest::run_selected(command, selection, counts);
        if let Some(lab) = lab.filter(|_| counts.failed > failed) {
            logs::collect(lab);
        }
        outcome
    })
}
