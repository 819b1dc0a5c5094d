//! Answers the requests of a volume's owner about a copy in one of this host's pools.
//!
//! Two things must allow a request. The store, or the option `--peer`, says who may ask. The copy's record says what may happen to it: only
//! a replica receives, and only a volume of a later epoch can have another one destroyed.

mod aside;
mod bookings;
mod fitness;
mod foreign_snapshots;
mod image;
mod incoming;
mod objects;
mod order;
mod paths;
mod promote;
mod receive;
mod retire;
mod stream;

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use serde_json::{Value, json};
use zvolt_kernel::zfs::{self, PoolState};

pub(super) use self::bookings::Bookings;
pub(super) use self::fitness::{KeyUse, RecentChecks};
pub(super) use self::order::RequestOrder;
pub(super) use self::paths::PathState;
use super::protocol::{Action, Refusal, Request, Subject};
use super::{Copies, busy, plan};
use crate::agent::host::aside::is_set_aside;
use crate::agent::host::copies::{CopyHost, ZfsCalls as _};
use crate::agent::host::copy_record::{CopyRecord, Role};
use crate::agent::host::dataset::Dataset;
use crate::agent::host::failure::Failure;
use crate::agent::host::real::zfs_errors::zfs_failure;
use crate::agent::reconcile::operation;
use crate::agent::reconcile::running_operation::RunningOperation;
use crate::agent::volumes::existing;
use crate::agent::volumes::plan::preconditions;
use crate::channel::PublicKey;
use crate::channel::peers::Handler;
use crate::model::names;
use crate::model::volume::copies::Place;
use crate::model::volume::{Volume, VolumeType, reason};
use crate::ops::{Locked, clock};
use crate::store::{Objects, Store};

/// The tag of the hold that keeps other programs from destroying a replica's newest snapshot.
const HOLD: &str = "zvolt-copy";

/// A copy on this host.
pub(super) struct Held {
    pub name: String,
    pub dataset: Dataset,
    pub record: Option<CopyRecord>,
}

impl Held {
    /// A dataset without a record is a replica if it is where first copies are received.
    fn role(&self) -> Role {
        let is_received = names::is_below(
            &self.name,
            &names::replica_parent(names::base_of(&self.name)),
        );
        self.record.as_ref().map_or(
            if is_received {
                Role::Replica
            } else {
                Role::Served
            },
            |record| record.role,
        )
    }
}

/// A request that is being carried out.
struct Visit<'a, S, H> {
    copies: &'a Copies<S, H>,
    subject: &'a Subject,
    /// The Volume of that name in our store.
    volume: Option<&'a Volume>,
    /// If the store has none, one that describes the copy. Its exports can outlive the object.
    stand_in: Option<Volume>,
    operation: RunningOperation,
}

impl<S: Store, H: CopyHost> Handler for Copies<S, H> {
    fn key_of(&self, peer: &str) -> Option<PublicKey> {
        self.peers.find(peer).map(|peer| peer.key)
    }

    fn answer(&self, peer: &str, request: &[u8], stream: Option<OwnedFd>) -> Vec<u8> {
        if let Ok(inquiry) = serde_json::from_slice(request) {
            return serde_json::to_vec(&self.list_copies(&inquiry).map_err(Refusal::from))
                .unwrap_or_default();
        }
        let answer = match serde_json::from_slice(request) {
            Ok(search) => self.answer_key_search(peer, &search),
            Err(_) => Request::parse(request).and_then(|request| {
                let received = clock::now();
                let volume = self.authorize(peer, &request)?;
                let Subject { handle, place, .. } = &request.subject;
                let _lock = self.lock_copy(handle, place)?;
                self.order.admit(handle, &request.action, received)?;
                self.carry_out(&request.subject, volume.as_deref(), request.action, stream)
            }),
        };
        // Serializing a JSON value cannot fail.
        serde_json::to_vec(&answer.map_err(Refusal::from)).unwrap_or_default()
    }
}

