//! Makes the list of a volume's copies match its spec, and deals with the copies that are no longer updated.

use super::Job;
use super::source::Source;
use crate::agent::copies::protocol::{Action, Subject};
use crate::agent::copies::{busy, deadline, plan};
use crate::agent::export::nvme::namespaces::namespace_key;
use crate::agent::host::copies::CopyHost;
use crate::agent::host::failure::Failure;
use crate::agent::volumes::plan::preconditions;
use crate::model::forgotten::Forgettable as _;
use crate::model::names;
use crate::model::pool::Pool;
use crate::model::volume::copies::{CopyState, CopyStatus, Place};
use crate::model::volume::{Admission, Relocation, Volume, reason};
use crate::store::{Objects, Store};

/// Lists each destination in the status, which must happen before anything is sent to it, so that no copy is ever forgotten.
fn note_spec(volume: &mut Volume) {
    let destinations: Vec<Place> = plan::destinations(volume).cloned().collect();
    volume.take_up_request(&destinations);
    let Volume { spec, status, .. } = volume;
    for place in destinations {
        if status.copies.iter().all(|copy| copy.place != place) {
            status.copies.push(CopyStatus {
                place,
                ..CopyStatus::default()
            });
        }
    }
    if std::mem::replace(&mut status.resyncs, spec.resyncs) < spec.resyncs {
        for copy in status
            .copies
            .iter_mut()
            .filter(|copy| matches!(copy.state, CopyState::Diverged | CopyState::FailedOver))
        {
            (copy.state, copy.as_of) = (CopyState::Discarded, None);
        }
    }
}

