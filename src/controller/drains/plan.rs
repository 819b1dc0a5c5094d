//! Decides where the volumes and replicas of a drained host go. Pure.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::space::{self, Unmeasured};
use crate::controller::moves::plan as moves;
use crate::controller::placement::replica::ReplicaChoice;
use crate::controller::requests::{
    Destination, Error, Observed, Result, diverged, have_same_group, is_stored, require, title,
};
use crate::model::placement::Origin;
use crate::model::snapshot::SnapshotKind;
use crate::model::storage_node::StorageNode;
use crate::model::volume::Volume;
use crate::model::volume::copies::Place;

/// What is left to do of a drain.
#[derive(Debug, Default)]
pub struct Plan {
    /// The volumes whose specs are to be written.
    pub changed: Vec<Volume>,
    /// The volumes to wait for, and where each will be.
    pub awaited: BTreeMap<String, Place>,
    /// What cannot leave, and why.
    pub staying: Vec<String>,
    /// Whether a later plan may have more to begin: something cannot leave yet, or a volume is still here and can be cloned.
    pub is_unfinished: bool,
}

/// Plans the drain of `host`. What an earlier plan has begun stays as it is.
pub fn plan(seen: &Observed, host: &str, wanted: &Destination) -> Plan {
    let mut plan = Plan::default();
    let mut planner = Planner {
        seen,
        host,
        volumes: seen.volumes.clone(),
    };
    for (at, before) in seen
        .volumes
        .iter()
        .enumerate()
        .filter(|(_, volume)| !volume.is_deleting())
    {
        let (name, mut volume) = (title(before), before.clone());
        if !is_stored(before) {
            let copies = before
                .status
                .copies
                .iter()
                .filter(|copy| copy.place.node == host);
            plan.staying.extend(copies.map(|_| {
                format!(
                    "a copy of {name}: its volume is in {}, and not in this store",
                    before.place()
                )
            }));
            continue;
        }
        if future_place(&volume).node == host {
            match planner.choose_destination(before, wanted) {
                Ok(to) => volume.request_move(to),
                Err(why) => plan.staying.push(format!("{name}: {why}")),
            }
        }
        let to = future_place(&volume);
        // A detach can be months away, and that move needs no drain to finish.
        let is_copying = volume.spec.owner_node == host && !volume.awaits_detach();
        plan.is_unfinished |= !volume.is_imported() && (to.node == host || is_copying);
        // A volume that moves to its replica's pool swaps places with it.
        let ends_here = |replica: &Place| {
            replica.node == host || volume.spec.owner_node == host && replica.shares_pool_with(&to)
        };
        if let Some(replica) = before
            .spec
            .replica
            .as_ref()
            .filter(|replica| ends_here(replica))
        {
            let pinned = &before.spec.tuning.replica_host;
            // A failover finds the common moment of a group only in its current replicas.
            let is_needed = seen.awaits_failover(before) || is_pool_away(seen, before);
            // Nothing would bring a replica back from its volume's own host.
            let away = planner.host_that_is_away(&to, replica);
            let place = planner.place_replica(&volume, replica).filter(|place| {
                !is_needed && (place.node != to.node || away.is_none() || *pinned == to.node)
            });
            plan.is_unfinished |= is_needed || place.is_none() && away.is_some();
            match place {
                Some(place) => volume.spec.replica = Some(place),
                None if is_needed => plan.staying.push(format!(
                    "the replica of {name}: a failover may need it. It can leave when {} is back or the volume has failed over",
                    before.place()
                )),
                None if !pinned.is_empty() && *pinned != to.node => plan.staying.push(format!(
                    "the replica of {name}: its replicaHost allows only {pinned}. That is fine for maintenance: it catches up when {host} \
                     is back. Only to retire {host}, change replicaHost or set replicaPool to none"
                )),
                None => plan.staying.push(format!(
                    "the replica of {name}: no other host can take it{}. That is fine for maintenance: it catches up when {host} is \
                     back. Only to retire {host}, add another host or set replicaPool to none",
                    away.map_or(String::new(), |away| format!(" while {away} or its pool is away"))
                )),
            }
        }
        let kept = diverged(before).filter(|copy| copy.place.node == host);
        plan.staying.extend(kept.map(|_| {
            format!(
                "a copy of {name} that has diverged: see zvolt volume resync {}{}",
                before.metadata.name, seen.setting.suffix
            )
        }));
        let is_changed = volume.spec != before.spec;
        let is_leaving = volume.spec.owner_node == host
            || volume
                .pending_arrival()
                .is_some_and(|arrival| arrival.from.iter().any(|place| place.node == host))
            || volume
                .status
                .copies
                .iter()
                .any(|copy| copy.place.node == host);
        if to.node != host && (is_changed || is_leaving) {
            plan.staying
                .extend(lack_of_space(&volume, host).map(|why| format!("{name}: {why}")));
            plan.awaited.insert(volume.metadata.name.clone(), to);
        }
        if is_changed {
            planner.volumes[at] = volume.clone();
            plan.changed.push(volume);
        }
    }
    plan.staying.extend(
        seen.unreadable
            .iter()
            .map(|handle| format!("{handle}, if it is there: this version cannot read its Volume")),
    );
    for snapshot in seen
        .snapshots
        .iter()
        .filter(|snapshot| snapshot.spec.owner_node == host)
    {
        let why = match seen
            .volumes
            .iter()
            .find(|v| !v.is_deleting() && snapshot.member(&v.metadata.name).is_some())
        {
            _ if snapshot.spec.kind == SnapshotKind::Group => "group snapshots do not move",
            None => "its volume is deleted",
            Some(v) if v.awaits_snapshots() => continue,
            Some(v) if v.spec.owner_node == host && v.spec.pool == snapshot.spec.pool => continue,
            Some(_) => "its volume has left without it",
        };
        plan.staying.push(format!(
            "snapshot {}: {why}; delete it when you no longer need it",
            snapshot.metadata.name
        ));
    }
    plan
}