impl<S: Store, H: CopyHost> Copies<S, H> {
    /// Checks that this peer may make the request. Returns the Volume that it is about, if our store has it.
    fn authorize(
        &self,
        peer: &str,
        Request { subject, action }: &Request,
    ) -> Result<Option<Arc<Volume>>, Failure> {
        let Subject {
            handle,
            place,
            source,
            ..
        } = subject;
        if place.node != self.node() || source.node != peer {
            return Err(foreign(format!(
                "this is {}, and the request comes from {peer}: correct the names in --peer",
                self.node()
            )));
        }
        self.takes_part.send_replace(true);
        if *action != Action::Observe && !self.is_started.load(Ordering::Acquire) {
            return Err(busy("its agent is still starting"));
        }
        let read = || {
            Ok::<_, Failure>(
                self.stored(self.store().volumes().get(handle))?
                    .map(Arc::new),
            )
        };
        let is_retiring = matches!(
            action,
            Action::StepDown
                | Action::Follow
                | Action::SetAside
                | Action::Discard
                | Action::RemovePaths
        );
        if self.peers.is_foreign(peer) {
            return match (read()?, action) {
                (volume, Action::Observe) => Ok(volume),
                (Some(volume), _) if volume.place() != *place => {
                    Err(foreign(format!("it has a volume {handle} of its own")))
                }
                (Some(volume), Action::Open { .. }) => Ok(Some(volume)),
                (Some(volume), _) if !is_retiring || volume.pending_arrival().is_some() => {
                    Err(busy("it is taking over the volume"))
                }
                (volume, _) => Ok(volume),
            };
        }
        let allows = |volume: &Arc<Volume>| {
            let is_place = match action {
                _ if is_retiring => true,
                Action::AddPaths | Action::Open { .. } => volume.may_move_to(place),
                _ => plan::destinations(volume).any(|wanted| wanted == place),
            };
            is_place && volume.place() == *source && place != source && !volume.is_imported()
        };
        // What happens in each round, or while pods are paused, does not wait for the store.
        let known = self
            .volumes
            .locked()
            .get(handle)
            .cloned()
            .filter(|_| !is_retiring && *action != Action::AddPaths);
        let volume = match known.filter(allows) {
            None => read()?,
            known => known,
        };
        match volume {
            Some(volume) if allows(&volume) => Ok(Some(volume)),
            // The volume was deleted. The copy's record has to show that this peer had it.
            None if *action == Action::Discard => Ok(None),
            Some(other)
                if *action == Action::Discard
                    && !other.spec.has_relocated()
                    && other.metadata.uid != subject.lineage =>
            {
                Ok(None)
            }
            _ => Err(busy(format!(
                "the store does not say that {source} has a copy of {handle} in {place}"
            ))),
        }
    }

    /// Stops serving a former volume of this host, without a request from its new one.
    pub(super) fn step_down(&self, subject: &Subject, volume: &Volume) -> Result<(), Failure> {
        let _lock = self.lock_copy(&subject.handle, &subject.place)?;
        self.carry_out(subject, Some(volume), Action::StepDown, None)
            .map(drop)
    }

    /// Carries out a request that is allowed. The caller holds the copy's lock.
    fn carry_out(
        &self,
        subject: &Subject,
        volume: Option<&Volume>,
        action: Action,
        stream: Option<OwnedFd>,
    ) -> Result<Value, Failure> {
        let mut visit = Visit {
            copies: self,
            subject,
            volume,
            stand_in: None,
            operation: RunningOperation::start(&subject.handle),
        };
        let answer = visit.run(action, stream);
        let outcome = answer.as_ref().map(drop).map_err(ToString::to_string);
        visit.operation.finish(outcome, &self.reconciler.journal);
        answer
    }

