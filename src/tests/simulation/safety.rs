//! What must hold at every moment. The pods check their data, and the models check what only they can see.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sim;

use super::claims::{Claim, State};
use super::cluster::{Cluster, POOLS};
use super::io::BLOCK;
use super::ledger::moment;
use super::network::CONTROLLERS;
use super::{steps, storage};
use crate::agent::host::copy_record::{COPY, CopyRecord, Role};
use crate::agent::host::properties::property_name;
use crate::model::names;
use crate::model::volume::Volume;
use crate::model::volume::copies::{ArrivalKind, CopyState, parse_moment};
use crate::ops::Locked as _;
use crate::ops::fault::Side;

/// For how many milliseconds pods may go on writing to a copy that a failover has given up.
const FAILOVER_LIMIT: i64 = 30_000;

/// Checks who can write, after each change of a target or an NFS server.
pub(super) async fn watch_writers(cluster: Arc<Cluster>) {
    let mut changes = storage::changes();
    while changes.changed().await.is_ok() {
        let mut first_writers = BTreeMap::new();
        for writer in cluster.hosts.iter().flat_map(|host| host.writers()) {
            let handle = writer.0.rsplit('/').next().unwrap().to_owned();
            let first = first_writers
                .entry(handle)
                .or_insert_with(|| writer.clone());
            if first.0 != writer.0 {
                sim::violate(
                    "rule 16",
                    format_args!("two copies can be written: {first:?} and {writer:?}"),
                );
            } else if first.1 != writer.1 && !names::is_filesystem(&writer.0) {
                sim::violate(
                    "rule 4",
                    format_args!("two nodes can write: {first:?} and {writer:?}"),
                );
            }
        }
    }
}

/// Checks that no two pools record that they serve a moving volume. After a failover, a pool that was away may still say so.
pub(super) fn check_roles(cluster: &Cluster, handle: &str) {
    let Some(volume) = cluster
        .api
        .volume(handle)
        .filter(|volume| volume.switch().is_some())
    else {
        return;
    };
    let records = cluster.hosts.iter().zip(POOLS).filter_map(|(host, pool)| {
        host.disks.property(
            &volume.spec.volume_type.dataset(pool, handle),
            &property_name(COPY),
        )
    });
    let served = records.filter(|record| CopyRecord::parse(record).role == Role::Served);
    if served.count() > 1
        && !cluster
            .claim(handle)
            .unwrap()
            .state
            .locked()
            .has_failed_over
    {
        sim::violate(
            "rule 16",
            format_args!("two pools record that they serve {handle}"),
        );
    }
}

/// Checks that copies have left some space in a pool that was nearly full.
pub(super) fn check_space(cluster: &Cluster, host: usize) {
    let nearly_full = cluster.faults.locked().nearly_full.get(&host).copied();
    if nearly_full.is_some_and(|all| {
        cluster.hosts[host].disks.bytes_of_copies() >= all
            && cluster.hosts[host].disks.available() < BLOCK
    }) {
        sim::violate("space", format_args!("copies have filled {}", POOLS[host]));
    }
}

/// Checks the I/O error of a pod that was created at `began`.
pub(super) fn check_error(cluster: &Cluster, claim: &Claim, began: Duration, error: &str) {
    if !cluster.faults.locked().nearly_full.is_empty() && error.contains("no space") {
        return claim.allow_failure(Duration::ZERO);
    }
    if claim.state.locked().may_fail(began) {
        return;
    }
    // Linux cannot fail the requests of one namespace, so a pooled volume takes its connection with it. Rule 17 leaves that to healing.
    if claim.class.is_pooled
        && error.ends_with("has failed over from its host")
        && cluster.faults.locked().has_ended_pooled
    {
        claim.allow_failure(Duration::ZERO);
    } else {
        sim::violate(
            "rule 17",
            format_args!("a pod of {} gets an I/O error: {error}", claim.name),
        );
    }
}

/// Checks that zvolt deletes no healthy pod.
pub(super) fn check_pod_deletion(name: &str) {
    let Some(cluster) = sim::get::<Cluster>() else {
        return;
    };
    for claim in cluster.claims.locked().iter() {
        let state = claim.state.locked();
        if state
            .pods
            .iter()
            .any(|pod| pod.name == name && !state.may_fail(pod.created_at))
        {
            sim::violate("healing", format_args!("the healthy pod {name} is deleted"));
        }
    }
}

