//! The space that a transfer needs: in the volume's pool for its snapshot, and in the copy's pool for its data.

use std::time::Duration;

use zvolt_kernel::zfs::Snapshot;

use super::Job;
use super::route::Route;
use super::source::Source;
use crate::agent::copies::Copies;
use crate::agent::copies::protocol::{Action, Found};
use crate::agent::host::copies::{CopyHost, ZfsCalls as _};
use crate::agent::host::copy_record::parse_snapshot;
use crate::agent::host::dataset::Dataset;
use crate::agent::host::failure::Failure;
use crate::agent::host::real::zfs_errors::zfs_failure;
use crate::channel::peers::Pace;
use crate::model::names;
use crate::model::volume::copies::CopySpace;
use crate::model::volume::reason;
use crate::ops::{Locked as _, clock};
use crate::store::Store;

/// A snapshot that waits may keep one part in this many of the space that is still free.
const SPARE_PART: u64 = 4;
/// Even the snapshot of an idle volume keeps some metadata. Up to so many bytes must not stop it from leaving a full pool.
const TRIFLE: u64 = 1 << 20;
/// After so many restarts for lack of space, a transfer waits for a change, or for [`REST`], since the pod may calm down.
const MAX_RESTARTS: u32 = 3;
const REST: Duration = Duration::from_secs(1800);

/// Whether a snapshot that is being sent keeps too much. A fast writer gets a larger floor than the margin.
fn is_at_floor(kept: u64, free: u64, margin: u64) -> bool {
    kept > TRIFLE.max(free / SPARE_PART) && free < margin.max(kept / 2)
}

/// Notes whether a round leaves its copies smaller. Those of a group in one place count as one, because no member frees anything until
/// all have arrived.
pub(super) fn note_shrinking(routes: &mut [Route]) {
    for at in 0..routes.len() {
        let beside = routes
            .iter()
            .filter(|r| r.subject.place == routes[at].subject.place);
        let before: u64 = beside.clone().map(|r| r.found.logical_bytes).sum();
        let after = beside.map(|r| r.source.dataset.space.logical).sum();
        // The metadata of a volume and its copy differ a little even if their data does not.
        routes[at].shrinks = before.saturating_sub(after) > TRIFLE.max(before / 100);
    }
}

impl<S: Store, H: CopyHost> Job<'_, S, H> {
    /// Fails if a snapshot would take too much of the pool. That of a thick volume needs the space of its data once more.
    pub(super) fn check_room(&self, source: &Source) -> Result<(), Failure> {
        let space = &source.dataset.space;
        let needed = space
            .refreservation
            .saturating_sub(space.unused_refreservation);
        if needed == 0 {
            return Ok(());
        }
        let (free, _) = self.copies.free_and_margin(&source.name)?;
        if needed <= free / 2 {
            return Ok(());
        }
        let message = format!(
            "a snapshot of this thick volume takes {needed} bytes, more than half of its pool's free space: free {} bytes, or make it thin",
            2 * needed - free
        );
        Err(Failure::transient(reason::NO_SPACE, message))
    }

    /// Fails if another snapshot would only be given up like the last ones.
    pub(super) fn check_has_chance(&self, route: &Route) -> Result<(), Failure> {
        let tally = self.tally(route, |tally| *tally);
        let has_rested = tally.advanced_at.is_none_or(|at| clock::since(at) > REST);
        if tally.restarts < MAX_RESTARTS
            || has_rested
            || route.volume.status.published_initiators.is_empty()
        {
            return Ok(());
        }
        let (free, _) = self.copies.free_and_margin(&route.source.name)?;
        if free >= tally.wanted_free {
            return Ok(());
        }
        let message = format!(
            "the transfer has started over {} times, because {} has no space for what is overwritten meanwhile: stop the pod, or free {} bytes",
            tally.restarts,
            route.subject.source,
            tally.wanted_free - free
        );
        Err(Failure::transient(reason::NO_SPACE, message))
    }

    /// The sizes of the streams of these snapshots, in bytes. Fails unless the copy has space for all, since some of them are of no use.
    /// While a pod waits, nothing is measured.
    pub(super) fn measure(
        &self,
        route: &mut Route,
        snapshots: &[Snapshot],
    ) -> Result<Vec<u64>, Failure> {
        if self.pace() == Pace::Unlimited || snapshots.is_empty() {
            return Ok(vec![0; snapshots.len()]);
        }
        let mut from = route.base()?.map(|base| base.name);
        let sizes = Vec::from_iter(snapshots.iter().map(|snapshot| {
            let from = from.replace(snapshot.name.clone());
            self.copies
                .zfs()
                .send_size(&snapshot.name, from.as_deref())
                .unwrap_or_default()
        }));
        let arrived = route.found.partial.map_or(0, |partial| partial.bytes);
        let needed = sizes.iter().sum::<u64>().saturating_sub(arrived);
        if needed > route.found.available {
            let now: Found = self.ask(&route.subject, Action::Observe)?;
            route.found.available = match route.shrinks {
                true => now.available.max(now.available_to_shrink),
                false => now.available,
            };
        }
        let missing_bytes = needed.saturating_sub(route.found.available);
        route.found.available = route.found.available.saturating_sub(needed);
        let place = &route.subject.place;
        let data_bytes = route.source.dataset.space.referenced;
        let reported = self.update_copy(&mut route.volume, place, |copy| {
            if copy
                .space
                .is_none_or(|old| old.missing_bytes != missing_bytes)
            {
                copy.space = Some(CopySpace {
                    data_bytes,
                    missing_bytes,
                });
            }
        });
        if let Err(error) = reported {
            tracing::debug!(%error, "the space of a copy was not reported");
        }
        if missing_bytes == 0 {
            return Ok(sizes);
        }
        let trash = match route.found.trash_bytes {
            0 => String::new(),
            bytes => format!(" (its trash has {bytes}: see zvolt trash list)"),
        };
        let message = format!(
            "{place} has no space for the next {needed} bytes and a margin: free at least {missing_bytes} bytes{trash}, or choose another pool"
        );
        Err(Failure::transient(reason::NO_SPACE, message))
    }
}

