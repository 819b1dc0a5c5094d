//! Blocking work as a task. It has a stack of its own, which it leaves whenever it waits.

use std::cell::{Cell, RefCell};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use generator::{Generator, Gn};

/// The size of a stack in words: 2 MiB, like that of a thread.
const STACK_WORDS: usize = 1 << 18;
/// The longest pause between two looks of [`block_until`].
const LONGEST_PAUSE: Duration = Duration::from_millis(500);

thread_local! {
    /// The waker of the coroutine that is running. It is resumed without one when it has to unwind.
    static WAKER: RefCell<Option<Waker>> = const { RefCell::new(None) };
    static IS_INSIDE: Cell<bool> = const { Cell::new(false) };
    /// Coroutines that have ended, whose stacks are used again.
    static SPARE: RefCell<Vec<Generator<'static, (), ()>>> = const { RefCell::new(Vec::new()) };
}

pub(crate) struct Coroutine(Option<Generator<'static, (), ()>>);

impl Coroutine {
    pub(crate) fn spawn(work: Box<dyn FnOnce() + Send>) {
        let code = move || {
            if can_block() {
                // The panic hook has reported a real panic.
                drop(catch_unwind(AssertUnwindSafe(work)));
            }
        };
        let generator = match SPARE.with_borrow_mut(Vec::pop) {
            Some(mut spare) => {
                spare.init_code(code);
                spare
            }
            None => Gn::new_opt(STACK_WORDS, code),
        };
        crate::spawn(Self(Some(generator)));
    }

    fn resume(&mut self, waker: Option<Waker>) {
        if let Some(generator) = &mut self.0 {
            WAKER.set(waker);
            IS_INSIDE.set(true);
            generator.resume();
            IS_INSIDE.set(false);
            WAKER.take();
        }
        SPARE
            .with_borrow_mut(|spare| spare.extend(self.0.take_if(|generator| generator.is_done())));
    }
}

impl Future for Coroutine {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        self.resume(Some(context.waker().clone()));
        self.0.as_ref().map_or(Poll::Ready(()), |_| Poll::Pending)
    }
}

impl Drop for Coroutine {
    fn drop(&mut self) {
        self.resume(None);
    }
}

/// Whether the caller is blocking work of a simulation.
pub fn can_block() -> bool {
    WAKER.with_borrow(Option::is_some) && !std::thread::panicking()
}

/// Waits for a future in blocking work.
pub fn block_on<F: Future>(future: F) -> F::Output {
    let mut future = pin!(future);
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&own_waker())) {
            return output;
        }
        give_way();
    }
}

fn own_waker() -> Waker {
    assert!(
        IS_INSIDE.get(),
        "a task blocks, which would stop its whole process"
    );
    WAKER
        .with_borrow(Clone::clone)
        .unwrap_or_else(|| resume_unwind(Box::new(())))
}

#[expect(
    deprecated,
    reason = "its successor needs a scope that is passed through all calls"
)]
fn give_way() {
    generator::yield_with(());
}

/// Lets time pass for blocking work. For other callers it does nothing.
pub fn pause(time: Duration) {
    if can_block() {
        block_on(super::delay(time));
    }
}

/// Blocks until `look` finds something, or the deadline has passed. It stands in for the waits of threads, such as a condition variable's.
pub fn block_until<T>(deadline: Option<Instant>, mut look: impl FnMut() -> Option<T>) -> Option<T> {
    let mut pause = Duration::from_millis(4);
    loop {
        if let Some(found) = look() {
            return Some(found);
        }
        let now = tokio::time::Instant::now().into_std();
        let left = deadline.map_or(pause, |end| end.saturating_duration_since(now));
        if left.is_zero() {
            return None;
        }
        block_on(super::delay(pause.min(left)));
        pause = LONGEST_PAUSE.min(4 * pause);
    }
}
