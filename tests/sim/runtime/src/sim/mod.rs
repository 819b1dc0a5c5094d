//! One run of a simulation: its clock, its random numbers, its log and its verdict. All of that belongs to the current thread.

mod coroutine;
mod process;
mod scheduler;
#[cfg(test)]
mod tests;

use std::any::{Any, TypeId};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::panic::{self, AssertUnwindSafe};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::{Arc, Once};
use std::time::{Duration, SystemTime};
use std::{fmt, io};

use rand::rngs::ChaCha8Rng;
use rand::{Rng as _, SeedableRng as _};
use tokio::time::{Instant, sleep_until};

pub(crate) use self::coroutine::Coroutine;
pub use self::coroutine::{block_on, block_until, can_block, pause};
pub use self::process::Process;
use self::scheduler::Scheduler;
pub(crate) use self::scheduler::{Scheduled, register};

/// The clock starts this far ahead. So a deadline that is taken from the real clock by mistake has passed, and shows at once.
const HEAD_START: Duration = Duration::from_secs(86_400);
/// The wall clock at the start, since the Unix epoch.
const WALL_START: Duration = Duration::from_secs(4_000_000_000);

thread_local! {
    static RUN: RefCell<Option<Rc<Run>>> = const { RefCell::new(None) };
}

struct Run {
    began: Instant,
    random: RefCell<ChaCha8Rng>,
    scheduler: Scheduler,
    values: RefCell<BTreeMap<TypeId, Arc<dyn Any + Send + Sync>>>,
    files: RefCell<BTreeMap<PathBuf, String>>,
    outcome: RefCell<Outcome>,
}

fn current() -> Rc<Run> {
    RUN.with_borrow(Clone::clone)
        .expect("a simulation is running")
}

/// Something that must never happen.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// The name of what should have held.
    pub rule: &'static str,
    /// What was seen.
    pub message: String,
}

/// What has happened in a run.
#[derive(Debug, Default)]
pub struct Outcome {
    /// The first violation, which has ended the run.
    pub violation: Option<Violation>,
    /// What was noted: when, in which process, and the text.
    pub log: Vec<(Duration, Process, String)>,
}

/// Runs `main` and all that it starts, until it returns or something is violated. A panic counts as a violation.
pub fn run(seed: u64, main: impl Future<Output = ()>) -> Outcome {
    report_panics();
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder
        .enable_time()
        .start_paused(true)
        .build()
        .expect("a runtime without I/O can be built");
    let began = runtime.block_on(async {
        tokio::time::advance(HEAD_START).await;
        Instant::now()
    });
    let run = Rc::new(Run {
        began,
        random: ChaCha8Rng::seed_from_u64(seed).into(),
        scheduler: Scheduler::default(),
        values: RefCell::default(),
        files: RefCell::default(),
        outcome: RefCell::default(),
    });
    RUN.set(Some(run.clone()));
    drop(panic::catch_unwind(AssertUnwindSafe(|| {
        runtime.block_on(run.scheduler.run(std::pin::pin!(main)))
    })));
    let outcome = run.outcome.take();
    runtime.block_on(run.scheduler.end_all());
    drop(run.values.take());
    drop(runtime);
    RUN.take();
    outcome
}

fn report_panics() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let earlier = panic::take_hook();
        panic::set_hook(Box::new(move |info| match is_running() {
            true => violate(
                "panic",
                format!("{info}\n{}", std::backtrace::Backtrace::capture()),
            ),
            false => earlier(info),
        }));
    });
}

/// Whether this thread runs a simulation.
pub fn is_running() -> bool {
    RUN.try_with(|run| run.borrow().is_some()).unwrap_or(false)
}

/// The simulated time since the start.
pub fn elapsed() -> Duration {
    current().began.elapsed()
}

/// The simulated time of day.
pub fn wall_clock() -> SystemTime {
    SystemTime::UNIX_EPOCH + WALL_START + elapsed()
}

/// Lets simulated time pass for a task.
pub fn delay(time: Duration) -> impl Future<Output = ()> + Send {
    sleep_until(Instant::now() + time)
}

/// The next random number of this run.
pub fn random(range: Range<u64>) -> u64 {
    range.start + current().random.borrow_mut().next_u64() % (range.end - range.start)
}

/// A random number of milliseconds.
pub fn millis(range: Range<u64>) -> Duration {
    Duration::from_millis(random(range))
}

/// Adds a line to the log.
pub fn note(text: impl fmt::Display) {
    let line = (elapsed(), Process::current(), text.to_string());
    let run = current();
    let mut outcome = run.outcome.borrow_mut();
    if outcome.violation.is_none() {
        outcome.log.push(line);
    }
}

/// Ends the run as soon as the tasks that are ready have had their turn.
pub fn violate(rule: &'static str, message: impl fmt::Display) {
    let message = message.to_string();
    note(format_args!("VIOLATED {rule}"));
    let run = current();
    run.outcome
        .borrow_mut()
        .violation
        .get_or_insert(Violation { rule, message });
    run.scheduler.stop();
}

/// Stores a value, which the whole run can find by its type.
pub fn set<T: Send + Sync + 'static>(value: Arc<T>) {
    current()
        .values
        .borrow_mut()
        .insert(TypeId::of::<T>(), value);
}

/// The value of this type; `None` if there is none, as outside a simulation.
pub fn get<T: Send + Sync + 'static>() -> Option<Arc<T>> {
    value_of(TypeId::of::<T>())?.downcast().ok()
}

fn value_of(id: TypeId) -> Option<Arc<dyn Any + Send + Sync>> {
    is_running().then(|| current().values.borrow().get(&id).cloned())?
}

/// Writes a file for [`crate::fs::read_to_string`].
pub fn write_file(path: PathBuf, text: String) {
    current().files.borrow_mut().insert(path, text);
}

pub(crate) fn read_file(path: &Path) -> io::Result<String> {
    current()
        .files
        .borrow()
        .get(path)
        .cloned()
        .ok_or(io::ErrorKind::NotFound.into())
}
