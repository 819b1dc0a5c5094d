//! CreateVolume: writes the volume into the store and waits until the agent has created it.

use std::time::Instant;

use super::plan::wanted::{Layout, WantedVolume};
use crate::controller::context::{Controller, finish};
use crate::controller::placement::place::Reservation;
use crate::controller::placement::replica::ReplicaChoice;
use crate::controller::wait::{
    being_deleted, create_or_get, creation_failed, delete_failed, wait_until, within,
};
use crate::model::error::{Error, ErrorKind};
use crate::model::placement::{Origin, drained};
use crate::model::storage_node::StorageNode;
use crate::model::volume::copies::Place;
use crate::model::volume::{State, Volume, reason};
use crate::ops::Timeline;
use crate::store::{Objects, Store, time};

impl<S: Store> Controller<S> {
    /// Creates the volume, or returns the existing one if it matches the request.
    pub async fn create(&self, wanted: WantedVolume, deadline: Instant) -> Result<Volume, Error> {
        if self.config.reach(&wanted.reach).is_none() {
            return Err(Error::invalid(
                "accessibility_requirements are not supported where every node reaches every volume: leave them out, or tell \
                 the controller of network domains (--topology; `zvolt standalone`: --network-domain)",
            ));
        }
        let mut timeline = self.timeline("CreateVolume", &wanted.handle);
        let outcome = self.run_create(&mut timeline, &wanted, deadline).await;
        finish(timeline, outcome)
    }

    async fn run_create(
        &self,
        timeline: &mut Timeline,
        wanted: &WantedVolume,
        deadline: Instant,
    ) -> Result<Volume, Error> {
        // The watch starts before the write, so that no answer of the agent is missed.
        let watch = &mut self.store.volumes().watch(Some(&wanted.handle));
        let mut existing = within(deadline, self.store.volumes().get(&wanted.handle)).await?;
        let mut stranded_uid = None;
        if let Some(stranded) = existing.take_if(|volume| self.is_stranded(volume)) {
            if !stranded.is_deleting() {
                wanted.check_matches(&stranded)?;
            }
            stranded_uid = Some(stranded.metadata.uid.clone());
            let withdraw = self.withdraw(stranded, wanted, deadline);
            existing = timeline.wait("volume.withdraw", withdraw).await?;
        }
        let mut written = match existing {
            Some(existing) => existing,
            None => {
                let _groups = self.lock_groups(&wanted.tuning, deadline).await?;
                let (layout, reservation) = timeline
                    .wait("volume.place", self.place(wanted, deadline))
                    .await?;
                let mut volume = wanted.to_object(&layout, &reservation);
                volume.metadata.annotations.requested_at = Some(time::now());
                let create = create_or_get(self.store.volumes(), volume, deadline);
                timeline.wait("volume.create", create).await?
            }
        };
        if written.is_deleting() {
            return Err(being_deleted::<Volume>(&wanted.handle));
        }
        wanted.check_matches(&written)?;
        let uid = written.metadata.uid.clone();
        if stranded_uid.is_some_and(|stranded| stranded != uid) {
            // The watch first reports the deletion of the stranded object with this name. Skip ahead to the new object.
            let is_new = |v: Option<&Volume>| v.filter(|v| v.metadata.uid == uid).cloned().map(Ok);
            written = wait_until(watch, None, deadline, "is not ready", is_new).await?;
        }
        let result = |volume: Option<&Volume>| match volume {
            Some(volume) if volume.metadata.uid == uid => match volume.status.state {
                State::Ready | State::ReadyToPublish | State::Error => Some(Ok(volume.clone())),
                State::Deleting | State::Destroyed => {
                    Some(Err(being_deleted::<Volume>(&wanted.handle)))
                }
                State::Pending => None,
            },
            _ => Some(Err(being_deleted::<Volume>(&wanted.handle))),
        };
        let ended = timeline
            .wait(
                "volume.await-ready",
                wait_until(watch, Some(written), deadline, "is not ready", result),
            )
            .await?;
        if ended.status.state != State::Error {
            return Ok(ended);
        }
        let mut refusal = creation_failed(&ended);
        let cause = ended.condition("Ready").map_or("", |c| c.reason.as_str());
        if cause == reason::POOL_NOT_FOUND {
            refusal = self.with_known_pools(refusal, deadline).await;
        }
        // In a cluster, another host may be about to report the pool or the dataset, so answer with a code that is retried soon.
        let is_missing = [reason::POOL_NOT_FOUND, reason::BASE_MISSING].contains(&cause);
        if is_missing && self.config.owner.is_none() {
            refusal.kind = ErrorKind::FailedPrecondition;
        }
        if ended.status.was_ready || ended.is_restored() {
            return Err(refusal);
        }
        let delete = delete_failed(self.store.volumes(), watch, ended, deadline);
        let deleted = timeline.wait("volume.take-back", delete).await;
        Err(refusal.with_cleanup(deleted))
    }

    /// Looks up the source, determines the size, reserves space in a pool, and chooses the replica.
    pub async fn place(
        &self,
        wanted: &WantedVolume,
        deadline: Instant,
    ) -> Result<(Layout, Reservation), Error> {
        let source_info = match &wanted.source {
            Some(source) => Some(self.look_up_source(source, &wanted.pools, deadline).await?),
            None => None,
        };
        let layout = wanted.layout(source_info.as_ref())?;
        let (handle, claim) = (&wanted.handle, wanted.claim.as_ref());
        let read = ReplicaChoice::read(
            &*self.store,
            &self.config.peers,
            handle,
            &wanted.tuning,
            claim,
        );
        let choice = within(deadline, read).await?;
        let (group, instead) = match wanted.source {
            Some(_) => (None, wanted.pools.as_slice()),
            None => (choice.place_of_group(&wanted.pools), &[][..]),
        };
        let mut demand = wanted.demand(&layout, source_info.as_ref());
        if let Some(group) = &group {
            demand.node = Some(&group.node);
            demand.pools = std::slice::from_ref(&group.base);
        }
        let replica_from = |node: &str, base: &str, network_domain: Option<String>| {
            let place = Place {
                node: node.to_owned(),
                base: base.to_owned(),
            };
            choice.for_new(
                &Origin {
                    place,
                    network_domain,
                },
                instead,
            )
        };
        let check = |host: &StorageNode, pool: &str| {
            let node = &host.spec.node_name;
            if host.spec.unschedulable && wanted.source.is_none() {
                return Err(Error::new(ErrorKind::ResourceExhausted, drained(node)));
            }
            wanted.check_networks(host)?;
            replica_from(node, pool, host.status.network_domain.clone()).map(drop)
        };
        let reserved = self.reserve(handle, &demand, check, deadline).await;
        let mut reservation = reserved.map_err(|refusal| {
            let rule = match group {
                Some(_) => "a replica group stays in one pool",
                None => "a copy stays in its source's pool",
            };
            match demand.node.is_some() && refusal.kind == ErrorKind::ResourceExhausted {
                true => Error::new(refusal.kind, format!("{rule}: {refusal}")),
                false => refusal,
            }
        })?;
        let own = &reservation.place;
        reservation.replica = replica_from(&own.node, &own.base, own.network_domain.clone())?;
        Ok((layout, reservation))
    }
}
