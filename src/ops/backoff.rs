//! Exponential backoff.

use std::time::Duration;

/// A series of pauses, each twice as long as the one before, up to a limit.
#[derive(Debug, Clone)]
pub struct Backoff {
    next: Duration,
    longest: Duration,
}

impl Backoff {
    /// The series that begins with `first`.
    pub const fn new(first: Duration, longest: Duration) -> Self {
        Self {
            next: first,
            longest,
        }
    }

    /// Takes the next pause.
    pub fn next_pause(&mut self) -> Duration {
        let pause = self.pause_after(0);
        self.next = self.pause_after(1);
        pause
    }

    /// The pause that follows `earlier` others, for a caller that counts its failures itself.
    pub fn pause_after(&self, earlier: u32) -> Duration {
        let factor = 2_u32.saturating_pow(earlier);
        self.next.saturating_mul(factor).min(self.longest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_the_limit() {
        let first = Backoff::new(Duration::from_secs(1), Duration::from_secs(5));
        let mut series = first.clone();
        for (earlier, seconds) in (0..).zip([1, 2, 4, 5, 5]) {
            assert_eq!(series.next_pause().as_secs(), seconds);
            assert_eq!(first.pause_after(earlier).as_secs(), seconds);
        }
        assert_eq!(first.pause_after(u32::MAX).as_secs(), 5);
    }
}
