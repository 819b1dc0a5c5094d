//! The jobs of the agent that owns a volume. Each reads the volume, its dataset and its copies anew, so it can be interrupted at any step.

mod arrival;
mod attempts;
mod deletion;
mod fitness;
mod holds;
mod moves;
mod room;
mod round;
mod route;
mod settle;
mod source;
mod state;
mod switch;
mod transfer;

use std::cell::{Cell, RefCell};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;

pub(super) use self::arrival::complete_copy;
pub(super) use self::attempts::Attempts;
pub(super) use self::deletion::discard_noted;
pub(super) use self::holds::Holds;
pub(super) use self::room::free_space;
pub(super) use self::route::ask_for_failovers;
use super::protocol::{Action, Subject};
use super::schedule::{Ending, Order, Task};
use super::{Copies, busy, store_failure};
use crate::agent::host::copies::CopyHost;
use crate::agent::host::failure::Failure;
use crate::agent::reconcile::running_operation::RunningOperation;
use crate::channel::peers::Pace;
use crate::model::forgotten::Forgettable as _;
use crate::model::volume::Volume;
use crate::model::volume::copies::{CopyStatus, Place};
use crate::model::{event, truncate};
use crate::ops::clock;
use crate::store::{self, Objects, Store};

/// How often a job that waits for another agent checks whether it should stop.
const TICK: Duration = Duration::from_millis(100);
/// How long another agent may take to answer a request without a stream.
const ANSWER_LIMIT: Duration = Duration::from_secs(90);

/// Runs a job. Blocks.
pub(super) fn run<S: Store, H: CopyHost>(copies: &Copies<S, H>, order: &Order) -> Ending {
    let job = Job {
        due: order.due.into(),
        stop: order.stop.clone(),
        ..Job::new(copies, &order.handles[0])
    };
    let outcome = job.run(order);
    let ending = match &outcome {
        Ok(()) => Ending::Done,
        Err(_) if job.has_paused.get() => Ending::FailedInPause,
        Err(_) if job.is_stopped() => Ending::Stopped,
        Err(_) => Ending::Failed,
    };
    job.finish_operation(&outcome);
    ending
}

struct Job<'a, S, H> {
    copies: &'a Copies<S, H>,
    /// A round covers at least what was written before this time.
    due: Cell<Instant>,
    stop: Arc<AtomicBool>,
    operation: RefCell<RunningOperation>,
    /// When the job makes way for the volume's other jobs, if it is in a transfer then.
    turn_ends: Cell<Option<Instant>>,
    /// While a pod waits for the job: when it gives up. The limit of bandwidth does not apply meanwhile.
    deadline: Cell<Option<Instant>>,
    has_paused: Cell<bool>,
}

impl<'a, S: Store, H: CopyHost> Job<'a, S, H> {
    fn new(copies: &'a Copies<S, H>, handle: &str) -> Self {
        Self {
            copies,
            due: clock::now().into(),
            stop: Arc::default(),
            operation: RefCell::new(RunningOperation::start(handle)),
            turn_ends: Cell::default(),
            deadline: Cell::default(),
            has_paused: Cell::default(),
        }
    }

    fn run(&self, order: &Order) -> Result<(), Failure> {
        let mut volumes = Vec::new();
        for handle in &order.handles {
            match self.read(handle)? {
                Some(volume)
                    if volume.is_forgotten() && volume.spec.owner_node == self.copies.node() =>
                {
                    self.cut_off_if_forgotten(&volume)?
                }
                Some(volume) if volume.spec.owner_node == self.copies.node() => {
                    volumes.push(volume)
                }
                Some(volume) => {
                    let refused = self.copies.refuse_former_clients(&volume);
                    self.step_down_for_arrival(&volume)?;
                    self.step_down_if_failed_over(&volume)?;
                    refused?;
                }
                None => {}
            }
        }
        if order.task != Task::Settle {
            volumes.retain(|volume| !volume.is_deleting() && !volume.is_changing_pools());
        }
        let Some(first) = volumes.first_mut() else {
            return Ok(());
        };
        let entered = self.copies.reconciler.pool_gates.enter(&first.spec.pool);
        let _entered = entered.ok_or_else(|| busy("the pool is not served here at the moment"))?;
        match order.task {
            Task::Settle => self.settle(first),
            Task::Move => self.advance_move(first),
            Task::Replicate => self.replicate(volumes, &order.group),
        }
    }

