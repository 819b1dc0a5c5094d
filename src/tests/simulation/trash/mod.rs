//! Restores claims from the trash, and checks that it gives up nothing too early.

mod recipes;

use std::collections::HashMap;
use std::time::Duration;

use tokio::sim;
use zvolt_sim_zfs::Pool;

use super::claims::Claim;
use super::cluster::Cluster;
use super::ledger::Ledger;
use super::store::NAMESPACE;
use crate::agent::adopt::trash::{Entry, State};
use crate::agent::host::aside::{ASIDE, Aside, Cause, PURGE};
use crate::agent::host::properties::property_name;
use crate::model::names;
use crate::model::volume::copies::{CopyState, parse_interval};
use crate::model::volume::{self, reason};
use crate::ops::Locked as _;
use crate::store::{self, Objects as _, Store as _};

pub(super) const KEEP_DELETED: &str = "40s";

fn record_of(pool: &Pool, dataset: &str) -> Option<Aside> {
    pool.local(dataset, &property_name(ASIDE)).map(Aside::parse)
}

pub(super) fn is_diverged(pool: &Pool, dataset: &str) -> bool {
    record_of(pool, dataset).is_some_and(|record| record.cause == Cause::Diverged)
}

/// Whether the trash must have the data of this claim once its deletion has ended.
fn is_in_time(claim: &Claim) -> bool {
    let state = claim.state.locked();
    let is_recent = state
        .deleted_at
        .is_some_and(|at| sim::elapsed() < at + parse_interval(KEEP_DELETED).unwrap());
    claim.class.keeps_deleted
        && claim.volume_context.get().is_some()
        && is_recent
        && !state.needs_person
}

/// Checks a dataset that is about to be destroyed or rolled back.
pub(super) fn check_loss(pool: &Pool, dataset: &str) {
    let Some(record) =
        record_of(pool, dataset).filter(|_| pool.local(dataset, &property_name(PURGE)).is_none())
    else {
        return;
    };
    let claim = sim::get::<Cluster>().and_then(|cluster| cluster.claim(&record.handle));
    if record.seconds_left.is_none()
        || (record.cause == Cause::Deleted && claim.is_some_and(|claim| is_in_time(&claim)))
    {
        sim::violate(
            "rule 15",
            format_args!("{dataset} is taken from the trash unasked: {record:?}"),
        );
    }
}

/// The writes that an entry of this claim must have.
fn promised(source: &Claim, entry: &Entry) -> Ledger {
    let state = source.state.locked();
    match (entry.record.cause, &state.left_behind[..]) {
        _ if state.needs_person => Ledger::default(),
        (Cause::Deleted, _) if state.failover.is_none() => state.ledger.clone(),
        (Cause::Diverged, [(places, ledger)])
            if places
                .iter()
                .all(|place| place.pool() == names::pool_of(&entry.dataset)) =>
        {
            ledger.clone()
        }
        _ => Ledger::default(),
    }
}

/// Does what `zvolt trash restore` does.
pub(super) async fn restore(cluster: &Cluster, claim: &Claim, source: &Claim) {
    while source.state.locked().is_deleted && cluster.api.volume(&source.name).is_some() {
        sim::delay(Duration::from_secs(1)).await;
    }
    // Two restores must not ask for the same entry.
    let _life = source.life.write().await;
    let all = cluster.hosts.iter().flat_map(|host| {
        host.disks
            .trash()
            .into_iter()
            .map(|entry| (&host.name, entry))
    });
    let own = all.filter(|(_, entry)| {
        entry.record.handle == source.name
            && entry.record.cause.is_restorable()
            && entry.record.cause != Cause::Outdated
    });
    let Some((host, entry)) = own.max_by_key(|(_, entry)| entry.record.cause == Cause::Deleted)
    else {
        return sim::note(format_args!("{} is not in the trash", source.name));
    };
    let host = cluster
        .api
        .storage_nodes()
        .into_iter()
        .find(|it| it.spec.node_name == *host)
        .unwrap();
    let name = volume::Claim {
        namespace: NAMESPACE.into(),
        name: claim.name.clone(),
    };
    let wanted = entry
        .to_volume(&claim.name, Some(name), &host)
        .expect(&entry.message);
    claim.state.locked().ledger = promised(source, &entry);
    let store = cluster.api.client("");
    let attempt = || async {
        match store.volumes().create(wanted.clone()).await {
            Ok(_) | Err(store::Error::Exists(..)) => {}
            Err(error) => return Err(error.to_string()),
        }
        let volume = cluster
            .api
            .volume(&claim.name)
            .ok_or("its Volume is gone")?;
        let may_have_expired = entry.record.cause == Cause::Deleted && !is_in_time(source);
        match volume.condition("Ready") {
            Some(ready) if ready.status == "True" => Ok(true),
            Some(ready) if ready.reason == reason::DATASET_MISSING && may_have_expired => Ok(false),
            other => Err(format!("{other:?}")),
        }
    };
    if claim.retry("restore", attempt).await {
        sim::note(format_args!(
            "{} is restored from {:?}",
            claim.name, entry.record.cause
        ));
        claim.bind(cluster, HashMap::new());
    } else {
        claim.delete(cluster).await;
    }
}

/// Finds work that must end although foreign snapshots are still there.
pub(super) fn find_blocked(cluster: &Cluster) -> Option<String> {
    cluster.api.volumes().iter().find_map(|volume| {
        let former = volume
            .status
            .copies
            .iter()
            .find(|copy| copy.state != CopyState::Following);
        (volume.is_deleting() || former.is_some()).then(|| {
            format!(
                "{} is held up: {former:?}, {:?}",
                volume.metadata.name,
                volume.why_not_ready()
            )
        })
    })
}

/// Gives up what only a person may give up. All else has to leave the trash by itself.
pub(super) fn purge_diverged(cluster: &Cluster) {
    for disks in cluster.hosts.iter().map(|host| &host.disks) {
        for entry in disks.trash() {
            if entry.state == State::Waiting && entry.record.cause == Cause::Diverged {
                disks.purge(&entry);
            }
        }
    }
}