    /// The pool of a place, if this agent may write to it.
    pub(super) fn usable_pool(&self, place: &Place) -> Result<PoolState, Failure> {
        let (reconciler, found) = (&self.reconciler, self.host().pool(place.pool())?);
        let pool = preconditions::usable(place.pool(), None, found.as_ref(), &reconciler.site)?;
        if let Some(store) = reconciler.store_identity.get() {
            reconciler
                .claims
                .check(self.host(), store, (&pool.name, pool.guid))?;
        }
        Ok(pool.clone())
    }

    /// Finds the dataset with this handle in a place, under either of the names that a copy can have.
    pub(super) fn find(
        &self,
        handle: &str,
        volume_type: VolumeType,
        place: &Place,
    ) -> Result<Option<Held>, Failure> {
        for name in [
            volume_type.dataset(&place.base, handle),
            first_name(handle, place),
        ] {
            let found = self.host().dataset(&name);
            // A power cut at the start of a first raw stream leaves a dataset that cannot be opened. ZFS destroys none that has a snapshot.
            if found.is_err()
                && name == first_name(handle, place)
                && matches!(self.zfs().properties(&name), Err(zfs::Error::Busy { .. }))
            {
                return self
                    .zfs()
                    .destroy(&name)
                    .map(|()| None)
                    .map_err(zfs_failure);
            }
            if let Some(dataset) = found? {
                if is_set_aside(&dataset) {
                    self.free_name(&name)?;
                    continue;
                }
                let mut copy = Held {
                    name,
                    record: CopyRecord::of(&dataset),
                    dataset,
                };
                self.settle_incoming(&copy.name, Some(&copy));
                self.settle_key(&mut copy)?;
                return Ok(Some(copy));
            }
        }
        self.settle_incoming(&first_name(handle, place), None);
        Ok(None)
    }

    /// Like [`Self::find`], for a caller without the copy's lock. It repairs nothing.
    pub(super) fn peek(
        &self,
        handle: &str,
        volume_type: VolumeType,
        place: &Place,
    ) -> Result<Option<Held>, Failure> {
        for name in [
            volume_type.dataset(&place.base, handle),
            first_name(handle, place),
        ] {
            if self.host().dataset(&name)?.is_some() {
                return self.read(&name).map(Some);
            }
        }
        Ok(None)
    }

    fn read(&self, name: &str) -> Result<Held, Failure> {
        let dataset = self
            .host()
            .dataset(name)?
            .ok_or_else(|| busy(format!("{name} has vanished")))?;
        Ok(Held {
            name: name.to_owned(),
            record: CopyRecord::of(&dataset),
            dataset,
        })
    }
}

