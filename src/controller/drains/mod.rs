//! Moves all volumes and replicas away from a storage host whose StorageNode has the intent of a drain.
//!
//! Controllers and the command may plan at once. All write the volumes in the same order, and plan again at the first conflict, so a
//! group stays together.

pub mod plan;
mod space;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

use super::requests::{Destination, Error, Observed, Result, Setting, refuse, require, write};
use crate::model::event::{self, Event};
use crate::model::names;
use crate::model::storage_node::{DrainIntent, StorageNode};
use crate::model::volume::Volume;
use crate::ops::Locked as _;
use crate::store::agents::Agents;
use crate::store::{self, Objects, Store};

/// The shortest time between two plans. Each lists all volumes, and those that move change all the time.
const PAUSE: Duration = Duration::from_secs(5);

/// Cordons a host, and records its drain. Returns the intent; `None` if the definitions are too old for one, so that only the caller
/// drains the host.
pub async fn request(
    store: &impl Store,
    node: &str,
    wanted: &Destination,
) -> Result<Option<DrainIntent>> {
    require!(
        wanted.host.as_deref() != Some(node),
        "--host says where the volumes go: name another host than {node}"
    );
    let record = |host: &mut StorageNode| {
        host.spec.unschedulable = true;
        host.spec.drain = Some(DrainIntent {
            uid: host.metadata.uid.clone(),
            pool: wanted.to.clone(),
            node: wanted.host.clone(),
        });
    };
    let host = match edit(store, node, record).await {
        Err(Error::Store(error)) if error.needs_newer_chart() => {
            edit(store, node, |host| host.spec.unschedulable = true).await?
        }
        written => written?,
    };
    Ok(host
        .drain()
        .filter(|drain| destination_of(drain) == *wanted)
        .cloned())
}

/// Lets a host get new volumes and replicas again, and ends its drain. Moves that have begun go on.
pub async fn uncordon(store: &impl Store, node: &str) -> Result<()> {
    let open = |host: &mut StorageNode| {
        host.spec.unschedulable = false;
        host.spec.drain = None;
    };
    edit(store, node, open).await.map(drop)
}

/// Removes the intent of a host, if it has one that is meant. The host stays cordoned.
pub async fn end(
    store: &impl Store,
    node: &str,
    is_meant: impl Fn(&DrainIntent) -> bool,
) -> Result<()> {
    match edit(store, node, |host| {
        drop(host.spec.drain.take_if(|drain| is_meant(drain)))
    })
    .await
    {
        // A host that is gone has no drain.
        Ok(_) | Err(Error::Refused(_)) => Ok(()),
        Err(error) => Err(error),
    }
}

async fn edit(
    store: &impl Store,
    node: &str,
    change: impl Fn(&mut StorageNode),
) -> Result<StorageNode> {
    loop {
        let Some(mut host) = store.storage_nodes().get(&names::handle_of(node)).await? else {
            refuse!(
                "there is no storage host {node}: give its --node-id, and pass --namespace for a cluster"
            );
        };
        let before = host.spec.clone();
        change(&mut host);
        if host.spec == before {
            return Ok(host);
        }
        match store.storage_nodes().update_spec(host).await {
            Err(store::Error::Conflict(..)) => {}
            written => return Ok(written?),
        }
    }
}

/// Where a drain sends the volumes.
pub fn destination_of(drain: &DrainIntent) -> Destination {
    Destination {
        to: drain.pool.clone(),
        host: drain.node.clone(),
    }
}

/// Writes the volumes that a plan has changed. Returns false if one of them or the spec of `host` has changed since the plan was made;
/// the caller must then plan again.
pub async fn begin(
    store: &impl Store,
    host: &StorageNode,
    changed: &[Volume],
) -> Result<bool, store::Error> {
    for volume in changed {
        // The writes for a full host take long enough for somebody to uncordon it.
        let now = store.storage_nodes().get(&host.metadata.name).await?;
        if now.is_none_or(|now| now.spec != host.spec) || !write(store, [volume.clone()]).await? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Begins what can begin of a host's drain, and removes the intent once nothing is left. Returns what cannot leave.
pub(super) async fn advance(
    store: &impl Store,
    setting: &Setting,
    node: &str,
) -> Result<Vec<String>, store::Error> {
    loop {
        // A cancel ends the drain before it writes the volume, and the hosts are read last. So no cancelled move begins again.
        let seen = Observed::read(store, setting).await?;
        let Some(host) = seen.host(node).filter(|host| host.spec.drain.is_some()) else {
            return Ok(Vec::new());
        };
        let mut staying = Vec::new();
        if let Some(drain) = host.drain() {
            let plan = plan::plan(&seen, node, &destination_of(drain));
            if !begin(store, host, &plan.changed).await? {
                continue;
            }
            staying = plan.staying;
            if plan.is_unfinished {
                return Ok(staying);
            }
        }
        let mut host = host.clone();
        host.spec.drain = None;
        match store.storage_nodes().update_spec(host).await {
            Err(store::Error::Conflict(..)) => {}
            written => return written.map(|_| staying),
        }
    }
}

/// A controller's task for all drains. While there is none, it sends no request after its first.
#[derive(Debug, Default)]
pub(super) struct Drains {
    is_active: AtomicBool,
    changed: Notify,
    /// By host: the last Event about what cannot leave it.
    reported: Mutex<BTreeMap<String, Event>>,
}

impl Drains {
    pub(super) fn notice_change(&self) {
        if self.is_active.load(Ordering::Relaxed) {
            self.changed.notify_one();
        }
    }

    pub(super) fn notice_host(&self, host: &StorageNode) {
        match host.spec.drain {
            Some(_) => self.changed.notify_one(),
            None => self.notice_change(),
        }
    }

    pub(super) async fn run(&self, store: &impl Store, mut setting: Setting) {
        let mut agents = store.agents();
        loop {
            let outcome = self.advance_all(store, &mut setting).await;
            let is_active = self.is_active.load(Ordering::Relaxed);
            if let Err(error) = &outcome {
                tracing::warn!(%error, "the drains of storage hosts were not read or continued: this is tried again");
                self.changed.notify_one();
            }
            if is_active || outcome.is_err() {
                sleep_until(Instant::now() + PAUSE).await;
            }
            tokio::select! {
                biased;
                () = self.changed.notified() => {}
                Ok(()) = agents.changed(), if is_active => {}
            }
        }
    }

    async fn advance_all(
        &self,
        store: &impl Store,
        setting: &mut Setting,
    ) -> Result<(), store::Error> {
        let mut hosts = store.storage_nodes().list().await?.objects;
        let agents = store.agents().borrow().clone();
        setting.down = hosts
            .iter()
            .map(|host| host.spec.node_name.clone())
            .filter(|node| agents.may_be_down(node))
            .collect();
        hosts.retain(|host| host.spec.drain.is_some());
        self.is_active.store(!hosts.is_empty(), Ordering::Relaxed);
        if agents == Agents::Unknown {
            // Any host may be dead. An active task looks again when the Leases have been read.
            return Ok(());
        }
        let mut outcome = Ok(());
        let before = std::mem::take(&mut *self.reported.locked());
        for host in hosts {
            let node = &host.spec.node_name;
            let staying = advance(store, setting, node).await;
            if let Some(event) = staying
                .as_ref()
                .ok()
                .and_then(|staying| event::of_drain(&host, staying))
            {
                if before.get(node) != Some(&event) {
                    tracing::warn!("{}", event.note);
                    store.publish_event(event.clone());
                }
                self.reported.locked().insert(node.clone(), event);
            }
            outcome = outcome.and(staying.map(drop));
        }
        outcome
    }
}
