//! Records which storage host owns each pool, based on the hosts' reports. It updates the Pool objects, and `ownerNode` of volumes and
//! snapshots.
//!
//! The report of a dead host may still list a pool that has moved. So each pool stores a counter (`tenure`) that rises at every move, and
//! the report with the highest tenure is the newest. But an agent could report anything. So we accept a new owner only if the administrator
//! has named that host for the pool, or the previous owner has stopped reporting the pool. Several controllers may do this at the same
//! time.

mod plan;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use self::plan::{ReportedPool, Reports, objection, repoint, reports_by_guid};
use crate::model::event;
use crate::model::object::Object;
use crate::model::pool::{self, Pool, PoolOwnership};
use crate::model::storage_node::StorageNode;
use crate::store::agents::Agents;
use crate::store::{self, Change, Objects, Store};

/// The pause before a failed write is tried again.
const RETRY: Duration = Duration::from_secs(5);

/// The reports with which a Pool object was last updated.
#[derive(Debug)]
struct AppliedReports {
    reports: Reports,
    /// Whether the newest claim was rejected. That can change even if the reports do not, for example when a Lease expires.
    is_disputed: bool,
}

/// Watches the hosts' reports and updates the owners, until the store is closed.
pub async fn follow_owners<S: Store>(store: Arc<S>) {
    let mut host_changes = store.storage_nodes().watch(None);
    let mut pool_changes = store.pools().watch(None);
    let mut agents = store.agents();
    let mut hosts: BTreeMap<String, Arc<StorageNode>> = BTreeMap::new();
    let mut settled: HashMap<String, AppliedReports> = HashMap::new();
    let mut is_listed = false;
    loop {
        if !is_listed && let Ok(listed) = store.storage_nodes().list().await {
            for host in listed.objects {
                let name = host.metadata.name.clone();
                hosts.entry(name).or_insert_with(|| Arc::new(host));
            }
            is_listed = true;
        }
        let reports = reports_by_guid(hosts.values().map(AsRef::as_ref));
        let known = agents.borrow_and_update().clone();
        // Wait for the full list of hosts. If a pool's owner were missing from it, the owner would seem to have stopped reporting the pool.
        let is_done = is_listed && settle_all(&*store, reports, &known, &mut settled).await;
        tokio::select! {
            change = host_changes.next() => match change {
                None => return,
                Some(Change::Stored(host)) => drop(hosts.insert(host.metadata.name.clone(), host)),
                Some(Change::Removed(name)) => drop(hosts.remove(&name)),
            },
            Some(change) = pool_changes.next() => if let Change::Removed(name) = change {
                settled.retain(|guid, _| pool::name_of(guid) != name);
            },
            Ok(()) = agents.changed() => {}
            () = sleep_until(Instant::now() + RETRY), if !is_done => {}
        }
    }
}

/// Updates the pools whose reports have changed or are disputed. Returns whether all writes succeeded.
async fn settle_all<S: Store>(
    store: &S,
    mut all: BTreeMap<String, Reports>,
    agents: &Agents,
    settled: &mut HashMap<String, AppliedReports>,
) -> bool {
    // Include the known pools that no host reports any more.
    for guid in settled.keys() {
        all.entry(guid.clone()).or_default();
    }
    let mut is_done = true;
    for (guid, reports) in all {
        let unchanged = settled.get(&guid).filter(|last| last.reports == reports);
        if unchanged.is_some_and(|last| !last.is_disputed) {
            continue;
        }
        let is_already_logged = unchanged.is_some();
        let outcome = loop {
            match settle(store, &guid, &reports, agents).await {
                // Retry, since agents write to the same objects.
                Err(store::Error::Conflict(..) | store::Error::Exists(..)) => {}
                outcome => break outcome,
            }
        };
        match outcome {
            Ok(dispute) => {
                let is_disputed = dispute.is_some();
                if let Some(event) = dispute.filter(|_| !is_already_logged) {
                    tracing::warn!(guid, note = event.note, "a report of a pool does not count");
                    store.publish_event(event);
                }
                let now = AppliedReports {
                    reports,
                    is_disputed,
                };
                settled.insert(guid, now);
            }
            Err(error) => {
                is_done = false;
                tracing::warn!(%error, guid, "the owner of the pool was not written: this is tried again");
            }
        }
    }
    is_done
}

