//! Decides which pools to search for leftover zvols of deleted volumes.
//!
//! Such a zvol is normally destroyed together with the last snapshot that needs it. After a crash, only a search can find it. So we search
//! each pool when it appears, and all pools after a garbage collection that could not be finished.

/// The pools that were usable at the last update. They have already been searched.
#[derive(Debug, Default)]
pub(crate) struct CollectedPools(Vec<String>);

/// Which pools to search.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Search {
    /// Only the pools that were not usable at the last update.
    New,
    /// All pools, because a collection left something behind.
    All,
}

impl CollectedPools {
    /// Records which pools are `usable` now, and returns the ones to search.
    pub(crate) fn update(&mut self, usable: Vec<String>, search: Search) -> Vec<String> {
        let mut due = usable.clone();
        if search == Search::New {
            due.retain(|pool| !self.0.contains(pool));
        }
        self.0 = usable;
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pool_is_searched_when_it_appears_and_when_something_was_left() {
        let mut collected = CollectedPools::default();
        let mut update = |usable: &[&str], search| {
            collected.update(usable.iter().map(ToString::to_string).collect(), search)
        };
        assert_eq!(update(&["a"], Search::New), ["a"]);
        assert_eq!(update(&["a", "b"], Search::New), ["b"]);
        assert_eq!(update(&["a", "b"], Search::All), ["a", "b"]);
        assert_eq!(update(&["b"], Search::New), [""; 0]);
        assert_eq!(
            update(&["a", "b"], Search::New),
            ["a"],
            "a pool that was exported and imported again counts as new"
        );
    }
}
