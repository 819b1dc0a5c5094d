//! Machine-wide facts about the storage host, and the events that it sends to the agent.

use std::sync::OnceLock;

use tokio::sync::mpsc::UnboundedSender;
use zvolt_kernel::net::Connection;
use zvolt_kernel::zfs::FlushDefect;

use super::failure::Failure;

/// An event of the storage host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HostEvent {
    /// The device of this zvol has appeared. The agent had looked for it while its pool was not imported.
    ZvolAppeared(String),
    /// The address of a port has appeared, so that the target can listen on it.
    AddressAppeared,
    /// A pool was imported or exported.
    Pools,
    /// The health or the size of a pool has changed.
    PoolHealth,
    /// Datasets of a pool have changed.
    Datasets,
    /// Exported zvols had requests in the last seconds.
    ZvolsUsed,
    /// This dataset has got the record of the trash, from this agent or from `zvolt adopt`.
    SetAside(String),
    /// The property `sync` of this dataset may no longer be `always`.
    SyncRelaxed(String),
    /// This dataset was rolled back to a snapshot, or another program has received a stream into it.
    RolledBack(String),
    /// A pool has got a checkpoint, to which it can be rewound.
    Checkpoint,
    /// ZFS has dropped some of its events.
    Missed,
    /// The counter of a pool's progress has risen.
    Progress,
    /// ZFS' own event of such a rise. All earlier events were delivered, or reported as missed.
    Counted {
        /// The pool's name.
        pool: String,
        /// The counter's new value.
        count: u64,
    },
    /// The NFS server, or a mount that it serves, needs to be repaired by a reconcile.
    Shares,
    /// The keys of a pool were loaded or changed, or have failed.
    Access,
    /// The keys are as before, but the gaps that this host reports may have changed.
    AccessGaps,
}

/// Sends the storage host's events to the agent, once the agent has subscribed.
#[derive(Debug, Default)]
pub struct HostEventSender(OnceLock<UnboundedSender<HostEvent>>);

impl HostEventSender {
    /// Sends all further events to `receiver`. Only the first call has an effect.
    pub fn send_to(&self, receiver: UnboundedSender<HostEvent>) {
        // There is one agent for each host, so nobody calls this twice.
        drop(self.0.set(receiver));
    }

    /// Sends an event, or drops it if no agent has subscribed yet.
    pub fn send(&self, event: HostEvent) {
        if let Some(receiver) = self.0.get() {
            // Sending fails only if the agent has stopped.
            drop(receiver.send(event));
        }
    }
}

/// Machine-wide facts and events. All calls block.
pub trait Machine: Send + Sync + 'static {
    /// Sends all further events of the host to `receiver`.
    fn send_events_to(&self, receiver: UnboundedSender<HostEvent>);
    /// The unique ID of this host's current boot.
    fn boot_id(&self) -> String;
    /// Why this host's ZFS ignores the flushes of zvols; `None` if it does not.
    fn flush_defect(&self) -> Option<FlushDefect>;
    /// The established TCP connections to these local ports.
    fn connections(&self, ports: &[u16]) -> Result<Vec<Connection>, Failure>;
}
