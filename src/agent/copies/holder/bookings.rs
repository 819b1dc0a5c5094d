//! Shares the free space of a pool among the streams that it receives, and keeps a margin for the volumes that it serves.
//!
//! ZFS shows a write only after its transaction group, so a stream may bring no more bytes than it has booked. A new stream must leave the
//! whole margin, and one that has begun half of it, so that a small error of its estimate does not cost all its work.

use std::collections::BTreeMap;
use std::sync::Mutex;

use crate::agent::copies::{Copies, busy, deadline};
use crate::agent::host::copies::{CopyHost, ZfsCalls as _};
use crate::agent::host::copy_record::Role;
use crate::agent::host::failure::Failure;
use crate::agent::host::locks::PoolLocks;
use crate::agent::host::real::zfs_errors::zfs_failure;
use crate::agent::host::reserve;
use crate::model::names;
use crate::model::volume::copies::Place;
use crate::model::volume::{VolumeType, reason};
use crate::ops::{Locked as _, clock};
use crate::store::Store;

/// The most bytes by which a booking grows at a time. A stream of unknown size takes as many, so in a small pool it is the only one.
const LARGEST_STEP: u64 = 256 << 20;
const USUAL_STEP: u64 = 8 << 20;
const SMALLEST_STEP: u64 = 256 << 10;

#[derive(Default)]
pub(in crate::agent::copies) struct Bookings {
    turns: PoolLocks,
    /// For each dataset that receives a stream: its `used` once it has all that is booked.
    running: Mutex<BTreeMap<String, u64>>,
    /// For each dataset whose stream did not fit: the percentage of the announced bytes that it took. On RAID-Z, that can be 200.
    inflation: Mutex<BTreeMap<String, u64>>,
    /// The copies that may have partial data, by handle and place.
    interrupted: Mutex<BTreeMap<(String, Place), VolumeType>>,
}

impl Bookings {
    pub(in crate::agent::copies) fn note_interrupted(
        &self,
        handle: &str,
        volume_type: VolumeType,
        place: &Place,
    ) {
        self.interrupted
            .locked()
            .insert((handle.to_owned(), place.clone()), volume_type);
    }

    /// How many announced bytes fit into `room` in the dataset `name`.
    pub(super) fn fitting(&self, name: &str, room: u64) -> u64 {
        let percent = self.inflation.locked().get(name).copied();
        percent.map_or(room, |percent| room.saturating_mul(100) / percent)
    }

    pub(in crate::agent::copies) fn has_interrupted(&self) -> bool {
        !self.interrupted.locked().is_empty()
    }
}

/// What decides how much of the margin a stream may use.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    New,
    /// A part of it has arrived.
    Begun,
    /// It leaves the copy smaller. Nothing else frees a pool that its replicas have filled.
    Shrinking,
}

impl Stage {
    /// How many of the free bytes such a stream may take.
    pub(super) fn room(self, free: u64, margin: u64) -> u64 {
        free.saturating_sub(match self {
            Self::New => margin,
            Self::Begun => margin / 2,
            Self::Shrinking => margin / 4,
        })
    }
}

/// The space of one stream.
pub(super) struct Booking<'a, S, H> {
    copies: &'a Copies<S, H>,
    name: &'a str,
    used_before: u64,
    announced: Option<u64>,
    stage: Stage,
    booked: u64,
    /// The bytes that ZFS has got.
    pub passed: u64,
}

impl<'a, S: Store, H: CopyHost> Booking<'a, S, H> {
    /// Fails with `NoSpace` if the stream does not fit, and with `Busy` if it has to wait for others.
    pub(super) fn new(
        copies: &'a Copies<S, H>,
        name: &'a str,
        announced: Option<u64>,
        stage: Stage,
    ) -> Result<Self, Failure> {
        let mut booking = Self {
            copies,
            name,
            used_before: copies.used_by(name),
            announced,
            stage,
            booked: 0,
            passed: 0,
        };
        let percent = copies.bookings.inflation.locked().get(name).copied();
        let needed = announced
            .unwrap_or(0)
            .saturating_mul(percent.unwrap_or(100))
            / 100;
        booking.add(needed.max(SMALLEST_STEP), stage)?;
        Ok(booking)
    }

    /// How many more bytes may pass. Books more if none may.
    pub(super) fn allowance(&mut self) -> Result<u64, Failure> {
        while self.passed >= self.booked {
            self.add(SMALLEST_STEP, self.stage.max(Stage::Begun))?;
        }
        Ok(self.booked - self.passed)
    }

    fn add(&mut self, needed: u64, stage: Stage) -> Result<(), Failure> {
        let Self { copies, name, .. } = *self;
        let pool = names::pool_of(name);
        let _turn = copies.bookings.turns.lock(pool, deadline())?;
        // The room is read last, so that what reaches the disk meanwhile counts twice rather than not at all.
        let mut running = copies.bookings.running.locked().clone();
        running.retain(|other, _| names::pool_of(other) == pool);
        for (other, bytes) in &mut running {
            *bytes = bytes.saturating_sub(copies.used_by(other));
        }
        let awaited_in = |parent: &str| {
            let within = running
                .iter()
                .filter(|(other, _)| names::is_within(other, parent));
            within.map(|(_, bytes)| bytes).sum::<u64>()
        };
        let room = copies.room_for(name, stage)?;
        self.check_fits(needed.saturating_add(awaited_in(name)), room)?;
        let in_base = awaited_in(&names::container(names::base_of(name)));
        let mut left = room.saturating_sub(in_base);
        // Other bases share the pool, but not this one's quota.
        if awaited_in(pool) > in_base {
            left = left.min(
                copies
                    .room_for(pool, stage)?
                    .saturating_sub(awaited_in(pool)),
            );
        }
        let spare = left.checked_sub(needed).ok_or_else(|| {
            busy(format!(
                "other transfers have booked the free space of {pool}, and come first"
            ))
        })?;
        let extra = match self.announced {
            Some(_) => (self.booked / 16)
                .clamp(USUAL_STEP, LARGEST_STEP)
                .min(spare / 4),
            None => spare.min(LARGEST_STEP),
        };
        self.booked += needed + extra;
        copies
            .bookings
            .running
            .locked()
            .insert(name.to_owned(), self.used_before + self.booked);
        Ok(())
    }

