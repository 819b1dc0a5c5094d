//! Decides which admissions of a volume begin and end, and which notice each node gets. Pure.
//!
//! ```text
//! none ──a pod is bound──▶ active ──its last pod ends──▶ ending ──the node releases it──▶ none (fenced)
//!                            ▲──a pod comes back: new ID──┘
//! ```
//!
//! Only an ending admission is ever fenced, and none becomes active again under the same ID (rule 4). An admission that is marked with a
//! fault counts only the pods that have its mount. Any other pod waits for the next admission, and so gets a new mount.

use super::super::holders::{Consumer, access, blocker, check_publish, publish_context};
use crate::channel::notice::Notice;
use crate::controller::facts::{Facts, User, mapping_of};
use crate::controller::volumes::plan::conversion;
use crate::model::access::{AccessMode, ReadOnly, may_share};
use crate::model::capability::{self, Capability, Form};
use crate::model::event::reason;
use crate::model::healing::MountFault;
use crate::model::volume::{DirectAdmission, MappedInitiator, Volume, VolumeMode, VolumeSpec};
use crate::model::workload::{OUT_OF_SERVICE, PersistentVolume, PodRef};

/// One change of `mappedInitiators`, or of the spec.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Change {
    /// Admits a node for a pod.
    Admit(MappedInitiator, PodRef),
    /// Reuses the node's admission for a pod, under a new ID. The admission was ending, or was created by ControllerPublishVolume.
    Keep(String, PodRef),
    /// Marks the node's admission as ending. The pods must be gone: the one for which the node was admitted, or those of a failed mount.
    End(String, Vec<PodRef>),
    /// Removes the ending admission of a node, so that the agent fences it.
    Fence(String, FenceReason),
    /// Adds addresses to the admission of a node.
    AddAddresses(String, Vec<String>),
    /// Writes the next spec of a raw volume that a pod of the node is to mount.
    Convert(String, PodRef, Box<VolumeSpec>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FenceReason {
    Released,
    OutOfService,
    NodeDeleted,
    GivenUp,
    Unheard,
}

impl Change {
    pub(super) fn node(&self) -> &str {
        match self {
            Self::Admit(mapping, _) => &mapping.node_name,
            Self::Keep(node, _)
            | Self::End(node, _)
            | Self::Fence(node, _)
            | Self::Convert(node, ..)
            | Self::AddAddresses(node, _) => node,
        }
    }

    /// A fence without a release is written right after its check, and does not wait for the checks of other changes.
    pub(super) fn goes_alone(&self) -> bool {
        match self {
            Self::Fence(_, reason) => *reason != FenceReason::Released,
            _ => matches!(self, Self::Convert(..)),
        }
    }

    /// Whether one write may have both changes, if they were planned for the same state.
    pub(super) fn goes_with(&self, other: &Self) -> bool {
        match (self, other) {
            _ if self.node() == other.node() => false,
            (Self::Admit(one, _), Self::Admit(other, _)) => may_share(access(one), access(other)),
            _ => !self.goes_alone() && !other.goes_alone(),
        }
    }

    /// Applies the change to `volume`. `new_id` must never have been used before.
    pub(super) fn apply(&self, volume: &mut Volume, new_id: String) {
        let mapped = &mut volume.status.mapped_initiators;
        let admission = |pod: &PodRef| DirectAdmission {
            id: new_id,
            pod: pod.clone(),
            ending: false,
            addresses: Vec::new(),
            fault: None,
        };
        let own = mapped.iter_mut().find(|m| m.node_name == self.node());
        match (self, own) {
            (Self::Admit(mapping, pod), _) => mapped.push(MappedInitiator {
                direct: Some(admission(pod)),
                ..mapping.clone()
            }),
            (Self::Keep(_, pod), Some(own)) => own.direct = Some(admission(pod)),
            (Self::End(..), Some(own)) => own.direct.iter_mut().for_each(|d| d.ending = true),
            (Self::Fence(node, _), _) => mapped.retain(|m| m.node_name != *node),
            (Self::AddAddresses(node, reported), _) => add_addresses(volume, node, reported),
            (Self::Convert(_, _, spec), _) => volume.spec = VolumeSpec::clone(spec),
            (Self::Keep(..) | Self::End(..), None) => {}
        }
    }
}

/// Adds addresses to the admission of a node, if it has one.
pub(super) fn add_addresses(volume: &mut Volume, node: &str, reported: &[String]) {
    let mut mapped = volume.status.mapped_initiators.iter_mut();
    let own = mapped.find(|mapping| mapping.node_name == node);
    if let Some(direct) = own.and_then(|mapping| mapping.direct.as_mut()) {
        direct.add_addresses(reported);
    }
}

/// The changes that are due, the most urgent first. Each is valid only for this state of the volume, so the caller must plan again after it
/// has applied one, or several that [go together](Change::goes_with).
pub(super) fn changes(volume: &Volume, facts: &Facts) -> Vec<Change> {
    let mapped = volume.status.mapped_initiators.iter();
    let mut changes: Vec<_> = mapped.filter_map(|m| change_of(volume, m, facts)).collect();
    changes.sort_by_key(|change| !change.goes_alone());
    for user in &facts.users {
        let node = &user.pod.node;
        // Admit only connected nodes. A node without a driver could never release the volume, and would block all other nodes.
        if facts.node(node).is_connected
            && !user.pod.is_terminating
            && mapping_of(volume, node).is_none()
            && let Ok(change) = may_admit(volume, facts, user)
        {
            changes.push(change);
        }
    }
    changes
}

/// The change that an existing admission needs, if any.
fn change_of(volume: &Volume, mapping: &MappedInitiator, facts: &Facts) -> Option<Change> {
    let name = mapping.node_name.clone();
    let node = facts.node(&name);
    // A pod that needs the volume converted must not keep its admission alive, because the conversion waits for the end of it.
    let mode = |user: &User| match user.source.is_raw {
        true => VolumeMode::Block,
        false => VolumeMode::Filesystem,
    };
    let users = facts
        .users
        .iter()
        .filter(|user| user.pod.node == name && !volume.needs_conversion_for(mode(user)));
    let fault = mapping
        .direct
        .as_ref()
        .and_then(|direct| direct.fault.as_ref());
    let users = users.filter(|user| fault.is_none_or(|fault| fault.pods.contains(&user.pod.id)));
    let user = users.min_by_key(|user| user.pod.is_terminating);
    let keep = |user: &User| {
        node.is_connected
            .then(|| Change::Keep(name.clone(), user.pod.id.clone()))
    };
    let Some(direct) = &mapping.direct else {
        return keep(user?);
    };
    let has_new_address = node.addresses.iter().any(|a| !direct.addresses.contains(a));
    if !direct.ending && user.is_some() && has_new_address {
        return Some(Change::AddAddresses(name, node.addresses));
    }
    if !direct.ending {
        let pods = || fault.map_or_else(|| vec![direct.pod.clone()], |fault| fault.pods.clone());
        return user.is_none().then(|| Change::End(name, pods()));
    }
    if node.released.as_ref() == Some(&direct.id) {
        return Some(Change::Fence(name, FenceReason::Released));
    }
    if let Some(user) = user {
        if node.needs_first.is_some() {
            return None;
        }
        // Reuse the admission only if the pod needs the same access. Otherwise the pod gets a new admission after this one has ended.
        let is_same = |wanted: Consumer| wanted.has_access_of(mapping);
        return keep(user).filter(|_| fault.is_none() && consumer_of(user).is_ok_and(is_same));
    }
    let reason = match node.object {
        None => FenceReason::NodeDeleted,
        Some(object) if object.is_out_of_service => FenceReason::OutOfService,
        Some(_) if node.is_given_up => FenceReason::GivenUp,
        Some(_) if node.is_unheard => FenceReason::Unheard,
        Some(_) => return None,
    };
    Some(Change::Fence(name, reason))
}

/// Why a pod has to wait.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Wait {
    /// The `reason` field of the pod's Event.
    pub(super) reason: &'static str,
    pub(super) message: String,
}

