//! Answers one query.

use std::time::Duration;

use zvolt_kernel::zfs::Snapshot;

use super::Service;
use super::plan::{Extent, Scanned, union};
use super::scan::{Stream, busy, refusal_of};
use crate::agent::host::changed_blocks::{KnownHoles as _, ScanHost};
use crate::agent::host::dataset::Dataset;
use crate::agent::host::failure::Failure;
use crate::agent::host::real::zfs::bookmarks;
use crate::agent::host::snapshots::{Owner, owner};
use crate::agent::reconcile::pass::Pass;
use crate::agent::volumes::plan::preconditions;
use crate::model::changed_blocks::{Base, Page, Query, Refusal, SnapshotRef};
use crate::model::volume::reason;
use crate::model::{names, quote};
use crate::store::Store;

/// How long a query waits for its turn. The controller's time limit for a page includes this.
const TURN_LIMIT: Duration = Duration::from_secs(120);

/// A snapshot or a bookmark, where it is now.
struct Found<H: ScanHost> {
    at: SnapshotRef,
    createtxg: u64,
    volblocksize: Option<u64>,
    /// The folder of the zvol that has it.
    holes: H::Holes,
}

impl From<Failure> for Refusal {
    fn from(failure: Failure) -> Self {
        match failure.reason == reason::BUSY {
            true => Self::Busy(failure.message),
            false => Self::Failed(failure.message),
        }
    }
}

fn deleted(snapshot: &SnapshotRef) -> Refusal {
    Refusal::NotFound(format!("snapshot {} was deleted", snapshot.path))
}

impl<S: Store, H: ScanHost> Service<S, H> {
    pub(super) fn page(&self, query: &Query) -> Result<Page, Refusal> {
        let reconciler = &*self.reconciler;
        // A query waits outside the pool's gate, so it does not delay an export. If the gate closes or the agent stops, the running
        // scans end, and each waiting query then gets its turn and is refused.
        let place = self.queue.join(&query.pool);
        let has_turn = place.wait_for_turn(TURN_LIMIT);
        if *self.stop.borrow() {
            return Err(Refusal::Busy("the agent is stopping: try again".into()));
        }
        let _entered = reconciler.pool_gates.enter(&query.pool).ok_or_else(|| {
            Refusal::Busy(format!(
                "pool {} is not served by {} at the moment: try again",
                query.pool, reconciler.site.node
            ))
        })?;
        let pool = reconciler.host.pool(&query.pool)?;
        preconditions::usable(
            &query.pool,
            Some(&query.pool_guid),
            pool.as_ref(),
            &reconciler.site,
        )?;
        // The pool is checked first, or callers would wait forever behind scans that hang in a suspended pool.
        if !has_turn {
            return Err(Refusal::Queued);
        }
        let mut pass = Pass::start(reconciler, &query.target.path);
        let (target, base) = match self.find_both(&mut pass, query) {
            // A promotion may have moved the bookmark during the search, which it cannot do while the pool is locked.
            Err(Refusal::NotFound(_)) => {
                pass.lock_pool(&query.pool)?;
                self.find_both(&mut pass, query)?
            }
            found => found?,
        };
        // This unlocks the pool.
        drop(pass);
        let Some(base) = base else {
            return Ok(self
                .scan(&target, None, &[], query.offset)?
                .page(None, query.size));
        };
        if base.createtxg >= target.createtxg {
            return Err(Refusal::Invalid(format!(
                "the base {} is not older than the target {}: name the earlier snapshot as the base",
                base.at.path, target.at.path
            )));
        }
        let holes = self.holes_of_base(&base, &target)?;
        let scanned = self.scan(&target, Some(&base.at), &holes, query.offset)?;
        Ok(scanned.page(Some(&holes), query.size))
    }

    fn find_both(
        &self,
        pass: &mut Pass<'_, S, H>,
        query: &Query,
    ) -> Result<(Found<H>, Option<Found<H>>), Refusal> {
        let target = self
            .find_snapshot(pass, &query.target)?
            .ok_or_else(|| deleted(&query.target))?;
        let Some(base) = &query.base else {
            return Ok((target, None));
        };
        if let Some(live) = &base.live
            && let Some(found) = self.find_snapshot(pass, live)?
        {
            return Ok((target, Some(found)));
        }
        let bookmark = self.find_bookmark(base, &target)?;
        Ok((target, Some(bookmark)))
    }

