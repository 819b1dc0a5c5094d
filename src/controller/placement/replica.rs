//! Chooses where a volume's replica goes, and keeps the volumes of a replica group together.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Instant;

use tokio::sync::MutexGuard;
use tokio::time::timeout_at;

use crate::controller::context::Controller;
use crate::controller::holders::{check_not_imported, check_ready};
use crate::controller::wait::within;
use crate::model::error::Error;
use crate::model::names::pool_of;
use crate::model::parameters::ReplicaChanges;
use crate::model::placement::{Origin, is_drained};
use crate::model::storage_node::StorageNode;
use crate::model::volume::copies::Place;
use crate::model::volume::{Claim, Tuning, Volume, VolumeSpec};
use crate::store::agents::Agents;
use crate::store::{self, Objects, Store};

/// Whether the volume may rightly be in a pool that its class does not name: it has moved, or has followed its source or its group.
pub fn may_be_elsewhere(spec: &VolumeSpec) -> bool {
    spec.has_relocated()
        || spec.source_snapshot_id.is_some()
        || spec.source_volume_id.is_some()
        || is_grouped(&spec.tuning)
}

pub fn is_grouped(tuning: &Tuning) -> bool {
    !tuning.replica_pool.is_empty() && !tuning.replica_group.is_empty()
}

/// The pool and the host in which a class wants the replica.
fn wish(tuning: &Tuning) -> (&str, Option<&str>) {
    let host = Some(tuning.replica_host.as_str()).filter(|host| !host.is_empty());
    (&tuning.replica_pool, host)
}

/// All that the choice of one volume's replica depends on.
#[derive(Debug, Default)]
pub struct ReplicaChoice {
    tuning: Tuning,
    hosts: Vec<StorageNode>,
    agents: Agents,
    peers: Vec<String>,
    /// The other volumes of its group.
    members: Vec<Volume>,
    /// If set, only these places will do. Each has the free bytes that no other copy is about to take.
    open: Option<BTreeMap<Place, i128>>,
}

impl ReplicaChoice {
    /// Reads nothing from the store for a volume that is to have no replica.
    pub async fn read<S: Store>(
        store: &S,
        peers: &[String],
        handle: &str,
        tuning: &Tuning,
        claim: Option<&Claim>,
    ) -> Result<Self, store::Error> {
        if tuning.replica_pool.is_empty() {
            return Ok(Self::default());
        }
        let hosts = store.storage_nodes().list().await?.objects;
        let mut members = match is_grouped(tuning) {
            true => store.volumes().list().await?.objects,
            false => Vec::new(),
        };
        members.retain(|other| {
            other.metadata.name != handle
                && !other.is_deleting()
                && is_grouped(&other.spec.tuning)
                && other.spec.tuning.replica_group == tuning.replica_group
                && other.spec.claim.as_ref().map(|c| &c.namespace) == claim.map(|c| &c.namespace)
        });
        let agents = store.agents().borrow().clone();
        Ok(Self {
            tuning: tuning.clone(),
            hosts,
            agents,
            peers: peers.to_vec(),
            members,
            open: None,
        })
    }