/// Says what the volume or its new replica needs, if it cannot leave `host` for lack of space.
pub fn lack_of_space(volume: &Volume, host: &str) -> Option<String> {
    let is_new = |place: &&Place| {
        place.node != host
            && volume
                .copy_at(place)
                .is_some_and(|copy| copy.as_of.is_none())
    };
    let to = volume
        .relocation()
        .moves_to()
        .or(volume.spec.replica.as_ref().filter(is_new))?;
    let bytes = volume.missing_space(to)?;
    Some(format!(
        "{to} has no space for it: free at least {bytes} bytes there, and it is copied without another command"
    ))
}

/// Whether the volume's agent is down, or reports its pool as missing or unusable.
fn is_pool_away(seen: &Observed, volume: &Volume) -> bool {
    let owner = &volume.spec.owner_node;
    seen.setting.down.contains(owner)
        || seen.host(owner).is_some_and(|host| {
            let mut pools = host.status.pools.iter();
            !pools.any(|pool| pool.name == volume.spec.pool && pool.is_usable())
        })
}

fn future_place(volume: &Volume) -> Place {
    volume
        .relocation()
        .moves_to()
        .cloned()
        .unwrap_or_else(|| volume.place())
}

struct Planner<'a> {
    seen: &'a Observed,
    host: &'a str,
    /// All volumes, with what has been planned for them so far.
    volumes: Vec<Volume>,
}

