//! Waits for a state that no event announces, by looking at it again and again.
//!
//! The tests of the kernel crate include this file by its path, so it uses nothing else of the lab.

use std::fmt::Debug;
use std::thread;
use std::time::{Duration, Instant};

const SHORTEST_PAUSE: Duration = Duration::from_millis(20);

/// How long to wait, and how often to look.
#[derive(Debug, Clone, Copy)]
pub struct Wait {
    limit: Limit,
    pause: Option<Duration>,
}

#[derive(Debug, Clone, Copy)]
enum Limit {
    Time(Duration),
    Retries(u32),
}

/// The outcome of one look. `true`, `Some` and `Ok` end the wait. Prefer a `Result`, because a failure shows its last error.
pub trait Look {
    /// What the wait returns.
    type Value;
    /// What was seen instead.
    type Seen: Debug;
    /// Tells the two apart.
    fn into_result(self) -> Result<Self::Value, Self::Seen>;
}

impl Look for bool {
    type Value = ();
    type Seen = bool;
    fn into_result(self) -> Result<(), bool> {
        self.then_some(()).ok_or(false)
    }
}

impl<T> Look for Option<T> {
    type Value = T;
    type Seen = Option<()>;
    fn into_result(self) -> Result<T, Option<()>> {
        self.ok_or(None)
    }
}

impl<T, E: Debug> Look for Result<T, E> {
    type Value = T;
    type Seen = E;
    fn into_result(self) -> Self {
        self
    }
}

/// A [`Look`] that ends the wait with `seen` if that is as wanted, and otherwise keeps it for the failure.
pub fn accept<T>(seen: T, is_wanted: impl FnOnce(&T) -> bool) -> Result<T, T> {
    if is_wanted(&seen) {
        Ok(seen)
    } else {
        Err(seen)
    }
}

impl Wait {
    /// Waits for at most this time. The pauses grow, so that hundreds of waits do not keep a server busy.
    pub const fn up_to(time: Duration) -> Self {
        Self {
            limit: Limit::Time(time),
            pause: None,
        }
    }

    /// Like [`Self::up_to`], in seconds.
    pub const fn seconds(seconds: u64) -> Self {
        Self::up_to(Duration::from_secs(seconds))
    }

    /// Looks again at most so often, which gives a slow machine more time.
    pub const fn retries(count: u32) -> Self {
        Self {
            limit: Limit::Retries(count),
            pause: None,
        }
    }

    /// Pauses for so many milliseconds between two looks.
    #[must_use]
    pub const fn every_ms(mut self, pause: u64) -> Self {
        self.pause = Some(Duration::from_millis(pause));
        self
    }

    /// The pauses from now until the limit.
    fn pauses(self) -> impl Iterator<Item = Duration> {
        let begin = Instant::now();
        (0..).map_while(move |retries| {
            let goes_on = match self.limit {
                Limit::Time(time) => begin.elapsed() < time,
                Limit::Retries(most) => retries < most,
            };
            let growing = SHORTEST_PAUSE.max(begin.elapsed() / 20);
            goes_on.then_some(self.pause.unwrap_or(growing))
        })
    }

    fn failure(self, what: &str, seen: &dyn Debug) -> String {
        let limit = match self.limit {
            Limit::Time(time) => format!("{time:?}"),
            Limit::Retries(most) => format!("{most} retries"),
        };
        format!("not within {limit}: {what}; last seen: {seen:#?}")
    }

    /// Repeats `look` while its outcome is pending, up to the limit. Returns the last outcome, which the caller has to judge.
    pub fn repeat<T>(self, mut look: impl FnMut() -> T, is_pending: impl Fn(&T) -> bool) -> T {
        let mut pauses = self.pauses();
        loop {
            let outcome = look();
            match pauses.next() {
                Some(pause) if is_pending(&outcome) => thread::sleep(pause),
                _ => return outcome,
            }
        }
    }

    /// Waits until `look` succeeds. The error says `what` was awaited, and what was last seen.
    pub fn try_until<L: Look>(
        self,
        what: &str,
        mut look: impl FnMut() -> L,
    ) -> Result<L::Value, String> {
        self.repeat(|| look().into_result(), Result::is_err)
            .map_err(|seen| self.failure(what, &seen))
    }

    /// Like [`Self::try_until`], but panics.
    #[track_caller]
    pub fn until<L: Look>(self, what: &str, look: impl FnMut() -> L) -> L::Value {
        match self.try_until(what, look) {
            Ok(value) => value,
            Err(failure) => panic!("{failure}"),
        }
    }

    /// Like [`Self::until`], for a test whose other tasks have to run meanwhile. A time limit also ends a look that hangs.
    pub async fn until_async<L: Look, F: Future<Output = L>>(
        self,
        what: &str,
        mut look: impl FnMut() -> F,
    ) -> L::Value {
        let mut last = None;
        let looking = async {
            let mut pauses = self.pauses();
            loop {
                match look().await.into_result() {
                    Ok(value) => return Some(value),
                    Err(seen) => last = Some(seen),
                }
                tokio::time::sleep(pauses.next()?).await;
            }
        };
        let found = match self.limit {
            Limit::Time(time) => tokio::time::timeout(time, looking).await.ok().flatten(),
            Limit::Retries(_) => looking.await,
        };
        found.unwrap_or_else(|| panic!("{}", self.failure(what, &last)))
    }

    /// The wait as a bash script, whose pauses do not grow. At the limit, it runs `condition` once more, and shows its output.
    pub(crate) fn script(self, condition: &str) -> String {
        let goes_on = match self.limit {
            Limit::Time(time) => format!("SECONDS < {}", time.as_secs()),
            Limit::Retries(most) => format!("retries++ < {most}"),
        };
        let pause = self.pause.unwrap_or(SHORTEST_PAUSE).as_secs_f64();
        format!(
            "SECONDS=0 retries=0; while (({goes_on})); do {{ {condition}; }} > /dev/null 2>&1 && exit; sleep {pause}; done; \
             {{ {condition}; }} >&2"
        )
    }
}
