//! A volume and one of its copies, as both were observed, and the increments that bring the copy up to date.

use std::collections::BTreeSet;
use std::time::Duration;

use zvolt_kernel::zfs::{Bookmark, Snapshot};

use super::Job;
use super::attempts::Tally;
use super::source::Source;
use crate::agent::copies::protocol::{Action, Found, Purpose, Records, Subject};
use crate::agent::copies::{Copies, busy, is_blocked, plan};
use crate::agent::host::copies::{CopyHost, ZfsCalls as _};
use crate::agent::host::copy_record::{CopyRecord, Role, label};
use crate::agent::host::failure::Failure;
use crate::agent::reconcile::operation;
use crate::agent::reconcile::withheld::not_served;
use crate::agent::volumes::plan::preconditions;
use crate::agent::volumes::status;
use crate::model::volume::copies::{CopyState, Place};
use crate::model::volume::{Volume, reason};
use crate::ops::Locked;
use crate::ops::clock;
use crate::store::{Store, time};

/// How long the start of a standalone host waits for one answer of a peer.
const START_LIMIT: Duration = Duration::from_secs(5);

/// A request that was given up may still deliver its snapshot, so the bookmarks of so many failed attempts are kept.
const SPARE_BOOKMARKS: usize = 8;

pub(super) struct Route {
    pub volume: Volume,
    pub source: Source,
    pub subject: Subject,
    /// The label of the snapshots and bookmarks for this copy.
    pub label: String,
    pub found: Found,
    /// The bytes that were sent and are not in the status yet.
    pub sent: u64,
    /// Whether this round gives space back to the copy's pool.
    pub shrinks: bool,
}

impl Route {
    pub(super) fn base(&self) -> Result<Option<Bookmark>, Failure> {
        plan::base(
            &self.found.snapshots,
            &self.source.snapshots,
            &self.source.bookmarks,
        )
    }

    pub(super) fn is_for_move(&self) -> bool {
        self.volume.relocation().moves_to() == Some(&self.subject.place)
    }

    fn has_arrived(&self, guid: u64) -> bool {
        self.found.snapshots.iter().any(|s| s.guid == guid)
    }

    /// Whether the copy's newest snapshot is somebody else's.
    pub(super) fn ends_with_foreign(&self) -> Result<bool, Failure> {
        let base = self.base()?.map(|base| base.guid);
        let newest = self.found.snapshots.last();
        Ok(newest.is_some_and(|s| s.purpose == Purpose::Other && Some(s.guid) != base))
    }

    /// Fails if a foreign snapshot keeps the copy from receiving.
    pub(super) fn check_receptive(&self) -> Result<(), Failure> {
        match &self.found.raw_obstacle {
            Some(why)
                if self.source.dataset.encryption_root.is_some() && self.ends_with_foreign()? =>
            {
                Err(Failure::transient(
                    reason::COPY_SNAPSHOTTED,
                    format!("{} says: {why}", self.subject.place.node),
                ))
            }
            _ => Ok(()),
        }
    }

    /// The newest snapshot that was taken for this copy.
    pub(super) fn newest(&self) -> Option<Snapshot> {
        self.source
            .snapshots
            .iter()
            .rfind(|s| plan::has_label(s, &self.label))
            .cloned()
    }
}

