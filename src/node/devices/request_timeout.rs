//! Gives a slow pool the time to answer (rule 17).
//!
//! After Linux's 30 s, a node drops its connection and sends all requests again. A pool that needs longer for its queue would do most of
//! its work in vain. A dead host or network is found by the keep-alive, and not by this timeout.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::spawn_blocking;

use super::Devices;
use crate::model::names::is_host_nqn_of;
use crate::ops::Locked as _;

/// Ten nodes with full queues have 5 GiB in flight, which a pool finishes in this time at 17 MiB/s. It is not longer, because the scan
/// and the deletion of a controller wait for its requests, and nothing else finds a stuck I/O queue beside a working keep-alive.
pub(super) const TIMEOUT: Duration = Duration::from_secs(300);

impl Devices {
    /// Runs for ever.
    pub(in crate::node) async fn keep_timeouts(self: Arc<Self>) {
        let extend = |subsystems: BTreeSet<String>| {
            let this = self.clone();
            spawn_blocking(move || subsystems.iter().for_each(|nqn| this.extend_timeouts(nqn)))
        };
        self.paths_added.keep_checking(extend).await;
    }

    fn extend_timeouts(&self, nqn: &str) {
        let is_ours = |host: &str| is_host_nqn_of(host, &self.host_nqn);
        let controllers = self.index.locked().controllers_by_nqn.get(nqn).cloned();
        let mut timeouts = self.timeouts.locked();
        for controller in controllers.unwrap_or_default() {
            if let Err(error) = timeouts.set_on_new_paths(&self.sys, &controller, TIMEOUT, is_ours)
            {
                tracing::debug!(%error, "a path keeps its timeout for now");
            }
        }
    }
}
