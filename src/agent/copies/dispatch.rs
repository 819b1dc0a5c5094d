//! Watches the store, and runs the jobs of the [`Schedule`] on threads of their own.
//!
//! No field selector finds the volumes that have a copy on a host. So a host watches those that it serves until it takes part in a copy, and
//! all volumes from then on.

use std::collections::HashSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::sleep_until;

use super::schedule::{Ending, Schedule};
use super::{Copies, owner, plan};
use crate::agent::host::copies::CopyHost;
use crate::agent::reconcile::listing::list_when_reachable;
use crate::model::storage_node::StorageNode;
use crate::model::volume::Volume;
use crate::ops::Locked;
use crate::ops::clock;
use crate::store::{self, Change, Objects, Store, Watch};

/// How often we check the space that unsent snapshots take, and retry to destroy the copies of deleted volumes.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(3);

pub(super) async fn run<S: Store, H: CopyHost>(copies: Arc<Copies<S, H>>) {
    tokio::select! {
        Err(error) = follow(&copies) => tracing::error!(%error, "no volume is copied any more: restart the agent"),
        () = repeat(&copies, &copies.takes_part, |c| !c.unsent.locked().is_empty(), owner::free_space) => {}
        () = repeat(&copies, &copies.takes_part, |c| !c.leaving.overdue().is_empty(), Copies::fence_overdue) => {}
        () = repeat(&copies, &copies.takes_part, |c| !c.holds.is_empty(), Copies::release_idle_holds) => {}
        () = repeat(&copies, &copies.takes_part, |c| c.bookings.has_interrupted(), Copies::drop_partial_data) => {}
        () = repeat(&copies, &copies.has_notes, |c| c.has_notes.send_replace(false), owner::discard_noted) => {}
    }
}

async fn until_set(flag: &watch::Sender<bool>) {
    // This cannot fail while the sender is borrowed.
    drop(flag.subscribe().wait_for(|is_set| *is_set).await);
}

/// It has no timer while `is_enabled` is false, so a host without copies does not wake up.
async fn repeat<S: Store, H: CopyHost>(
    copies: &Arc<Copies<S, H>>,
    is_enabled: &watch::Sender<bool>,
    is_needed: fn(&Copies<S, H>) -> bool,
    work: fn(&Copies<S, H>),
) {
    loop {
        until_set(is_enabled).await;
        sleep_until((clock::now() + UPKEEP_INTERVAL).into()).await;
        if is_needed(copies) {
            let copies = copies.clone();
            // This fails only if the thread panics, which is logged.
            let _ = spawn_blocking(move || work(&copies)).await;
        }
    }
}

async fn follow<S: Store, H: CopyHost>(copies: &Arc<Copies<S, H>>) -> Result<(), store::Error> {
    let store = copies.store();
    let (mut volumes, mut hosts) = (
        store.volumes().watch_of_host(copies.node()),
        store.storage_nodes().watch(None),
    );
    let (mut schedule, mut jobs) = (Schedule::new(copies.node(), clock::now()), JoinSet::new());
    let mut own_pools = Vec::new();
    for host in list_when_reachable(store.storage_nodes()).await?.objects {
        let change = Change::Stored(Arc::new(host));
        note_own_pools(copies, &mut own_pools, &change);
        copies.peers.note(&change);
    }
    let mut served = Served::default();
    for volume in list_when_reachable(store.volumes()).await?.objects {
        // An earlier agent may have left partial data, whose sender never comes back.
        for place in plan::destinations(&volume).filter(|place| place.node == copies.node()) {
            copies
                .bookings
                .note_interrupted(&volume.metadata.name, volume.spec.volume_type, place);
        }
        if concerns(&volume, copies.node()) {
            copies.takes_part.send_replace(true);
        }
        served.note(&Change::Stored(Arc::new(volume)), copies.node());
    }
    let mut watches_all = false;
    loop {
        let now = clock::now();
        for order in schedule.start(now) {
            let copies = copies.clone();
            jobs.spawn_blocking(move || {
                let ending = catch_unwind(AssertUnwindSafe(|| owner::run(&copies, &order)));
                (order, ending.unwrap_or(Ending::Failed))
            });
        }
        let next = schedule.next_due(now);
        // Most changes concern no copy, and must not cost a look at all volumes.
        loop {
            tokio::select! {
                change = volumes.next() => match change {
                    Some(change) if watches_all => if !note(copies, &mut schedule, change) { continue },
                    Some(change) => {
                        if served.note(&change, copies.node()) { copies.takes_part.send_replace(true); }
                        continue;
                    }
                    None => return Ok(()),
                },
                () = until_set(&copies.takes_part), if !watches_all => {
                    volumes = watch_all(copies, &mut schedule).await?;
                    watches_all = true;
                }
                Some(change) = hosts.next() => {
                    note_own_pools(copies, &mut own_pools, &change);
                    if copies.peers.note(&change) { schedule.retry_now(clock::now()) }
                }
                Some(Ok((order, ending))) = jobs.join_next() => schedule.finish(&order, ending, clock::now()),
                () = sleep_until(next.unwrap_or(now).into()), if next.is_some() => {}
            }
            break;
        }
    }
}

