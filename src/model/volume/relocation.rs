//! The state of a volume's move or failover, and its transitions. It is derived from `spec.moveTo`, `status.move`, `spec.arrival`,
//! `status.arrival` and `spec.failovers`, and is never stored. `transitions` has the changes of those fields.

use super::copies::{Arrival, ArrivalKind, MovePhase, MoveStatus, Place};
use super::{Volume, VolumeSpec};

/// How far a volume has come on its way to another pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Relocation<'a> {
    /// Nothing is under way.
    Settled,
    /// It holds the intent of its own failover to this place. Every state below comes first, because agents go on with those until the
    /// owner changes. The other volumes of that failover do not pass through this state.
    FailoverRequested(&'a Place),
    /// It is to move to this place, and its agent has not taken that up.
    MoveRequested(&'a Place),
    /// Its data is being copied.
    Copying(&'a MoveStatus),
    /// Its data is copied ahead, and it moves when its last node is detached.
    AwaitingDetach(&'a MoveStatus),
    /// Its move was cancelled, and its agent has not taken that up.
    Cancelling(&'a MoveStatus),
    /// The last increment is being copied. The destination may begin to serve before the store learns of it.
    Switching(&'a MoveStatus),
    /// The old pool never serves it again. The controller has yet to change the owner.
    Released(&'a MoveStatus),
    /// The spec names the new owner, which has not taken over yet. The status still describes the old pool.
    Arriving(&'a Arrival),
    /// The new owner serves it. The controller has yet to point its Snapshots at the new pool.
    Arrived(&'a Arrival),
}

impl<'a> Relocation<'a> {
    /// The state without its details.
    pub fn state(self) -> RelocationState {
        match self {
            Self::Settled => RelocationState::Settled,
            Self::FailoverRequested(_) => RelocationState::FailoverRequested,
            Self::MoveRequested(_) => RelocationState::MoveRequested,
            Self::Copying(_) => RelocationState::Copying,
            Self::AwaitingDetach(_) => RelocationState::AwaitingDetach,
            Self::Cancelling(_) => RelocationState::Cancelling,
            Self::Switching(_) => RelocationState::Switching,
            Self::Released(_) => RelocationState::Released,
            Self::Arriving(arrival) => match arrival.kind {
                ArrivalKind::Move => RelocationState::MoveArriving,
                ArrivalKind::Failover => RelocationState::FailoverArriving,
            },
            Self::Arrived(arrival) => match arrival.kind {
                ArrivalKind::Move => RelocationState::MoveArrived,
                ArrivalKind::Failover => RelocationState::FailoverArrived,
            },
        }
    }

    /// Where the volume is to move, until that place is its owner.
    pub fn moves_to(self) -> Option<&'a Place> {
        match self {
            Self::MoveRequested(to) => Some(to),
            Self::Cancelling(_) => None,
            _ => self.move_status().map(|moving| &moving.to),
        }
    }

    /// What the old owner says about the move, while it is the owner.
    pub fn move_status(self) -> Option<&'a MoveStatus> {
        match self {
            Self::Copying(moving)
            | Self::AwaitingDetach(moving)
            | Self::Cancelling(moving)
            | Self::Switching(moving)
            | Self::Released(moving) => Some(moving),
            _ => None,
        }
    }
}

/// A [`Relocation`] without its details.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RelocationState {
    /// [`Relocation::Settled`].
    Settled,
    /// [`Relocation::MoveRequested`].
    MoveRequested,
    /// [`Relocation::Copying`].
    Copying,
    /// [`Relocation::AwaitingDetach`].
    AwaitingDetach,
    /// [`Relocation::Cancelling`].
    Cancelling,
    /// [`Relocation::Switching`].
    Switching,
    /// [`Relocation::Released`].
    Released,
    /// [`Relocation::Arriving`], by a move.
    MoveArriving,
    /// [`Relocation::Arrived`], by a move.
    MoveArrived,
    /// [`Relocation::FailoverRequested`].
    FailoverRequested,
    /// [`Relocation::Arriving`], by a failover.
    FailoverArriving,
    /// [`Relocation::Arrived`], by a failover.
    FailoverArrived,
}

impl RelocationState {
    /// All states.
    pub const ALL: [Self; 12] = [
        Self::Settled,
        Self::MoveRequested,
        Self::Copying,
        Self::AwaitingDetach,
        Self::Cancelling,
        Self::Switching,
        Self::Released,
        Self::MoveArriving,
        Self::MoveArrived,
        Self::FailoverRequested,
        Self::FailoverArriving,
        Self::FailoverArrived,
    ];

    /// Whether one write of zvolt may take a stored Volume from this state to `next`.
    ///
    /// The table assumes that neither the store nor the pool has gone back in time. If one has, the pool decides, and an agent that finds
    /// its copy served takes `Released` back to `Copying`.
    pub fn may_become(self, next: Self) -> bool {
        use RelocationState::*;
        let successors: &[Self] = match self {
            Settled | FailoverRequested => &[Settled, MoveRequested],
            // The status can still have a move to the former host of the destination's pool.
            MoveRequested => &[Copying, Settled, Cancelling],
            // A move is only requested again when the destination's pool changes hosts, or the volume is being deleted.
            Copying => &[AwaitingDetach, Switching, Cancelling, MoveRequested],
            AwaitingDetach => &[Copying, Switching, Cancelling, MoveRequested],
            Switching => &[Released, Copying],
            Released => &[MoveArriving],
            // A volume that is new to its store has no Snapshots to wait for.
            MoveArriving => &[MoveArrived, Settled],
            FailoverArriving => &[FailoverArrived, Settled],
            Cancelling | MoveArrived | FailoverArrived => &[Settled],
        };
        match next {
            // A host can be lost at any time.
            FailoverArriving => true,
            // The intent shows as soon as nothing else is under way.
            FailoverRequested => successors.contains(&Settled),
            _ => next == self || successors.contains(&next),
        }
    }
}

impl VolumeSpec {
    /// Whether the volume has ever moved or failed over.
    pub fn has_relocated(&self) -> bool {
        self.arrival.is_some()
    }
}

impl Volume {
    /// How far its move or failover has come.
    pub fn relocation(&self) -> Relocation<'_> {
        let arrival = self.spec.arrival.as_ref();
        if let Some(arrival) = self.pending_arrival() {
            return Relocation::Arriving(arrival);
        }
        match (&self.status.moving, &self.spec.move_to) {
            (Some(moving), wanted) => match (moving.phase, wanted) {
                (MovePhase::Released, _) => Relocation::Released(moving),
                (MovePhase::Switching, _) => Relocation::Switching(moving),
                (_, None) => Relocation::Cancelling(moving),
                (_, Some(to)) if *to != moving.to => Relocation::MoveRequested(to),
                (MovePhase::Copying, _) => Relocation::Copying(moving),
                (MovePhase::AwaitingDetach, _) => Relocation::AwaitingDetach(moving),
            },
            (None, Some(to)) => Relocation::MoveRequested(to),
            (None, None) => match arrival.filter(|arrival| !arrival.has_snapshots) {
                Some(arrival) => Relocation::Arrived(arrival),
                None => self
                    .requested_failover()
                    .map_or(Relocation::Settled, Relocation::FailoverRequested),
            },
        }
    }

    fn requested_failover(&self) -> Option<&Place> {
        let open = self.spec.failovers.iter().filter(|i| !i.is_reassigned);
        let mut members = open.flat_map(|intent| &intent.members);
        Some(&members.find(|member| member.is_due(self))?.to)
    }

    /// The move or failover that the new host has not completed yet. Until it has, the status still describes the old pool.
    pub fn pending_arrival(&self) -> Option<&Arrival> {
        self.spec
            .arrival
            .as_ref()
            .filter(|arrival| arrival.number != self.status.arrival.number)
            // Snapshots follow only a finished arrival. If that were repeated, it could promote a copy that is outdated by now.
            .filter(|arrival| !(self.is_restored() && arrival.has_snapshots))
    }

    /// Whether the volume is between two pools, so that no node can be admitted or fenced at the moment.
    pub fn is_changing_pools(&self) -> bool {
        matches!(
            self.relocation(),
            Relocation::Switching(_) | Relocation::Released(_) | Relocation::Arriving(_)
        )
    }

    /// Whether new admissions wait, because the volume was detached and its move can now be finished.
    pub fn is_held_for_move(&self) -> bool {
        self.awaits_detach() && self.status.published_initiators.is_empty()
    }

    /// The move whose destination may have begun to serve the volume. It stays until an arrival is complete, also that of a failover.
    pub fn switch(&self) -> Option<&MoveStatus> {
        let moving = self.status.moving.as_ref();
        moving.filter(|moving| moving.phase >= MovePhase::Switching)
    }

    /// Whether Snapshots that come along may still name the former pool. A `moveTo` that is written by hand does not wait for them.
    pub fn awaits_snapshots(&self) -> bool {
        self.spec.arrival.as_ref().is_some_and(|a| !a.has_snapshots)
    }

    /// The last arrival, complete or not, if it is of this kind.
    pub fn last_arrival(&self, kind: ArrivalKind) -> Option<&Arrival> {
        self.spec.arrival.as_ref().filter(|last| last.kind == kind)
    }

    /// The places that its last move or failover has left.
    pub fn former_places(&self) -> &[Place] {
        self.spec.arrival.as_ref().map_or(&[], |last| &last.from)
    }

    /// Whether the spec asks for a move to this place. Agents write the status, so that alone is no proof.
    pub fn may_move_to(&self, place: &Place) -> bool {
        self.spec.move_to.as_ref() == Some(place)
    }

    /// Whether it is copied ahead, and moves when its last node is detached.
    pub fn awaits_detach(&self) -> bool {
        matches!(self.relocation(), Relocation::AwaitingDetach(_))
    }

    /// The number of its last complete move or failover; 0 if it has had none.
    pub fn completed_arrival(&self) -> u64 {
        self.status.arrival.number
    }

    /// The number that a move or failover to this place gets. Another copy must still be able to find it outdated.
    pub fn next_arrival_in(&self, to: &Place) -> u64 {
        match self.pending_arrival() {
            Some(pending) if *to != self.place() => pending.number.saturating_add(1),
            _ => self.next_arrival(),
        }
    }

    /// A number above that of every move or failover so far.
    pub fn next_arrival(&self) -> u64 {
        let last = self.spec.arrival.as_ref().map_or(0, |last| last.number);
        last.max(self.status.arrival.number).saturating_add(1)
    }
}

#[cfg(test)]
mod tests {
    use super::RelocationState::*;
    use super::*;

    fn far() -> Place {
        Place {
            node: "storage1".into(),
            base: "tank".into(),
        }
    }

    fn reach(volume: &mut Volume, phase: MovePhase) {
        volume.status.moving = Some(MoveStatus {
            to: far(),
            phase,
            ..MoveStatus::default()
        });
    }

    fn arrive(volume: &mut Volume) {
        volume.status.moving = None;
        volume.status.arrival.number += 1;
    }

    #[test]
    fn the_writes_of_a_move_and_of_a_failover_follow_the_table() {
        let volume = serde_json::json!({
            "metadata": {"name": "v"},
            "spec": {"pool": "tank", "capacity": 1, "ownerNode": "storage0", "volName": "v", "volumeID": "v"},
        });
        let mut volume: Volume = serde_json::from_value(volume).unwrap();
        let home = volume.place();
        let mut write = |expected, change: &dyn Fn(&mut Volume)| {
            let before = volume.relocation().state();
            change(&mut volume);
            assert_eq!(volume.relocation().state(), expected);
            assert!(before.may_become(expected), "{before:?} to {expected:?}");
        };
        write(MoveRequested, &|v| v.spec.move_to = Some(far()));
        write(Copying, &|v| reach(v, MovePhase::Copying));
        write(Cancelling, &|v| v.spec.move_to = None);
        write(Settled, &|v| v.status.moving = None);
        write(MoveRequested, &|v| v.spec.move_to = Some(far()));
        write(Copying, &|v| reach(v, MovePhase::Copying));
        write(AwaitingDetach, &|v| reach(v, MovePhase::AwaitingDetach));
        write(Switching, &|v| reach(v, MovePhase::Switching));
        write(Released, &|v| reach(v, MovePhase::Released));
        write(MoveArriving, &|v| _ = v.relocate(&far(), ArrivalKind::Move));
        write(MoveArrived, &arrive);
        write(FailoverArriving, &|v| {
            _ = v.relocate(&home, ArrivalKind::Failover)
        });
        write(FailoverArrived, &arrive);
        write(Settled, &|v| {
            v.spec.arrival.as_mut().unwrap().has_snapshots = true
        });
    }

    #[test]
    fn rule_16_a_move_arrives_only_after_its_release_which_is_never_undone() {
        for state in RelocationState::ALL {
            let is_released = matches!(state, Released | MoveArriving);
            assert_eq!(state.may_become(MoveArriving), is_released);
            assert_eq!(
                Released.may_become(state),
                is_released || state == FailoverArriving
            );
        }
    }
}