impl<S: Store, H: CopyHost> Job<'_, S, H> {
    pub(super) fn tally<T>(&self, route: &Route, change: impl FnOnce(&mut Tally) -> T) -> T {
        self.copies
            .attempts
            .note(&route.subject.handle, &route.label, change)
    }

    /// Observes both ends, and checks that the copy may receive from the volume.
    pub(super) fn open_route(&self, volume: &Volume, place: &Place) -> Result<Route, Failure> {
        let (copies, handle) = (self.copies, &volume.metadata.name);
        match volume.copy_at(place).map(|copy| copy.state) {
            Some(CopyState::Following) => {}
            Some(CopyState::Diverged | CopyState::FailedOver) => {
                return Err(busy(plan::diverged("it has data of its own").message));
            }
            _ => {
                return Err(busy(format!(
                    "an earlier copy in {place} is still being removed"
                )));
            }
        }
        let lock = copies.lock_copy(handle, &volume.place())?;
        let source = self.observe_source(volume)?;
        preconditions::check_served(volume, &source.dataset, &copies.reconciler.site)?;
        if CopyRecord::of(&source.dataset).is_none() {
            copies.write_record(&source.name, &source.record)?;
        }
        drop(lock);
        let subject = source.subject(volume, place);
        let found = self.ask::<Found>(&subject, Action::Observe);
        if found
            .as_ref()
            .is_err_and(|failure| failure.reason == reason::BASE_MISSING)
        {
            self.note_incomplete(&mut volume.clone(), place)?;
        }
        let found = found?;
        match &found.record {
            Some(theirs) if theirs.epoch > subject.epoch => {
                return Err(self.give_way(volume, theirs, place)?);
            }
            Some(theirs) if theirs.role != Role::Replica => {
                return Err(plan::was_served());
            }
            _ => {}
        }
        copies.reconciler.withheld.confirm(volume, place);
        if let Some(key) = volume
            .spec
            .encryption_key_ref
            .as_ref()
            .filter(|_| copies.peers.is_foreign(&place.node))
        {
            copies
                .reconciler
                .keys()
                .note_shared(&volume.spec.pool, key)?;
        }
        let mut volume = volume.clone();
        if plan::position_as_of(&found.snapshots, i64::MAX).is_none() {
            self.note_incomplete(&mut volume, place)?;
        }
        Ok(Route {
            volume,
            source,
            label: label(handle, place),
            subject,
            found,
            sent: 0,
            shrinks: false,
        })
    }

    /// Stops serving a volume that has failed over without our store knowing, and returns why. That happens between standalone hosts, and
    /// after the store was restored from a backup.
    fn give_way(
        &self,
        volume: &Volume,
        theirs: &CopyRecord,
        place: &Place,
    ) -> Result<Failure, Failure> {
        let source = theirs.source.clone().unwrap_or_else(|| place.clone());
        let failure = not_served(volume, Some(&source), &self.copies.reconciler.site);
        tracing::warn!(volume = volume.metadata.name, "{failure}");
        self.update(&mut volume.clone(), |v| {
            v.status = status::failed(v, &failure, &time::now())
        })?;
        let subject = Subject {
            source,
            ..Subject::new(volume, theirs, &volume.place())
        };
        self.copies.step_down(&subject, volume)?;
        Ok(failure)
    }

    /// Whether the volume has anything that the copy lacks, apart from writes that the pool has not synced yet.
    pub(super) fn has_changes(&self, route: &Route) -> Result<bool, Failure> {
        let Some(base) = route.base()? else {
            return Ok(true);
        };
        let ends_with_round = route
            .found
            .snapshots
            .iter()
            .any(|s| s.guid == base.guid && matches!(s.purpose, Purpose::Round(_)));
        let is_new = |s: &Snapshot| {
            s.createtxg > base.createtxg && plan::describe(s).purpose == Purpose::Object
        };
        // A pool without the feature `bookmark_written` cannot tell what was written.
        Ok(!ends_with_round
            || route.source.snapshots.iter().any(is_new)
            || !matches!(
                self.copies
                    .zfs()
                    .written_since(&route.source.name, &base.name),
                Ok(0)
            )
            || self.key_of(&route.source)? != route.found.key)
    }

    /// The snapshots that the copy lacks, up to `last`.
    pub(super) fn missing(&self, route: &Route, last: &Snapshot) -> Result<Vec<Snapshot>, Failure> {
        let mut missing = plan::to_send(
            &route.source.snapshots,
            route.base()?.as_ref(),
            last,
            &route.label,
            route.found.partial.map(|partial| partial.guid),
        );
        missing.retain(|s| {
            s.guid == last.guid
                || !self
                    .copies
                    .reconciler
                    .doomed_snapshots
                    .locked()
                    .contains(&s.name)
        });
        Ok(missing)
    }

    /// Sends all that the copy lacks up to `last`, and then keeps only a bookmark for it.
    pub(super) fn deliver(&self, route: &mut Route, last: &Snapshot) -> Result<(), Failure> {
        self.operation.borrow_mut().name_if_unnamed(operation::COPY);
        let sent = self.send_up_to(route, last);
        if sent.as_ref().is_err_and(is_blocked) {
            self.give_up(route);
        }
        sent?;
        self.tally(route, |tally| *tally = Tally::default());
        self.bookmark(&mut route.source, last, &route.label)?;
        self.drop_snapshots(route)?;
        self.drop_bookmarks(route, |_| true)
    }

    /// Destroys the bookmarks of the rounds before the copy's newest one. An interrupted delivery leaves them, and the copy keeps each
    /// snapshot that has a bookmark.
    pub(super) fn drop_bookmarks_of_older_rounds(&self, route: &mut Route) -> Result<(), Failure> {
        let snapshots = route.found.snapshots.iter();
        let rounds = snapshots.filter(|s| matches!(s.purpose, Purpose::Round(_)));
        let older = BTreeSet::from_iter(rounds.rev().skip(1).map(|s| s.guid));
        self.drop_bookmarks(route, |guid| older.contains(&guid))
    }

    /// Destroys the copy's bookmarks with these GUIDs, but never its base.
    fn drop_bookmarks(
        &self,
        route: &mut Route,
        is_meant: impl Fn(u64) -> bool,
    ) -> Result<(), Failure> {
        let (volume, base) = (&route.volume, route.base()?.map(|base| base.guid));
        // Any bookmark may be the base of a replica that has none of its own yet.
        let is_replica = volume
            .spec
            .replica
            .as_ref()
            .is_none_or(|replica| *replica == route.subject.place);
        let others: Vec<String> = plan::destinations(volume)
            .map(|place| label(&volume.metadata.name, place))
            .collect();
        let is_ours = |label: &str| {
            label == route.label || (is_replica && others.iter().all(|other| other != label))
        };
        self.destroy_bookmarks(&mut route.source, |label, guid| {
            is_ours(label) && Some(guid) != base && is_meant(guid)
        })
    }

    fn send_up_to(&self, route: &mut Route, last: &Snapshot) -> Result<(), Failure> {
        let missing = self.missing(route, last)?;
        let sizes = self.measure(route, &missing)?;
        for (at, snapshot) in missing.iter().enumerate() {
            // The bookmark comes first, because the snapshot may be destroyed before we learn that it has arrived.
            self.bookmark(&mut route.source, snapshot, &route.label)?;
            self.step("copy.send", || self.send(route, snapshot, &sizes[at..]))?;
        }
        Ok(())
    }

    /// Frees what a transfer that cannot end keeps in both pools. The next attempt takes a new snapshot.
    pub(super) fn give_up(&self, route: &mut Route) {
        self.copies.release_hold(&route.label);
        if let Err(error) = self
            .drop_snapshots(route)
            .and_then(|()| self.tell(&route.subject, Action::Abort))
        {
            tracing::debug!(%error, "the next attempt removes what a transfer has left");
        }
    }

    /// Destroys the snapshot of an earlier attempt if nothing of it has arrived. A new one is fresher, and lacks what was deleted since.
    pub(super) fn drop_if_not_begun(&self, route: &mut Route) -> Result<(), Failure> {
        let begun = route.found.partial.map(|partial| partial.guid);
        let mut own = route
            .source
            .snapshots
            .iter()
            .filter(|s| plan::has_label(s, &route.label));
        if !own.any(|s| Some(s.guid) == begun || route.has_arrived(s.guid)) {
            self.drop_snapshots(route)?;
        }
        let mut unused = route.source.bookmarks.clone();
        unused.retain(|b| {
            plan::bookmark_label(b) == Some(&route.label)
                && Some(b.guid) != begun
                && !route.has_arrived(b.guid)
        });
        unused.sort_by_key(|b| b.createtxg);
        unused.truncate(unused.len().saturating_sub(SPARE_BOOKMARKS));
        self.destroy_bookmarks(&mut route.source, |label, guid| {
            label == route.label && unused.iter().any(|b| b.guid == guid)
        })
    }

    /// Sends the snapshots that were taken for the copy.
    pub(super) fn catch_up(&self, route: &mut Route) -> Result<(), Failure> {
        let doomed = self.copies.reconciler.doomed_snapshots.locked().clone();
        if route
            .newest()
            .is_some_and(|last| doomed.contains(&last.name))
        {
            self.drop_snapshots(route)?;
        }
        route
            .newest()
            .map_or(Ok(()), |last| self.deliver(route, &last))
    }

    /// Destroys the snapshots that were taken for the copy.
    pub(super) fn drop_snapshots(&self, route: &mut Route) -> Result<(), Failure> {
        let mut own = route
            .source
            .snapshots
            .extract_if(.., |s| plan::has_label(s, &route.label));
        own.try_for_each(|snapshot| self.copies.destroy_sent(&snapshot.name))
    }

    /// Gives the copy the properties that it lacks, and the new moment and group for its record.
    pub(super) fn send_records(
        &self,
        route: &mut Route,
        moment: Option<(i64, String)>,
    ) -> Result<(), Failure> {
        let is_bare = |guid| {
            route
                .found
                .snapshots
                .iter()
                .any(|s| s.guid == guid && s.purpose == Purpose::Other)
        };
        let bare = route
            .source
            .snapshots
            .iter()
            .filter(|s| plan::describe(s).purpose == Purpose::Object && is_bare(s.guid));
        let records = Records {
            properties: route.source.properties(),
            snapshots: bare.map(|s| (s.guid, s.user_properties.clone())).collect(),
            moment,
        };
        if records.moment.is_some()
            || !records.snapshots.is_empty()
            || records.properties != route.found.properties
        {
            route.found.properties.clone_from(&records.properties);
            self.tell(&route.subject, Action::Record(records))?;
        }
        Ok(())
    }

    /// Has the copy destroy the snapshots that were deleted, and those of rounds before `as_of`.
    pub(super) fn prune(&self, route: &mut Route, as_of: Option<i64>) -> Result<(), Failure> {
        let Source {
            snapshots,
            bookmarks,
            ..
        } = &route.source;
        let mut keep: BTreeSet<u64> = snapshots
            .iter()
            .filter(|s| !s.is_deferred)
            .map(|s| s.guid)
            .collect();
        keep.extend(
            bookmarks
                .iter()
                .filter(|b| plan::bookmark_label(b).is_some())
                .map(|b| b.guid),
        );
        // An interrupted deletion of an encrypted clone leaves the volume's older snapshots with that clone for a while.
        let mut origin = route.source.dataset.origin_with_key(&route.source.name);
        while let Some(name) = origin {
            keep.extend(self.list_snapshots(&name)?.iter().map(|s| s.guid));
            origin = self
                .copies
                .host()
                .dataset(&name)?
                .and_then(|found| found.origin_with_key(&name));
        }
        let unneeded = plan::unneeded(&route.found.snapshots, &keep, as_of);
        if !unneeded.is_empty() {
            self.tell(&route.subject, Action::Prune { keep, as_of })?;
            route
                .found
                .snapshots
                .retain(|s| !unneeded.contains(&s.guid));
        }
        Ok(())
    }
}

/// Asks foreign peers whether they have taken over any of these volumes while this host was off. A peer that does not answer is asked
/// again in the next round. Blocks.
pub(in crate::agent::copies) fn ask_for_failovers<S: Store, H: CopyHost>(
    copies: &Copies<S, H>,
    volumes: &[Volume],
) {
    // The kernel may still have the exports of an earlier agent.
    copies
        .reconciler
        .namespaces
        .begin(volumes.iter().filter(|volume| volume.is_zvol()), &[]);
    let mut slow = BTreeSet::new();
    for volume in volumes.iter().filter(|volume| !volume.is_changing_pools()) {
        for place in plan::destinations(volume).filter(|place| copies.peers.is_foreign(&place.node))
        {
            let job = Job::new(copies, &volume.metadata.name);
            job.deadline.set(Some(clock::now() + START_LIMIT));
            if !slow.contains(&place.node)
                && job.open_route(volume, place).is_err()
                && job.check_time().is_err()
            {
                slow.insert(&place.node);
            }
        }
    }
}