impl Wait {
    fn new(message: impl ToString) -> Self {
        Self {
            reason: reason::NOT_ADMITTED,
            message: message.to_string(),
        }
    }
}

/// Checks a new admission as ControllerPublishVolume does, and returns the next change that leads to it.
fn may_admit(volume: &Volume, facts: &Facts, user: &User) -> Result<Change, Wait> {
    let (handle, node) = (&volume.metadata.name, &user.pod.node);
    if !facts.node(node).is_consumer {
        return Err(Wait::new(format!(
            "node {node} is not among the consumers of this storage: add it by --consumer"
        )));
    }
    let consumer = consumer_of(user)?;
    if let Some(holder) = blocker(volume, &consumer) {
        return Err(held_by(handle, holder, facts));
    }
    if volume.needs_conversion_for(consumer.capability.volume_mode) {
        return match conversion::next_spec(volume, &consumer.capability).map_err(Wait::new)? {
            Some(spec) => Ok(Change::Convert(
                node.clone(),
                user.pod.id.clone(),
                Box::new(spec),
            )),
            None => Err(Wait::new(format!(
                "the agent on {} has not searched the raw volume {handle} for a filesystem yet: {}",
                volume.spec.owner_node,
                volume
                    .why_not_ready()
                    .unwrap_or("see whether it is running and upgraded")
            ))),
        };
    }
    check_publish(volume, &consumer).map_err(Wait::new)?;
    if volume.is_published(&consumer.host) {
        return Err(Wait::new(format!(
            "the last admission of node {node} to volume {handle} is still being fenced"
        )));
    }
    if let Some(earlier) = facts.node(node).needs_first {
        return Err(Wait::new(format!(
            "volume {handle} is free, but node {node} has to get volume {earlier} first, so that no two pods wait for each other"
        )));
    }
    Ok(Change::Admit(consumer.mapping(), user.pod.id.clone()))
}