/// Records the owner of one pool. Returns an Event if the newest claim is rejected.
async fn settle<S: Store>(
    store: &S,
    guid: &str,
    reports: &Reports,
    agents: &Agents,
) -> Result<Option<event::Event>, store::Error> {
    let newest = reports.claims.first().map(|claim| &claim.ownership.node);
    let object = match (store.pools().get(&pool::name_of(guid)).await?, newest) {
        (Some(object), _) => object,
        (None, Some(node)) => store.pools().create(Pool::new(guid, node)).await?,
        (None, None) => return Ok(None),
    };
    let objection_to = |node: &str| objection(&object, node, reports, agents);
    let dispute = newest.and_then(|node| {
        let note = format!(
            "reports the pool as its own, but does not get its volumes, because {}; if it has the pool, set spec.ownerNode to it",
            objection_to(node)?
        );
        Some(event::pool_not_moved(&object, node, &note))
    });
    let mut claims = reports.claims.iter();
    match claims.find(|claim| objection_to(&claim.ownership.node).is_none()) {
        Some(now) if now.ownership.tenure >= object.status.tenure => {
            give_to(store, object, now, reports).await?;
        }
        // Another controller has already recorded a newer report than any that we have seen.
        Some(_) => {}
        None => leave_without_host(store, object).await?,
    }
    Ok(dispute)
}

/// Records the owner of a pool. After a move, the volumes and snapshots are updated before the Pool. If we are interrupted, the next
/// controller then still finds the old tenure in the Pool, and finishes the job.
async fn give_to<S: Store>(
    store: &S,
    mut object: Pool,
    now: &ReportedPool,
    reports: &Reports,
) -> Result<(), store::Error> {
    let ownership = &now.ownership;
    if object.status.tenure < ownership.tenure {
        let mut earlier = reports.hosts.clone();
        earlier.insert(object.status.node.clone());
        earlier.insert(object.spec.owner_node.clone());
        // A host that has another pool of the same name keeps what names that one.
        for host in store.storage_nodes().list().await?.objects {
            let mut pools = host.status.pools.iter();
            if pools.any(|p| p.name == ownership.name && p.guid != object.spec.pool_guid) {
                earlier.remove(&host.spec.node_name);
            }
        }
        reassign(store, &object.spec.pool_guid, now, &earlier).await?;
        if object.spec.owner_node != ownership.node {
            object.spec.owner_node.clone_from(&ownership.node);
            object = store.pools().update_spec(object).await?;
        }
    }
    let status = PoolOwnership {
        importer: object.status.importer.clone(),
        ..ownership.clone()
    };
    write_status(store, object, status).await
}

/// Points a pool's volumes, replicas, incoming moves and snapshots at the pool's new owner. `earlier` lists the possible previous owners.
async fn reassign<S: Store>(
    store: &S,
    guid: &str,
    now: &ReportedPool,
    earlier: &BTreeSet<String>,
) -> Result<(), store::Error> {
    let node = &now.ownership.node;
    let mut volumes = store.volumes().list().await?.objects;
    volumes.retain_mut(|volume| repoint(volume, guid, now, earlier));
    let mut snapshots = store.snapshots().list().await?.objects;
    snapshots.retain(|s| s.spec.pool_guid == guid && s.spec.owner_node != *node);
    for snapshot in &mut snapshots {
        snapshot.spec.owner_node.clone_from(node);
    }
    write_all(store.volumes(), volumes).await?;
    write_all(store.snapshots(), snapshots).await
}

/// Writes the specs of these objects, except of those that are gone.
pub(super) async fn write_all<T: Object>(
    objects: &impl Objects<T>,
    changed: Vec<T>,
) -> Result<(), store::Error> {
    for object in changed {
        match objects.update_spec(object).await {
            Ok(_) | Err(store::Error::NotFound(..)) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Records that the pool currently has no owner.
async fn leave_without_host<S: Store>(store: &S, object: Pool) -> Result<(), store::Error> {
    let status = PoolOwnership {
        node: String::new(),
        since: String::new(),
        health: String::new(),
        ..object.status.clone()
    };
    write_status(store, object, status).await
}

async fn write_status<S: Store>(
    store: &S,
    object: Pool,
    status: PoolOwnership,
) -> Result<(), store::Error> {
    if object.status != status {
        let changed = Pool { status, ..object };
        store.pools().update_status(changed).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests;
