//! Allows one operation at a time for each volume. A second call is refused (CSI: ABORTED) and never queued.

use std::collections::HashSet;
use std::sync::{Arc, Mutex};

use crate::ops::Locked as _;

/// The volumes with a running operation.
#[derive(Debug, Clone, Default)]
pub struct Locks(Arc<Mutex<HashSet<String>>>);

/// A guard that keeps a volume locked until it is dropped. The worker thread owns it, so the volume stays locked while that thread is
/// blocked in the kernel, even if the client has given up on the call.
#[derive(Debug)]
pub struct Held {
    locks: Locks,
    volume: String,
}

impl Locks {
    /// Locks the volume; `None` if it is locked already.
    pub fn take(&self, volume: &str) -> Option<Held> {
        let mut busy = self.0.locked();
        busy.insert(volume.to_owned()).then(|| Held {
            locks: self.clone(),
            volume: volume.to_owned(),
        })
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        let mut busy = self.locks.0.locked();
        busy.remove(&self.volume);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_volume_is_refused_and_others_are_not() {
        let locks = Locks::default();
        let held = locks.take("a").expect("free");
        assert!(locks.take("a").is_none());
        assert!(locks.take("b").is_some());
        drop(held);
        assert!(locks.take("a").is_some());
    }
}
