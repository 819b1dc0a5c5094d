//! Decides whether a host or a pool may be forgotten, and what is lost with it. Pure.

use crate::controller::requests::{Observed, Result, refuse, require};
use crate::model::forgotten::Forgettable as _;
use crate::model::pool::Pool;
use crate::model::snapshot::Snapshot;
use crate::model::storage_node::StorageNode;
use crate::model::volume::Volume;
use crate::model::volume::copies::{CopyState, CopyStatus, Place};

/// A pool that is gone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GonePool {
    /// Its GUID.
    pub guid: String,
    /// Its name and its last host.
    pub place: Place,
    /// Whether that host has another pool of this name now. What names only the place then means the new one.
    pub is_replaced: bool,
}

impl GonePool {
    pub(super) fn new(guid: &str, node: &str, name: &str) -> Self {
        Self {
            guid: guid.to_owned(),
            place: Place {
                node: node.to_owned(),
                base: name.to_owned(),
            },
            is_replaced: false,
        }
    }
}

/// What is to be forgotten.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Gone {
    /// The host, if it is gone as a whole.
    pub host: Option<String>,
    /// The pools.
    pub pools: Vec<GonePool>,
}

/// All pools that an object names. A pool has no Pool object if no controller has seen its claim.
fn known_pools(seen: &Observed, pools: &[Pool]) -> Vec<GonePool> {
    let named = pools.iter().filter(|pool| !pool.status.name.is_empty());
    let of_pools = named.map(|p| GonePool::new(&p.spec.pool_guid, p.last_host(), &p.status.name));
    let of_volumes = seen.volumes.iter().filter_map(|v| {
        Some(GonePool::new(
            pool_guid_of(v)?,
            &v.spec.owner_node,
            &v.spec.pool,
        ))
    });
    let of_snapshots = seen
        .snapshots
        .iter()
        .map(|s| GonePool::new(&s.spec.pool_guid, &s.spec.owner_node, &s.spec.pool));
    let mut all = Vec::from_iter(of_pools.chain(of_volumes).chain(of_snapshots));
    all.sort_by(|one, other| one.guid.cmp(&other.guid));
    all.dedup_by(|one, other| one.guid == other.guid);
    all
}

/// Until an arrival is complete, the status has the GUID of the former pool.
fn pool_guid_of(volume: &Volume) -> Option<&str> {
    volume
        .status
        .pool_guid
        .as_deref()
        .filter(|_| volume.pending_arrival().is_none())
}

fn reports(host: &StorageNode, guid: &str) -> bool {
    host.status.pools.iter().any(|pool| pool.guid == guid)
}

/// Whether a failover could make this copy the volume.
fn is_complete(copy: &CopyStatus) -> bool {
    copy.as_of.is_some() || !matches!(copy.state, CopyState::Following | CopyState::Discarded)
}

impl Gone {
    /// A host with all its pools. It must be among those that the setting knows to be down.
    pub fn host(seen: &Observed, pools: &[Pool], node: &str) -> Result<Self> {
        let suffix = &seen.setting.suffix;
        require!(
            seen.setting.down.contains(node),
            "the agent of {node} is running, or was a moment ago: to retire the host, drain it and stop its agent; if only a pool is \
             lost, run zvolt pool forget POOL{suffix}"
        );
        let mut gone = Self {
            host: Some(node.to_owned()),
            pools: known_pools(seen, pools),
        };
        gone.pools.retain(|pool| pool.place.node == node);
        gone.check_out_of_reach(seen)?;
        Ok(gone)
    }

