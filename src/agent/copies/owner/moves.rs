//! Copies a volume to the destination of its move, until so little is left that [`super::switch`] can finish.

use std::slice;
use std::time::Duration;

use super::route::Route;
use super::{Job, message_of};
use crate::agent::copies::protocol::{Action, Purpose};
use crate::agent::copies::{busy, plan};
use crate::agent::host::copies::CopyHost;
use crate::agent::host::failure::{Class, Failure};
use crate::agent::reconcile::operation;
use crate::model::volume::copies::{MovePhase, Place};
use crate::model::volume::{NamespaceAdmission, Volume};
use crate::ops::clock;
use crate::store::Store;

/// An increment is small if it has at most this many bytes, or if its round takes at most [`SHORT`].
const SMALL: u64 = 16 << 20;
const SHORT: Duration = Duration::from_secs(2);
/// After this many increments that were not clearly smaller than all before, the volume is written too fast to move in use.
const MAX_SETBACKS: usize = 3;
/// How long a pod that wants a detached volume waits for its move.
pub(super) const HOLD_LIMIT: Duration = Duration::from_secs(60);
/// The shortest time for which a move may copy before the volume's replica has its turn.
const SHORTEST_TURN: Duration = Duration::from_secs(60);

/// How an attempt to move has ended, unless it has failed.
enum Attempt {
    Switched,
    /// The volume cannot move in use, for this reason.
    AwaitsDetach(String),
}

