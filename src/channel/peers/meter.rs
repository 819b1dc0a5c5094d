//! Counts the bytes of uploads, and limits their bandwidth.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use super::lock;

/// How far uploads may be ahead of their rate. This makes up for timers that fire late.
const BURST: Duration = Duration::from_millis(100);

/// A token bucket.
#[derive(Debug)]
pub(super) struct Bucket {
    bytes_per_second: u64,
    /// When the bucket is full again, if nothing more is sent.
    full_at: Mutex<Instant>,
}

impl Bucket {
    pub(super) fn new(bytes_per_second: u64) -> Self {
        Self {
            bytes_per_second: bytes_per_second.max(1),
            full_at: Mutex::new(Instant::now()),
        }
    }
}

/// The count of one upload, and the bucket that it shares with the others.
pub(super) struct Meter {
    pub(super) sent: Arc<AtomicU64>,
    pub(super) bucket: Option<Arc<Bucket>>,
}

impl Meter {
    /// Waits until the bytes that are counted by now are paid for. Later ones do not prolong the wait, so uploads take turns.
    pub(super) async fn wait_for_turn(&self) {
        let full_at = self.bucket.as_ref().map(|bucket| *lock(&bucket.full_at));
        if let Some(full_at) = full_at.filter(|at| *at > Instant::now() + BURST) {
            sleep_until(full_at - BURST).await;
        }
    }

    pub(super) fn count(&self, bytes: usize) {
        let bytes = bytes as u64;
        self.sent.fetch_add(bytes, Ordering::Relaxed);
        if let Some(bucket) = &self.bucket {
            let cost = Duration::from_nanos(bytes * 1_000_000_000 / bucket.bytes_per_second);
            let mut full_at = lock(&bucket.full_at);
            *full_at = Instant::now().max(*full_at) + cost;
        }
    }
}