impl<S: Store, H: CopyHost> Job<'_, S, H> {
    pub(super) fn settle(&self, volume: &mut Volume) -> Result<(), Failure> {
        match volume.relocation() {
            Relocation::Arriving(arrival) => {
                let arrival = arrival.clone();
                return self.arrive(volume, &arrival);
            }
            Relocation::Switching(_) | Relocation::Released(_) => self.recover_switch(volume)?,
            _ => {}
        }
        if volume.is_changing_pools() || !volume.status.was_ready {
            return Ok(());
        }
        if volume.is_deleting() {
            return self.leave_copies(volume);
        }
        self.update(volume, note_spec)?;
        let mut source = self.observe_source(volume)?;
        // A copy that is not served has no say over the others.
        preconditions::check_served(volume, &source.dataset, &self.copies.reconciler.site)?;
        let places: Vec<&Place> = plan::destinations(volume).collect();
        let recorded = self.record_arrival(volume, &source);
        let mut outcome = recorded.and(self.tidy(&volume.metadata.name, &mut source, &places));
        outcome = outcome.and(
            self.copies
                .remove_deleted_snapshots(volume, &source.snapshots),
        );
        for copy in volume.status.copies.clone() {
            let settled = self.settle_copy(volume, &source, &copy);
            outcome = outcome.and(
                settled.inspect_err(|failure| self.report_failure(volume, &copy.place, 0, failure)),
            );
        }
        outcome
    }

    fn settle_copy(
        &self,
        volume: &mut Volume,
        source: &Source,
        copy: &CopyStatus,
    ) -> Result<(), Failure> {
        if self.revive(volume, source, copy)? {
            return Ok(());
        }
        let (place, mut subject) = (&copy.place, source.subject(volume, &copy.place));
        if self.copies.peers.is_foreign(&place.node) || copy.state == CopyState::Diverged {
            subject.snapshots = source
                .snapshots
                .iter()
                .map(|snapshot| snapshot.guid)
                .collect();
        }
        let is_unwanted = plan::is_unwanted(volume, copy);
        let arrival = volume
            .spec
            .arrival
            .clone()
            .filter(|arrival| arrival.from.contains(place));
        let has_left = copy.state == CopyState::MovedAway;
        if copy.has_paths && !is_unwanted && !has_left {
            self.remove_paths(volume, place)?;
        } else if copy.has_paths || (has_left && arrival.is_some()) {
            let mut admissions = volume.namespaces();
            if let Some(arrival) = arrival.as_ref().filter(|_| has_left) {
                let was = |old: &Admission, new: &_| matches!(old, Admission::Namespace(old) if namespace_key(old) == namespace_key(new));
                admissions.retain(|new| arrival.former_admissions.iter().any(|old| was(old, new)));
            }
            self.confirm_paths(volume, &admissions)?;
        }
        let state = match copy.state {
            CopyState::FailedOver if self.ask(&subject, Action::StepDown)? => {
                Some(CopyState::Diverged)
            }
            CopyState::FailedOver => {
                return Err(busy(format!(
                    "{place} is not served, but that pool cannot record it: see zpool status there"
                )));
            }
            _ if arrival.is_some_and(|arrival| !arrival.has_snapshots) => return Ok(()),
            // A failover that is asked for may be one back to this copy.
            CopyState::Diverged if volume.spec.failovers.is_empty() => {
                self.tell(&subject, Action::SetAside)?;
                self.copies.note_key_in_trash(volume, place);
                None
            }
            _ if is_unwanted || has_left => {
                let retired = match is_unwanted {
                    true => self.discard(volume, &subject).map(|()| None),
                    false => self
                        .tell(&subject, Action::Follow)
                        .map(|()| Some(CopyState::Following)),
                };
                // The copy may be busy for long. An expansion has to wait only until its paths are gone.
                if retired.is_err()
                    && copy.has_paths
                    && self.tell(&subject, Action::RemovePaths).is_ok()
                {
                    self.update_copy(volume, place, |copy| copy.has_paths = false)?;
                }
                retired?
            }
            _ => return Ok(()),
        };
        self.update(volume, |v| {
            v.status.copies.retain(|copy| copy.place != *place);
            v.status.copies.extend(state.map(|state| CopyStatus {
                place: place.clone(),
                state,
                ..CopyStatus::default()
            }));
            note_spec(v);
        })
    }

    /// Destroys a copy, or gives it up if nobody will ever be able to.
    fn discard(&self, volume: &Volume, subject: &Subject) -> Result<(), Failure> {
        let Err(failure) = self.tell(subject, Action::Discard) else {
            return Ok(());
        };
        let Place { node, base } = &subject.place;
        let has_pool_moved = failure.reason == reason::POOL_NOT_FOUND
            && plan::destinations(volume).any(|to| to.base == *base && to.node != *node)
            && self.copies.pools_last_at(&subject.place)?.is_empty();
        if failure.reason == reason::DATASET_FOREIGN
            || has_pool_moved
            || self.is_gone(&subject.place, &failure)?
        {
            tracing::warn!(%failure, volume = subject.handle, "its copy in {} is left as it is", subject.place);
            return Ok(());
        }
        Err(failure)
    }

    /// Whether a request has failed because of a host or a pool that the administrator has forgotten.
    pub(super) fn is_gone(&self, place: &Place, failure: &Failure) -> Result<bool, Failure> {
        if failure.reason == reason::POOL_NOT_FOUND {
            let pools = self.copies.pools_last_at(place)?;
            return Ok(!pools.is_empty() && pools.iter().all(Pool::is_forgotten));
        }
        let copies = self.copies;
        let node = &place.node;
        Ok(copies.peers.find(node).is_none()
            && copies
                .stored(copies.store().storage_nodes().get(&names::handle_of(node)))?
                .is_none())
    }

    /// Cuts off the nodes of a volume that has failed over from this host, without waiting until its new host asks for that.
    pub(super) fn step_down_if_failed_over(&self, volume: &Volume) -> Result<(), Failure> {
        let (copies, former) = (self.copies, volume.status.copies.iter());
        for copy in former
            .filter(|copy| copy.state == CopyState::FailedOver && copy.place.node == copies.node())
        {
            let found = copies.find(&volume.metadata.name, volume.spec.volume_type, &copy.place)?;
            if let Some(record) = found.and_then(|found| found.record) {
                copies.step_down(&Subject::new(volume, &record, &copy.place), volume)?;
            }
        }
        self.cut_off_if_forgotten(volume)
    }

    /// Removes the exports that this host still has of a volume, although their pool was declared gone.
    pub(super) fn cut_off_if_forgotten(&self, volume: &Volume) -> Result<(), Failure> {
        let copies = self.copies;
        let handle = &volume.metadata.name;
        if volume.forgotten_place_on(copies.node()).is_none() {
            return Ok(());
        }
        let _volume = copies.reconciler.lock_volume(handle, deadline())?;
        // The pool may have been adopted during the wait for the lock.
        let place = self
            .read(handle)?
            .and_then(|now| now.forgotten_place_on(copies.node()));
        place.map_or(Ok(()), |place| copies.cut_off(volume, &place))
    }
}