    fn is_stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    /// Fails if the job should not wait any longer.
    fn check_time(&self) -> Result<(), Failure> {
        match self.deadline.get() {
            _ if self.is_stopped() => Err(busy("it has made way for other work")),
            Some(deadline) if clock::now() > deadline => {
                Err(busy("the other host took too long while pods were waiting"))
            }
            _ => Ok(()),
        }
    }

    fn pace(&self) -> Pace {
        self.deadline
            .get()
            .map_or(Pace::Limited, |_| Pace::Unlimited)
    }

    /// Runs a step, which must not contain other steps.
    fn step<T>(
        &self,
        name: &'static str,
        act: impl FnOnce() -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        self.operation.borrow_mut().timeline.step(name, act)
    }

    fn begin_operation(&self, name: &'static str) {
        self.operation
            .borrow_mut()
            .switch_to(name, &self.copies.reconciler.journal);
    }

    fn finish_operation(&self, outcome: &Result<(), Failure>) {
        let outcome = outcome.clone().map_err(|failure| failure.message);
        self.operation
            .borrow_mut()
            .finish_and_restart(outcome, &self.copies.reconciler.journal);
    }

    /// Sends a request to the agent that holds a copy, and waits for the answer.
    fn ask<T: DeserializeOwned>(&self, subject: &Subject, action: Action) -> Result<T, Failure> {
        let (peers, began) = (&self.copies.peers, clock::now());
        let mut call = peers.call(subject, action, None)?;
        loop {
            let too_late = || {
                (clock::since(began) > ANSWER_LIMIT).then(|| Err(io::ErrorKind::TimedOut.into()))
            };
            if let Some(answer) = call.wait(TICK).or_else(too_late) {
                return peers.parse_answer(&subject.place.node, answer);
            }
            self.check_time()?;
        }
    }

    /// Like [`Self::ask`], for a request whose answer has no content.
    fn tell(&self, subject: &Subject, action: Action) -> Result<(), Failure> {
        self.ask(subject, action)
    }

    fn read(&self, handle: &str) -> Result<Option<Volume>, Failure> {
        self.copies
            .stored(self.copies.store().volumes().get(handle))
    }

    /// Reads the volume again. Fails if it is not where the job has found it any more.
    fn refresh(&self, volume: &mut Volume) -> Result<(), Failure> {
        let identity = |v: &Volume| {
            (
                v.metadata.uid.clone(),
                v.place(),
                v.spec.arrival.as_ref().map(|arrival| arrival.number),
            )
        };
        let found = self
            .read(&volume.metadata.name)?
            .filter(|found| identity(found) == identity(volume));
        *volume = found.ok_or_else(|| busy("the volume has left this pool"))?;
        Ok(())
    }

    /// Changes the status. Returns false if somebody else has written the volume since it was read.
    fn try_update(
        &self,
        volume: &mut Volume,
        change: impl FnOnce(&mut Volume),
    ) -> Result<bool, Failure> {
        let mut wanted = volume.clone();
        change(&mut wanted);
        wanted.status.replicated_at = wanted.replica().and_then(|replica| replica.as_of.clone());
        if wanted == *volume {
            return Ok(true);
        }
        let store = self.copies.store();
        let runtime = &self.copies.reconciler.runtime;
        let write = |volume| runtime.block_on(store.volumes().update_status(volume));
        let mut written = write(wanted.clone());
        // A host outside of the cluster can be upgraded before the chart.
        if written.as_ref().is_err_and(store::Error::needs_newer_chart) {
            wanted
                .status
                .copies
                .iter_mut()
                .for_each(|copy| copy.space = None);
            written = write(wanted);
        }
        match written {
            Ok(written) => {
                event::of_volume(volume, &written)
                    .into_iter()
                    .for_each(|event| store.publish_event(event));
                *volume = written;
                Ok(true)
            }
            Err(store::Error::Conflict(..)) => Ok(false),
            Err(error) => Err(store_failure(error)),
        }
    }

    /// Changes the status, whatever others have written meanwhile.
    fn update(&self, volume: &mut Volume, change: impl Fn(&mut Volume)) -> Result<(), Failure> {
        while !self.try_update(volume, &change)? {
            self.refresh(volume)?;
        }
        Ok(())
    }

    fn update_copy(
        &self,
        volume: &mut Volume,
        place: &Place,
        change: impl Fn(&mut CopyStatus),
    ) -> Result<(), Failure> {
        self.update(volume, |v| {
            v.status
                .copies
                .iter_mut()
                .filter(|copy| copy.place == *place)
                .for_each(&change)
        })
    }
}

/// The message of a failure, short enough for a status.
fn message_of(failure: &Failure) -> String {
    truncate(&failure.message, 2000)
}
