//! What must come true once the faults have ended: every pod writes, all work ends, and a clean-up leaves nothing behind.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::sim;
use tokio::task::JoinHandle;

use super::claims::Claim;
use super::cluster::{Cluster, number_in};
use super::history::Operation;
use super::ledger::moment;
use super::network::HOSTS;
use super::{leftovers, operations, restores, trash};
use crate::model::names;
use crate::model::volume::Relocation;
use crate::model::volume::copies::{CopyState, parse_moment};
use crate::ops::Locked as _;

const LIMIT: Duration = Duration::from_secs(720);
/// How long foreign snapshots outlast the faults.
const PRUNED_AFTER: Duration = Duration::from_secs(120);

pub(super) async fn check(cluster: &Arc<Cluster>, operations: Vec<JoinHandle<()>>) {
    let claims = cluster.claims.locked().clone();
    let for_all = |operation| {
        sim::note(format_args!("* {operation:?} for all claims"));
        Vec::from_iter(
            (0..claims.len()).map(|number| operations::begin(cluster, number, operation)),
        )
    };
    let needs_person = claims.iter().any(|claim| claim.state.locked().needs_person);
    if needs_person {
        cluster.report.locked().is_only_safe = true;
        for_all(Operation::RunOn(1));
        sim::delay(PRUNED_AFTER / 2).await;
        for claim in &claims {
            restores::repair(cluster, claim).await;
        }
        for_all(Operation::RunOn(0));
        return sim::delay(Duration::from_secs(20)).await;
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
    wait(PRUNED_AFTER, || find_problem(since, &operations)).await;
    require("recovery", || trash::find_blocked(cluster)).await;
    cluster
        .hosts
        .iter()
        .for_each(|host| host.disks.destroy_foreign_snapshots());
    require("recovery", || find_problem(since, &operations)).await;

    // New pods check the data on new mounts.
    let started = for_all(Operation::RunOn(sim::random(0..4) as usize));
    require("recovery", || find_problem(since, &started)).await;
    for claim in &claims {
        check_snapshots(cluster, claim);
        check_replica(cluster, claim);
    }
    if cluster.faults.locked().has_foreign_snapshots {
        cluster
            .hosts
            .iter()
            .for_each(|host| host.disks.snapshot_recursively("last"));
    }
    let mut deletions = for_all(Operation::Delete);
    for _ in 0..claims
        .iter()
        .map(|claim| claim.state.locked().snapshots.len())
        .max()
        .unwrap()
    {
        deletions.extend(for_all(Operation::DeleteSnapshot));
    }
    require("clean-up", || find_problem(since, &deletions)).await;
    cluster
        .hosts
        .iter()
        .for_each(|host| host.disks.destroy_foreign_snapshots());
    require("clean-up", || {
        trash::purge_diverged(cluster);
        find_problem(since, &deletions).or_else(|| find_leftover(cluster))
    })
    .await;
    check_keys(cluster).await;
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
        let is_wanted = claim.volume_context.get().is_some() && !state.is_deleted;
        return failing_call.or(is_wanted.then(|| "its Volume is gone".into()));
    };
    if let Some(why) = volume.why_not_ready() {
        return Some(format!("it is not ready: {why}"));
    }
    let must_move_in_use =
        volume.is_zvol() && cluster.modes.access.is_some() && !cluster.modes.hosts_differ;
    match volume.relocation() {
        Relocation::Settled => {}
        Relocation::AwaitingDetach(_) if !state.pods.is_empty() && !must_move_in_use => {}
        other => {
            return Some(format!(
                "it stays {:?}: {:?}",
                other.state(),
                other.move_status().map(|status| &status.message)
            ));
        }
    }
    if !volume.spec.failovers.is_empty() {
        return Some("the intent of a failover stays".into());
    }
    if volume.spec.replica.is_some() && volume.replica().is_none() {
        return Some("it has no replica".into());
    }
    for copy in &volume.status.copies {
        let is_fresh = copy.as_of.as_deref().and_then(parse_moment) > Some(since);
        match copy.state {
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

/// Checks that each snapshot has its data, wherever its volume has gone.
fn check_snapshots(cluster: &Cluster, claim: &Claim) {
    let objects = cluster.api.snapshots();
    let wanted = claim.state.locked().snapshots.clone();
    for (id, ledger) in wanted {
        let read = || {
            let object = objects
                .iter()
                .find(|object| object.member_id(&claim.name) == id)?;
            let disks = &cluster.hosts[number_in(&HOSTS, &object.spec.owner_node)?].disks;
            let (_, component) = names::split_snapshot(&object.status.members[0].snapshot_path);
            disks
                .datasets()
                .iter()
                .find_map(|dataset| disks.blocks(&format!("{dataset}@{component}")))
        };
        if let Some(lost) =
            read().map_or(Some("it is gone".into()), |found| ledger.find_lost(&found))
        {
            sim::violate("lost write", format_args!("snapshot {id}: {lost}"));
        }
    }
}

/// Checks that the replica has all writes up to the time that the status names.
fn check_replica(cluster: &Cluster, claim: &Claim) {
    let volume = cluster.api.volume(&claim.name);
    let Some(copy) = volume.as_ref().and_then(|volume| volume.replica()) else {
        return;
    };
    let Some(as_of) = copy.as_of.as_deref().and_then(parse_moment) else {
        return;
    };
    let promised = claim.state.locked().ledger.as_of(as_of);
    let disks = &cluster.hosts[number_in(&HOSTS, &copy.place.node).unwrap()].disks;
    let has_all = disks
        .datasets()
        .iter()
        .filter(|name| name.ends_with(&claim.name))
        .filter_map(|name| disks.blocks(name))
        .any(|found| promised.find_lost(&found).is_none());
    if !has_all {
        sim::violate(
            "lost write",
            format_args!(
                "the replica of {} in {} is older than its status says",
                claim.name, copy.place
            ),
        );
    }
}

/// Checks that the keys have gone with the last dataset.
async fn check_keys(cluster: &Cluster) {
    let is_in_trash = |key: &String| {
        cluster.hosts.iter().any(|host| {
            let mut locations = host
                .disks
                .datasets()
                .into_iter()
                .filter_map(|name| host.disks.property(&name, "keylocation"));
            locations.any(|location| location.contains(key))
        })
    };
    let find = || {
        cluster
            .keys
            .references()
            .into_iter()
            .find(|key| !is_in_trash(key))
    };
    if let Some(key) = wait(PRUNED_AFTER, find).await {
        sim::violate("clean-up", format_args!("the key {key} is left"));
    }
}

/// The datasets of volumes.
fn datasets(cluster: &Cluster) -> Vec<String> {
    let mut found = Vec::new();
    for disks in cluster.hosts.iter().map(|host| &host.disks) {
        for name in disks.datasets().into_iter().filter(|name| {
            name.contains("pvc-") && !leftovers::is_withdrawn_in_trash(cluster, disks, name)
        }) {
            found.push(name);
        }
    }
    found
}

fn find_leftover(cluster: &Cluster) -> Option<String> {
    let mut all = datasets(cluster)
        .into_iter()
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
