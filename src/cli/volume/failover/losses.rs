//! Says what a failover loses.

use std::collections::BTreeSet;

use crate::cli::volume::age;
use crate::controller::failovers::plan::{Failover, Plan};
use crate::controller::requests::{Observed, have_same_group, is_stored, title};
use crate::model::snapshot::SnapshotKind;
use crate::model::volume::Admission;
use crate::model::volume::copies::{MovePhase, parse_moment};

/// What will be lost, in lines. `now` is in milliseconds since the Unix epoch.
pub(super) fn describe(plan: &Plan, seen: &Observed, now: i64) -> Vec<String> {
    let (mut lines, mut ended) = (Vec::new(), Vec::new());
    let mut failed = BTreeSet::new();
    for Failover {
        volume,
        arrival,
        from,
        as_of,
        needs_write,
    } in &plan.failovers
    {
        let (name, to) = (title(volume), volume.place());
        if !arrival.hosts_off.is_empty() && (*needs_write || volume.pending_arrival().is_some()) {
            for admission in &arrival.former_admissions {
                if let Admission::Namespace(namespace) = admission {
                    ended.push(&namespace.target_nqn);
                }
            }
        }
        if volume.pending_arrival().is_none() {
            lines.push(format!("{name} has already failed over from {from} to {to}. To fail over again, pass --to and --host."));
            if *needs_write {
                lines.push(format!(
                    "  Its former nodes stop waiting for {}.",
                    arrival.hosts_off.join(" and ")
                ));
            }
            continue;
        }
        lines.push(format!("{name}: from {from} to {to}"));
        let has_all = volume
            .switch()
            .is_some_and(|moving| moving.to == to && moving.phase == MovePhase::Released);
        lines.push(match as_of {
            _ if has_all => {
                "  All its data is kept, because a move has brought it there.".to_owned()
            }
            Some(as_of) => format!(
                "  Its data is kept up to {as_of}, {} ago. What was written later is lost.",
                age(as_of, now)
            ),
            None => "  The age of that copy is not known. What was written only elsewhere is lost."
                .to_owned(),
        });
        let members = plan
            .failovers
            .iter()
            .filter(|f| have_same_group(&f.volume, volume));
        if arrival.as_of.is_none() && members.count() > 1 {
            lines.push("  ! This copy was not made together with those of its group, so their data may be of different moments.".to_owned());
        }
        for place in &arrival.from {
            let node = &place.node;
            let mut pools = seen
                .host(node)
                .into_iter()
                .flat_map(|host| &host.status.pools);
            if !arrival.hosts_off.contains(node)
                && pools.any(|pool| pool.name == place.pool() && !pool.is_usable())
            {
                failed.insert(node);
            }
        }
        if !is_stored(volume) {
            lines.push("  This store does not know the volume, so it is created from the copy's properties.".to_owned());
        }
        let kept = as_of.as_deref().and_then(parse_moment).filter(|_| !has_all);
        for snapshot in seen.snapshots_in(volume, from) {
            let taken = snapshot
                .status
                .members
                .first()
                .map_or(i64::MAX, |member| member.created);
            let why = match snapshot.spec.kind {
                SnapshotKind::Group => "is of a group, so it stays",
                SnapshotKind::Single if kept.is_some_and(|kept| taken > kept / 1000) => {
                    "is newer, so it stays"
                }
                SnapshotKind::Single
                    if !has_all && kept.is_none_or(|kept| taken == kept / 1000) =>
                {
                    "may be newer, and then stays"
                }
                SnapshotKind::Single => continue,
            };
            lines.push(format!(
                "  Snapshot {} {why} behind in {from}.",
                snapshot.metadata.name
            ));
        }
    }
    let others = seen.volumes.iter().filter(|v| {
        plan.failovers
            .iter()
            .all(|f| f.volume.metadata.name != v.metadata.name)
    });
    for other in others.filter(|other| {
        other
            .namespaces()
            .iter()
            .any(|namespace| ended.contains(&&namespace.target_nqn))
    }) {
        lines.push(format!("! {} does not fail over, but shares a pooled connection that is ended. Its pods get I/O errors.", title(other)));
    }
    for node in failed {
        lines.push(format!(
            "! The pool on {node} has failed. Pods with pooled volumes keep hanging after the failover, unless you power that host off \
             and pass --host-is-off {node}, now or afterwards."
        ));
    }
    lines.extend(plan.refused.iter().map(|why| format!("! {why}")));
    lines
}
