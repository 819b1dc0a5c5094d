//! Tiers `k8s`, `k8s-1.34` and `k8s-1.30`: the driver with a real Kubernetes control plane.

use anyhow::Result;
use zvolt_lab::kubernetes::test_groups::{Kubernetes, for_each_group};
use zvolt_lab::kubernetes::{GATE_RELEASE, OLDEST_RELEASE};
use zvolt_lab::logs;

use super::{Counts, Selection, Tier, gate, libtest};

/// These tests upgrade from an earlier chart, which requires Kubernetes 1.34.
const WITH_EARLIER_CHART: [&str; 2] = [
    "release::modes::an_upgrade_can_reuse_the_values_of_a_release_that_had_no_modes",
    "release::modes::direct_attach_waits_until_no_agent_of_an_older_release_runs",
];

/// Whether a tier has only a short set, without this test. The oldest Kubernetes also gets the tests of what its API server makes of a release.
pub(super) fn leaves_out(tier: Tier, name: &str) -> bool {
    let is_in_gate = gate::K8S
        .iter()
        .any(|beginning| name.starts_with(beginning));
    let is_of_release = name.starts_with("release::") && !WITH_EARLIER_CHART.contains(&name);
    match tier {
        Tier::GateK8s => !is_in_gate,
        Tier::OldestK8s => !is_in_gate && !is_of_release,
        _ => false,
    }
}

pub(super) fn kubernetes_of(tier: Tier) -> Kubernetes {
    match tier {
        Tier::GateK8s => Kubernetes::Packaged(GATE_RELEASE),
        Tier::OldestK8s => Kubernetes::Packaged(OLDEST_RELEASE),
        _ => Kubernetes::Pinned,
    }
}

/// Runs some of the tests.
pub(super) fn run(tier: Tier, selection: &Selection<'_>, counts: &mut Counts) -> Result<()> {
    for_each_group(kubernetes_of(tier), selection.has, |command, lab| {
        let failed = counts.failed;
        let outcome = libtest::run_selected(command, selection, counts);
        if let Some(lab) = lab.filter(|_| counts.failed > failed) {
            logs::collect(lab);
        }
        outcome
    })
}
