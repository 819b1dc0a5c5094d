//! What must come true once the faults have ended: every pod writes, all work ends, and a clean-up leaves nothing behind.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::sim;
use tokio::task::JoinHandle;

use super::claims::Claim;
use super::cluster::Cluster;
use super::history::{Fault, Kind, Operation};
use super::known::Known;
use super::ledger::moment;
use super::network::NODES;
use super::{faults, operations};
use crate::agent::host::copy_record::{COPY, CopyRecord};
use crate::agent::host::dataset::is_deleted;
use crate::agent::host::properties::property_name;
use crate::model::volume::Relocation;
use crate::model::volume::copies::{CopyState, parse_moment};
use crate::ops::Locked as _;

const LIMIT: Duration = Duration::from_secs(720);
/// How long foreign snapshots outlast the faults.
const PRUNED_AFTER: Duration = Duration::from_secs(120);

pub(super) async fn check(cluster: &Arc<Cluster>, operations: Vec<JoinHandle<()>>) {
    let claims = cluster.claims.locked().clone();
    let needs_person = claims.iter().any(|claim| claim.state.locked().needs_person);
    if needs_person {
        cluster.report.locked().is_only_safe = true;
        return sim::delay(PRUNED_AFTER).await;
    }
    let find_problem = |since, operations: &[JoinHandle<()>]| {
        let problem = claims.iter().find_map(|claim| {
            Some(format!(
                "{}: {}",
                claim.name,
                problem_of(cluster, claim, since)?
            ))
        });
        problem.or_else(|| {
            operations
                .iter()
                .any(|task| !task.is_finished())
                .then(|| "an operation has not ended".into())
        })
    };
    let since = moment();
    if wait(PRUNED_AFTER, || find_problem(since, &operations))
        .await
        .is_some()
    {
        note_blocked(cluster);
        claims
            .iter()
            .for_each(|claim| reboot_hanging_nodes(cluster, claim));
    }
    cluster
        .hosts
        .iter()
        .for_each(|host| host.disks.destroy_foreign_snapshots());
    require("recovery", || find_problem(since, &operations)).await;

    let for_all = |operation| {
        sim::note(format_args!("* {operation:?} for all claims"));
        Vec::from_iter(
            (0..claims.len()).map(|number| operations::begin(cluster, number, operation)),
        )
    };
    // New pods check the data on new mounts.
    let started = for_all(Operation::RunOn(sim::random(0..4) as usize));
    require("recovery", || find_problem(since, &started)).await;
    let mut deletions = for_all(Operation::Delete);
    for _ in 0..claims
        .iter()
        .map(|claim| claim.state.locked().snapshots.len())
        .max()
        .unwrap()
    {
        deletions.extend(for_all(Operation::DeleteSnapshot));
    }
    require("clean-up", || {
        find_problem(since, &deletions).or_else(|| find_leftover(cluster))
    })
    .await;
    wait(PRUNED_AFTER, || Some(datasets(cluster).pop()?.0)).await;
    datasets(cluster)
        .into_iter()
        .filter_map(|(_, known)| known)
        .for_each(|known| known.found(cluster));
}

/// Returns the problem that is left after `limit`.
async fn wait(limit: Duration, find_problem: impl Fn() -> Option<String>) -> Option<String> {
    let end = sim::elapsed() + limit;
    loop {
        sim::delay(Duration::from_secs(3)).await;
        let problem = find_problem()?;
        if sim::elapsed() > end {
            return Some(problem);
        }
    }
}

async fn require(rule: &'static str, find_problem: impl Fn() -> Option<String>) {
    if let Some(problem) = wait(LIMIT, find_problem).await {
        sim::violate(rule, problem);
    }
}

