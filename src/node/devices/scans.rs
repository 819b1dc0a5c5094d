//! No event tells that the kernel has finished the scan of a controller. So what a scan changes is checked a few times after each sign
//! of one. A check covers only what that scan can have changed, however many volumes the node has.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

use super::request_timeout::TIMEOUT;
use crate::ops::Locked as _;

/// The first check comes after the call that has caused it, and usually before a container has opened its files.
const FIRST_PAUSE: Duration = Duration::from_millis(200);
/// The later checks are for scans that take longer: those of many namespaces, and those that wait for a request until its timeout. What
/// is added during one of these pauses waits for the next.
const LATER_PAUSES: [Duration; 3] = [Duration::from_secs(2), Duration::from_secs(20), TIMEOUT];

/// The volumes or subsystems that wait for a check.
#[derive(Debug, Default)]
pub(in crate::node) struct Unchecked<K> {
    keys: Mutex<BTreeSet<K>>,
    added: Notify,
}

impl<K: Ord + Clone + Default> Unchecked<K> {
    pub(in crate::node) fn add(&self, keys: impl IntoIterator<Item = K>) {
        self.keys.locked().extend(keys);
        self.added.notify_one();
    }

    /// Runs for ever. It has no timer while nothing changes.
    pub(in crate::node) async fn keep_checking<F: Future>(&self, check: impl Fn(BTreeSet<K>) -> F) {
        let later: [Self; LATER_PAUSES.len()] = Default::default();
        let (later, check) = (&later, &check);
        let first = async {
            loop {
                let mut keys = self.take().await;
                sleep_until(Instant::now() + FIRST_PAUSE).await;
                keys.append(&mut self.keys.locked());
                check(keys.clone()).await;
                later[0].add(keys);
            }
        };
        let repeat = |round: usize| async move {
            loop {
                let keys = later[round].take().await;
                sleep_until(Instant::now() + LATER_PAUSES[round]).await;
                check(keys.clone()).await;
                if let Some(next) = later.get(round + 1) {
                    next.add(keys);
                }
            }
        };
        tokio::join!(first, repeat(0), repeat(1), repeat(2));
    }

    async fn take(&self) -> BTreeSet<K> {
        while self.keys.locked().is_empty() {
            self.added.notified().await;
        }
        std::mem::take(&mut self.keys.locked())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn changes_of_other_volumes_neither_add_checks_nor_hold_them_up() {
        let (unchecked, began) = (Unchecked::default(), Instant::now());
        let seconds = Mutex::new(Vec::new());
        let checks = unchecked.keep_checking(|keys| {
            if keys.contains("quiet") {
                seconds.locked().push(began.elapsed().as_secs());
            }
            async {}
        });
        let changes = async {
            unchecked.add(["quiet"]);
            for second in 1..1000 {
                unchecked.add(["busy"]);
                sleep_until(began + Duration::from_secs(second)).await;
            }
        };
        tokio::select! {
            () = checks => {}
            () = changes => {}
        }
        assert_eq!(*seconds.locked(), [0, 2, 22, 322]);
    }
}
