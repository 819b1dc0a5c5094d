//! What an administrator can ask for, and the task that carries it out. A request only records an intent, so it goes on when its command
//! has ended.

#[cfg(test)]
mod tests;

use std::sync::Arc;

use super::drains::{self, Drains};
pub use super::drains::{request as request_drain, uncordon};
use super::failovers::Failovers;
pub use super::failovers::PodDeleter;
#[cfg(test)]
pub use super::failovers::request as request_failover;
use super::forget;
use super::moves::{self, Listener};
use super::requests::{Destination, Observed, Result, Setting, require, title, write};
use crate::model::storage_node::StorageNode;
use crate::model::volume::Volume;
use crate::model::volume::copies::Place;
use crate::store::Store;

/// Where a controller runs.
#[derive(Debug)]
pub enum Mode {
    /// On a standalone host with these peers.
    Standalone(Vec<String>),
    /// In a cluster, with the means to delete pods if it has that right.
    Cluster(Option<PodDeleter>),
}

struct Tasks {
    failovers: Failovers,
    drains: Drains,
}

impl Listener for Tasks {
    fn volume(&self, name: &str, volume: Option<&Volume>) {
        self.failovers.notice(name, volume);
        self.drains.notice_change();
    }

    fn host(&self, host: &StorageNode) {
        self.drains.notice_host(host);
    }
}

/// Does the controller's part of moves, failovers and drains, until the store is closed. Any number of controllers may run this at once.
pub async fn carry_out<S: Store>(store: Arc<S>, mode: Mode) {
    let setting = Setting {
        is_standalone: matches!(mode, Mode::Standalone(_)),
        ..Setting::default()
    };
    let (peers, pods) = match mode {
        Mode::Standalone(peers) => (peers, None),
        Mode::Cluster(pods) => (Vec::new(), pods),
    };
    let tasks = Tasks {
        failovers: Failovers::default(),
        drains: Drains::default(),
    };
    // The watches must have begun before the drains are listed.
    tokio::select! {
        biased;
        () = Box::pin(moves::follow(&*store, &peers, &tasks)) => {}
        () = Box::pin(tasks.failovers.run(&*store, pods.as_ref())) => {}
        () = Box::pin(forget::finalize_snapshots(&*store)) => {}
        () = Box::pin(tasks.drains.run(&*store, setting)) => {}
    }
}

/// Asks for the move of the volume with this handle or claim. Returns what the plan has seen, and the destination, where the volume may
/// be already.
pub async fn request_move(
    store: &impl Store,
    setting: &Setting,
    name: &str,
    wanted: &Destination,
) -> Result<(Observed, Place)> {
    loop {
        let seen = Observed::read(store, setting).await?;
        let mut volume = seen.find(name)?.clone();
        let to = moves::plan::destination(&seen, &volume, wanted)
            .map_err(|why| why.leads_to(&format!("{} cannot move", title(&volume))))?;
        let is_requested = to == volume.place() || volume.relocation().moves_to().is_some();
        volume.request_move(to.clone());
        if is_requested || write(store, [volume]).await? {
            return Ok((seen, to));
        }
    }
}

/// Cancels a move, and ends the drain that would begin it again. Returns the volume, and the destination if it had one.
pub async fn cancel_move(
    store: &impl Store,
    setting: &Setting,
    name: &str,
) -> Result<(Volume, Option<Place>)> {
    loop {
        let mut volume = Observed::read(store, setting).await?.find(name)?.clone();
        require!(
            !volume.is_changing_pools(),
            "it is too late to cancel, because {name} is already switching pools: move it back afterwards"
        );
        let Some(to) = volume.cancel_move() else {
            return Ok((volume, None));
        };
        drains::end(store, &volume.spec.owner_node, |_| true).await?;
        if write(store, [volume.clone()]).await? {
            return Ok((volume, Some(to)));
        }
    }
}

/// Asks for the destruction of the volume's diverged copies, if it has any. Returns what the plan has seen.
pub async fn request_resync(store: &impl Store, setting: &Setting, name: &str) -> Result<Observed> {
    loop {
        let seen = Observed::read(store, setting).await?;
        let changed = moves::plan::resync(&seen, name)?;
        if write(store, changed).await? {
            return Ok(seen);
        }
    }
}
