//! Restores the store from a backup, and checks that no data goes with what it has forgotten.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sim;

use super::claims::Claim;
use super::cluster::{Cluster, POOLS};
use super::disks::Disks;
use super::faults::later;
use super::history::Kind;
use super::node::Attach;
use super::operations::fail_over;
use crate::agent::host::copy_record::{COPY, CopyRecord, Role};
use crate::agent::host::properties::property_name;
use crate::controller::failovers::plan::Request;
use crate::controller::requests::Destination;
use crate::model::volume::{Volume, VolumeType};
use crate::ops::Locked as _;

/// Begins a fault that waits for this step.
pub(super) fn back_up_at(cluster: &Arc<Cluster>, step: &str) {
    let due = cluster
        .faults
        .locked()
        .backup_at
        .take_if(|(at, _)| *at == step);
    if let Some((_, age)) = due {
        back_up(cluster, age);
    }
}

/// Takes a backup, and restores it after `age`.
pub(super) fn back_up(cluster: &Arc<Cluster>, age: Duration) {
    let backup = cluster.api.backup();
    later(cluster, age, move |cluster| {
        sim::note("* the store is restored");
        let api = &cluster.api;
        let claims = cluster.claims.locked().clone();
        let volumes = Vec::from_iter(claims.iter().map(|claim| api.volume(&claim.name)));
        let others = || {
            (
                api.snapshots(),
                Vec::from_iter(api.storage_nodes().iter().map(|host| host.spec.clone())),
            )
        };
        let others_before = others();
        api.restore(&backup);
        for (claim, before) in claims.iter().zip(volumes) {
            let after = api.volume(&claim.name);
            let spec = |volume: &Option<Arc<Volume>>| {
                volume.as_ref().map(|v| {
                    (
                        v.metadata.generation,
                        v.is_deleting(),
                        v.relocation().state(),
                    )
                })
            };
            let admissions = |volume: &Option<Arc<Volume>>| {
                volume
                    .as_ref()
                    .map(|v| (v.admissions(), v.status.mapped_initiators.clone()))
            };
            let arrivals =
                |volume: &Option<Arc<Volume>>| volume.as_ref().map(|v| v.completed_arrival());
            claim.state.locked().is_rewound |= arrivals(&after) < arrivals(&before);
            let has_other_admissions = admissions(&before) != admissions(&after);
            if has_other_admissions {
                claim.allow_failure(Duration::from_secs(1));
            }
            claim.state.locked().needs_person |= spec(&before) != spec(&after)
                || others() != others_before
                || (has_other_admissions && cluster.modes.attach == Attach::Attacher);
        }
    });
}

/// The datasets that say that they are served, each with its epoch and the number of its host. The newest comes last.
fn find_served(cluster: &Cluster, claim: &Claim) -> BTreeSet<(u64, usize, String)> {
    let volume_type = match claim.class.kind {
        Kind::Nfs => VolumeType::Filesystem,
        _ => VolumeType::Block,
    };
    let served = (0..POOLS.len()).filter_map(|host| {
        let disks = &cluster.hosts[host].disks;
        let name = volume_type.dataset(POOLS[host], &claim.name);
        disks.blocks(&name)?;
        match disks
            .property(&name, &property_name(COPY))
            .map(|text| CopyRecord::parse(&text))
        {
            Some(record) => (record.role == Role::Served).then_some((record.epoch, host, name)),
            None => Some((0, host, name)),
        }
    });
    served.collect()
}

/// Checks that the pools have the claim's data. If its Volume names another pool, asks for the failover that the manual names.
pub(super) async fn repair(cluster: &Cluster, claim: &Claim) {
    if claim.state.locked().is_deleted
        || claim.volume_context.get().is_none()
        || claim.state.locked().failover.is_some()
    {
        return;
    }
    let Some((_, host, dataset)) = find_served(cluster, claim).pop_last() else {
        // The restore has come between two copies.
        let ledger = claim.state.locked().ledger.clone();
        let has_all = |disks: &Disks| {
            disks.datasets().iter().any(|name| {
                name.ends_with(&claim.name)
                    && disks
                        .blocks(name)
                        .is_some_and(|found| ledger.find_lost(&found).is_none())
            })
        };
        if !cluster.hosts.iter().any(|host| has_all(&host.disks)) {
            sim::violate(
                "lost write",
                format_args!("no pool has the data of {}", claim.name),
            );
        }
        return;
    };
    let blocks = cluster.hosts[host].disks.blocks(&dataset).unwrap();
    if let Some(lost) = claim.state.locked().ledger.find_lost(&blocks) {
        sim::violate(
            "lost write",
            format_args!("{dataset} after a restore of the store: {lost}"),
        );
    }
    // An idle volume notices nothing.
    let is_astray =
        |volume: Arc<Volume>| volume.dataset() != dataset && volume.why_not_ready().is_some();
    if !cluster.api.volume(&claim.name).is_some_and(is_astray) {
        return;
    }
    sim::note(format_args!("* {} is sent to {dataset}", claim.name));
    cluster
        .claims
        .locked()
        .iter()
        .for_each(|claim| claim.state.locked().is_rewound = true);
    let destination = Destination {
        to: Some(POOLS[host].into()),
        host: Some(cluster.hosts[host].name.clone()),
    };
    let request = Request {
        volume: Some(claim.name.clone()),
        destination,
        ..Request::default()
    };
    let asked = fail_over(cluster, &request).await;
    for _ in 0..12 {
        sim::delay(Duration::from_secs(10)).await;
        if cluster
            .api
            .volume(&claim.name)
            .unwrap()
            .pending_arrival()
            .is_none()
        {
            break;
        }
    }
    let volume = cluster.api.volume(&claim.name).unwrap();
    if asked.is_err() || volume.pending_arrival().is_some() {
        sim::violate(
            "recovery",
            format_args!(
                "{dataset} is not served again: {asked:?}, {:?}",
                volume.why_not_ready()
            ),
        );
    }
}