    fn find_snapshot(
        &self,
        pass: &mut Pass<'_, S, H>,
        wanted: &SnapshotRef,
    ) -> Result<Option<Found<H>>, Refusal> {
        let is_wanted =
            |found: &Snapshot| found.guid == wanted.guid && owner(found) == Owner::Object;
        let Some(found) =
            pass.find_snapshot(names::pool_of(&wanted.path), &wanted.path, is_wanted)?
        else {
            return Ok(None);
        };
        if found.volsize.is_none() {
            return Err(Refusal::Invalid(format!(
                "{} has files and no blocks: restore it, and back up the files",
                found.name
            )));
        }
        let zvol = self.zvol_of(&found.name)?;
        Ok(Some(Found {
            holes: self.reconciler.host.holes_of(zvol.guid),
            volblocksize: zvol.volblocksize,
            createtxg: found.createtxg,
            at: SnapshotRef {
                path: found.name,
                guid: found.guid,
            },
        }))
    }

    /// Searches the target's zvol, and then its origins, to which a promotion moves the older bookmarks.
    fn find_bookmark(&self, base: &Base, target: &Found<H>) -> Result<Found<H>, Refusal> {
        let mut next = Some(target.at.path.clone());
        while let Some(snapshot) = next {
            let zvol = self.zvol_of(&snapshot)?;
            let all = self
                .reconciler
                .host
                .bookmarks(names::split_snapshot(&snapshot).0);
            let found = all
                .map_err(refusal_of)?
                .into_iter()
                .rfind(|bookmark| match &base.live {
                    Some(live) => bookmark.guid == live.guid,
                    None => bookmarks::is_left_by(bookmark, &base.id),
                });
            if let Some(found) = found {
                return Ok(Found {
                    holes: self.reconciler.host.holes_of(zvol.guid),
                    volblocksize: zvol.volblocksize,
                    createtxg: found.createtxg,
                    at: SnapshotRef {
                        path: found.name,
                        guid: found.guid,
                    },
                });
            }
            next = zvol.origin;
        }
        Err(Refusal::NotFound(format!(
            "the base {} does not exist, and has left no bookmark in this pool: take a full backup",
            quote(&base.id)
        )))
    }

    fn zvol_of(&self, snapshot: &str) -> Result<Dataset, Refusal> {
        let found = self
            .reconciler
            .host
            .dataset(names::split_snapshot(snapshot).0)?;
        found.ok_or_else(|| busy(snapshot))
    }

    /// The known holes of a base. A snapshot that was never listed is scanned for one page first.
    fn holes_of_base(&self, base: &Found<H>, target: &Found<H>) -> Result<Vec<Extent>, Refusal> {
        // If a promotion has moved the base, its file has stayed with the target's zvol.
        let known = [base, target]
            .into_iter()
            .find_map(|found| found.holes.load(base.at.guid));
        if known.is_some() || base.at.path.contains('#') {
            return Ok(known.unwrap_or_default());
        }
        match self.scan(base, None, &[], 0) {
            Ok(scanned) => Ok(scanned.holes(&[])),
            Err(refusal @ Refusal::Busy(_)) => Err(refusal),
            Err(error) => {
                tracing::debug!(%error, "the holes of a base are not known, so its delta may name empty space");
                Ok(Vec::new())
            }
        }
    }

    /// Scans one page of a snapshot, and remembers its holes.
    fn scan(
        &self,
        found: &Found<H>,
        base: Option<&SnapshotRef>,
        base_holes: &[Extent],
        offset: u64,
    ) -> Result<Scanned, Refusal> {
        let (reconciler, target) = (&*self.reconciler, &found.at);
        let path = target.path.as_str();
        let running = reconciler.scans.begin(path).ok_or_else(|| busy(path))?;
        // From here on a deletion waits for us. One that came earlier has left a snapshot that ZFS destroys with its last clone, and
        // a send would get in the way of that.
        if reconciler
            .host
            .snapshot(path)?
            .ok_or_else(|| busy(path))?
            .is_deferred
        {
            return Err(deleted(target));
        }
        let must_stop = || {
            running.must_stop()
                || *self.stop.borrow()
                || reconciler.pool_gates.is_closed(names::pool_of(path))
        };
        let stream = Stream {
            target,
            base,
            offset,
            block_size: found.volblocksize.unwrap_or(1),
            must_stop: &must_stop,
        };
        let scanned = stream.scan(&reconciler.host)?;
        let known = found.holes.load(target.guid);
        let holes = union(
            known.as_deref().unwrap_or_default(),
            &scanned.holes(base_holes),
        );
        if known.as_ref() != Some(&holes)
            && let Err(error) = found.holes.store(target.guid, holes)
        {
            tracing::warn!(%error, snapshot = path, folder = ?found.holes, "the holes cannot be stored, so the next delta may name empty space");
        }
        Ok(scanned)
    }
}
