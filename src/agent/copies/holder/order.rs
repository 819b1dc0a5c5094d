//! Keeps a request from undoing a later one. An owner that has given up or was killed leaves its request behind, waiting for the store or
//! for the copy's lock. If that ran after the next `AddPaths`, it could remove the paths to which the nodes are about to switch (rule 17).

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use crate::agent::copies::busy;
use crate::agent::copies::protocol::Action;
use crate::agent::host::failure::Failure;
use crate::ops::Locked as _;

/// Longer than any request waits.
const MEMORY: Duration = Duration::from_secs(3600);

/// For each volume, when the last `AddPaths` that has had its turn was received.
#[derive(Default)]
pub(in crate::agent::copies) struct RequestOrder(Mutex<HashMap<String, Instant>>);

impl RequestOrder {
    /// Call it with the copy's lock.
    pub(super) fn admit(
        &self,
        handle: &str,
        action: &Action,
        received: Instant,
    ) -> Result<(), Failure> {
        let mut added = self.0.locked();
        if added.get(handle).is_some_and(|later| *later > received) {
            return Err(busy("a later request has come first"));
        }
        if *action == Action::AddPaths {
            added.retain(|_, earlier| *earlier + MEMORY > received);
            added.insert(handle.to_owned(), received);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_17_a_request_that_was_left_behind_removes_no_newer_path() {
        let order = RequestOrder::default();
        let start = Instant::now();
        let admits = |handle, action, second| {
            order
                .admit(handle, &action, start + Duration::from_secs(second))
                .is_ok()
        };
        assert!(admits("a", Action::AddPaths, 2));
        assert!(!admits("a", Action::RemovePaths, 1));
        assert!(admits("b", Action::RemovePaths, 1));
        assert!(admits("a", Action::RemovePaths, 3));
    }
}
