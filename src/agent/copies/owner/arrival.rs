//! Makes a copy on this host the volume, after a move or for a failover (rule 16).

use super::Job;
use super::source::Source;
use crate::agent::copies::holder::{Held, KeyUse};
use crate::agent::copies::protocol::{Action, Purpose, Subject};
use crate::agent::copies::{deadline, plan};
use crate::agent::host::copies::{CopyHost, ZfsCalls as _};
use crate::agent::host::copy_record::{CopyRecord, Role};
use crate::agent::host::failure::{Class, Failure};
use crate::agent::host::properties::{ARRIVAL, property_name};
use crate::agent::host::real::zfs_errors::zfs_failure;
use crate::agent::reconcile::operation;
use crate::agent::reconcile::withheld::not_served;
use crate::agent::volumes::plan::preconditions;
use crate::agent::volumes::status::{self, Changes, Exported};
use crate::model::volume::copies::{Arrival, ArrivalKind, CopyState, CopyStatus, parse_moment};
use crate::model::volume::{Admission, Volume, reason};
use crate::model::write_cache::LOST_CONDITION;
use crate::store::{Store, time};

impl<S: Store, H: CopyHost> Job<'_, S, H> {
    pub(super) fn arrive(&self, volume: &mut Volume, arrival: &Arrival) -> Result<(), Failure> {
        self.begin_operation(operation::VOLUME_ARRIVE);
        let Err(failure) = self.take_over(volume, arrival) else {
            return Ok(());
        };
        // The controller deletes a volume that has failed for good before it was ever Ready, and one from a standalone host looks like that.
        let failure = Failure {
            class: Class::Transient,
            ..failure
        };
        let outdated = match failure.reason {
            reason::NOT_SERVED => self.copies.find(
                &volume.metadata.name,
                volume.spec.volume_type,
                &volume.place(),
            )?,
            _ => None,
        };
        self.update(volume, |v| {
            v.status = status::failed(v, &failure, &time::now());
            if let Some(copy) = &outdated {
                v.skip_arrivals(plan::known_arrival(&copy.dataset).max(arrival.number));
            }
        })?;
        Err(failure)
    }

    fn take_over(&self, volume: &mut Volume, arrival: &Arrival) -> Result<(), Failure> {
        let (copies, handle, place) = (self.copies, volume.metadata.name.clone(), volume.place());
        let _lock = copies.lock_copy(&handle, &place)?;
        let pool = copies.usable_pool(&place)?;
        let found = copies.find(&handle, volume.spec.volume_type, &place)?;
        let (mut copy, mut record) = complete_copy(volume, found)?;
        let as_of = arrival.as_of.as_deref().and_then(parse_moment);
        if let Some(served) = &record.source {
            plan::check_not_repeated(volume, &copy.dataset, served)?;
        }
        // Space and the NFS server were checked before the owner changed. Without them, it is now better to go on than to wait.
        if !volume.is_deleting() {
            preconditions::check_node_secrets(volume, &copies.reconciler.site)?;
            copies.check_key(volume, &copy, KeyUse::Keep)?;
            if arrival.kind == ArrivalKind::Failover {
                copies.check_image(volume, &copy, as_of)?;
            }
        }
        if record.role != Role::Served || arrival.kind == ArrivalKind::Failover {
            record.epoch = arrival.number.max(record.epoch.saturating_add(1));
        }
        // A restored store can repeat a move to a host that has missed a later failover.
        if arrival.kind == ArrivalKind::Move && !volume.is_deleting() {
            let successor = copies.find_successor(volume, &record);
            let was_refused = volume.completed_arrival() > arrival.number;
            if successor.is_some() || was_refused {
                return Err(not_served(
                    volume,
                    successor.as_ref(),
                    &copies.reconciler.site,
                ));
            }
        }
        let mut admissions = volume
            .switch()
            .map(|moving| moving.admissions.clone())
            .unwrap_or_default();
        if arrival.kind == ArrivalKind::Failover {
            admissions.clear();
            self.confirm_stops(volume, arrival, &record)?;
            copies.note_last_pool(volume, &pool.name);
        }
        if admissions.is_empty() {
            let _volume = copies.reconciler.lock_volume(&handle, deadline())?;
            copies.cut_off(volume, &place)?;
        }
        copies.stop_following(&mut copy, as_of)?;
        if arrival.kind == ArrivalKind::Failover {
            copies.note_partial_image(&copy)?;
        }
        self.step("copy.rename", || {
            copies.expose(&mut copy, &volume.dataset())
        })?;
        self.step("copy.promote", || copies.promote(&copy, &record))?;
        copies.resume_incoming(Some(volume), &copy, &admissions)?;

        let mut snapshots = self.list_snapshots(&copy.name)?;
        snapshots.retain(|snapshot| plan::describe(snapshot).purpose == Purpose::Object);
        // If no Snapshots are to follow, the volume is new to this store, and so are they.
        if arrival.has_snapshots {
            snapshots
                .drain(..)
                .for_each(|snapshot| copies.create_snapshot_object(volume, &pool, &snapshot));
        }
        copies.reconciler.namespaces.drop_pending(volume);
        let write = |v: &mut Volume| {
            let exported = Exported {
                pool: &pool,
                dataset: &copy.dataset,
                filesystem: copy.dataset.filesystem(),
                published: admissions.iter().map(|a| a.initiator_id.clone()).collect(),
                admissions: admissions
                    .iter()
                    .cloned()
                    .map(Admission::Namespace)
                    .collect(),
                changes: Changes::Pending,
            };
            v.status = status::ready(v, exported, &copies.reconciler.site, &time::now());
            v.arrive(
                arrival.number,
                snapshots.iter().map(|s| s.guid.to_string()).collect(),
            );
            note_former_places(v, arrival);
        };
        self.step("arrival.status", || self.update(volume, write))
    }

    /// Cuts off the nodes of a volume that is failing over from this host. Its new host may be slow to ask for that, and all that they
    /// write until then is lost.
    pub(super) fn step_down_for_arrival(&self, volume: &Volume) -> Result<(), Failure> {
        let copies = self.copies;
        let Some(arrival) = volume
            .pending_arrival()
            .filter(|it| it.kind == ArrivalKind::Failover)
        else {
            return Ok(());
        };
        for place in arrival
            .from
            .iter()
            .filter(|place| place.node == copies.node())
        {
            copies.usable_pool(place)?;
            let found = copies.peek(&volume.metadata.name, volume.spec.volume_type, place)?;
            if let Some(record) = found
                .and_then(|copy| copy.record)
                .filter(|it| it.role == Role::Served)
            {
                copies
                    .step_down(&Subject::new(volume, &record, place), volume)
                    .inspect_err(|failure| {
                        if failure.reason == reason::NOT_SERVED {
                            copies
                                .leaving
                                .note_refusal(&volume.metadata.name, arrival.number);
                        }
                    })?;
            }
        }
        Ok(())
    }

    /// Records the number of the volume's last arrival on its dataset. After an adoption or a restore of the store, that can be a lower
    /// one. It is not lowered while a failover is asked for, which may be one that the restore has brought back.
    pub(super) fn record_arrival(&self, volume: &Volume, source: &Source) -> Result<(), Failure> {
        let number = volume.completed_arrival();
        let known = plan::known_arrival(&source.dataset);
        if number == known || (number < known && !volume.spec.failovers.is_empty()) {
            return Ok(());
        }
        self.copies
            .zfs()
            .set_property(&source.name, &property_name(ARRIVAL), &number.to_string())
            .map_err(zfs_failure)
    }

    /// Has the former hosts confirm that they have cut off their nodes, except those that are said to be off.
    fn confirm_stops(
        &self,
        volume: &Volume,
        arrival: &Arrival,
        record: &CopyRecord,
    ) -> Result<(), Failure> {
        for place in arrival
            .from
            .iter()
            .filter(|place| !arrival.hosts_off.contains(&place.node))
        {
            let confirmed = self.step("arrival.confirm", || {
                self.ask::<bool>(&Subject::new(volume, record, place), Action::StepDown)
            });
            confirmed.map_err(|failure| {
                if failure.reason == reason::NOT_SERVED {
                    return failure;
                }
                let node = &place.node;
                let message = format!("{node} has not confirmed that it has stopped serving the volume ({failure}); if that host is off, repeat the failover with --host-is-off {node}");
                Failure::transient(reason::PEER, message)
            })?;
        }
        Ok(())
    }
}