    /// Fails if the rest of the stream no longer fits, as when volumes have taken the space.
    pub(super) fn check(&self) -> Result<(), Failure> {
        let rest = self
            .passed
            .max(self.announced.unwrap_or(0))
            .saturating_sub(self.stored());
        let stage = self.stage.max(Stage::Begun);
        self.check_fits(rest.max(1), self.copies.room_for(self.name, stage)?)
    }

    fn stored(&self) -> u64 {
        self.copies
            .used_by(self.name)
            .saturating_sub(self.used_before)
    }

    fn check_fits(&self, needed: u64, room: u64) -> Result<(), Failure> {
        if needed <= room {
            return Ok(());
        }
        let message = format!(
            "{} has no space for the transfer and a margin: free at least {} bytes, or choose another pool",
            names::base_of(self.name),
            needed - room
        );
        Err(Failure::transient(reason::NO_SPACE, message))
    }

    /// Remembers what a stream has taken before it ran out of space, so that the next one does not fill the pool in vain again.
    pub(super) fn end(self, outcome: &Result<(), Failure>) {
        let inflation = &self.copies.bookings.inflation;
        let expected = match self.stage {
            Stage::New => self.passed.min(self.announced.unwrap_or(0)),
            // The estimate for the rest of a stream has the error of the whole, so it says nothing about the next one.
            Stage::Begun | Stage::Shrinking => self.passed,
        };
        match outcome {
            Ok(()) => drop(inflation.locked().remove(self.name)),
            Err(failure) if failure.reason == reason::NO_SPACE && expected >= USUAL_STEP => {
                let percent = (self.stored().max(self.passed) * 100).div_ceil(expected);
                inflation.locked().insert(self.name.to_owned(), percent);
            }
            Err(_) => {}
        }
    }
}

impl<S, H> Drop for Booking<'_, S, H> {
    fn drop(&mut self) {
        self.copies.bookings.running.locked().remove(self.name);
    }
}

impl<S: Store, H: CopyHost> Copies<S, H> {
    /// At the start of its first stream, a dataset may be missing or unreadable.
    fn used_by(&self, name: &str) -> u64 {
        let found = self.host().dataset(name).ok().flatten();
        found.map_or(0, |found| found.space.used)
    }

    /// The bytes that streams may add to a dataset, which need not exist yet.
    fn room_for(&self, name: &str, stage: Stage) -> Result<u64, Failure> {
        let (free, margin) = self.free_and_margin(name)?;
        Ok(stage.room(free, margin))
    }

    /// The bytes that are free for a dataset and its neighbours, and how many of them copies must leave.
    pub(in crate::agent::copies) fn free_and_margin(
        &self,
        name: &str,
    ) -> Result<(u64, u64), Failure> {
        let base = names::base_of(name);
        let space_of = |name: &str| Ok::<_, Failure>(self.host().dataset(name)?.map(|it| it.space));
        let whole = match space_of(&names::container(base))? {
            Some(space) => space,
            None => space_of(base)?.unwrap_or_default(),
        };
        let parent = space_of(names::ancestors(name).nth(1).unwrap_or(name))?.unwrap_or(whole);
        let free = parent
            .available
            .saturating_sub(reserve::lent_bytes(self.host(), base)?);
        Ok((free, reserve::margin(&whole)))
    }

    /// Discards what interrupted streams have left in pools that are short of space. Blocks.
    pub(in crate::agent::copies) fn drop_partial_data(&self) {
        let all = std::mem::take(&mut *self.bookings.interrupted.locked());
        for ((handle, place), volume_type) in all {
            if self
                .keeps_partial_data(&handle, volume_type, &place)
                .unwrap_or(true)
            {
                self.bookings.note_interrupted(&handle, volume_type, &place);
            }
        }
    }

    fn keeps_partial_data(
        &self,
        handle: &str,
        volume_type: VolumeType,
        place: &Place,
    ) -> Result<bool, Failure> {
        let _lock = self.lock_copy_until(handle, place, clock::now())?;
        let Some(_entered) = self.reconciler.pool_gates.enter(place.pool()) else {
            return Ok(true);
        };
        self.usable_pool(place)?;
        let found = self.find(handle, volume_type, place)?;
        let Some(copy) = found.filter(|copy| copy.role() == Role::Replica) else {
            return Ok(false);
        };
        let is_partial = self
            .zfs()
            .resume_point(&copy.name)
            .map_err(zfs_failure)?
            .is_some();
        if !is_partial || self.room_for(&copy.name, Stage::Begun)? > 0 {
            return Ok(is_partial);
        }
        tracing::warn!(
            copy.name,
            "the pool is short of space, so an interrupted transfer is discarded"
        );
        self.zfs().abort_receive(&copy.name).map_err(zfs_failure)?;
        Ok(false)
    }
}
