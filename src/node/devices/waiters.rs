//! Lets threads wait for events by key. Register a waiter *before* the action that causes its event. It unregisters itself when dropped.
//! Registering and notifying only touch one key, so they stay cheap with hundreds of waiting calls.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use crate::ops::Locked as _;

/// Everyone who waits for an event, by the key that the event is about.
#[derive(Debug)]
pub(crate) struct Waiters<K>(Arc<Mutex<Listeners<K>>>);

#[derive(Debug)]
struct Listeners<K> {
    by_key: HashMap<K, Vec<(u64, Sender<()>)>>,
    next_number: u64,
}

/// Receives the events of one key.
#[derive(Debug)]
pub(crate) struct Waiter<K: Eq + Hash> {
    key: K,
    number: u64,
    events: Receiver<()>,
    waiters: Waiters<K>,
}

impl<K> Default for Waiters<K> {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(Listeners {
            by_key: HashMap::new(),
            next_number: 0,
        })))
    }
}

impl<K> Clone for Waiters<K> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<K: Eq + Hash + Clone> Waiters<K> {
    /// Registers a waiter for events of `key`.
    pub(crate) fn register(&self, key: K) -> Waiter<K> {
        let (sender, events) = channel();
        let mut listeners = self.0.locked();
        let number = listeners.next_number;
        listeners.next_number += 1;
        listeners
            .by_key
            .entry(key.clone())
            .or_default()
            .push((number, sender));
        Waiter {
            key,
            number,
            events,
            waiters: self.clone(),
        }
    }

    /// Wakes everyone who waits for `key`.
    pub(crate) fn notify(&self, key: &K) {
        for (_, listener) in self.0.locked().by_key.get(key).into_iter().flatten() {
            // This fails only while the waiter is being dropped.
            let _ = listener.send(());
        }
    }

    /// Wakes everyone.
    pub(crate) fn notify_all(&self) {
        for (_, listener) in self.0.locked().by_key.values().flatten() {
            let _ = listener.send(());
        }
    }
}

impl<K: Eq + Hash> Waiter<K> {
    /// Waits for the next event. Returns false if the deadline passes first.
    pub(crate) fn wait(&self, deadline: Instant) -> bool {
        let left = deadline.saturating_duration_since(Instant::now());
        self.events.recv_timeout(left).is_ok()
    }
}

impl<K: Eq + Hash> Drop for Waiter<K> {
    fn drop(&mut self) {
        let mut listeners = self.waiters.0.locked();
        if let Some(senders) = listeners.by_key.get_mut(&self.key) {
            senders.retain(|(number, _)| *number != self.number);
            if senders.is_empty() {
                listeners.by_key.remove(&self.key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_waiter_is_woken_only_for_its_own_key() {
        let waiters = Waiters::default();
        let (one, two) = (waiters.register("one"), waiters.register("two"));
        let also_one = waiters.register("one");
        waiters.notify(&"one");
        let soon = Instant::now() + Duration::from_secs(5);
        assert!(one.wait(soon) && also_one.wait(soon));
        assert!(!two.wait(Instant::now()));
        waiters.notify_all();
        assert!(two.wait(soon));
    }

    #[test]
    fn waiters_remove_themselves_when_dropped() {
        let waiters = Waiters::default();
        let storm: Vec<_> = (0..300).map(|n| waiters.register(n)).collect();
        let again = waiters.register(7);
        drop(storm);
        assert_eq!(waiters.0.locked().by_key.len(), 1);
        waiters.notify(&7);
        assert!(again.wait(Instant::now() + Duration::from_secs(5)));
        drop(again);
        assert!(waiters.0.locked().by_key.is_empty());
    }
}