impl<S: Store, H: CopyHost> Visit<'_, S, H> {
    fn run(&mut self, action: Action, stream: Option<OwnedFd>) -> Result<Value, Failure> {
        let (copies, place) = (self.copies, &self.subject.place);
        let entered = copies.reconciler.pool_gates.enter(place.pool());
        let absent = || {
            Failure::transient(
                reason::POOL_NOT_FOUND,
                format!("pool {} is not served there at the moment", place.pool()),
            )
        };
        let pool = entered
            .as_ref()
            .ok_or_else(absent)
            .and_then(|_| copies.usable_pool(place));
        if action == Action::StepDown && pool.is_err() && entered.is_some() {
            return self.step_down_without_pool().map(|()| json!(false));
        }
        let (pool, copy) = (pool?, self.find()?);
        // Our store may have a volume of that name that has nothing to do with the peer's.
        let is_same = |v: &&Volume| {
            v.copy_at(&self.subject.source).is_some()
                || copy.as_ref().is_some_and(|copy| copy.name == v.dataset())
        };
        if self.is_from_foreign_peer() {
            self.volume = self.volume.filter(is_same);
        }
        if let Some(copy) = copy.as_ref().filter(|_| {
            self.volume.is_none() && matches!(action, Action::StepDown | Action::Discard)
        }) && copies
            .stored(copies.store().volumes().get(&self.subject.handle))?
            .is_none()
        {
            self.stand_in = Some(existing::volume(
                &self.subject.handle,
                &pool,
                &copy.dataset,
                &copies.reconciler.site,
            ));
        }
        let done = match (action, copy) {
            (Action::Observe, copy) => return Ok(json!(self.observe(copy)?)),
            (Action::StepDown, copy) => return self.step_down(copy).map(|()| json!(true)),
            (Action::Follow, copy) => self.follow(copy),
            (Action::Discard, copy) => self.discard(copy),
            (Action::SetAside, copy) => self.set_aside(copy),
            (Action::Open { spec, admissions }, Some(copy)) => self.open(copy, *spec, &admissions),
            (Action::RemovePaths, Some(copy))
                if matches!(copy.role(), Role::Released | Role::Diverged) =>
            {
                self.leave(Some(copy)).map(drop)
            }
            (_, Some(copy))
                if copy.role() != Role::Replica
                    || copy
                        .record
                        .as_ref()
                        .is_some_and(|r| r.epoch > self.subject.epoch) =>
            {
                Err(busy(format!(
                    "{} does not follow that volume any more",
                    copy.name
                )))
            }
            (Action::Receive(increment), copy) => self.receive(copy, increment, stream),
            (Action::Abort | Action::RemovePaths, None) => Ok(()),
            (_, None) => Err(busy(format!("{place} has no copy of the volume"))),
            (Action::Abort, Some(copy)) => self.abort(&copy),
            (Action::Record(records), Some(copy)) => {
                let is_complete = records.moment.is_some();
                self.record(&copy, records)?;
                if is_complete {
                    self.release_outdated()
                } else {
                    Ok(())
                }
            }
            (Action::Prune { keep, as_of }, Some(copy)) => self.prune(&copy, &keep, as_of),
            (Action::Check(spec), Some(copy)) => self.check(&copy, *spec),
            (Action::Examine(asked), Some(copy)) => return Ok(json!(self.examine(&copy, asked)?)),
            (Action::AddPaths, Some(copy)) => return Ok(json!(self.add_paths(copy, &pool)?)),
            (Action::RemovePaths, Some(copy)) => self.remove_paths(&copy),
        };
        done.map(|()| Value::Null)
    }

    /// Finds the copy. Fails if a dataset of another volume has its name.
    fn find(&self) -> Result<Option<Held>, Failure> {
        let Subject {
            handle,
            volume_type,
            place,
            lineage,
            ..
        } = self.subject;
        let is_ours = |copy: &Held| {
            copy.record
                .as_ref()
                .map_or(copy.role() == Role::Replica, |record| {
                    record.lineage == *lineage
                })
        };
        match self.copies.find(handle, *volume_type, place)? {
            Some(copy) if !is_ours(&copy) => Err(foreign(format!(
                "{} belongs to another volume of the same name: rename it, or choose another pool",
                copy.name
            ))),
            found => Ok(found),
        }
    }

    fn is_from_foreign_peer(&self) -> bool {
        self.copies.peers.is_foreign(&self.subject.source.node)
    }

    fn step<T>(
        &mut self,
        name: &'static str,
        act: impl FnOnce(&Copies<S, H>) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        self.operation.name_if_unnamed(operation::SERVE_COPY);
        self.operation.timeline.step(name, || act(self.copies))
    }

    /// The copy's record with this role, and with what the request says about the volume.
    fn record_as(&self, role: Role, copy: Option<&Held>) -> CopyRecord {
        let (subject, old) = (
            self.subject,
            copy.and_then(|copy| copy.record.clone())
                .unwrap_or_default(),
        );
        CopyRecord {
            role,
            lineage: subject.lineage.clone(),
            epoch: subject.epoch,
            source: Some(subject.source.clone()),
            ..old
        }
    }
}

/// The name under which a copy is first received.
fn first_name(handle: &str, place: &Place) -> String {
    format!("{}/{handle}", names::replica_parent(&place.base))
}

fn foreign(message: String) -> Failure {
    Failure::transient(reason::DATASET_FOREIGN, message)
}
