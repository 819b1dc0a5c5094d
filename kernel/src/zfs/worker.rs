//! The threads that call ZFS. Each pool has its own.
//!
//! A call on a pool that cannot complete its I/O stays in the kernel until the pool recovers. That
//! applies to every call that ends with a transaction group (`txg_wait_synced`) or waits for
//! `spa_config_enter`, and nothing can interrupt it. So the caller waits for a thread, with a
//! deadline, and the thread waits for the kernel.
//!
//! A call is "given up" when its caller stops waiting for it. Such a call may still take effect. No other call begins in the same lane of
//! that pool until it has returned, so that no decision is based on a state that is about to change.

use std::cell::OnceCell;
use std::collections::{HashMap, VecDeque};
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::sys::signal::{SigSet, SigmaskHow};

use super::Error;
use crate::error::SysError;

/// How many calls run at the same time in one lane of a pool. Calls that wait for the same transaction group end together. By default, the
/// agent creates or deletes eight volumes at a time, so this leaves eight threads for calls on other volumes.
const THREADS: usize = 16;
/// How long an idle thread and its handle are kept.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// How long a call that was given up may run before later calls fail at once. Before that, later calls wait for it to return.
const STUCK_AFTER: Duration = Duration::from_secs(10);

/// What a call is about. Calls in one lane never wait for those in the other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Lane {
    /// Datasets and snapshots. These calls need I/O and transaction groups.
    Datasets,
    /// The pool itself. The kernel has this information in memory.
    Pool,
}

/// Creates the `H` of a thread.
type NewHandle<H> = Arc<dyn Fn() -> Result<H, Error> + Send + Sync>;

type ByPool<H> = HashMap<(String, Lane), Arc<Worker<H>>>;

/// The workers of all pools. `H` is what each thread keeps for its calls: a libzfs handle, which
/// must stay on its thread.
pub(super) struct Workers<H> {
    new_handle: NewHandle<H>,
    by_pool: Mutex<ByPool<H>>,
}

impl<H: 'static> Workers<H> {
    pub(super) fn new(new_handle: impl Fn() -> Result<H, Error> + Send + Sync + 'static) -> Self {
        Self {
            new_handle: Arc::new(new_handle),
            by_pool: Mutex::default(),
        }
    }

    /// The worker of a pool, created when it is first needed.
    pub(super) fn of(&self, pool: &str, lane: Lane) -> Arc<Worker<H>> {
        let mut by_pool = self.by_pool.lock().unwrap_or_else(PoisonError::into_inner);
        // Drop the workers that only this map refers to: they have no threads and no callers.
        by_pool.retain(|_, worker| Arc::strong_count(worker) > 1);
        by_pool
            .entry((pool.to_owned(), lane))
            .or_insert_with(|| Arc::new(Worker::new(pool, self.new_handle.clone())))
            .clone()
    }
}

impl<H> fmt::Debug for Workers<H> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Workers").finish_non_exhaustive()
    }
}

/// The `H` of one thread, created when a call first needs it.
pub(super) struct ThreadHandle<H> {
    handle: OnceCell<H>,
    new_handle: NewHandle<H>,
}

impl<H> ThreadHandle<H> {
    fn new(new_handle: &NewHandle<H>) -> Self {
        Self {
            handle: OnceCell::new(),
            new_handle: new_handle.clone(),
        }
    }

    pub(super) fn get(&self) -> Result<&H, Error> {
        if let Some(handle) = self.handle.get() {
            return Ok(handle);
        }
        let handle = (self.new_handle)()?;
        Ok(self.handle.get_or_init(|| handle))
    }
}

type Job<H> = Box<dyn FnOnce(&ThreadHandle<H>) + Send>;

/// The threads for one lane of a pool, and their queue of calls.
pub(super) struct Worker<H> {
    pool: String,
    new_handle: NewHandle<H>,
    state: Mutex<State<H>>,
    /// Signals that a call was queued, or that a call which blocked others has returned.
    changed: Condvar,
}

struct State<H> {
    last_id: u64,
    waiting: VecDeque<Waiting<H>>,
    running: Vec<Running>,
    threads: usize,
    /// How many of the threads have no work.
    idle: usize,
}

struct Waiting<H> {
    id: u64,
    /// The call and its subject as errors show them, such as `lzc_create tank/x`.
    call: String,
    job: Job<H>,
}

#[derive(Debug)]
struct Running {
    id: u64,
    call: String,
    since: Instant,
    is_given_up: bool,
}

