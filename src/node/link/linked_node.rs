//! What the links need of their node. They reach its kernel only through this trait, so that they also run on a simulated one.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use tokio::sync::watch;
use tokio_stream::StreamExt as _;
use zvolt_kernel::authentication::{self, Support};
use zvolt_kernel::{SysError, net};

use crate::model::healing::MountState;
use crate::model::publish::Published;
use crate::node::io::{Instruction, Sender};
use crate::node::relocations::{ByVolume, PathRequest, Relocations};
use crate::node::{Error, Logins, Node, Roots, StageRequest, StagingMount};
use crate::ops::Locked as _;

/// A node, as its links see it.
pub(crate) trait LinkedNode: Send + Sync {
    /// The CSI node ID.
    fn id(&self) -> &str;

    /// The keys that storage hosts have given to this node.
    fn logins(&self) -> &Logins;

    /// Where this node's volumes have moved or failed over to.
    fn relocations(&self) -> &Relocations;

    /// The local address and the interface of connections to storage hosts, if they are set.
    fn source(&self) -> (Option<IpAddr>, Option<&str>);

    /// This machine's IP addresses. Blocks.
    fn own_addresses(&self) -> Result<Vec<IpAddr>, SysError>;

    /// Notifies whenever this machine gets or loses an address.
    fn watch_addresses(&self) -> watch::Receiver<()>;

    /// What the kernel can do when it connects. Blocks.
    fn support(&self) -> Result<Support, SysError>;

    /// This machine's ends of its NVMe connections to these portals. Blocks.
    fn own_sockets(&self, portals: &[SocketAddr]) -> Result<Vec<SocketAddr>, Error>;

    /// Prepares the connections to a pool for its newest login, and returns whether any has to switch. Blocks.
    fn prepare_switch(&self, pool: u64) -> Result<bool, Error>;

    /// Makes all connections to a pool use its newest login, and returns the host NQN of that. Blocks.
    fn switch_login(self: Arc<Self>, pool: u64) -> Result<String, Error>;

    /// Makes sure that a namespace has a live path to `host`. Returns false if this node has no disk for it. Blocks.
    fn confirm_path(
        &self,
        host: &str,
        asked: &PathRequest,
        deadline: Instant,
    ) -> Result<bool, Error>;

    /// Connects to the other portals of a volume, in the background.
    fn add_paths(self: Arc<Self>, request: &StageRequest<Published>);

    /// Ends the connections that moves and failovers have left behind. Returns whether more may follow without a new list. Blocks.
    fn leave_former_hosts(&self, list: &ByVolume) -> Result<bool, Error>;

    /// Succeeds once the volume is neither mounted nor held open, and all its data is written. Blocks.
    fn release(&self, volume: &str, staging: StagingMount, deadline: Instant) -> Result<(), Error>;

    /// Describes what holds the volume, if anything is found. Blocks.
    fn name_users(&self, volume: &str, deadline: Instant) -> Option<String>;

    /// The state of the mount of each wanted volume, if it is known. Blocks.
    fn mount_states(
        &self,
        is_wanted: &dyn Fn(&str) -> bool,
    ) -> Result<BTreeMap<String, MountState>, Error>;

    /// Replaces what a sender has said about a volume's limits and flushes. `None` withdraws it.
    fn instruct(&self, sender: &Sender, volume: &str, instruction: Option<Instruction>);

    /// Withdraws all instructions of a sender.
    fn withdraw_all(&self, sender: &Sender);

    /// Whether this node makes use of a permission to skip flushes.
    fn may_skip_flushes(&self) -> bool;

    /// Turns a volume's flushes on, and waits for the requests from before. Blocks.
    fn keep_flushes_and_drain(&self, volume: &str, deadline: Instant) -> Result<(), Error>;
}

impl LinkedNode for Node {
    fn id(&self) -> &str {
        Node::id(self)
    }

    fn logins(&self) -> &Logins {
        &self.logins
    }

    fn relocations(&self) -> &Relocations {
        &self.relocations
    }

    fn source(&self) -> (Option<IpAddr>, Option<&str>) {
        Node::source(self)
    }

    fn own_addresses(&self) -> Result<Vec<IpAddr>, SysError> {
        net::source_addresses()
    }

    fn watch_addresses(&self) -> watch::Receiver<()> {
        let (sender, receiver) = watch::channel(());
        match net::address_events() {
            Ok(mut events) => {
                tokio::spawn(async move {
                    while events.next().await.is_some() && sender.send(()).is_ok() {}
                });
            }
            Err(error) => {
                tracing::warn!(%error, "storage hosts do not learn of new addresses of this node until its driver restarts");
            }
        }
        receiver
    }

    fn support(&self) -> Result<Support, SysError> {
        static SUPPORT: Mutex<Option<Support>> = Mutex::new(None);
        let mut known = SUPPORT.locked();
        let Roots { sys, dev, .. } = self.roots();
        match *known {
            Some(support) => Ok(support),
            None => Ok(*known.insert(authentication::of_host(sys, dev)?)),
        }
    }

    fn own_sockets(&self, portals: &[SocketAddr]) -> Result<Vec<SocketAddr>, Error> {
        Node::own_sockets(self, portals)
    }

    fn prepare_switch(&self, pool: u64) -> Result<bool, Error> {
        Node::prepare_switch(self, pool)
    }

    fn switch_login(self: Arc<Self>, pool: u64) -> Result<String, Error> {
        Node::switch_login(&self, pool)
    }

    fn confirm_path(
        &self,
        host: &str,
        asked: &PathRequest,
        deadline: Instant,
    ) -> Result<bool, Error> {
        Node::confirm_path(self, host, asked, deadline)
    }

    fn add_paths(self: Arc<Self>, request: &StageRequest<Published>) {
        Node::add_paths(self, request);
    }

    fn leave_former_hosts(&self, list: &ByVolume) -> Result<bool, Error> {
        let has_controllers = self.tidy_controllers(list);
        Ok(self.shut_down_lost_shares(list)? | has_controllers?)
    }

    fn release(&self, volume: &str, staging: StagingMount, deadline: Instant) -> Result<(), Error> {
        Node::release(self, volume, staging, deadline)
    }

    fn name_users(&self, volume: &str, deadline: Instant) -> Option<String> {
        Node::name_users(self, volume, deadline)
    }

    fn mount_states(
        &self,
        is_wanted: &dyn Fn(&str) -> bool,
    ) -> Result<BTreeMap<String, MountState>, Error> {
        Node::mount_states(self, is_wanted)
    }

    fn instruct(&self, sender: &Sender, volume: &str, instruction: Option<Instruction>) {
        self.disk_settings.instruct(sender, volume, instruction);
        self.trims.note_instructed(volume);
    }

    fn withdraw_all(&self, sender: &Sender) {
        self.disk_settings.withdraw_all(sender);
    }

    fn may_skip_flushes(&self) -> bool {
        self.disk_settings.may_skip_flushes()
    }

    fn keep_flushes_and_drain(&self, volume: &str, deadline: Instant) -> Result<(), Error> {
        self.disk_settings.keep_flushes_and_drain(volume, deadline)
    }
}