impl<S: Store, H: CopyHost> Job<'_, S, H> {
    pub(super) fn advance_move(&self, volume: &mut Volume) -> Result<(), Failure> {
        let Some(to) = volume.relocation().moves_to().cloned() else {
            return Ok(());
        };
        self.begin_operation(operation::MOVE);
        if volume.is_held_for_move() {
            self.deadline.set(Some(clock::now() + HOLD_LIMIT));
        }
        let attempt = self.try_move(volume, &to);
        let (phase, message) = match &attempt {
            Ok(Attempt::Switched) => return Ok(()),
            Ok(Attempt::AwaitsDetach(why)) => (
                MovePhase::AwaitingDetach,
                format!("the volume moves at its next detach, because {why}"),
            ),
            Err(_) if self.is_stopped() => return attempt.map(drop),
            Err(failure) => (MovePhase::Copying, message_of(failure)),
        };
        self.refresh(volume)?;
        self.update(volume, |v| v.delay_move(phase, &message))?;
        attempt.map(drop)
    }

    fn try_move(&self, volume: &mut Volume, to: &Place) -> Result<Attempt, Failure> {
        self.remove_paths(volume, to)?;
        let route = &mut self
            .open_route(volume, to)
            .inspect_err(|failure| self.report_failure(volume, to, 0, failure))?;
        self.start_over_if_useless(route)?;
        // The first increments run without a break, or we could not tell whether they shrink.
        let has_all = route
            .found
            .snapshots
            .iter()
            .any(|s| matches!(s.purpose, Purpose::Round(_)));
        if volume.spec.replica.is_some() && (!has_all || volume.awaits_detach()) {
            self.turn_ends.set(Some(
                clock::now() + volume.spec.tuning.interval().max(SHORTEST_TURN),
            ));
        }
        let too_fast =
            || Attempt::AwaitsDetach("it is written faster than it can be copied".into());
        let is_close = self.close_in(route)?;
        self.step("move.check", || {
            self.tell(
                &route.subject,
                Action::Check(Box::new(route.volume.spec.clone())),
            )
        })?;
        self.refresh(&mut route.volume)?;
        let is_in_use = !route.volume.status.published_initiators.is_empty();
        match self.why_not_in_use(&route.volume, to) {
            Some(why) if is_in_use => return Ok(Attempt::AwaitsDetach(why.into())),
            None if is_in_use && !is_close => return Ok(too_fast()),
            _ => {}
        }
        self.share_base_with_replica(route)?;
        let mut admissions = Vec::new();
        if is_in_use {
            // A node takes the size of its disk from any path. From here on, an expansion waits.
            self.update_copy(&mut route.volume, to, |copy| copy.has_paths = true)?;
            if route.source.dataset.size() < Some(route.volume.spec.capacity) {
                return Err(busy("the volume is being expanded"));
            }
            match self.add_paths(route) {
                Err(failure) if failure.class == Class::Permanent => {
                    return Ok(Attempt::AwaitsDetach(failure.message));
                }
                added => added?,
            };
            if !self.close_in(route)? {
                return Ok(too_fast());
            }
            // A node may have staged the volume anew meanwhile, or have lost either connection.
            for admission in route.volume.namespaces() {
                self.copies.confirm_path(&route.volume, &admission)?;
            }
            admissions = self.add_paths(route)?;
        }
        self.switch(route, &admissions).map(|()| Attempt::Switched)
    }

    /// Destroys what is left of an earlier copy, as of a cancelled move, if no increment fits it. The replica goes to the trash instead.
    fn start_over_if_useless(&self, route: &mut Route) -> Result<(), Failure> {
        let base = route.base().ok().flatten().map(|base| base.guid);
        let newest = route
            .found
            .snapshots
            .iter()
            .rfind(|s| Some(s.guid) == base || s.purpose != Purpose::Other);
        let is_useless =
            route.found.record.is_some() && newest.is_none_or(|newest| Some(newest.guid) != base);
        let place = &route.subject.place;
        if !is_useless || route.volume.spec.replica.as_ref() == Some(place) {
            return Ok(());
        }
        self.update_copy(&mut route.volume, place, |copy| copy.as_of = None)?;
        self.tell(&route.subject, Action::Discard)?;
        route.found = self.ask(&route.subject, Action::Observe)?;
        Ok(())
    }

    fn add_paths(&self, route: &Route) -> Result<Vec<NamespaceAdmission>, Failure> {
        self.step("move.prepare", || {
            self.ask(&route.subject, Action::AddPaths)
        })
    }

    fn why_not_in_use(&self, volume: &Volume, to: &Place) -> Option<&'static str> {
        let copies = self.copies;
        let obstacles = [
            (
                copies.peers.is_foreign(&to.node),
                "the hosts are standalone",
            ),
            (
                copies.host().access().settings.mode.is_none(),
                "its agent runs without --access",
            ),
            (
                !copies.host().can_pause(),
                "the kernel of its host is too old to pause a namespace",
            ),
        ];
        let own = obstacles
            .into_iter()
            .find_map(|(applies, why)| applies.then_some(why));
        plan::why_not_in_use(volume, to, &copies.reconciler.site).or(own)
    }

    /// Sends increments until one is small. Returns false if they do not shrink.
    fn close_in(&self, route: &mut Route) -> Result<bool, Failure> {
        // The replica of a group's member must keep the moment of its group.
        let is_in_group = route
            .volume
            .copy_at(&route.subject.place)
            .is_some_and(|copy| !copy.group.is_empty());
        let (mut smallest, mut setbacks) = (u64::MAX, 0);
        while setbacks < MAX_SETBACKS {
            let (began, before) = (clock::now(), route.sent);
            self.due.set(began);
            let reached = self.send_round(slice::from_mut(route))?;
            let (took, bytes) = (clock::since(began), route.sent - before);
            if !is_in_group {
                self.commit(slice::from_mut(route), reached, "")?;
            }
            if bytes <= SMALL || took <= SHORT {
                return Ok(true);
            }
            setbacks += usize::from(bytes > smallest - smallest / 8);
            smallest = smallest.min(bytes);
        }
        Ok(false)
    }

    /// Sends one snapshot to both the destination and a replica in a third pool, so that the replica can follow the moved volume. A replica
    /// that is away does not hold up the move, but is sent anew afterwards.
    fn share_base_with_replica(&self, route: &mut Route) -> Result<(), Failure> {
        let Some(place) = route
            .volume
            .spec
            .replica
            .clone()
            .filter(|place| *place != route.subject.place)
        else {
            return Ok(());
        };
        let mut share = || {
            let mut replica = self.open_route(&route.volume, &place)?;
            if replica
                .found
                .snapshots
                .last()
                .is_none_or(|newest| route.found.snapshots.contains(newest))
            {
                return Ok(());
            }
            self.take_snapshots(slice::from_mut(route))?;
            replica.source.snapshots.clone_from(&route.source.snapshots);
            route
                .newest()
                .map_or(Ok(()), |last| self.deliver(&mut replica, &last))
        };
        if let Err(error) = share() {
            self.check_time()?;
            tracing::warn!(%error, volume = route.subject.handle, "the replica is not up to date, so it will be sent anew after the move");
        }
        route.source.bookmarks = self.observe_source(&route.volume)?.bookmarks;
        self.catch_up(route)
    }
}
