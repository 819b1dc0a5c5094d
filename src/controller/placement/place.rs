//! Chooses the storage host and the pool of a new volume. A controller places one volume at a time, so it never promises the same space
//! twice. If two controllers promise the same space, the agent refuses one of the volumes.

use std::time::Instant;

use tokio::time::timeout_at;

use super::plan::{
    adoption_advice, choose_pool, no_agent, reported_pool, unreported_pool, without_refused,
};
use crate::controller::context::Controller;
use crate::controller::pending::ReservedClaims;
use crate::controller::wait::within;
use crate::model::error::Error;
use crate::model::names::pool_of;
use crate::model::placement::{self, Allocated, Claim, Demand, Placement, PlacementError};
use crate::model::storage_node::StorageNode;
use crate::model::volume::copies::Place;
use crate::ops::Locked as _;
use crate::store::{Objects, Store};

/// Space that is reserved in a pool. Drop it once the volume is in the store, or its creation has been abandoned.
#[derive(Debug)]
pub struct Reservation {
    pub place: Placement,
    /// The GUID of the pool, if its host has reported it.
    pub pool_guid: Option<String>,
    /// Where the replica goes. No space is reserved for it.
    pub replica: Option<Place>,
    claims: ReservedClaims,
    volume: String,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.claims.locked().remove(&self.volume);
    }
}

impl<S: Store> Controller<S> {
    /// Chooses a pool and reserves space there. `check` can refuse a pool of a host.
    pub async fn reserve(
        &self,
        volume: &str,
        demand: &Demand<'_>,
        check: impl Fn(&StorageNode, &str) -> Result<(), Error>,
        deadline: Instant,
    ) -> Result<Reservation, Error> {
        let Ok(_placing) = timeout_at(deadline.into(), self.reservations.placing.lock()).await
        else {
            return Err(Error::deadline_exceeded(
                "other volumes are still being placed: try again",
            ));
        };
        let (nodes, claims) = self.pools_and_claims(deadline).await?;
        if self.config.owner.is_none() && !nodes.iter().any(StorageNode::has_reported) {
            return Err(no_agent());
        }
        let agents = self.agents();
        let (allowed, objection) = without_refused(&nodes, demand, check);
        let place = match unreported_pool(self.config.owner.as_deref(), &nodes, demand) {
            Some(place) => place,
            None => choose_pool(&allowed, &agents, &claims, demand).map_err(|error| {
                let is_unknown = matches!(error, PlacementError::UnknownPool { .. });
                let mut refusal = Error::from(error);
                match objection {
                    Some(objection) if is_unknown => return objection,
                    Some(objection) => refusal.message += &format!("; besides, {objection}"),
                    None => {}
                }
                refusal.message += &adoption_advice(&nodes, demand, &self.store.cli_option());
                match demand.node {
                    // The source or the group exists, so a missing pool is not the caller's mistake.
                    Some(_) if is_unknown => Error::unavailable(refusal.message),
                    _ => refusal,
                }
            })?,
        };
        if place.health == "DEGRADED" {
            tracing::warn!(
                volume,
                pool = place.base,
                node = place.node,
                "the volume goes to a DEGRADED pool: see `zpool status`"
            );
        }
        let claim = Claim {
            volume: volume.to_owned(),
            node: place.node.clone(),
            base: place.base.clone(),
            block: demand.block,
            bytes: demand.bytes,
            provisioning: demand.provisioning,
            allocated: Allocated::Nothing,
        };
        let claims = self.reservations.claims.clone();
        claims.locked().insert(volume.to_owned(), claim);
        let pool = reported_pool(&nodes, &place.node, pool_of(&place.base));
        Ok(Reservation {
            pool_guid: pool.map(|pool| pool.guid.clone()),
            replica: None,
            place,
            claims,
            volume: volume.to_owned(),
        })
    }

    /// All storage hosts, and the space that volumes claim in their pools.
    pub async fn pools_and_claims(
        &self,
        deadline: Instant,
    ) -> Result<(Vec<StorageNode>, Vec<Claim>), Error> {
        // Read the reservations first. If one is dropped before we list the volumes, its volume is already in the list.
        let mut reserved = self.reservations.claims.locked().clone();
        let nodes = self.storage_nodes(deadline).await?;
        let mut claims = Vec::new();
        for volume in within(deadline, self.store.volumes().cached()).await? {
            reserved.remove(&volume.metadata.name);
            claims.push(Claim::of(&volume));
        }
        claims.extend(reserved.into_values());
        Ok((nodes, claims))
    }

    /// Appends the list of existing pools to the error message.
    pub async fn with_known_pools(&self, refusal: Error, deadline: Instant) -> Error {
        match self.storage_nodes(deadline).await {
            Ok(nodes) => Error::new(
                refusal.kind,
                format!("{refusal}; there is {}", placement::list_pools(&nodes)),
            ),
            Err(_) => refusal,
        }
    }
}