/// Explains why a pod has to wait for `holder`, another node that is admitted to the volume.
fn held_by(handle: &str, holder: &MappedInitiator, facts: &Facts) -> Wait {
    let node = &holder.node_name;
    let message = match (facts.user_on(node), &holder.direct) {
        (Some(user), _) => {
            let deadlock = facts.node(node).needs_first.map(|other| {
                format!("; that pod waits for volume {other}, so if this pod has that one, delete one of the two")
            });
            format!(
                "volume {handle} is used by pod {} on node {node}, and its access mode allows no second node{}",
                user.pod.id,
                deadlock.unwrap_or_default()
            )
        }
        (None, Some(_)) if facts.node(node).object.is_none() => format!(
            "volume {handle} is still with the deleted node {node}, which has up to a minute to let go of it"
        ),
        (None, Some(_)) if facts.node(node).object.is_some_and(|node| node.is_ready) => format!(
            "volume {handle} has no pod on node {node} any more, but that node has not let go of it yet; if that lasts, the Event {} \
             or zvolt explain on that node says why",
            reason::STILL_HELD
        ),
        (None, Some(_)) => format!(
            "volume {handle} has no pod on node {node} any more, but that node has not let go of it yet; if it is shut down, give it \
             the taint {OUT_OF_SERVICE}"
        ),
        (None, None) => format!(
            "volume {handle} was published to node {node} without direct attach: look for its VolumeAttachment"
        ),
    };
    Wait {
        reason: reason::HELD,
        message,
    }
}

/// The access that external-attacher would request for this pod in ControllerPublishVolume.
fn consumer_of(user: &User) -> Result<Consumer, Wait> {
    let source = &user.source;
    let form = match source.is_raw {
        true => Form::Block,
        false => Form::Mount {
            fs_type: &source.fs_type,
            flags: &source.mount_options,
            group: "",
        },
    };
    let capability = capability::check(access_mode(source)?.as_str(), form).map_err(Wait::new)?;
    Ok(Consumer::new(
        &user.pod.node,
        capability,
        source.is_read_only,
    ))
}

