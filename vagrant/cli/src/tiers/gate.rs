//! The gate: what `cargo lab test` runs without arguments. It has half an hour on two cores, so a new test of the lab's machines
//! belongs here only in the place of another. Everything else is for `cargo lab test --all`.

use zvolt_lab::conda;

use super::Tier;

/// The tests of tier `vm`, by the beginnings of their names: at least one for each safety rule, and one for each main feature.
/// Logic that the simulation or a unit test checks needs none.
pub(super) const VM: &[&str] = &[
    // The kernel crate. Tier `host` has the other tests of `format::`.
    "block::",
    "format::host::rule_",
    "net::",
    "nvme::",
    "nvmet::",
    "reservation::",
    "uevent::",
    "zfs::clones::rule_07_",
    "zfs::counters::",
    "zfs::datasets::a_",
    "zfs::datasets::rule_02_",
    "zfs::datasets::rule_05_",
    "zfs::datasets::rule_06_",
    "zfs::datasets::rule_09_",
    "zfs::pools::a_",
    "zfs::pools::rule_04_a_takeover",
    "zfs::snapshots::a_group_",
    // The driver.
    "adopt::an_adopted_volume_is_destroyed_only",
    "closed::rule_11_",
    "durability::rule_14_",
    "encryption::proofs::rule_15_a_key_stays",
    "io_limits::io_limit_changes_while",
    "lifecycle::a_volume_lives",
    "metrics::",
    "outages::outage_storage_power_cut_under_io",
    "pooled::rule_04_",
    "raw_devices::a_raw_volume_zeroes_all",
    "replicas::rule_16_replica_of_a_zvol",
    "rules::rule_01_",
    "rules::rule_03_",
    "rules::rule_05_",
    "rules::rule_11_",
    "rules::rule_12_",
    "rules::rule_13_",
    "shares::rule_04_",
    "shares::rule_05_",
    "shares::rule_10_",
    "shares::two_nodes_write",
    "snapshots::a_restore_of_the_same_size",
    "syscalls::counts::",
    "syscalls::stage_and_publish",
    "syscalls::the_wait",
    "waiting::rule_17_",
];

/// Store, definitions, chart, the life of a claim, and a move in use.
pub(super) const K8S: &[&str] = &[
    "store::",
    "definitions::",
    "chart::",
    "claims::life::a_claim_is_served",
    "cluster::moves::volume_move_of_a_mounted_ext4",
];

/// The tier that runs those. Kubernetes is built only on a host that cannot fetch it.
pub(super) fn k8s_tier() -> Tier {
    match conda::is_available() {
        true => Tier::GateK8s,
        false => Tier::K8s,
    }
}

/// The beginnings of the names of a tier's tests that are in the gate; `None` if none is.
pub(super) fn tests_of(tier: Tier) -> Option<&'static [&'static str]> {
    match tier {
        Tier::Lint | Tier::Unit | Tier::Host => Some(&[""]),
        Tier::Vm => Some(VM),
        Tier::Sanity => Some(&["ext4 "]),
        Tier::K8s | Tier::GateK8s | Tier::OldestK8s => (tier == k8s_tier()).then_some(K8S),
        Tier::Image | Tier::Packages | Tier::Systems | Tier::Vagrant | Tier::Bench => None,
    }
}
