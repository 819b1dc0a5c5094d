//! What the plans of direct attach and of healing know about a volume's pods and nodes.

use std::collections::BTreeMap;

use crate::model::volume::{MappedInitiator, Volume};
use crate::model::workload::{Node, PersistentVolume, Pod};

/// A pod that uses a volume, and the PersistentVolume that specifies its access.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct User {
    pub(super) pod: Pod,
    pub(super) source: PersistentVolume,
}

/// The inputs of the plan, other than the Volume itself.
#[derive(Debug, Clone, Default)]
pub(super) struct Facts {
    /// The live pods that use the volume. The oldest comes first.
    pub(super) users: Vec<User>,
    /// The nodes that run these pods, are admitted to the volume, or have a current notice about it.
    pub(super) nodes: BTreeMap<String, NodeFacts>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct NodeFacts {
    /// `None` if the Node is deleted.
    pub(super) object: Option<Node>,
    /// Whether its driver is connected to this controller.
    pub(super) is_connected: bool,
    /// Whether `--consumer` allows it.
    pub(super) is_consumer: bool,
    /// Whether the failover policy has given it up.
    pub(super) is_given_up: bool,
    /// Whether it is not Ready, and the volume's storage host has not heard it for `--fence-ending-after`.
    pub(super) is_unheard: bool,
    /// Another volume of its pods, which it has to get before this one.
    pub(super) needs_first: Option<String>,
    /// The IP addresses that the node has sent to this controller.
    pub(super) addresses: Vec<String>,
    /// The ID of the admission that the node has released.
    pub(super) released: Option<String>,
}

impl Facts {
    pub(super) fn node(&self, name: &str) -> NodeFacts {
        self.nodes.get(name).cloned().unwrap_or_default()
    }

    /// The oldest pod that uses the volume on `node`. Terminating pods come last, since they need no new admission.
    pub(super) fn user_on(&self, node: &str) -> Option<&User> {
        let users = self.users.iter().filter(|user| user.pod.node == node);
        users.min_by_key(|user| user.pod.is_terminating)
    }
}

pub(super) fn mapping_of<'a>(volume: &'a Volume, node: &str) -> Option<&'a MappedInitiator> {
    let mut mapped = volume.status.mapped_initiators.iter();
    mapped.find(|mapping| mapping.node_name == node)
}