fn access_mode(source: &PersistentVolume) -> Result<AccessMode, Wait> {
    let has = |mode: &str| source.access_modes.iter().any(|one| one == mode);
    match (has("ReadWriteOnce"), has("ReadOnlyMany")) {
        _ if has("ReadWriteOncePod") => Ok(AccessMode::SingleNodeSingleWriter),
        _ if has("ReadWriteMany") => Ok(AccessMode::MultiNodeMultiWriter),
        (true, false) => Ok(AccessMode::SingleNodeMultiWriter),
        (false, true) => Ok(AccessMode::MultiNodeReaderOnly),
        _ => Err(Wait::new(format!(
            "the PersistentVolume of volume {} has the access modes {}: give it either ReadWriteOnce or ReadOnlyMany",
            source.handle,
            source.access_modes.join(" and ")
        ))),
    }
}

/// The mark of the node's admission, if its mount has failed.
pub(super) fn fault_of<'a>(volume: &'a Volume, node: &str) -> Option<&'a MountFault> {
    mapping_of(volume, node)?.direct.as_ref()?.fault.as_deref()
}

/// The notice that `node` should get about the volume; `None` if the node has neither a usable admission nor a pod that needs one.
pub(super) fn notice(volume: Option<&Volume>, facts: &Facts, node: &str) -> Option<Notice> {
    let mapped = volume.and_then(|volume| Some((volume, mapping_of(volume, node)?)));
    if let Some((volume, mapping)) = mapped
        && let Some(DirectAdmission { id, ending, .. }) = &mapping.direct
    {
        if *ending {
            return Some(Notice::Ending(id.clone()));
        }
        if let Ok(notice) = admitted(volume, mapping, id) {
            return Some(notice);
        }
    }
    let wait = wait(volume, facts, facts.user_on(node)?);
    Some(Notice::Waiting(wait.map_or_else(
        || "the controller is admitting this node".into(),
        |wait| wait.message,
    )))
}

/// What a pod waits for; `None` if its node is admitted, or is about to be.
pub(super) fn wait(volume: Option<&Volume>, facts: &Facts, user: &User) -> Option<Wait> {
    let (handle, node) = (&user.source.handle, &user.pod.node);
    let Some(volume) = volume else {
        return Some(Wait::new(format!("volume {handle} does not exist")));
    };
    let Some(mapping) = mapping_of(volume, node) else {
        return may_admit(volume, facts, user).err();
    };
    if let Some(fault) = fault_of(volume, node).filter(|fault| !fault.pods.contains(&user.pod.id))
        && let Some(holder) = facts
            .users
            .iter()
            .find(|other| fault.pods.contains(&other.pod.id))
    {
        return Some(Wait::new(format!(
            "the mount of volume {handle} on node {node} takes no new pod, because {}: a new one is made when pod {} is gone",
            fault.cause.describe(),
            holder.pod.id
        )));
    }
    match mapping.direct.as_ref()? {
        direct if direct.ending => Some(Wait::new(format!(
            "node {node} has not let go of its last admission to volume {handle} yet"
        ))),
        direct => admitted(volume, mapping, &direct.id).err(),
    }
}

/// The notice for an active admission, or the reason to wait if the agent has not exported the volume to the node yet.
fn admitted(volume: &Volume, mapping: &MappedInitiator, id: &str) -> Result<Notice, Wait> {
    let (handle, owner) = (&volume.metadata.name, &volume.spec.owner_node);
    if !volume.is_published(&mapping.initiator_id) || volume.pending_arrival().is_some() {
        let why = volume
            .why_not_ready()
            .unwrap_or("see whether it is running");
        return Err(Wait::new(format!(
            "the agent on {owner} has not exported volume {handle} to node {} yet: {why}",
            mapping.node_name
        )));
    }
    let capability = Capability {
        mode: mapping.access_mode,
        ..Capability::default()
    };
    let mut consumer = Consumer::new(&mapping.node_name, capability, false);
    consumer.read_only = ReadOnly::of(mapping.access_mode, mapping.read_only);
    let uids = |fault: &MountFault| fault.pods.iter().map(|pod| pod.uid.clone()).collect();
    Ok(Notice::Admitted {
        only_for: fault_of(volume, &mapping.node_name).map(uids),
        id: id.to_owned(),
        context: publish_context(volume, &consumer).map_err(Wait::new)?,
    })
}
