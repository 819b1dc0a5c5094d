//! A round brings the copies of one volume, or of a group, to one new moment.
//!
//! No copy's moment advances before all copies have their snapshots, and no older snapshot is destroyed before all have recorded the new
//! moment. So every member of a group can always be rolled back to the oldest moment that any of them records.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::room::note_shrinking;
use super::route::Route;
use super::{Job, message_of};
use crate::agent::copies::protocol::Purpose;
use crate::agent::copies::{busy, deadline};
use crate::agent::host::copies::{CopyHost, ZfsCalls as _};
use crate::agent::host::copy_record::{label, snapshot_name};
use crate::agent::host::failure::Failure;
use crate::agent::host::key_record::KeyRecord;
use crate::agent::host::properties::property_name;
use crate::agent::host::real::zfs_errors::zfs_failure;
use crate::agent::host::snapshots::SnapshotAct;
use crate::model::volume::copies::{CopySpace, CopyState, Place, format_moment, parse_moment};
use crate::model::volume::{Volume, reason};
use crate::ops::Locked;
use crate::ops::clock;
use crate::store::Store;

/// The moment that a round has reached.
#[derive(Debug, Clone, Copy)]
pub(super) struct Reached {
    moment: i64,
    has_sent: bool,
}

/// Milliseconds since the Unix epoch.
fn now() -> i64 {
    clock::timestamp().as_millisecond()
}

/// The moments of the rounds that a copy has.
fn rounds(route: &Route) -> impl Iterator<Item = i64> {
    route
        .found
        .snapshots
        .iter()
        .filter_map(|s| match s.purpose {
            Purpose::Round(moment) => Some(moment),
            _ => None,
        })
}

/// A copy's moment in the status.
fn reported(route: &Route) -> Option<i64> {
    parse_moment(route.volume.copy_at(&route.subject.place)?.as_of.as_ref()?)
}

/// The newest moment that these copies know.
fn last_moment(routes: &[Route]) -> i64 {
    let all = routes
        .iter()
        .flat_map(|route| rounds(route).chain(reported(route)));
    all.max().unwrap_or(0)
}

/// The moment of the next snapshots, and their names. Moments rise even if the clock is set back.
pub(super) fn next_snapshots(routes: &[Route]) -> (i64, Vec<String>) {
    let moment = now().max(last_moment(routes).saturating_add(1));
    let name = |route: &Route| {
        format!(
            "{}@{}",
            route.source.name,
            snapshot_name(moment, &route.label)
        )
    };
    (moment, routes.iter().map(name).collect())
}

