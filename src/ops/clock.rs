//! The time. Code that runs in the simulation reads it here or from tokio, and not from the standard library.

use std::time::{Duration, Instant, SystemTime};

/// The monotonic time.
pub fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}

/// How much time has passed since `earlier`.
pub fn since(earlier: Instant) -> Duration {
    now().saturating_duration_since(earlier)
}

/// How much time is left until `deadline`.
pub fn until(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(now())
}

/// The time of day.
pub fn wall() -> SystemTime {
    #[cfg(test)]
    if tokio::sim::is_running() {
        return tokio::sim::wall_clock();
    }
    SystemTime::now()
}

/// The time of day, for calendar arithmetic.
pub fn timestamp() -> jiff::Timestamp {
    wall().try_into().unwrap_or_default()
}
