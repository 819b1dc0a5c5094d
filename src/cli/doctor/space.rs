//! Checks each place that can run full: the pools, the quotas above volumes, and what zvolt has reserved for itself.

use std::collections::BTreeSet;

use zvolt_kernel::preflight::{Finding, Severity};
use zvolt_kernel::zfs::Zfs;

use crate::agent::host::dataset::{Dataset, volume_parents};
use crate::agent::host::space::Space;
use crate::agent::host::{access, reserve};
use crate::agent::usage::Usage;
use crate::cli::kubectl::round_size;
use crate::cli::space::describe;
use crate::model::names;
use crate::model::storage_node::NEARLY_FULL;

/// Usage, in percent, at which we report a fault.
const FULL: u64 = 95;

/// `zvols` are those that are exported. Imported ones are not below any of the `bases`.
pub(super) fn findings(zfs: &Zfs, bases: &[String], zvols: &[String]) -> Vec<Finding> {
    let space_of = |name: &str| {
        let found = zfs.properties_and_sources(name).ok()?;
        let dataset =
            Dataset::from_properties(name, &found.properties, found.own, |size, _| Ok(size));
        Some(dataset.ok()?.space)
    };
    let holders = |name: &str| {
        let found = Usage::read(zfs, name).map(|usage| usage.holders);
        let largest = found.iter().flatten().take(3);
        let each = largest.map(|it| format!("; {}: {}", it.used_for.as_str(), describe(it)));
        Vec::from_iter(each).concat()
    };
    check(bases, zvols, space_of, holders)
}

fn check(
    bases: &[String],
    zvols: &[String],
    space_of: impl Fn(&str) -> Option<Space>,
    holders: impl Fn(&str) -> String,
) -> Vec<Finding> {
    let mut parents = Vec::from_iter(bases.iter().flat_map(|base| volume_parents(base)));
    parents.extend(bases.iter().map(|base| names::replica_parent(base)));
    parents.extend(
        bases
            .iter()
            .map(|base| access::dataset_of(names::pool_of(base))),
    );
    let mut places: BTreeSet<_> = parents.iter().flat_map(|it| names::ancestors(it)).collect();
    places.extend(zvols.iter().flat_map(|it| names::ancestors(it).skip(1)));
    let mut findings = Vec::new();
    for name in places {
        let Some(mut space) = space_of(name) else {
            continue;
        };
        let container = space_of(&names::container(name));
        // A `refquota` lowers the `available` of its own dataset, but does not limit the volumes below it.
        if space.refquota.is_some() {
            space.available = container.map_or(u64::MAX, |it| it.available);
        }
        let Some(mut finding) = quota(name, &space).or_else(|| capacity(name, &space)) else {
            continue;
        };
        finding.problem += &holders(name);
        findings.push(finding);
        let size = reserve::size_for(space.used.saturating_add(space.available));
        if size > 0 && container.is_some() {
            let held = space_of(&reserve::dataset_of(name)).unwrap_or_default();
            findings.extend(spent_reserve(name, held.refreservation, size));
        }
        let keys = access::dataset_of(name);
        findings.extend(space_of(&keys).and_then(|space| room_for_keys(&keys, &space)));
    }
    findings
}

/// How serious it is if this many percent of some space are in use.
fn severity_of(percent: u64) -> Option<Severity> {
    match percent {
        FULL.. => Some(Severity::Fault),
        NEARLY_FULL.. => Some(Severity::Warning),
        _ => None,
    }
}

fn quota(dataset: &str, space: &Space) -> Option<Finding> {
    let used = space.used.saturating_mul(100).checked_div(space.quota?)?;
    Some(Finding {
        severity: severity_of(used)?,
        ..Finding::fault(
            "pool.quota",
            format!("{used} % of the quota of {dataset} are in use"),
            "when it is reached, writes to the volumes below it fail",
            format!(
                "zfs list -o space -r {dataset}  # then delete something\nzfs set quota=SIZE {dataset}"
            ),
        )
    })
}

/// Counts as `zfs list` does. `zpool list` leaves out reservations, and counts the space that ZFS keeps for itself as free.
fn capacity(name: &str, space: &Space) -> Option<Finding> {
    let size = space.used.saturating_add(space.available);
    let used = space.used.saturating_mul(100).checked_div(size)?;
    Some(Finding {
        severity: severity_of(used).filter(|_| !name.contains('/'))?,
        ..Finding::fault(
            "pool.capacity",
            format!("{used} % of pool {name} are in use"),
            "the pool gets slow, and when it is full, writes to its volumes fail",
            format!("zvolt space {name}  # then delete something\nzpool add {name} DISKS"),
        )
    })
}

fn spent_reserve(base: &str, held: u64, size: u64) -> Option<Finding> {
    (held < size / 4).then(|| {
        Finding::warning(
            "pool.reserve",
            format!("the working reserve of {base} has {} of {}", round_size(held), round_size(size)),
            "when no space is left, it may be impossible to mount a volume and delete files, or to move it",
            free_up(base, size),
        )
    })
}

fn room_for_keys(dataset: &str, space: &Space) -> Option<Finding> {
    (space.refreservation < reserve::ROOM_FOR_KEYS / 4 * 3).then(|| {
        Finding::warning(
            "pool.node-keys",
            format!(
                "only {} are reserved for the keys of nodes in {dataset}",
                round_size(space.refreservation)
            ),
            "when no space is left, a new node can attach nothing",
            free_up(dataset, reserve::ROOM_FOR_KEYS),
        )
    })
}

/// The agent raises a reservation only while as much again stays free.
fn free_up(dataset: &str, reservation: u64) -> String {
    let pool = names::pool_of(dataset);
    format!(
        "zvolt space {pool}  # then make {} free",
        round_size(2 * reservation)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    /// The checks that fail in a pool of 100 GiB, in which this dataset has reached a quota.
    fn checks(used: u64, at_quota: &str, refreservation: u64) -> Vec<&'static str> {
        let space_of = |name: &str| {
            Some(Space {
                used: used * GIB,
                available: (100 - used) * GIB,
                quota: (name == at_quota).then_some(used * GIB),
                refreservation,
                ..Space::default()
            })
        };
        let bases = ["tank".into(), "tank/a/b".into()];
        let found = check(&bases, &["tank/old/imported".into()], space_of, |_| {
            String::new()
        });
        found.iter().map(|finding| finding.check).collect()
    }

    #[test]
    fn each_place_that_can_run_full_has_its_check() {
        assert_eq!(checks(79, "tank/home", 0), [""; 0]);
        assert_eq!(checks(80, "", GIB), ["pool.capacity"]);
        assert_eq!(
            checks(80, "", 4 << 20),
            ["pool.capacity", "pool.reserve", "pool.node-keys"]
        );
        let container = names::container("tank/a/b");
        for dataset in [
            "tank",
            "tank/a",
            "tank/old",
            &container,
            "tank/csi/fs",
            "tank/csi/access",
        ] {
            assert_eq!(checks(10, dataset, GIB), ["pool.quota"], "{dataset}");
        }
    }
}