/// The volumes of a host that has had no part in a copy, without those that are being deleted.
#[derive(Default)]
struct Served(HashSet<String>);

impl Served {
    /// Returns whether the host has to watch all volumes now. One that leaves may have failed over to a replica that a restored store had
    /// forgotten, and then its nodes must be fenced here (rule 16).
    fn note(&mut self, change: &Change<Volume>, node: &str) -> bool {
        match change {
            Change::Stored(volume) if volume.spec.owner_node == node => {
                match volume.is_deleting() {
                    true => self.0.remove(&volume.metadata.name),
                    false => self.0.insert(volume.metadata.name.clone()),
                };
                concerns(volume, node)
            }
            Change::Stored(volume) => self.0.remove(&volume.metadata.name),
            Change::Removed(handle) => self.0.remove(handle),
        }
    }
}

/// Notes the volumes of all hosts, and returns their watch.
async fn watch_all<S: Store, H: CopyHost>(
    copies: &Copies<S, H>,
    schedule: &mut Schedule,
) -> Result<Watch<Volume>, store::Error> {
    let volumes = copies.store().volumes();
    let watch = volumes.watch(None);
    // The cache comes first, because its watch does not report the removal of a volume that it never had.
    let all = match volumes.cached().await {
        Ok(all) => all,
        Err(_) => Vec::from_iter(
            list_when_reachable(volumes)
                .await?
                .objects
                .into_iter()
                .map(Arc::new),
        ),
    };
    for volume in all {
        note(copies, schedule, Change::Stored(volume));
    }
    Ok(watch)
}

/// A pool that is imported late may have notes about the copies of deleted volumes, and this host may have missed deletions.
fn note_own_pools<S: Store, H: CopyHost>(
    copies: &Copies<S, H>,
    known: &mut Vec<String>,
    change: &Change<StorageNode>,
) {
    if let Change::Stored(host) = change
        && host.spec.node_name == copies.node()
    {
        let usable = host.status.pools.iter().filter(|pool| pool.is_usable());
        let mut news = Vec::from_iter(usable.map(|pool| pool.guid.clone()));
        news.extend(host.metadata.annotations.deletions.clone());
        if news != *known {
            copies.has_notes.send_replace(true);
        }
        *known = news;
    }
}

/// Returns whether the schedule may have new work.
fn note<S: Store, H: CopyHost>(
    copies: &Copies<S, H>,
    schedule: &mut Schedule,
    change: Change<Volume>,
) -> bool {
    if matches!(&change, Change::Stored(volume) if awaits_admission(volume, copies.node())) {
        copies.peers.make_way();
    }
    copies.note_if_forgotten(&change);
    copies.leaving.note(&change, copies.node());
    let handle = match change {
        Change::Stored(volume) if concerns(&volume, copies.node()) => {
            copies
                .volumes
                .locked()
                .insert(volume.metadata.name.clone(), volume.clone());
            schedule.note(volume, clock::now());
            return true;
        }
        Change::Stored(volume) => volume.metadata.name.clone(),
        Change::Removed(handle) => handle,
    };
    schedule.forget(&handle);
    copies.attempts.forget(&handle);
    copies.volumes.locked().remove(&handle).is_some()
}

fn concerns(volume: &Volume, node: &str) -> bool {
    let mut places =
        plan::destinations(volume).chain(volume.status.copies.iter().map(|copy| &copy.place));
    match volume.spec.owner_node == node {
        _ if volume.forgotten_place_on(node).is_some() => true,
        true => {
            places.next().is_some()
                || volume.spec.has_relocated()
                || volume.relocation().move_status().is_some()
        }
        false => {
            let leaving = volume
                .pending_arrival()
                .into_iter()
                .flat_map(|arrival| &arrival.from);
            places.chain(leaving).any(|place| place.node == node)
        }
    }
}

fn awaits_admission(volume: &Volume, node: &str) -> bool {
    let mut mapped = volume.status.mapped_initiators.iter();
    volume.spec.owner_node == node
        && mapped.any(|mapped| !volume.is_published(&mapped.initiator_id))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::conformance::volume;

    #[test]
    fn rule_16_a_host_watches_all_volumes_once_one_has_left_without_a_deletion() {
        let stored = |host: &str, deleted_at: Option<&str>| {
            let mut volume = volume("v");
            volume.spec.owner_node = host.into();
            volume.metadata.deletion_timestamp = deleted_at.map(Into::into);
            Change::Stored(Arc::new(volume))
        };
        let removed = || Change::Removed("v".into());
        let widens = |changes: &[Change<Volume>]| {
            let mut served = Served::default();
            changes.iter().any(|change| served.note(change, "here"))
        };
        assert!(widens(&[stored("here", None), removed()]));
        assert!(widens(&[stored("here", None), stored("there", None)]));
        assert!(!widens(&[
            stored("here", None),
            stored("here", Some("now")),
            removed()
        ]));
        assert!(!widens(&[stored("there", None), removed()]));
    }
}
