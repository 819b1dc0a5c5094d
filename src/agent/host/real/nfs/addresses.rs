//! Limits each share to the addresses of its node.
//!
//! Each upcall is decided by the addresses that are known at that moment, so a node can mount as soon as it has reported them. The periodic
//! check then applies changes to what the kernel has cached, or still waits for.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use zvolt_kernel::net;
use zvolt_kernel::nfsd::Upcall;

use super::answers::NfsdHandle;
use super::server::{KernelServer, Settings};
use super::shares::{AddressCheck, Reply};
use crate::agent::host::access::Access;
use crate::agent::host::failure::Failure;
use crate::agent::host::nfs::{Clients, SharedVolume};
use crate::model::names;
use crate::model::share::Share;
use crate::ops::Locked as _;

/// The shortest time between two warnings about strangers, who could otherwise fill the log.
const WARNING_PERIOD: Duration = Duration::from_secs(10);

/// The addresses that nodes have reported, and those of this host.
#[derive(Debug)]
pub(crate) struct KnownAddresses {
    access: Arc<Access>,
    own_node: String,
    portals: BTreeSet<IpAddr>,
}

impl KnownAddresses {
    pub(crate) fn new(access: Arc<Access>, settings: &Settings) -> Self {
        Self {
            access,
            own_node: names::node_label(&settings.node),
            portals: settings.portals.clone(),
        }
    }
}

impl AddressCheck for KnownAddresses {
    fn allows(&self, volume: &SharedVolume, client: IpAddr) -> Option<bool> {
        let client = client.to_canonical();
        if client.is_loopback() || self.portals.contains(&client) {
            return Some(true);
        }
        match self.access.clients(volume) {
            Clients::Anybody => Some(true),
            Clients::Only(addresses) if addresses.contains(&client) => Some(true),
            // This host may report no addresses to itself. If a portal is a secondary address, it connects from the primary one.
            Clients::Only(_) if volume.node == self.own_node => {
                Some(net::source_addresses().ok()?.contains(&client))
            }
            Clients::Only(_) => Some(false),
            Clients::Unknown => None,
        }
    }
}

impl KernelServer {
    /// Takes shares away from addresses that their nodes no longer have, and answers the nodes that wait at a new address.
    pub(super) fn apply_addresses(&self, attached: &NfsdHandle) -> Result<(), Failure> {
        let (mut waiting, mut has_strangers) = (BTreeSet::new(), false);
        for known in attached.upcalls.handles()? {
            let upcall = Upcall::Handle(known.handle.clone());
            match self.shares.locked().reply(&upcall) {
                Reply::Stranger(..) => has_strangers |= known.is_granted,
                Reply::Grant(..) if !known.is_granted => drop(waiting.insert(known.handle)),
                _ => {}
            }
        }
        if has_strangers {
            // Only a flush takes an answer back without putting a refusal in its place.
            self.renew_all(attached)?;
        }
        self.renew(attached, waiting);
        Ok(())
    }
}

impl NfsdHandle {
    pub(super) fn warn_of_stranger(&self, share: &Share, client: IpAddr) {
        let mut warned = self.warned.locked();
        if warned.is_none_or(|last| last.elapsed() >= WARNING_PERIOD) {
            *warned = Some(Instant::now());
            tracing::warn!(
                volume = share.handle,
                %client,
                "a share is not served to an address that its node has not reported: if this is the node, check that its driver \
                 reaches this agent, and that no NAT is between them"
            );
        }
    }
}
