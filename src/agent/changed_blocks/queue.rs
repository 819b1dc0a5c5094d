//! Lets the queries for one pool take turns, in the order of their arrival.
//!
//! Each waiting query has a thread. There are only a few, because a controller sends no more queries at a time than a pool serves.

use std::sync::{Condvar, Mutex, PoisonError};
use std::time::Duration;

use crate::model::changed_blocks::QUERIES_PER_POOL;
use crate::ops::Locked as _;

/// The queries of all pools.
#[derive(Default)]
pub(super) struct Queue {
    /// The number and the pool of each query, oldest first. The first ones of each pool have their turn.
    places: Mutex<Vec<(u64, String)>>,
    moved: Condvar,
}

/// The place of a query. It is given up when this is dropped.
pub(super) struct Place<'a> {
    queue: &'a Queue,
    number: u64,
    pool: &'a str,
}

impl Queue {
    /// Takes the last place.
    pub(super) fn join<'a>(&'a self, pool: &'a str) -> Place<'a> {
        let mut places = self.places.locked();
        let number = places.last().map_or(0, |(last, _)| last + 1);
        places.push((number, pool.to_owned()));
        Place {
            queue: self,
            number,
            pool,
        }
    }
}

impl Place<'_> {
    /// Returns whether the turn has come within `limit`.
    pub(super) fn wait_for_turn(&self, limit: Duration) -> bool {
        let waited =
            self.queue
                .moved
                .wait_timeout_while(self.queue.places.locked(), limit, |places| {
                    let ahead = places
                        .iter()
                        .filter(|(number, pool)| *number < self.number && pool == self.pool);
                    ahead.count() >= QUERIES_PER_POOL
                });
        let (_places, outcome) = waited.unwrap_or_else(PoisonError::into_inner);
        !outcome.timed_out()
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.queue
            .places
            .locked()
            .retain(|(number, _)| *number != self.number);
        self.queue.moved.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changed_blocks_of_a_third_backup_come_before_the_next_page_of_the_first() {
        let queue = Queue::default();
        let has_turn = |place: &Place<'_>| place.wait_for_turn(Duration::ZERO);
        let [first, second, third, elsewhere] =
            ["tank", "tank", "tank", "other"].map(|pool| queue.join(pool));
        assert!(has_turn(&second) && has_turn(&elsewhere) && !has_turn(&third));
        drop(first);
        let next_page = queue.join("tank");
        assert!(!has_turn(&next_page) && has_turn(&third));
        drop(third);
        assert!(has_turn(&next_page));
    }
}