impl<S: Store, H: CopyHost> Job<'_, S, H> {
    /// Updates the replicas of these volumes. `group` is empty unless they are all the members of that group.
    pub(super) fn replicate(&self, mut volumes: Vec<Volume>, group: &str) -> Result<(), Failure> {
        let mut routes = Vec::new();
        for volume in &mut volumes {
            let Some(place) = volume.spec.replica.clone() else {
                continue;
            };
            let route = self.open_route(volume, &place);
            routes.push(
                route.inspect_err(|failure| self.report_failure(volume, &place, 0, failure))?,
            );
        }
        // The member that has failed goes first. Otherwise each attempt would add a snapshot to the other replicas.
        routes.sort_by_key(|route| Reverse(self.tally(route, |tally| tally.failed_at)));
        let reached = self.send_round(&mut routes);
        self.examine_replicas(&volumes, &mut routes, reached.as_ref().err());
        if reached
            .as_ref()
            .is_err_and(|failure| failure.reason == reason::NO_SPACE)
        {
            self.commit_arrived(&mut routes, group)?;
        }
        self.commit(&mut routes, reached?, group)
    }

    /// Commits a round that was interrupted after all its data had arrived. Until then the copies also keep the round before, whose space
    /// the next one may need.
    fn commit_arrived(&self, routes: &mut [Route], group: &str) -> Result<(), Failure> {
        self.for_each(routes, |route| self.drop_bookmarks_of_older_rounds(route))?;
        let has_news = |route: &Route| rounds(route).max() > reported(route);
        if routes.iter().any(has_news) {
            self.mark_images_open(routes)?;
        }
        let mut moments = BTreeSet::from_iter(routes.iter().flat_map(rounds));
        while let Some(moment) = moments.pop_last() {
            if routes.iter().all(|route| reported(route) >= Some(moment)) {
                return self.for_each(routes, |route| self.prune(route, Some(moment)));
            }
            let mut is_complete = true;
            for route in &*routes {
                is_complete &= self.can_commit(route, moment)?;
            }
            if is_complete {
                return self.commit(
                    routes,
                    Reached {
                        moment,
                        has_sent: true,
                    },
                    group,
                );
            }
        }
        Ok(())
    }

    /// Whether a copy has all data up to this moment, and has not committed a later one.
    fn can_commit(&self, route: &Route, moment: i64) -> Result<bool, Failure> {
        let recorded = route.found.record.as_ref().and_then(|record| record.as_of);
        // A commit sends the present properties, and a newer format would not fit that data.
        let format = property_name("format");
        if recorded.max(reported(route)) > Some(moment)
            || route.source.properties().get(&format) != route.found.properties.get(&format)
        {
            return Ok(false);
        }
        Ok(rounds(route).any(|taken| taken == moment)
            || (rounds(route).max() < Some(moment) && !self.has_changes(route)?))
    }

    /// Sends all that the volumes have now.
    pub(super) fn send_round(&self, routes: &mut [Route]) -> Result<Reached, Failure> {
        self.for_each(routes, |route| {
            self.warn_of_key(route)?;
            self.drop_if_not_begun(route)?;
            // An idle volume would find out only in the pause of its switch.
            match route.is_for_move() {
                true => route.check_receptive(),
                false => Ok(()),
            }
        })?;
        note_shrinking(routes);
        let has_sent = routes.iter().any(|route| route.newest().is_some());
        self.for_each(routes, |route| {
            self.prune(route, None)?;
            self.catch_up(route)
        })?;
        if let Some(moment) = self.idle_since(routes)? {
            return Ok(Reached {
                moment: moment.max(last_moment(routes)),
                has_sent,
            });
        }
        let (moment, is_alone) = (self.take_snapshots(routes)?, routes.len() == 1);
        self.for_each(routes, |route| match route.newest() {
            None => Err(busy("the snapshot was destroyed before it was sent")),
            Some(last) if is_alone || self.has_changes(route)? => self.deliver(route, &last),
            Some(_) => self.drop_snapshots(route),
        })?;
        Ok(Reached {
            moment,
            has_sent: true,
        })
    }

    /// Takes a snapshot for each route, all in one transaction group, and returns their moment.
    pub(super) fn take_snapshots(&self, routes: &mut [Route]) -> Result<i64, Failure> {
        self.for_each(routes, |route| {
            self.check_not_in_repair(&route.source)?;
            if route.found.raw_obstacle.is_some() && self.has_changes(route)? {
                route.check_receptive()?;
            }
            self.check_has_chance(route)?;
            self.check_room(&route.source)
        })?;
        let (moment, names) = next_snapshots(routes);
        let take = || {
            self.copies.act(SnapshotAct::Take {
                names: names.clone(),
                properties: Vec::new(),
            })
        };
        let taken = self.step("copy.snapshot", || match &*routes {
            [route] if route.is_for_move() => self.copies.with_room(&route.source.name, take),
            _ => take(),
        });
        for route in &*routes {
            self.tally(route, |tally| tally.advanced_at = Some(clock::now()));
        }
        self.copies.unsent.locked().extend(names);
        self.for_each(routes, |route| {
            taken.clone()?;
            let now = self.observe_source(&route.volume)?;
            route.source.snapshots = now.snapshots;
            route.source.dataset.space.referenced = now.dataset.space.referenced;
            route.source.dataset.space.logical = now.dataset.space.logical;
            Ok(())
        })?;
        note_shrinking(routes);
        Ok(moment)
    }

    /// A recent moment up to which the copies are complete; `None` if any volume has changed.
    fn idle_since(&self, routes: &mut [Route]) -> Result<Option<i64>, Failure> {
        let (copies, mut moment) = (self.copies, Some(i64::MAX));
        self.for_each(routes, |route| {
            let (name, pool) = (&route.source.name, &route.volume.spec.pool);
            if moment.is_none() || self.has_changes(route)? {
                moment = None;
                return Ok(());
            }
            if !copies.replayed.locked().contains(name) {
                copies.host().replay_log(name)?;
                copies.replayed.locked().insert(name.clone());
                copies.syncs.locked().remove(pool);
            }
            let synced = self.sync(pool)?;
            moment = moment.min((!self.has_changes(route)?).then_some(synced));
            Ok(())
        })?;
        Ok(moment)
    }

    /// Returns a moment, since the job was due, before which the pool has synced all writes.
    fn sync(&self, pool: &str) -> Result<i64, Failure> {
        let last = self.copies.syncs.locked().get(pool).copied();
        if let Some((_, moment)) = last.filter(|(began, _)| *began >= self.due.get()) {
            return Ok(moment);
        }
        let (began, moment) = (clock::now(), now());
        self.copies.zfs().sync_pool(pool).map_err(zfs_failure)?;
        self.copies
            .syncs
            .locked()
            .insert(pool.to_owned(), (began, moment));
        Ok(moment)
    }

    /// Records the new moment with the copies and in the statuses.
    pub(super) fn commit(
        &self,
        routes: &mut [Route],
        Reached { moment, has_sent }: Reached,
        group: &str,
    ) -> Result<(), Failure> {
        let recorded = |route: &Route| {
            route
                .found
                .record
                .as_ref()
                .filter(|r| r.group == group && r.epoch == route.subject.epoch)?
                .as_of
        };
        let is_behind = |route: &Route| {
            route.found.snapshots.iter().any(
                |s| matches!(s.purpose, Purpose::Round(taken) if Some(taken) > recorded(route)),
            )
        };
        let is_news = has_sent
            || routes
                .iter()
                .any(|route| is_behind(route) || recorded(route) != recorded(&routes[0]));
        self.for_each(routes, |route| {
            self.send_records(route, is_news.then(|| (moment, group.to_owned())))
        })?;
        self.for_each(routes, |route| {
            self.step("copy.commit", || self.report_success(route, moment, group))
        })?;
        self.for_each(routes, |route| self.prune(route, Some(moment)))
    }

    fn report_success(&self, route: &mut Route, moment: i64, group: &str) -> Result<(), Failure> {
        let (place, sent) = (&route.subject.place, std::mem::take(&mut route.sent));
        let key = route.found.key.as_deref().and_then(KeyRecord::parse);
        let version = key.as_ref().and_then(KeyRecord::version);
        let had_other_key = route
            .volume
            .copy_at(place)
            .is_some_and(|copy| copy.key_version != version);
        self.update_copy(&mut route.volume, place, |copy| {
            (copy.as_of, copy.group) = (Some(format_moment(moment)), group.to_owned());
            (copy.progress, copy.key_version) = (None, version);
            copy.sent_bytes += sent;
            copy.space = Some(CopySpace {
                data_bytes: route.source.dataset.space.referenced,
                missing_bytes: 0,
            });
            copy.message.clear();
        })?;
        if let Some(key) = key.filter(|_| had_other_key && version > Some(1))
            && let Err(error) = self.copies.reconciler.keys().retire_unused(
                &route.volume.spec.pool,
                &key.reference,
                deadline(),
            )
        {
            tracing::warn!(%error, key = key.reference, "its old versions stay until the next rotation");
        }
        Ok(())
    }

    /// Works on each route in turn. The first failure goes into the status of its volume.
    pub(super) fn for_each(
        &self,
        routes: &mut [Route],
        mut work: impl FnMut(&mut Route) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        routes.iter_mut().try_for_each(|route| {
            work(route).inspect_err(|failure| {
                self.report_failure(
                    &mut route.volume,
                    &route.subject.place,
                    std::mem::take(&mut route.sent),
                    failure,
                )
            })
        })
    }

    pub(super) fn report_failure(
        &self,
        volume: &mut Volume,
        place: &Place,
        sent: u64,
        failure: &Failure,
    ) {
        let handle = &volume.metadata.name;
        self.copies
            .attempts
            .note(handle, &label(handle, place), |tally| {
                tally.failed_at = Some(clock::now());
                tally.has_diverged |= failure.reason == reason::DIVERGED;
            });
        let reported = self.update_copy(volume, place, |copy| {
            if failure.reason == reason::NO_SPACE {
                copy.progress = None;
            }
            copy.sent_bytes += sent;
            if !self.is_stopped() {
                copy.message = message_of(failure);
            }
            if failure.reason == reason::DIVERGED
                && matches!(copy.state, CopyState::Following | CopyState::MovedAway)
            {
                (copy.state, copy.group, copy.progress) =
                    (CopyState::Diverged, String::new(), None);
            }
        });
        if let Err(error) = reported {
            tracing::debug!(%error, %failure, "the failure of a copy was not reported");
        }
    }
}