    /// The pool with this name or GUID.
    pub fn pool(seen: &Observed, pools: &[Pool], wanted: &str) -> Result<Self> {
        let suffix = &seen.setting.suffix;
        let mut found = known_pools(seen, pools);
        found.retain(|pool| pool.guid == wanted || pool.place.base == wanted);
        let is_missing = |pool: &GonePool| seen.hosts.iter().all(|host| !reports(host, &pool.guid));
        if found.iter().any(is_missing) {
            found.retain(is_missing);
        }
        match found.as_mut_slice() {
            [] => refuse!("no pool {wanted} has had volumes: see zvolt pool list{suffix}"),
            [pool] => {
                let mut present = seen
                    .host(&pool.place.node)
                    .into_iter()
                    .flat_map(|host| &host.status.pools);
                pool.is_replaced = present.any(|other| other.name == pool.place.base);
            }
            several => {
                let each = several
                    .iter()
                    .map(|pool| format!("{} on {}", pool.guid, pool.place.node));
                refuse!(
                    "several pools are called {wanted}: give one of the GUIDs {}",
                    Vec::from_iter(each).join(", ")
                );
            }
        }
        let gone = Self {
            host: None,
            pools: found,
        };
        gone.check_out_of_reach(seen)?;
        Ok(gone)
    }

    /// Fails if a host that stays has one of the pools, or sees its disks.
    fn check_out_of_reach(&self, seen: &Observed) -> Result<()> {
        let suffix = &seen.setting.suffix;
        for host in &seen.hosts {
            let node = &host.spec.node_name;
            // Two dead hosts with shared disks must not keep each other from being forgotten.
            if self.host.is_some() && seen.setting.down.contains(node) {
                continue;
            }
            for GonePool { guid, place, .. } in &self.pools {
                let name = &place.base;
                require!(
                    !reports(host, guid),
                    "{node} reports pool {name}: if the pool is beyond repair, export it or reboot that host without it; if the \
                     host is gone too, run zvolt host forget {node}{suffix}"
                );
                require!(
                    !host.status.standby.contains(guid),
                    "{node} sees the disks of pool {name}: run zvolt pool move {guid} --to {node}{suffix}, or start its agent \
                     without --pool-address {name}=… if the pool is beyond repair"
                );
            }
        }
        Ok(())
    }

    /// Whether a copy in this place is gone.
    pub fn contains(&self, place: &Place) -> bool {
        self.host.as_ref() == Some(&place.node)
            || self
                .pools
                .iter()
                .any(|pool| !pool.is_replaced && pool.place.shares_pool_with(place))
    }

    /// Whether the volume's own dataset is gone.
    pub fn has_volume(&self, volume: &Volume) -> bool {
        pool_guid_of(volume).map_or_else(
            || self.contains(&volume.place()),
            |guid| self.has_pool(guid),
        )
    }

    /// Whether the snapshot is gone.
    pub fn has_snapshot(&self, snapshot: &Snapshot) -> bool {
        self.has_pool(&snapshot.spec.pool_guid)
    }

    fn has_pool(&self, guid: &str) -> bool {
        self.pools.iter().any(|pool| pool.guid == guid)
    }

    /// Whether the volume has a copy there, or is to get one.
    pub fn has_copy_of(&self, volume: &Volume) -> bool {
        let listed = volume.status.copies.iter().map(|copy| &copy.place);
        let mut places = listed
            .chain(&volume.spec.replica)
            .chain(&volume.spec.move_to);
        places.any(|place| self.contains(place))
    }

    /// Whether the volume's data is also in a pool that stays, and only a failover gets it served there.
    pub fn needs_failover(&self, volume: &Volume) -> bool {
        if volume.is_deleting() || volume.is_forgotten() {
            return false;
        }
        let arrival = volume.pending_arrival();
        let other_ends = arrival.iter().flat_map(|arrival| &arrival.from);
        let mut other_ends = other_ends.chain(volume.switch().map(|switch| &switch.to));
        if !self.has_volume(volume) {
            return other_ends.any(|place| self.contains(place));
        }
        let complete = volume.status.copies.iter().filter(|copy| is_complete(copy));
        other_ends
            .chain(complete.map(|copy| &copy.place))
            .any(|place| !self.contains(place))
    }
}
