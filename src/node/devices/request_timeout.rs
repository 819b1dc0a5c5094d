//! Gives a slow pool the time to answer (rule 17).
//!
//! After Linux's 30 s, a node drops its connection and sends all requests again. A pool that needs longer for its queue would do most of
//! its work in vain. A dead host or network is found by the keep-alive, and not by this timeout.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::spawn_blocking;

use super::Devices;
use super::scans::check_after_scans;
use crate::model::names::is_host_nqn_of;
use crate::ops::Locked as _;

/// Ten nodes with full queues have 5 GiB in flight, which a pool finishes in this time at 17 MiB/s. It is not longer, because the scan
/// and the deletion of a controller wait for its requests, and nothing else finds a stuck I/O queue beside a working keep-alive.
pub(super) const TIMEOUT: Duration = Duration::from_secs(300);

impl Devices {
    /// Runs for ever.
    pub(in crate::node) async fn keep_timeouts(self: Arc<Self>) {
        let extend = || {
            let this = self.clone();
            spawn_blocking(move || this.extend_timeouts())
        };
        check_after_scans(&self.paths_added, extend).await;
    }

    fn extend_timeouts(&self) {
        let is_ours = |host: &str| is_host_nqn_of(host, &self.host_nqn);
        let mut timeouts = self.timeouts.locked();
        if let Err(error) = timeouts.set_on_new_paths(&self.sys, TIMEOUT, is_ours) {
            tracing::debug!(%error, "a path keeps its timeout for now");
        }
    }
}