impl<S: Store, H: CopyHost> Copies<S, H> {
    /// Takes a snapshot or a bookmark of `dataset`, with the working reserve if its pool is full.
    pub(super) fn with_room(
        &self,
        dataset: &str,
        work: impl FnMut() -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        self.reconciler
            .reserve
            .with_room(self.host(), dataset, work)
    }

    /// Whether a snapshot was deleted, and keeps space that its pool needs.
    pub(super) fn is_burden(&self, snapshot: &str) -> bool {
        let found = self.host().snapshot(snapshot).ok().flatten();
        found
            .filter(|found| found.is_deferred)
            .is_some_and(|found| {
                self.free_and_margin(names::split_snapshot(snapshot).0)
                    .is_ok_and(|(free, margin)| is_at_floor(found.used, free, margin))
            })
    }

    /// The bytes that a thick volume reserves once more because of a round's snapshot: those that no other kind of snapshot shares.
    fn reserved_twice(&self, snapshot: &Snapshot, dataset: &Dataset) -> Result<u64, Failure> {
        let all = self
            .host()
            .snapshots(names::split_snapshot(&snapshot.name).0)?;
        let shared = match all.iter().rfind(|s| parse_snapshot(&s.name).is_none()) {
            Some(newer) if newer.createtxg > snapshot.createtxg => return Ok(0),
            Some(older) => Some(&older.name),
            None => dataset.origin.as_ref(),
        };
        match shared {
            Some(shared) => self
                .zfs()
                .written_since(&snapshot.name, shared)
                .map_err(zfs_failure),
            None => Ok(snapshot.referenced),
        }
    }

    fn free_space_of(&self, snapshot: &str, is_alone: bool) -> Result<(), Failure> {
        let (name, _) = names::split_snapshot(snapshot);
        let Some((found, dataset)) = self
            .host()
            .snapshot(snapshot)?
            .zip(self.host().dataset(name)?)
        else {
            self.unsent.locked().remove(snapshot);
            return Ok(());
        };
        if self.reconciler.doomed_snapshots.locked().contains(snapshot) {
            return self.destroy_sent(snapshot);
        }
        let space = &dataset.space;
        let (free, margin) = self.free_and_margin(name)?;
        let mut kept = found.used;
        // ZFS charges no snapshot for the blocks that several of them keep, so count all that the volume has given up since this one.
        if !is_alone {
            let written = self
                .zfs()
                .written_since(name, snapshot)
                .map_err(zfs_failure)?;
            kept = (found.referenced + written).saturating_sub(space.referenced);
        }
        let handle = dataset.handle.as_deref().unwrap_or_default();
        let (_, label) = parse_snapshot(snapshot).unwrap_or_default();
        let is_under_way = self.attempts.of(handle, label).is_under_way();
        let keeps_too_much = match is_under_way {
            true => is_at_floor(kept, free, margin),
            false => kept > free / SPARE_PART,
        };
        let is_reserved_twice = space.refreservation > 0
            && found.referenced / SPARE_PART > free
            && self.reserved_twice(&found, &dataset)? / SPARE_PART > free;
        if !keeps_too_much && !is_reserved_twice {
            return Ok(());
        }
        tracing::warn!(
            snapshot,
            kept,
            free,
            "the pool is short of space, so this snapshot is destroyed before it was sent"
        );
        if is_under_way {
            self.attempts.note(handle, label, |tally| {
                tally.restarts += 1;
                tally.wanted_free = 2 * (kept + free.max(margin));
            });
        }
        self.destroy_sent(snapshot)
    }
}

/// Destroys the unsent snapshots that take too much space. Their transfers start over with newer ones. Blocks.
pub(in crate::agent::copies) fn free_space<S: Store, H: CopyHost>(copies: &Copies<S, H>) {
    let unsent = copies.unsent.locked().clone();
    for snapshot in &unsent {
        let prefix = format!("{}@", names::split_snapshot(snapshot).0);
        let count = unsent
            .range(prefix.clone()..)
            .take_while(|other| other.starts_with(&prefix))
            .count();
        if let Err(error) = copies.free_space_of(snapshot, count == 1) {
            tracing::debug!(%error, snapshot, "its space is checked again later");
        }
    }
}
