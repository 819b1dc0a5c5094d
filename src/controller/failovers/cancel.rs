//! Cancels a failover of which no volume has its new owner yet.

use std::slice;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use super::check::edit;
use super::plan::Request;
use super::steps::Situation;
use crate::controller::requests::{Observed, Result, Setting, refuse, require, title, write};
use crate::model::failover_check::Check;
use crate::model::storage_node::StorageNode;
use crate::model::volume::copies::{ArrivalKind, Place};
use crate::model::volume::failover::FailoverIntent;
use crate::store::{Store, time};

/// The time in which a controller that has just read an intent makes its first write.
const WRITE_TIME: Duration = Duration::from_secs(2);

/// Cancels the failovers that include a volume of the request, each as a whole. Returns whether there was any.
pub async fn cancel(store: &impl Store, setting: &Setting, request: &Request) -> Result<bool> {
    let mut seen = Observed::read(store, setting).await?;
    // A standalone host has no Volume before the failover.
    let handle = match &request.volume {
        Some(name) if !setting.is_standalone => Some(seen.find(name)?.metadata.name.clone()),
        name => name.clone(),
    };
    let is_meant = |name: &String, from: &[Place]| {
        handle.as_ref() == Some(name)
            || from
                .iter()
                .any(|place| Some(&place.node) == request.all_of.as_ref())
    };
    let mut has_cancelled = false;
    for host in &seen.hosts {
        let stays = |check: &Check| {
            check.is_dry_run || !check.volumes.iter().any(|v| is_meant(&v.name, &v.from))
        };
        let remove = |host: &mut StorageNode| host.spec.failover_checks.retain(stays);
        has_cancelled |= edit(store.storage_nodes(), &host.metadata.name, remove).await?;
    }
    let is_open = |intent: &FailoverIntent| {
        !intent.is_reassigned
            && intent
                .members
                .iter()
                .any(|m| is_meant(&m.name, slice::from_ref(&m.from)))
    };
    let mut intents = Vec::new();
    loop {
        seen = Observed::read(store, setting).await?;
        let mut holder = seen
            .volumes
            .iter()
            .find(|v| v.spec.failovers.iter().any(is_open))
            .cloned();
        if let Some(holder) = &mut holder {
            intents.extend(
                holder
                    .spec
                    .failovers
                    .extract_if(.., |intent| is_open(intent)),
            );
        }
        for intent in &intents {
            let situation = Situation {
                intent,
                volumes: &seen.volumes,
                hosts: &[],
                now: &time::now(),
            };
            require!(
                !situation.has_begun(),
                "it is too late to cancel, because the failover has begun: run it again to finish it"
            );
        }
        if holder.is_none() {
            break;
        }
        if write(store, holder).await? {
            has_cancelled = true;
            sleep_until(Instant::now() + WRITE_TIME).await;
        }
    }
    for volume in &seen.volumes {
        if let Some(arrival) = volume
            .pending_arrival()
            .filter(|it| it.kind == ArrivalKind::Failover)
            && is_meant(&volume.metadata.name, &arrival.from)
            && let Some(Place { node, base }) = arrival.from.first()
        {
            refuse!(
                "it is too late to cancel, because {} belongs to {} already: to go back to the old copy with all its data, fail over \
                 with --to {base} --host {node}",
                title(volume),
                volume.place()
            );
        }
    }
    Ok(has_cancelled)
}
