//! Keeps the driver serving while its machine shuts down.
//!
//! kubelet stops the driver when the time of the other pods is up, even if a slow one is still mounted. It sends the same signal as in a
//! rolling update, where the driver should go at once. But before a shutdown kubelet reports the Node as not Ready, and the controller
//! passes that on. Unlike a question to systemd, this also works on Talos.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::timeout;

use super::{Admissions, Link, NodeChannel};
use crate::channel::notice::Notice;

/// How long the node must have had no admission. A new connection has none until its first notices arrive.
const SETTLED: Duration = Duration::from_secs(2);

impl NodeChannel {
    /// Returns when a driver that was told to stop may do so: at once if its Node is Ready, and otherwise when it has no admission left.
    pub async fn outlast_shutdown(&self) {
        self.admissions.outlast_shutdown().await;
    }
}

impl Admissions {
    pub(super) async fn outlast_shutdown(&self) {
        let mut link = self.link.subscribe();
        let may_shut_down = || self.is_node_not_ready.load(Ordering::Relaxed);
        if may_shut_down() {
            tracing::info!(
                "the node is not Ready, and may be shutting down: serving until its volumes are released"
            );
            self.begin_to_stop();
        }
        while may_shut_down() {
            let is_done = match &*link.borrow_and_update() {
                Link::Up(notices) => notices.values().all(|n| matches!(n, Notice::Waiting(_))),
                Link::Down(..) => false,
                Link::Closed => true,
            };
            if timeout(SETTLED, link.changed()).await.is_err() && is_done {
                return;
            }
        }
    }
}