/// The copy that was `found` in the volume's place, with its record. Fails unless it is complete.
pub(in crate::agent::copies) fn complete_copy(
    volume: &Volume,
    found: Option<Held>,
) -> Result<(Held, CopyRecord), Failure> {
    let complete =
        found.and_then(|copy| complete_record(volume, &copy).map(|record| (copy, record)));
    complete.ok_or_else(|| {
let message = format!("{} has no complete copy of the volume: name a place that has one with zvolt volume failover --to", volume.place());
Failure::permanent(reason::DATASET_MISSING, message) })
}

/// The record of a copy that is this volume's, and has all its properties.
fn complete_record(volume: &Volume, copy: &Held) -> Option<CopyRecord> {
    let is_known = volume
        .copy_at(&volume.place())
        .is_some_and(|copy| copy.as_of.is_some());
    let is_ours = copy.dataset.uid.as_ref() == Some(&volume.metadata.uid)
        || is_known
        || !volume.status.was_ready;
    copy.record
        .clone()
        .filter(|_| is_ours && copy.dataset.handle.as_ref() == Some(&volume.metadata.name))
}

fn note_former_places(volume: &mut Volume, arrival: &Arrival) {
    let (place, status) = (volume.place(), &mut volume.status);
    let state = match arrival.kind {
        ArrivalKind::Move => CopyState::MovedAway,
        ArrivalKind::Failover => CopyState::FailedOver,
    };
    status
        .copies
        .retain(|copy| copy.place != place && !arrival.from.contains(&copy.place));
    status.copies.iter_mut().for_each(|copy| copy.group.clear());
    status
        .copies
        .extend(arrival.from.iter().map(|place| CopyStatus {
            place: place.clone(),
            state,
            has_paths: !status.admissions.is_empty(),
            ..CopyStatus::default()
        }));
    // A resync that was requested earlier was not meant for these copies.
    status.resyncs = volume.spec.resyncs;
    if arrival.kind == ArrivalKind::Failover
        && !arrival.former_admissions.is_empty()
        && !status.mapped_initiators.is_empty()
    {
        let message = format!(
            "the volume has failed over to {place}: pods that had it before get I/O errors; delete them, so that they start again"
        );
        status::set(
            &mut status.conditions,
            LOST_CONDITION,
            ("True", reason::OLDER_DATA, &message),
            volume.metadata.generation,
            &time::now(),
        );
    }
}
