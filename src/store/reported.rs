//! Remembers which unreadable objects have been reported. Lists and watches come across them again and again, but each
//! should be reported once, and again if it is still unreadable after some time.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use crate::ops::Locked as _;

/// An Event is reported again after this time, because the API server deletes it after an hour.
const REPEAT_AFTER: Duration = Duration::from_secs(60 * 60);

/// By object name: the problem, and when it was reported.
#[derive(Debug, Default)]
pub(super) struct Reported(Mutex<HashMap<String, (String, Instant)>>);

impl Reported {
    /// Whether the caller should report this problem of an object now. If so, marks it as reported.
    pub(super) fn is_due(&self, name: &str, problem: &str, now: Instant) -> bool {
        let mut reported = self.0.locked();
        reported.retain(|_, (_, when)| now.duration_since(*when) < REPEAT_AFTER);
        if reported
            .get(name)
            .is_some_and(|(known, _)| known == problem)
        {
            return false;
        }
        reported.insert(name.to_owned(), (problem.to_owned(), now));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_problem_is_reported_once_per_hour() {
        let (reported, begin) = (Reported::default(), Instant::now());
        assert!(reported.is_due("v", "no state", begin));
        assert!(!reported.is_due("v", "no state", begin + REPEAT_AFTER / 2));
        assert!(reported.is_due("w", "no state", begin + REPEAT_AFTER / 2));
        assert!(
            reported.is_due("v", "no pool", begin + REPEAT_AFTER / 2),
            "another problem"
        );
        assert!(!reported.is_due("w", "no state", begin + REPEAT_AFTER));
        assert!(reported.is_due("w", "no state", begin + 2 * REPEAT_AFTER));
    }
}