    /// A choice among the `open` places only. A replica that exists is not given up for a place that cannot take it now.
    pub fn among<'a>(
        open: BTreeMap<Place, i128>,
        tuning: &Tuning,
        hosts: &[StorageNode],
        members: impl Iterator<Item = &'a Volume>,
    ) -> Self {
        Self {
            tuning: tuning.clone(),
            hosts: hosts.to_vec(),
            members: members.cloned().collect(),
            open: Some(open),
            ..Self::default()
        }
    }

    /// The replica that replaces the one in `old`. It goes to the volume's own host only if no other can take it.
    pub fn for_drain(&self, origin: &Origin, old: &Place) -> Option<Place> {
        let (base, pinned) = wish(&self.tuning);
        let own = origin.place.node.as_str();
        // As for a clone, `replicaHost` cannot hold once the volume itself is in that pool.
        let hosts = match pinned.filter(|_| !self.is_wished(&origin.place)) {
            Some(host) => vec![Some(host)],
            None => {
                let of_group = self.members.iter().filter_map(|m| m.spec.replica.as_ref());
                let others = of_group
                    .map(|replica| replica.node.as_str())
                    .filter(|node| *node != own);
                others.map(Some).chain([None, Some(own)]).collect()
            }
        };
        hosts.into_iter().find_map(|host| {
            self.find(origin, base, host)
                .or_else(|_| self.find(origin, &old.base, host))
                .ok()
        })
    }

    /// Where a new volume must go to be with its group. `pools` are those of its class. While the group is moving, it goes to the
    /// volumes that have arrived.
    pub fn place_of_group(&self, pools: &[String]) -> Option<Place> {
        let member = self
            .members
            .iter()
            .min_by_key(|m| m.relocation().moves_to().is_some());
        let mut place = member?.place();
        if !pools.contains(&place.base)
            && let Some(base) = pools.iter().find(|base| pool_of(base) == place.pool())
        {
            place.base.clone_from(base);
        }
        Some(place)
    }

    /// The replica of a new volume. A clone can be where its class wants the replica, because it follows its source. Then its replica
    /// goes to one of the pools in `instead`.
    pub fn for_new(&self, origin: &Origin, instead: &[String]) -> Result<Option<Place>, Error> {
        let (base, host) = wish(&self.tuning);
        if base.is_empty() {
            return Ok(None);
        }
        self.check_group(&origin.place)?;
        if let Some(replica) = self.replica_of_group(&origin.place) {
            return Ok(Some(replica));
        }
        let of_group = self.members.iter().find_map(|m| m.spec.replica.as_ref());
        let beside_group = of_group
            .filter(|_| host.is_none())
            .and_then(|other| self.find(origin, base, Some(&other.node)).ok());
        let chosen = beside_group.map_or_else(|| self.find(origin, base, host), Ok);
        let chosen = chosen.or_else(|why| {
            let mut pools = instead.iter().filter(|_| self.is_wished(&origin.place));
            let find = |base: &String| {
                self.find(origin, base, None)
                    .or_else(|_| self.find(origin, base, host))
                    .ok()
            };
            pools.find_map(find).ok_or(why)
        });
        chosen.map(Some).map_err(|why| {
            Error::failed_precondition(format!(
                "parameter replicaPool: there is no place for the replica of a volume in {}: {why}",
                origin.place
            ))
        })
    }

    /// The replica of a volume whose spec still has its former parameters. It stays where it is if it can, because a new one takes a
    /// full copy.
    pub fn for_existing(&self, volume: &Volume) -> Result<Option<Place>, Error> {
        let (origin, old) = (Origin::of(volume), &volume.spec.tuning);
        let (base, _) = wish(&self.tuning);
        let Some(present) = volume.spec.replica.clone().filter(|_| !base.is_empty()) else {
            return self.for_new(&origin, &[]);
        };
        if old.replica_group != self.tuning.replica_group {
            self.check_group(&origin.place)?;
        }
        if wish(old) == wish(&self.tuning) || (present.base == base && self.is_wished(&present)) {
            return Ok(Some(present));
        }
        match self.for_new(&origin, &[]) {
            Err(_) if may_be_elsewhere(&volume.spec) && self.is_wished(&origin.place) => {
                Ok(Some(present))
            }
            chosen => chosen,
        }
    }

    /// The replica of a volume that was adopted, or whose replica was in a forgotten pool. If the volume is where its class wants the
    /// replica, that goes to a pool like the one that the volume has come from.
    pub fn for_unplaced(mut self, volume: &Volume) -> Result<Option<Place>, Error> {
        // The others of its group may still name the forgotten pool.
        let forgotten = volume.forgotten_copies();
        for member in &mut self.members {
            member
                .spec
                .replica
                .take_if(|place| forgotten.iter().any(|copy| copy.place == *place));
        }
        let former = volume
            .former_places()
            .iter()
            .map(|place| place.base.clone());
        self.for_new(&Origin::of(volume), &Vec::from_iter(former))
    }

    /// Whether this place is in a pool in which the class wants the replica.
    fn is_wished(&self, place: &Place) -> bool {
        let (base, host) = wish(&self.tuning);
        place.pool() == pool_of(base) && host.is_none_or(|host| host == place.node)
    }

    fn check_group(&self, own: &Place) -> Result<(), Error> {
        let is_with_others = self.members.iter().any(|m| m.place().shares_pool_with(own));
        match self.members.first() {
            Some(other) if !is_with_others => Err(Error::failed_precondition(format!(
                "parameter replicaGroup: the volumes of group {} must be in one pool, but {} is in {}, and this one in {own}: \
                 bring them together with `zvolt volume move`, or name another group",
                self.tuning.replica_group,
                other.metadata.name,
                other.place()
            ))),
            _ => Ok(()),
        }
    }

    /// The replica of a member in the same pool whose class wants it in the same place.
    fn replica_of_group(&self, own: &Place) -> Option<Place> {
        let is_alike = |m: &&Volume| {
            m.place().shares_pool_with(own) && wish(&m.spec.tuning) == wish(&self.tuning)
        };
        self.members
            .iter()
            .filter(is_alike)
            .find_map(|m| m.spec.replica.clone())
    }

    /// The best place named `base`. Every replica gets its place here, or shares that of its group. A host that is down or drained and a
    /// pool that is full or unhealthy come last, but they will do.
    fn find(&self, origin: &Origin, base: &str, host: Option<&str>) -> Result<Place, String> {
        let own = origin.place.node.as_str();
        if !self.peers.is_empty() && host != Some(own) {
            // A peer has a store of its own, so its pools are not known here.
            let peer = self
                .peers
                .iter()
                .find(|peer| host.is_none_or(|host| host == peer.as_str()));
            let node = peer.cloned().ok_or_else(|| {
                format!(
                    "replicaHost names no --peer: write {}",
                    self.peers.join(" or ")
                )
            })?;
            return Ok(Place {
                node,
                base: base.to_owned(),
            });
        }
        let mut found = origin.other_pools(&self.hosts, base, host)?;
        found.retain(|(place, _)| host.is_some() || place.node != own);
        let room = |place: &Place| {
            self.open
                .as_ref()
                .map_or(Some(0), |open| open.get(place).copied())
        };
        found.retain(|(place, _)| room(place).is_some());
        let best = found.into_iter().min_by_key(|(place, pool)| {
            (
                is_drained(&self.hosts, &place.node),
                self.agents.is_down(&place.node) || !pool.is_usable(),
                Reverse(room(place)),
            )
        });
        best.map(|(place, _)| place).ok_or_else(|| {
            format!("no other host can take it: write replicaHost: {own} to keep it on this one")
        })
    }
}