impl<'a> Planner<'a> {
    /// A third host that may take the `replica` of a volume in `own`, once its agent or its pool is back.
    fn host_that_is_away(&self, own: &Place, replica: &Place) -> Option<&'a str> {
        let is_away = |host: &&StorageNode| {
            let pools = &host.status.pools;
            self.seen.setting.down.contains(&host.spec.node_name)
                || (pools.is_empty() && host.status.standby.is_empty())
                || pools
                    .iter()
                    .any(|pool| pool.name == replica.pool() && !pool.is_usable())
        };
        let mut others = self.seen.hosts.iter().filter(|host| {
            ![self.host, &own.node].contains(&host.spec.node_name.as_str())
                && !host.spec.unschedulable
        });
        Some(&others.find(is_away)?.spec.node_name)
    }

    /// The free bytes of a place, less what is yet to be copied there. Only a peer's space is unknown.
    fn space(&self, place: &Place, assumed: Unmeasured) -> i128 {
        let each = self
            .volumes
            .iter()
            .map(|v| space::coming(v, place, assumed));
        let coming: i128 = each.map(i128::from).sum();
        i128::from(self.seen.free_bytes(place).unwrap_or(u64::MAX)) - coming
    }

    fn choose_destination(&self, volume: &Volume, wanted: &Destination) -> Result<Place> {
        moves::check_movable(self.seen, volume)?;
        let places_for = |v: &Volume| {
            moves::places(
                self.seen,
                v,
                wanted.to.as_deref().unwrap_or(v.spec.base()),
                wanted.host.as_deref(),
            )
        };
        let mut places = places_for(volume)?;
        places.retain(|place| place.node != self.host);
        let here = volume.place();
        let mut leaving = Vec::new();
        for member in self
            .volumes
            .iter()
            .filter(|v| v.metadata.name == volume.metadata.name || have_same_group(v, volume))
        {
            let (to, is_here) = (future_place(member), member.place().shares_pool_with(&here));
            let was_here = member
                .former_places()
                .iter()
                .any(|from| from.shares_pool_with(&here));
            if to.node != self.host && (is_here || was_here) {
                places.retain(|place| place.shares_pool_with(&to));
                require!(
                    !places.is_empty(),
                    "it cannot follow its group to {to}: use zvolt volume move{} to split the group",
                    self.seen.setting.suffix
                );
            } else if is_here && !member.is_deleting() {
                let theirs =
                    moves::check_movable(self.seen, member).and_then(|()| places_for(member));
                let theirs = theirs.map_err(|why| {
                    why.leads_to(&format!(
                        "it stays with {}, of its group",
                        member.metadata.name
                    ))
                })?;
                places.retain(|place| theirs.iter().any(|other| other.shares_pool_with(place)));
                leaving.push(member);
            }
        }
        // A thin volume that may fit is tried, since the receiver keeps it from filling the pool.
        let assumed = match leaving.iter().any(|member| space::is_thick(member)) {
            true => Unmeasured::Full,
            false => Unmeasured::Empty,
        };
        let missing = |place: &Place| {
            // A replica on its way there is booked already.
            let each = leaving.iter().map(|v| {
                space::to_serve(v, place, Unmeasured::Empty)
                    .saturating_sub(space::coming(v, place, assumed))
            });
            let needed: i128 = each.map(i128::from).sum();
            Some(needed - self.space(place, assumed)).filter(|bytes| needed > 0 && *bytes > 0)
        };
        let closest = places
            .iter()
            .filter_map(|place| Some((missing(place)?, place)))
            .min();
        let remedy = closest.map_or(String::new(), |(bytes, place)| {
            format!("free at least {bytes} bytes in {place}, or ")
        });
        places.retain(|place| missing(place).is_none());
        let has_replica = |place: &Place| {
            volume
                .spec
                .replica
                .as_ref()
                .is_some_and(|replica| replica.node == place.node)
        };
        let best = places.into_iter().min_by_key(|place| {
            (
                has_replica(place),
                Reverse(self.space(place, Unmeasured::Full)),
            )
        });
        let why = format!(
            "no other host has that pool with enough space: {remedy}name another pool with --to"
        );
        best.ok_or(Error::Refused(why))
    }

    /// The new place of a replica, among those that can get a copy now.
    fn place_replica(&self, volume: &Volume, old: &Place) -> Option<Place> {
        let bases = [&volume.spec.tuning.replica_pool, &old.base]
            .into_iter()
            .filter(|base| !base.is_empty());
        let open = bases
            .flat_map(|base| moves::places(self.seen, volume, base, None).unwrap_or_default())
            .filter(|place| place.node != self.host)
            .map(|place| (place.clone(), self.space(&place, Unmeasured::Full)));
        let members = self.volumes.iter().filter(|v| have_same_group(v, volume));
        let origin = Origin {
            place: future_place(volume),
            ..Origin::of(volume)
        };
        ReplicaChoice::among(
            open.collect(),
            &volume.spec.tuning,
            &self.seen.hosts,
            members,
        )
        .for_drain(&origin, old)
    }
}
