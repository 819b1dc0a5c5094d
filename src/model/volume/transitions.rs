//! The changes that take a volume from one [`Relocation`](super::Relocation) to the next. The caller stores the result.

use super::copies::{Arrival, ArrivalKind, ArrivalStatus, MovePhase, MoveStatus, Place};
use super::{NamespaceAdmission, Volume};

/// Controllers and commands change the spec.
impl Volume {
    /// Leads to `MoveRequested`.
    pub fn request_move(&mut self, to: Place) {
        self.spec.move_to = Some(to);
    }

    /// Leads to `Cancelling`, if the agent has taken up the move. Returns its destination.
    pub fn cancel_move(&mut self) -> Option<Place> {
        self.spec.move_to.take()
    }

    /// Changes the spec so that `to` serves the volume. If the replica was there, the old place gets the replica. Returns the new arrival,
    /// to which a failover adds what the administrator has said.
    pub fn relocate(&mut self, to: &Place, kind: ArrivalKind) -> &mut Arrival {
        let (old, pending) = (self.place(), self.pending_arrival().cloned());
        let (mut from, hosts_off) = pending.map(|p| (p.from, p.hosts_off)).unwrap_or_default();
        from.push(old.clone());
        // The destination of a move begins to serve before the store learns of it.
        from.extend(self.switch().map(|moving| moving.to.clone()));
        from.retain(|place| place != to);
        from.sort();
        from.dedup();
        let number = self.next_arrival_in(to);
        let (former_admissions, spec) = (self.admissions(), &mut self.spec);
        if old != *to
            && spec
                .replica
                .as_ref()
                .is_some_and(|replica| replica.shares_pool_with(to))
        {
            spec.replica = Some(old);
        }
        spec.owner_node.clone_from(&to.node);
        spec.set_base(&to.base);
        spec.move_to = None;
        if kind == ArrivalKind::Move {
            // A standalone host stores the spec that its peer has sent, and a peer may not order failovers.
            spec.failovers.clear();
        } else {
            // Earlier resyncs must not pass for one after this failover. The agent takes the lower count over when the volume arrives.
            spec.resyncs = spec.resyncs.min(number.saturating_sub(1));
        }
        spec.arrival.insert(Arrival {
            number,
            kind,
            from,
            hosts_off,
            as_of: None,
            has_snapshots: false,
            former_admissions,
        })
    }

    /// Leads from `Arrived` to `Settled`, once the Snapshots name the new pool.
    pub fn end_arrival(&mut self) {
        if let Some(arrival) = &mut self.spec.arrival {
            arrival.has_snapshots = true;
        }
    }
}

/// The agent that owns the volume changes the status.
impl Volume {
    /// Leads from `MoveRequested` to `Copying` if the destination is among the `possible` ones, and from `Cancelling` to `Settled`. Also
    /// drops the list of an arrival's snapshots when it is no longer needed.
    pub fn take_up_request(&mut self, possible: &[Place]) {
        let to = self.spec.move_to.clone().filter(|to| possible.contains(to));
        if self.status.moving.as_ref().map(|moving| &moving.to) != to.as_ref() {
            self.status.moving = to.map(|to| MoveStatus {
                to,
                ..MoveStatus::default()
            });
        }
        if self.spec.has_relocated() && !self.awaits_snapshots() {
            self.status.arrival.snapshots.clear();
        }
    }

    /// Leads to `Copying` or `AwaitingDetach`, and says why the move has not ended. A switch stays as it is, because only the dataset's
    /// record can tell how it has ended.
    pub fn delay_move(&mut self, phase: MovePhase, message: &str) {
        if let Some(moving) = &mut self.status.moving {
            message.clone_into(&mut moving.message);
            if moving.phase < MovePhase::Switching {
                moving.phase = phase;
            }
        }
    }

    /// Leads to `Switching`. The nodes have these admissions at the destination.
    pub fn begin_switch(&mut self, to: &Place, admissions: &[NamespaceAdmission]) {
        self.status.moving = Some(MoveStatus {
            to: to.clone(),
            phase: MovePhase::Switching,
            message: String::new(),
            admissions: admissions.to_vec(),
        });
    }

    /// Leads from `Switching` back to `Copying`.
    pub fn undo_switch(&mut self) {
        if let Some(moving) = &mut self.status.moving {
            moving.phase = MovePhase::Copying;
            moving.admissions.clear();
        }
    }

    /// Leads from `Switching` to `Released`.
    pub fn finish_switch(&mut self) {
        if let Some(moving) = &mut self.status.moving {
            moving.phase = MovePhase::Released;
        }
    }

    /// Leads from `Arriving` to `Arrived`. `snapshots` are the GUIDs of those that came along.
    pub fn arrive(&mut self, number: u64, snapshots: Vec<String>) {
        self.status.arrival = ArrivalStatus { number, snapshots };
        self.status.moving = None;
    }

    /// Stays at `Arriving`. If this arrival is asked for anew, it gets a number above those that were `used` before the store was restored.
    pub fn skip_arrivals(&mut self, used: u64) {
        // Arrivals in other places go on counting, and would seem complete if they met this number.
        const GAP: u64 = 100;
        self.status.arrival.number = used.saturating_add(GAP);
    }

    /// Forgets the move and the copies of a volume that is being deleted.
    pub fn forget_copies(&mut self) {
        self.status.copies.clear();
        self.status.moving = None;
    }
}
