//! Lets the seed decide the order of tasks. tokio alone would run them as they were woken, which is random for a `watch` channel.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use tokio::task::{AbortHandle, yield_now};
use tokio::time::Instant;

use super::{Process, current, is_running, random, violate};

/// So many rounds without any time passing mean that some tasks keep each other busy for ever.
const MOST_ROUNDS: u32 = 20_000;
/// The ID of the future that [`Scheduler::run`] runs.
const MAIN: u64 = 0;

#[derive(Default)]
pub(super) struct Scheduler {
    tasks: RefCell<BTreeMap<u64, Task>>,
    last_id: Cell<u64>,
    ready: RefCell<BTreeSet<u64>>,
    waker: RefCell<Option<Waker>>,
    is_stopped: Cell<bool>,
}

struct Task {
    process: Process,
    abort: AbortHandle,
    /// The waker by which tokio runs it.
    waker: Option<Waker>,
}

impl Scheduler {
    pub(super) async fn run(&self, mut main: Pin<&mut dyn Future<Output = ()>>) {
        let main_waker = Waker::from(Arc::new(MarkReady(MAIN)));
        main_waker.wake_by_ref();
        let mut busy_since = Instant::now();
        let mut rounds = 0;
        poll_fn(|context| {
            self.waker.replace(Some(context.waker().clone()));
            rounds += 1;
            if busy_since != Instant::now() {
                busy_since = Instant::now();
                rounds = 0;
            } else if rounds > MOST_ROUNDS {
                violate(
                    "busy loop",
                    "tasks run without ever waiting for time to pass",
                );
            }
            if self.is_stopped.get() {
                return Poll::Ready(());
            }
            let mut ready = self.ready.take();
            let is_main_ready = ready.remove(&MAIN);
            self.wake_in_random_order(Vec::from_iter(ready));
            match is_main_ready {
                true => main.as_mut().poll(&mut Context::from_waker(&main_waker)),
                false => Poll::Pending,
            }
        })
        .await;
    }

    fn wake_in_random_order(&self, mut ready: Vec<u64>) {
        let tasks = self.tasks.borrow();
        ready.retain(|id| tasks.contains_key(id));
        while !ready.is_empty() {
            let id = ready.swap_remove(random(0..ready.len() as u64) as usize);
            tasks[&id].waker.iter().for_each(Waker::wake_by_ref);
        }
    }

    fn wake(&self) {
        self.waker.take().into_iter().for_each(Waker::wake);
    }

    pub(super) fn stop(&self) {
        self.is_stopped.set(true);
        self.wake();
    }

    pub(super) fn abort_where(&self, is_doomed: impl Fn(&Process) -> bool) {
        for task in self
            .tasks
            .borrow()
            .values()
            .filter(|task| is_doomed(&task.process))
        {
            task.abort.abort();
        }
    }

    /// Drops all tasks while their destructors can still use the runtime.
    pub(super) async fn end_all(&self) {
        while !self.tasks.borrow().is_empty() {
            self.abort_where(|_| true);
            yield_now().await;
        }
    }
}

struct MarkReady(u64);

impl Wake for MarkReady {
    fn wake(self: Arc<Self>) {
        if is_running() {
            let run = current();
            run.scheduler.ready.borrow_mut().insert(self.0);
            run.scheduler.wake();
        }
    }
}

/// The future of a task. In a simulation, it runs as its process, and is woken through the scheduler.
pub(crate) struct Scheduled<T> {
    future: Option<Pin<Box<dyn Future<Output = T> + Send>>>,
    turn: Option<Turn>,
}

struct Turn {
    id: u64,
    process: Process,
    waker: Waker,
}

impl Turn {
    fn next() -> Self {
        let last_id = &current().scheduler.last_id;
        last_id.set(last_id.get() + 1);
        Self {
            id: last_id.get(),
            process: Process::current(),
            waker: Arc::new(MarkReady(last_id.get())).into(),
        }
    }

    fn take(&self, outer: &Waker, work: &mut dyn FnMut(&mut Context<'_>)) {
        if let Some(task) = current().scheduler.tasks.borrow_mut().get_mut(&self.id) {
            task.waker.get_or_insert_with(|| outer.clone());
        }
        self.process
            .enter(|| work(&mut Context::from_waker(&self.waker)));
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let task = current().scheduler.tasks.borrow_mut().remove(&self.id);
        drop(task);
    }
}

impl<T> Scheduled<T> {
    /// Also returns the ID for [`register`].
    pub(crate) fn new(future: Pin<Box<dyn Future<Output = T> + Send>>) -> (Self, Option<u64>) {
        let turn = is_running().then(Turn::next);
        let id = turn.as_ref().map(|turn| turn.id);
        (
            Self {
                future: Some(future),
                turn,
            },
            id,
        )
    }
}

/// Adds a task that was just spawned to the current process.
pub(crate) fn register(id: Option<u64>, abort: AbortHandle) {
    let Some(id) = id else { return };
    let process = Process::current();
    if !process.is_alive() {
        abort.abort();
    }
    current().scheduler.tasks.borrow_mut().insert(
        id,
        Task {
            process,
            abort,
            waker: None,
        },
    );
}

impl<T> Future for Scheduled<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        let Self { future, turn } = &mut *self;
        let future = future
            .as_mut()
            .expect("only the destructor takes the future");
        let Some(turn) = turn else {
            return future.as_mut().poll(context);
        };
        let mut polled = Poll::Pending;
        turn.take(context.waker(), &mut |context| {
            polled = future.as_mut().poll(context)
        });
        polled
    }
}

impl<T> Drop for Scheduled<T> {
    fn drop(&mut self) {
        if let Some(turn) = &self.turn {
            turn.process.enter(|| self.future = None);
        }
    }
}