impl<H> State<H> {
    fn new() -> Self {
        Self {
            last_id: 0,
            waiting: VecDeque::new(),
            running: Vec::new(),
            threads: 0,
            idle: 0,
        }
    }

    /// A call that was given up and still runs. No other may begin before it returns.
    fn given_up(&self) -> Option<&Running> {
        self.running.iter().find(|running| running.is_given_up)
    }

    /// Takes the next job from the queue, unless a call that was given up blocks it.
    fn next(&mut self) -> Option<(u64, Job<H>)> {
        if self.given_up().is_some() {
            return None;
        }
        let Waiting { id, call, job } = self.waiting.pop_front()?;
        self.running.push(Running {
            id,
            call,
            since: Instant::now(),
            is_given_up: false,
        });
        Some((id, job))
    }
}

impl<H: 'static> Worker<H> {
    fn new(pool: &str, new_handle: NewHandle<H>) -> Self {
        Self {
            pool: pool.to_owned(),
            new_handle,
            state: Mutex::new(State::new()),
            changed: Condvar::new(),
        }
    }

    /// Queues `job` for a thread of the pool; [`PendingCall::wait`] returns its result. Fails immediately with [`Error::Stuck`] when an
    /// earlier call was given up and has not returned for a long time.
    pub(super) fn submit<T: Send + 'static>(
        self: Arc<Self>,
        call: String,
        job: impl FnOnce(&ThreadHandle<H>) -> Result<T, Error> + Send + 'static,
    ) -> Result<PendingCall<T, H>, Error> {
        let (answer, answered) = mpsc::sync_channel(1);
        let job = Box::new(move |handle: &ThreadHandle<H>| {
            let result = job(handle);
            end_if_killed();
            // Sending fails when the caller has given up.
            drop(answer.send(result));
        });
        let mut state = self.lock();
        if let Some(stuck) = state
            .given_up()
            .filter(|it| it.since.elapsed() >= STUCK_AFTER)
        {
            return Err(self.stuck(stuck));
        }
        if state.idle <= state.waiting.len() && state.threads < THREADS {
            match self.start_thread() {
                Ok(()) => state.threads += 1,
                Err(error) if state.threads == 0 => return Err(error),
                // The existing threads will run the job.
                Err(_) => {}
            }
        }
        state.last_id += 1;
        let id = state.last_id;
        state.waiting.push_back(Waiting { id, call, job });
        drop(state);
        self.changed.notify_one();
        Ok(PendingCall {
            worker: self,
            id,
            answered,
        })
    }

    fn start_thread(self: &Arc<Self>) -> Result<(), Error> {
        let worker = self.clone();
        std::thread::Builder::new()
            .name("libzfs".to_owned())
            .spawn(move || worker.serve())
            .map(drop)
            .map_err(|e| SysError::io("clone", "libzfs thread".as_ref(), &e).into())
    }

    /// The loop of a thread. It ends after [`IDLE_TIMEOUT`] without work.
    fn serve(&self) {
        let mut handle = ThreadHandle::new(&self.new_handle);
        let mut state = self.lock();
        loop {
            if let Some((id, job)) = state.next() {
                drop(state);
                // After a panic the caller gets no answer, which it reports as an error. The handle
                // may be in a bad state and is replaced.
                if catch_unwind(AssertUnwindSafe(|| job(&handle))).is_err() {
                    handle = ThreadHandle::new(&self.new_handle);
                }
                state = self.lock();
                state.running.retain(|running| running.id != id);
                // This call may have blocked them. Otherwise, waking all idle threads would only delay the caller.
                if !state.waiting.is_empty() {
                    self.changed.notify_all();
                }
                continue;
            }
            state.idle += 1;
            let (woken, waited) = self
                .changed
                .wait_timeout(state, IDLE_TIMEOUT)
                .unwrap_or_else(PoisonError::into_inner);
            state = woken;
            state.idle -= 1;
            if waited.timed_out() && state.waiting.is_empty() {
                state.threads -= 1;
                return;
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, State<H>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn stuck(&self, running: &Running) -> Error {
        Error::Stuck {
            pool: self.pool.clone(),
            call: running.call.clone(),
            time: running.since.elapsed(),
        }
    }
}

/// A call that is queued or running.
pub(super) struct PendingCall<T, H> {
    worker: Arc<Worker<H>>,
    id: u64,
    answered: Receiver<Result<T, Error>>,
}

impl<T, H: 'static> PendingCall<T, H> {
    /// Waits for the result until `deadline`, and then fails with [`Error::Stuck`]. A call that has not started by then is cancelled.
    pub(super) fn wait(self, deadline: Instant) -> Result<T, Error> {
        self.wait_until(|| deadline)
    }

    /// The same with a deadline that can move. It is asked for again whenever it is reached.
    pub(super) fn wait_until(self, deadline: impl Fn() -> Instant) -> Result<T, Error> {
        loop {
            let left = deadline().saturating_duration_since(Instant::now());
            match self.answered.recv_timeout(left) {
                Ok(answer) => return answer,
                Err(RecvTimeoutError::Timeout) if deadline() > Instant::now() => {}
                Err(RecvTimeoutError::Timeout) => return self.give_up(),
                Err(RecvTimeoutError::Disconnected) => return Err(panicked()),
            }
        }
    }

    fn give_up(self) -> Result<T, Error> {
        let mut state = self.worker.lock();
        if let Some(own) = state.running.iter_mut().find(|it| it.id == self.id) {
            // The result may have arrived at the last moment. Then the call blocks nobody.
            if let Ok(answer) = self.answered.try_recv() {
                return answer;
            }
            own.is_given_up = true;
            return Err(self.worker.stuck(own));
        }
        let Some(at) = state.waiting.iter().position(|it| it.id == self.id) else {
            return self.answered.try_recv().unwrap_or_else(|_| Err(panicked()));
        };
        let own = state.waiting.remove(at);
        let first = state.given_up().or(state.running.first());
        Err(match first {
            Some(first) => self.worker.stuck(first),
            None => Error::Stuck {
                pool: self.worker.pool.clone(),
                call: own.map(|own| own.call).unwrap_or_default(),
                time: Duration::ZERO,
            },
        })
    }
}

/// Ends this thread if its process was killed during a call.
///
/// When ZFS starts kernel threads, as for a rename or an import, it clears the calling thread's signal-pending flag (`spl_kthread_create`).
/// That thread would then outlive all others, and keep holding the socket and the locks that the next process needs. The signal itself is
/// still pending, so we change the signal mask, which makes the kernel notice it again.
fn end_if_killed() {
    // These calls fail only for an invalid argument.
    if let Ok(mask) = SigSet::all().thread_swap_mask(SigmaskHow::SIG_SETMASK) {
        let _ = mask.thread_set_mask();
    }
}

fn panicked() -> Error {
    SysError::new("libzfs", "its thread", Errno::EOWNERDEAD)
        .with_detail("the call panicked: the log of this process says where")
        .into()
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::thread::ThreadId;

    use super::*;

    const SHORT_TIMEOUT: Duration = Duration::from_millis(50);
    const LONG_TIMEOUT: Duration = Duration::from_secs(30);

    fn workers() -> Workers<()> {
        Workers::new(|| Ok(()))
    }

    fn ask<T: Send + 'static>(
        workers: &Workers<()>,
        pool: &str,
        timeout: Duration,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Error> {
        let worker = workers.of(pool, Lane::Datasets);
        let answer = worker.submit(format!("call {pool}/x"), |_| Ok(job()))?;
        answer.wait(Instant::now() + timeout)
    }

    /// Starts a call that returns when the sender is dropped, and gives it up.
    fn hang(workers: &Workers<()>, pool: &str) -> mpsc::Sender<()> {
        let (end, ended) = mpsc::channel::<()>();
        let error = ask(workers, pool, SHORT_TIMEOUT, move || ended.recv().is_err()).unwrap_err();
        assert!(is_stuck(&error, pool), "{error}");
        end
    }

    fn is_stuck(error: &Error, name: &str) -> bool {
        matches!(error, Error::Stuck { pool, call, .. } if pool == name && *call == format!("call {name}/x"))
    }

    /// Makes the running calls look as if they had begun long ago.
    fn age(workers: &Workers<()>, pool: &str) {
        let worker = workers.of(pool, Lane::Datasets);
        for running in &mut worker.lock().running {
            running.since -= STUCK_AFTER;
        }
    }

    #[test]
    fn rule_10_a_pool_that_hangs_does_not_delay_others() {
        let workers = workers();
        let _hangs = hang(&workers, "sick");
        assert_eq!(ask(&workers, "tank", LONG_TIMEOUT, || 1).unwrap(), 1);
        let state = workers.of("sick", Lane::Pool);
        let answer = state.submit("state".to_owned(), |_| Ok(2)).unwrap();
        assert_eq!(answer.wait(Instant::now() + LONG_TIMEOUT).unwrap(), 2);
    }

    #[test]
    fn rule_10_calls_on_a_stuck_pool_fail_at_once_until_it_recovers() {
        let workers = workers();
        let end = hang(&workers, "sick");
        age(&workers, "sick");
        let before = Instant::now();
        let error = ask(&workers, "sick", LONG_TIMEOUT, || ()).unwrap_err();
        assert!(is_stuck(&error, "sick"), "{error}");
        assert!(before.elapsed() < LONG_TIMEOUT / 2);
        drop(end);
        while ask(&workers, "sick", LONG_TIMEOUT, || ()).is_err() {
            assert!(before.elapsed() < LONG_TIMEOUT, "it has returned");
            std::thread::yield_now();
        }
    }

    #[test]
    fn nothing_overtakes_a_call_that_was_given_up() {
        let workers = Arc::new(workers());
        let done = Arc::new(AtomicUsize::new(0));
        let (end, ended) = mpsc::channel::<()>();
        let first = done.clone();
        let error = ask(&workers, "tank", SHORT_TIMEOUT, move || {
            assert!(ended.recv().is_err());
            first.fetch_add(1, Ordering::SeqCst);
        });
        error.unwrap_err();
        // A call that has not begun when its caller gives up never begins.
        let never = done.clone();
        let gone = ask(&workers, "tank", SHORT_TIMEOUT, move || {
            never.fetch_add(10, Ordering::SeqCst)
        });
        assert!(is_stuck(&gone.unwrap_err(), "tank"));
        let (asking, seen) = (workers.clone(), done.clone());
        let next = std::thread::spawn(move || {
            ask(&asking, "tank", LONG_TIMEOUT, move || {
                seen.load(Ordering::SeqCst)
            })
        });
        std::thread::yield_now();
        drop(end);
        assert_eq!(next.join().unwrap().unwrap(), 1);
    }

    #[test]
    fn a_call_is_not_given_up_while_its_deadline_moves() {
        let (asked, questions) = mpsc::channel();
        let worker = workers().of("tank", Lane::Datasets);
        let job = move |_: &_| Ok(questions.iter().take(5).count());
        let answer = worker.submit("list".to_owned(), job).unwrap();
        let deadline = || {
            let _ = asked.send(());
            Instant::now() + SHORT_TIMEOUT
        };
        assert_eq!(answer.wait_until(deadline).unwrap(), 5);
    }

    #[test]
    fn calls_on_a_pool_run_in_parallel() {
        let workers = Arc::new(workers());
        let all = Arc::new(std::sync::Barrier::new(THREADS));
        let asked: Vec<_> = (0..THREADS)
            .map(|_| {
                let (workers, all) = (workers.clone(), all.clone());
                std::thread::spawn(move || {
                    ask(&workers, "tank", LONG_TIMEOUT, move || {
                        all.wait().is_leader()
                    })
                })
            })
            .collect();
        for one in asked {
            one.join().unwrap().unwrap();
        }
        let worker = workers.of("tank", Lane::Datasets);
        assert_eq!(worker.lock().threads, THREADS);
    }

    #[test]
    fn a_handle_is_created_when_needed_and_stays_on_its_thread() {
        let created = Arc::new(AtomicUsize::new(0));
        let count = created.clone();
        let workers: Workers<ThreadId> = Workers::new(move || {
            count.fetch_add(1, Ordering::SeqCst);
            Ok(std::thread::current().id())
        });
        let ask = |job: fn(&ThreadHandle<ThreadId>) -> Result<bool, Error>| {
            let worker = workers.of("tank", Lane::Datasets);
            let answer = worker.submit("call".to_owned(), job).unwrap();
            answer.wait(Instant::now() + LONG_TIMEOUT)
        };
        assert!(ask(|_| Ok(true)).unwrap());
        assert_eq!(created.load(Ordering::SeqCst), 0);
        for _ in 0..3 {
            assert!(ask(|own| Ok(*own.get()? == std::thread::current().id())).unwrap());
        }
        assert!(ask(|_| panic!("on purpose")).is_err());
        assert!(ask(|_| Ok(true)).unwrap(), "the thread goes on");
    }

    #[test]
    fn an_unused_worker_is_forgotten() {
        let workers = workers();
        drop(workers.of("gone", Lane::Datasets));
        let _hangs = hang(&workers, "sick");
        drop(workers.of("tank", Lane::Datasets));
        let by_pool = workers.by_pool.lock().unwrap();
        let mut names: Vec<_> = by_pool.keys().map(|(pool, _)| pool.as_str()).collect();
        names.sort_unstable();
        assert_eq!(names, ["sick", "tank"]);
    }
}
