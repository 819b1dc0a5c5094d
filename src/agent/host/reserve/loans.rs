//! Gives up the working reserve for one piece of work at a time, and takes it back.
//!
//! ZFS cannot give free space to one dataset alone, so other writers may use up a loan. That is why a loan begins with half of the reserve,
//! and why a mount never gets the last eighth. The pool records a loan before it begins, so the next agent takes it back after a crash.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use super::{LENT, MIB, Reservation, dataset_of, limit_of, reserves_of, size_for};
use crate::agent::host::failure::Failure;
use crate::agent::host::locks::PoolLocks;
use crate::agent::host::properties::property_name;
use crate::agent::host::zfs::Datasets;
use crate::model::names;
use crate::model::volume::reason;
use crate::ops::{Locked as _, clock};

/// How long a user has to delete files and to trim.
const TIME_TO_CLEAN_UP: Duration = Duration::from_secs(30 * 60);
/// How long work waits for its turn.
const LONGEST_WAIT: Duration = Duration::from_secs(20);

/// The working reserves of all pools. All calls block.
#[derive(Debug, Default)]
pub(crate) struct WorkingReserve {
    turns: PoolLocks,
    /// For each reserve that is lent to a mount: the volume's dataset, and since when.
    mounts: Mutex<BTreeMap<String, (String, Instant)>>,
}

impl WorkingReserve {
    /// Runs short work on `dataset`, such as a snapshot or a bookmark. If it fails with the reason `NoSpace` in a full pool, it is repeated
    /// while the reserve is given up. This is for work that leads out of a full pool, and not for periodic work. Calls must not be nested.
    pub(crate) fn with_room<T>(
        &self,
        host: &impl Datasets,
        dataset: &str,
        mut work: impl FnMut() -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let outcome = work();
        if !lacks_space(&outcome) {
            return outcome;
        }
        let deadline = clock::now() + LONGEST_WAIT;
        let _turn = self.turns.lock(names::pool_of(dataset), deadline)?;
        let Some(reserve) = fullest(host, dataset)?.filter(|it| it.free() < it.held()) else {
            return work();
        };
        let outcome = reserve.lend(host, 0, work);
        if let Err(error) = reserve.restore(host) {
            tracing::warn!(%error, reserve.name, "the working reserve is taken back later");
        }
        outcome
    }

    /// Frees `needed` bytes for a while, so that the filesystem on this zvol can be checked and mounted. Returns whether it has done so.
    pub(crate) fn lend_to_mount(
        &self,
        host: &impl Datasets,
        dataset: &str,
        needed: u64,
    ) -> Result<bool, Failure> {
        let deadline = clock::now() + LONGEST_WAIT;
        let _turn = self.turns.lock(names::pool_of(dataset), deadline)?;
        let Some(reserve) = fullest(host, dataset)? else {
            return Ok(false);
        };
        let floor = size_for(limit_of(host, &reserve.name)?) / 8;
        let missing = needed.saturating_sub(reserve.free());
        let has_other = self.borrower(&reserve).is_some_and(|it| it != dataset);
        if has_other || missing == 0 || missing > reserve.held().saturating_sub(floor) {
            return Ok(false);
        }
        let lent = reserve.lend(host, floor, || match host.dataset(dataset)? {
            Some(found) if found.space.unreserved() >= needed => Ok(()),
            _ => Err(Failure::transient(
                reason::NO_SPACE,
                format!("{dataset} lacks space even with the working reserve"),
            )),
        });
        if let Err(failure) = lent {
            return reserve.restore(host).and(Err(failure));
        }
        let loan = (dataset.to_owned(), clock::now());
        self.mounts.locked().insert(reserve.name, loan);
        Ok(true)
    }

    /// Ends the loan to the mount of this dataset, and returns whether it had one. [`Self::take_back`] does the rest. Does not block.
    pub(crate) fn end_mount(&self, dataset: &str) -> bool {
        let mut mounts = self.mounts.locked();
        let before = mounts.len();
        mounts.retain(|_, (borrower, _)| borrower != dataset);
        mounts.len() < before
    }

    /// Takes back the reserve of a base, unless a mount still needs it. Then runs `upkeep`, during which no loan begins.
    pub(crate) fn take_back(
        &self,
        host: &impl Datasets,
        base: &str,
        upkeep: impl FnOnce() -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let _turn = self.turns.lock(names::pool_of(base), clock::now())?;
        if let Some(reserve) = Reservation::read(host, dataset_of(base))?
            && let Some(before) = reserve.before_loan()
            && (self.borrower(&reserve).is_none() || reserve.free() / 2 >= before)
        {
            self.mounts.locked().remove(&reserve.name);
            reserve.retake(host, before)?;
            reserve.set(host, &property_name(LENT), "")?;
        }
        upkeep()
    }

    fn borrower(&self, reserve: &Reservation) -> Option<String> {
        let (dataset, since) = self.mounts.locked().get(&reserve.name)?.clone();
        (clock::since(since) < TIME_TO_CLEAN_UP).then_some(dataset)
    }
}

fn lacks_space<T>(outcome: &Result<T, Failure>) -> bool {
    matches!(outcome, Err(failure) if failure.reason == reason::NO_SPACE)
}

/// The reserve that can help a dataset: that of its base if a quota is the limit, and otherwise that of its pool.
fn fullest(host: &impl Datasets, dataset: &str) -> Result<Option<Reservation>, Failure> {
    let reserves = reserves_of(host, names::base_of(dataset))?;
    Ok(reserves.into_iter().min_by_key(Reservation::free))
}

impl Reservation {
    /// Lowers the reservation step by step towards `floor`, until `work` has enough space.
    fn lend<T>(
        &self,
        host: &impl Datasets,
        floor: u64,
        mut work: impl FnMut() -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        if self.before_loan().is_none() {
            self.set(host, &property_name(LENT), &self.held().to_string())?;
        }
        let steps = [self.held() / 2, self.held() / 4];
        for kept in steps.into_iter().filter(|kept| *kept > floor) {
            self.hold(host, kept)?;
            let outcome = work();
            if !lacks_space(&outcome) {
                return outcome;
            }
        }
        self.hold(host, floor)?;
        work()
    }

    /// Undoes [`Self::lend`]. An earlier loan goes on.
    fn restore(&self, host: &impl Datasets) -> Result<(), Failure> {
        self.retake(host, self.held())?;
        match self.before_loan() {
            Some(_) => Ok(()),
            None => self.set(host, &property_name(LENT), ""),
        }
    }

    /// Raises the reservation to `bytes`, or by what is left of the loan.
    fn retake(&self, host: &impl Datasets, bytes: u64) -> Result<(), Failure> {
        let Some(now) = Self::read(host, self.name.clone())? else {
            return Ok(());
        };
        // ZFS refuses the last bytes if its own metadata has grown meanwhile.
        let possible = bytes.min(now.held() + now.free().saturating_sub(MIB / 4));
        match possible > now.held() {
            true => now.hold(host, possible),
            false => Ok(()),
        }
    }
}