fn claim_with(dataset: &str) -> Option<Arc<Claim>> {
    sim::get::<Cluster>()?.claim(dataset.rsplit('/').next()?)
}

/// Whether nothing needs this copy: its volume is deleted, or it is a replica that a restored store may have forgotten.
pub(super) fn is_abandoned(host: &str, dataset: &str, role: Role) -> bool {
    claim_with(dataset).is_some_and(|claim| {
        let state = claim.state.locked();
        (state.is_deleted && state.last_copies.iter().any(|copy| copy == host))
            || (state.needs_person && role == Role::Replica)
    })
}

/// Checks that somebody has asked to give up the data of this diverged copy.
pub(super) fn check_loss_of_diverged(dataset: &str) {
    let Some(claim) = claim_with(dataset) else {
        return;
    };
    let state = claim.state.locked();
    if !state.is_deleted && !state.was_resynced {
        sim::violate(
            "rule 16",
            format_args!("the diverged copy {dataset} is destroyed unasked"),
        );
    }
}

/// Checks a write to a Volume against the table of transitions, and follows what a failover promises.
pub(super) fn check_write(old: Option<&Volume>, new: Option<&Volume>) {
    let Some((old, cluster)) = old.zip(sim::get::<Cluster>()) else {
        return;
    };
    let Some(new) = new else {
        let withdrawn = (!old.status.was_ready).then(|| old.metadata.uid.clone());
        return cluster
            .claim(&old.metadata.name)
            .unwrap()
            .state
            .locked()
            .withdrawn
            .extend(withdrawn);
    };
    let claim = cluster.claim(&new.metadata.name).unwrap();
    follow_copies(&mut claim.state.locked(), old, new);
    follow_failover(&claim, old, new);
    if let Some(why) = new
        .why_not_ready()
        .filter(|why| old.why_not_ready() != Some(why))
    {
        sim::note(format_args!("{} is not ready: {why}", claim.name));
    }
    let [from, to] = [old, new].map(|volume| volume.relocation().state());
    if from == to {
        return;
    }
    sim::note(format_args!("{} in {} is {to:?}", claim.name, new.place()));
    if !from.may_become(to) && !claim.state.locked().needs_person {
        sim::violate(
            "transition",
            format_args!("{} goes from {from:?} to {to:?}", claim.name),
        );
    }
    let step = format!("{to:?}");
    steps::pass(&cluster, &step, Side::Before, &CONTROLLERS);
    steps::pass(&cluster, &step, Side::After, &[&new.spec.owner_node]);
}

fn follow_copies(state: &mut State, old: &Volume, new: &Volume) {
    // A restore can bring a resync back without a write.
    state.was_resynced |=
        new.spec.resyncs > old.spec.resyncs || (state.needs_person && new.spec.resyncs > 0);
    if new.is_deleting() {
        state
            .last_copies
            .extend(new.status.copies.iter().map(|copy| copy.place.node.clone()));
    }
}

fn follow_failover(claim: &Claim, old: &Volume, new: &Volume) {
    let mut state = claim.state.locked();
    match new
        .pending_arrival()
        .filter(|arrival| arrival.kind == ArrivalKind::Failover)
    {
        Some(arrival)
            if state.is_rewound
                || old
                    .pending_arrival()
                    .is_some_and(|old| old.number == arrival.number) => {}
        Some(arrival) => {
            let as_of = arrival
                .as_of
                .as_ref()
                .or_else(|| old.copy_at(&new.place())?.as_of.as_ref());
            state.failover = Some((
                moment(),
                as_of
                    .and_then(|text| parse_moment(text))
                    .unwrap_or_else(moment),
            ));
            state.has_failed_over = true;
            // A resync that has ended says nothing about the copy that is given up now.
            state.was_resynced &= old
                .status
                .copies
                .iter()
                .any(|copy| copy.state != CopyState::Following);
        }
        None => {
            let Some((began, promised)) = state.failover.take() else {
                return;
            };
            if state.ledger.last_moment() > Some(began + FAILOVER_LIMIT) {
                sim::violate(
                    "failover",
                    format_args!(
                        "a pod of {} has gone on writing to the copy that was given up",
                        claim.name
                    ),
                );
            }
            let left = new
                .spec
                .arrival
                .as_ref()
                .map(|arrival| (arrival.from.clone(), state.ledger.clone()));
            state.left_behind.extend(left);
            state.ledger = state.ledger.as_of(promised);
            state.may_fail_until = state.may_fail_until.max(sim::elapsed());
        }
    }
}