impl<S: Store> Controller<S> {
    /// Lets one volume at a time join a group. Hold the guard until the volume is written, so that the next one sees it.
    pub async fn lock_groups(
        &self,
        tuning: &Tuning,
        deadline: Instant,
    ) -> Result<Option<MutexGuard<'_, ()>>, Error> {
        if !is_grouped(tuning) {
            return Ok(None);
        }
        let guard = timeout_at(deadline.into(), self.grouping.lock()).await;
        guard.map(Some).map_err(|_| {
            Error::deadline_exceeded("other volumes are still joining their groups: try again")
        })
    }

    /// The volume's spec with these changes, and with the replica that they ask for.
    pub async fn spec_with_replica(
        &self,
        volume: &Volume,
        changes: &ReplicaChanges,
        deadline: Instant,
    ) -> Result<VolumeSpec, Error> {
        check_ready(volume)?;
        check_not_imported(volume, "cannot have a replica", "copy it into a new volume")?;
        changes.check(&volume.spec.tuning)?;
        let (handle, mut spec) = (&volume.metadata.name, volume.spec.clone());
        spec.tuning = changes.clone().apply(spec.tuning);
        // The revert of another change must not take these parameters away from the replica that was chosen for them.
        spec.tuning_before = spec.tuning_before.map(|old| changes.clone().apply(old));
        let read = ReplicaChoice::read(
            &*self.store,
            &self.config.peers,
            handle,
            &spec.tuning,
            spec.claim.as_ref(),
        );
        let choice = within(deadline, read).await?;
        spec.replica = choice.for_existing(volume)?;
        Ok(spec)
    }

    /// Writes the parameters of the replica together with its place.
    pub async fn write_replica(
        &self,
        handle: &str,
        changes: &ReplicaChanges,
        deadline: Instant,
    ) -> Result<(), Error> {
        loop {
            let volume = self.find_volume(handle, deadline).await?;
            let tuning = changes.clone().apply(volume.spec.tuning.clone());
            let _groups = self.lock_groups(&tuning, deadline).await?;
            let spec = self.spec_with_replica(&volume, changes, deadline).await?;
            if spec == volume.spec || self.write_spec(volume, spec, deadline).await?.is_some() {
                return Ok(());
            }
        }
    }
}
