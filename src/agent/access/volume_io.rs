//! Sends nodes the limits of their volumes, and reads the datasets whose flushes they could skip.

use std::collections::HashSet;
use std::sync::Arc;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};
use zvolt_kernel::zfs::SUSPENDED;

use crate::agent::host::Host;
use crate::agent::host::access::Access;
use crate::agent::host::access::volume_io::{Check, Flushes};
use crate::agent::host::failure::Failure;
use crate::agent::host::properties::WRITE_CACHE;
use crate::agent::reconcile::Reconciler;
use crate::model::names;
use crate::store::Store;

/// Runs until it is dropped. No message waits for a dataset to be read.
pub(super) async fn keep_telling<S: Store, H: Host>(
    reconciler: Arc<Reconciler<S, H>>,
    access: Arc<Access>,
) {
    let (mut reads, mut busy) = (JoinSet::new(), HashSet::new());
    loop {
        let (checks, next) = access.tell_due(&mut busy);
        for check in checks {
            let (reconciler, wanted) = (reconciler.clone(), check.clone());
            reads.spawn(async move {
                let found = reconciler.blocking(move |this| read(this, &wanted)).await;
                let found = found.unwrap_or_else(|error| {
                    tracing::debug!(%error, dataset = %check.dataset, "nodes keep flushing until the dataset can be read");
                    None
                });
                (check, found)
            });
        }
        tokio::select! {
            () = access.io_changed.notified() => {}
            () = sleep_until(next.map_or_else(Instant::now, Instant::from_std)), if next.is_some() => {}
            Some(Ok((check, found))) = reads.join_next() => {
                access.finish_check(&check, found);
                busy.remove(&check.pool);
            }
        }
    }
}

/// What the dataset allows; `None` if it is out of reach at the moment. Blocks.
fn read<S: Store, H: Host>(
    reconciler: &Reconciler<S, H>,
    check: &Check,
) -> Result<Option<Flushes>, Failure> {
    let name = names::pool_of(&check.dataset);
    let Some(_served) = reconciler.pool_gates.enter(name) else {
        return Ok(None);
    };
    let pool = reconciler.host.pool(name)?;
    if pool.is_none_or(|pool| pool.guid != check.pool || pool.health == SUSPENDED) {
        return Ok(None);
    }
    Ok(reconciler.host.dataset(&check.dataset)?.map(|dataset| {
        // An inherited value could change without an event for this dataset. The record of a write cache means that one is about to
        // begin, or has not been flushed yet.
        match (
            dataset.own.get("sync").map(String::as_str),
            dataset.property(WRITE_CACHE),
        ) {
            (Some("always"), None) => Flushes::MayBeSkipped,
            _ => Flushes::Kept,
        }
    }))
}