fn problem_of(cluster: &Cluster, claim: &Claim, since: i64) -> Option<String> {
    let state = claim.state.locked();
    let failing_call = state
        .errors
        .first_key_value()
        .map(|(call, error)| format!("{call} fails: {error}"));
    let Some(volume) = cluster.api.volume(&claim.name) else {
        return failing_call;
    };
    if let Some(why) = volume.why_not_ready() {
        return Some(format!("it is not ready: {why}"));
    }
    // Only a person may give up the data of a diverged copy. Until then, no move goes there, and a former replica stays.
    let is_diverged = |place| {
        volume
            .copy_at(place)
            .is_some_and(|copy| copy.state == CopyState::Diverged)
    };
    match volume.relocation() {
        Relocation::Copying(moving) if is_diverged(&moving.to) => {}
        Relocation::Settled => {}
        Relocation::AwaitingDetach(_) if !state.pods.is_empty() => {}
        other => {
            return Some(format!(
                "it stays {:?}: {:?}",
                other.state(),
                other.move_status().map(|status| &status.message)
            ));
        }
    }
    for copy in &volume.status.copies {
        let is_fresh = copy.as_of.as_deref().and_then(parse_moment) > Some(since);
        match copy.state {
            CopyState::Diverged => {}
            CopyState::Following if volume.spec.replica.as_ref().is_some_and(is_diverged) => {}
            CopyState::Following
                if is_fresh || volume.spec.move_to.as_ref() == Some(&copy.place) => {}
            other => {
                return Some(format!(
                    "its copy in {} stays {other:?}: {}",
                    copy.place, copy.message
                ));
            }
        }
    }
    let stuck = state
        .pods
        .iter()
        .find(|pod| !pod.is_wanted.load(Relaxed) || pod.confirmed_at.load(Relaxed) < since);
    failing_call.or_else(|| stuck.map(|pod| format!("{} neither writes nor ends", pod.name)))
}

fn reboot_hanging_nodes(cluster: &Arc<Cluster>, claim: &Claim) {
    let state = claim.state.locked();
    for pod in state.pods.iter().filter(|_| claim.class.kind == Kind::Nfs) {
        if pod.waits_for_io.load(Relaxed) && pod.created_at < state.failed_over_at {
            Known::NfsPodHangsAfterFailover.found(cluster);
            faults::begin(
                cluster,
                Fault::PowerCut(NODES[pod.node], Duration::ZERO),
                Duration::from_secs(5),
            );
        }
    }
}

fn note_blocked(cluster: &Cluster) {
    for volume in cluster.api.volumes() {
        for copy in volume
            .status
            .copies
            .iter()
            .filter(|copy| copy.message.contains("hourly"))
        {
            match copy.state {
                CopyState::MovedAway => Known::ForeignSnapshotBlocksMove.found(cluster),
                _ => Known::ForeignSnapshotBlocksDeletion.found(cluster),
            }
        }
        if volume.is_deleting() && cluster.faults.locked().has_foreign_snapshots {
            Known::ForeignSnapshotBlocksDeletion.found(cluster);
        }
    }
}

/// The datasets of volumes, each with the expected failure that would keep it.
fn datasets(cluster: &Cluster) -> Vec<(String, Option<Known>)> {
    let has_orphan = cluster
        .claims
        .locked()
        .iter()
        .any(|claim| claim.state.locked().has_brought_orphan);
    let mut found = Vec::new();
    for disks in cluster.hosts.iter().map(|host| &host.disks) {
        for name in disks
            .datasets()
            .into_iter()
            .filter(|name| name.contains("pvc-"))
        {
            let source = disks
                .property(&name, &property_name(COPY))
                .and_then(|record| CopyRecord::parse(&record).source);
            let known = match source.zip(cluster.claim(name.rsplit('/').next().unwrap())) {
                Some((source, claim)) if source.node != claim.state.locked().last_host => {
                    Some(Known::CopyOfEarlierHostIsLeft)
                }
                _ if has_orphan
                    && is_deleted(&name)
                    && disks
                        .snapshots_of(&name)
                        .iter()
                        .any(|name| name.contains("snapshot-")) =>
                {
                    Some(Known::DeletedSnapshotReturns)
                }
                _ => None,
            };
            found.push((name, known));
        }
    }
    found
}

fn find_leftover(cluster: &Cluster) -> Option<String> {
    let datasets = datasets(cluster)
        .into_iter()
        .filter_map(|(name, known)| known.is_none().then_some(name));
    let mut all = datasets
        .chain(
            cluster
                .api
                .volumes()
                .into_iter()
                .map(|volume| volume.metadata.name.clone()),
        )
        .chain(
            cluster
                .api
                .snapshots()
                .into_iter()
                .map(|snapshot| snapshot.metadata.name.clone()),
        )
        .chain(cluster.nodes.iter().flat_map(|node| node.leftovers()));
    Some(format!("{} is left", all.next()?))
}
