//! Pure functions that determine which nodes hold a volume and whether another node may join them (rules 4 and 5), and that build the
//! publish context.
//!
//! The controller writes `mappedInitiators`, and the agent answers in `publishedInitiators`. A node in either list is a holder: it has
//! access to the volume, or may still have it.

use std::collections::{HashMap, HashSet};

use crate::model::access::{AccessMode, ReadOnly, may_share};
use crate::model::capability::Capability;
use crate::model::error::{Error, ErrorKind};
use crate::model::forgotten::Forgettable as _;
use crate::model::names::{self, node_of};
use crate::model::publish::{Content, SharedTarget, Target, with_arrival};
use crate::model::trim::TrimInterval;
use crate::model::volume::{MappedInitiator, State, Volume, VolumeMode, VolumeType};
use crate::ops::fault::{Planted, is_planted};
use crate::store::time;

/// A node, and how it wants to use a volume.
#[derive(Debug, Clone)]
pub struct Consumer {
    pub node: String,
    /// The node's host NQN.
    pub host: String,
    pub capability: Capability,
    pub read_only: ReadOnly,
}

impl Consumer {
    pub fn new(node: &str, capability: Capability, readonly: bool) -> Self {
        Self {
            node: node.to_owned(),
            host: names::host_nqn(node),
            read_only: ReadOnly::of(capability.mode, readonly),
            capability,
        }
    }

    fn access(&self) -> (AccessMode, ReadOnly) {
        (self.capability.mode, self.read_only)
    }

    /// Whether an existing admission grants the same access that this consumer asks for.
    pub fn has_access_of(&self, mapped: &MappedInitiator) -> bool {
        let (mode, read_only) = access(mapped);
        mode.canonical() == self.capability.mode.canonical() && read_only == self.read_only
    }

    /// The entry for `mappedInitiators`.
    pub fn mapping(&self) -> MappedInitiator {
        MappedInitiator {
            node_name: self.node.clone(),
            initiator_id: self.host.clone(),
            attached_at: time::now(),
            read_only: self.read_only.is_set(),
            access_mode: self.capability.mode,
            direct: None,
        }
    }
}

/// Checks that the volume can be published to the node right now, with the requested access.
pub fn check_publish(volume: &Volume, consumer: &Consumer) -> Result<(), Error> {
    let handle = &volume.metadata.name;
    check_capability(&consumer.capability, volume)?;
    check_ready(volume)?;
    let mapped = &volume.status.mapped_initiators;
    if let Some(same) = mapped.iter().find(|m| m.initiator_id == consumer.host) {
        let (mode, read_only) = access(same);
        if !consumer.has_access_of(same) {
            return Err(Error::already_exists(format!(
                "volume {handle} is published to node {} as {}, readonly={}: call ControllerUnpublishVolume first \
                 to have it as {}, readonly={}",
                consumer.node,
                mode.as_str(),
                read_only.is_set(),
                consumer.capability.mode.as_str(),
                consumer.read_only.is_set()
            )));
        }
    }
    if let Some(refusal) = conflict(volume, consumer) {
        return Err(refusal);
    }
    // Every node that is being fenced could share the volume with those that are still mapped, and so with one more of their kind. A block
    // volume is different, because its fence also disconnects the other nodes.
    if !volume.is_zvol()
        && consumer.capability.mode.is_shared()
        && mapped.iter().any(|m| consumer.has_access_of(m))
    {
        return Ok(());
    }
    // Otherwise refuse while another node is being fenced. Its access mode is no longer recorded, so assume that it can still write.
    let mapped: HashSet<_> = mapped.iter().map(|m| &m.initiator_id).collect();
    let still_fenced = volume
        .status
        .published_initiators
        .iter()
        .find(|host| **host != consumer.host && !mapped.contains(host));
    match still_fenced {
        None => Ok(()),
        Some(host) => Err(Error::failed_precondition(format!(
            "volume {handle} was published to node {}, which is still being fenced: try again when it is",
            node_of(host)
        ))),
    }
}

/// Finds another admitted node whose access is incompatible with the consumer's.
pub fn blocker<'a>(volume: &'a Volume, consumer: &Consumer) -> Option<&'a MappedInitiator> {
    let mapped = volume.status.mapped_initiators.iter();
    let is_overlooked = |m: &MappedInitiator| {
        is_planted(Planted::AdmittedBeforeFence)
            && m.direct.as_ref().is_some_and(|direct| direct.ending)
    };
    let mut others = mapped.filter(|m| m.initiator_id != consumer.host && !is_overlooked(m));
    others.find(|other| !may_share(access(other), consumer.access()))
}

/// The error to return if another node's access is incompatible with the consumer's.
pub fn conflict(volume: &Volume, consumer: &Consumer) -> Option<Error> {
    let other = blocker(volume, consumer)?;
    let (mode, read_only) = access(other);
    Some(Error::failed_precondition(format!(
        "volume {handle} is published to node {holder} as {}, readonly={}, which cannot be shared with {}, \
         readonly={}: call ControllerUnpublishVolume for {holder} first",
        mode.as_str(),
        read_only.is_set(),
        consumer.capability.mode.as_str(),
        consumer.read_only.is_set(),
        handle = volume.metadata.name,
        holder = other.node_name,
    )))
}

/// Checks that the volume has the requested mode and filesystem.
pub fn check_capability(capability: &Capability, volume: &Volume) -> Result<(), Error> {
    let (handle, spec) = (&volume.metadata.name, &volume.spec);
    if capability.volume_mode != spec.volume_mode {
        let (asked, has) = match spec.volume_mode {
            VolumeMode::Filesystem => (
                "a raw device",
                "a filesystem: make a clone of it with volumeMode Block",
            ),
            VolumeMode::Block => ("a filesystem", "a raw device"),
        };
        return Err(Error::invalid(format!(
            "volume_capability asks for {asked}, but volume {handle} is used as {has}"
        )));
    }
    capability.check_type(spec.volume_type)?;
    if let (Some(asked), Some(has)) = (capability.fs_type, volume.filesystem_on_zvol())
        && asked != has
    {
        return Err(Error::invalid(format!(
            "volume_capability asks for {}, but the filesystem of volume {handle} is {}",
            asked.as_str(),
            has.as_str()
        )));
    }
    Ok(())
}

/// Refuses a volume that is not ready, and says why it is not.
pub fn check_ready(volume: &Volume) -> Result<(), Error> {
    if volume.is_changing_pools() && !volume.is_deleting() {
        return Err(changing_pools(volume));
    }
    let is_ready = matches!(volume.status.state, State::Ready | State::ReadyToPublish);
    match is_ready && !volume.is_deleting() {
        true => Ok(()),
        false => Err(not_ready(volume)),
    }
}

/// Refuses an operation on an imported dataset. It is for operations that would change the dataset in a way that its owner has not asked
/// for, or make other datasets depend on it. `what` and `instead` complete the error message.
pub fn check_not_imported(volume: &Volume, what: &str, instead: &str) -> Result<(), Error> {
    if !volume.is_imported() {
        return Ok(());
    }
    Err(Error::failed_precondition(format!(
        "volume {} is the imported {}, which {what}: {instead}, or run zvolt volume promote",
        volume.metadata.name, volume.spec.backend_path
    )))
}

pub fn not_ready(volume: &Volume) -> Error {
    let (handle, owner) = (&volume.metadata.name, &volume.spec.owner_node);
    let (kind, why) = match volume.status.state {
        _ if volume.is_deleting() => (ErrorKind::FailedPrecondition, "it is being deleted"),
        State::Error => (
            ErrorKind::FailedPrecondition,
            volume.why_not_ready().unwrap_or("see its Ready condition"),
        ),
        _ => (
            ErrorKind::Unavailable,
            volume
                .why_not_ready()
                .unwrap_or("its agent is still making it: try again"),
        ),
    };
    Error::new(
        kind,
        format!("volume {handle} on {owner} is not ready: {why}"),
    )
}

/// The error for a call that has to wait until a move or a failover is complete.
pub fn changing_pools(volume: &Volume) -> Error {
    let why = volume.why_not_ready().unwrap_or("try again in a moment");
    Error::unavailable(format!(
        "volume {} is changing pools: {why}",
        volume.metadata.name
    ))
}

pub fn volume_not_found(handle: &str) -> Error {
    Error::not_found(format!("volume {handle} does not exist"))
}

/// The nodes that have access to the volume or may still have it, in the order in which they got it.
pub fn holders(volume: &Volume) -> Vec<String> {
    let mut nodes = published_nodes(volume);
    for mapped in &volume.status.mapped_initiators {
        if !nodes.contains(&mapped.node_name) {
            nodes.push(mapped.node_name.clone());
        }
    }
    nodes
}

/// The nodes that the agent has admitted and not yet fenced.
pub fn published_nodes(volume: &Volume) -> Vec<String> {
    let status = &volume.status;
    let name = |host: &String| {
        let mut mapped = status.mapped_initiators.iter();
        let mapped = mapped.find(|mapped| mapped.initiator_id == *host);
        // Prefer the name in the mapping, because a long node name does not fit into a host NQN.
        mapped.map_or_else(|| node_of(host).to_owned(), |m| m.node_name.clone())
    };
    unfenced(volume).iter().map(name).collect()
}

/// The host NQNs whose fences a call has to wait for. A forgotten pool serves nobody, and no agent is left to say so.
fn unfenced(volume: &Volume) -> &[String] {
    match volume.is_forgotten() {
        true => &[],
        false => &volume.status.published_initiators,
    }
}

pub fn access(mapped: &MappedInitiator) -> (AccessMode, ReadOnly) {
    (
        mapped.access_mode,
        ReadOnly::of(mapped.access_mode, mapped.read_only),
    )
}

/// Whether any holder of the volume satisfies `predicate`. If `host` is given, only the holder with that host NQN is considered.
pub fn matches_host(
    volume: &Volume,
    host: Option<&str>,
    predicate: impl Fn(&Volume, &str) -> bool,
) -> bool {
    let status = &volume.status;
    let mapped = status.mapped_initiators.iter().map(|m| &m.initiator_id);
    let mut all = mapped.chain(unfenced(volume));
    all.any(|found| host.is_none_or(|host| host == found) && predicate(volume, found))
}

/// The publish context for the node, from the volume's status.
pub fn publish_context(
    volume: &Volume,
    consumer: &Consumer,
) -> Result<HashMap<String, String>, Error> {
    // The spec names the new host, but the status still describes the old one.
    if volume.pending_arrival().is_some() {
        return Err(changing_pools(volume));
    }
    let context = match volume.spec.volume_type {
        VolumeType::Block => with_arrival(publish_target(volume, consumer)?.to_context(), volume),
        VolumeType::Filesystem => {
            with_arrival(publish_share(volume, consumer)?.to_context(), volume)
        }
    };
    Ok(with_arrival(context, volume))
}

/// What the node needs to mount, taken from the volume's status.
fn publish_share(volume: &Volume, consumer: &Consumer) -> Result<SharedTarget, Error> {
    let admission = volume.shares().find(|a| a.initiator_id == consumer.host);
    let target = admission.and_then(|admission| {
        Some(SharedTarget {
            server: admission.portal.as_deref()?.parse().ok()?,
            share: admission.share.clone(),
            read_only: consumer.read_only,
            has_tls: volume.spec.authentication.is_some(),
        })
    });
    target.ok_or_else(|| incomplete_status(volume, consumer))
}

/// What the node needs to connect, taken from the volume's status.
fn publish_target(volume: &Volume, consumer: &Consumer) -> Result<Target, Error> {
    let status = &volume.status;
    let target = || {
        let admissions = volume.namespaces();
        let admission = match admissions
            .into_iter()
            .find(|a| a.initiator_id == consumer.host)
        {
            Some(admission) => admission,
            None if consumer.host == volume.local_host() => volume.local_admission(),
            None => return None,
        };
        Some(Target {
            nguid: admission.nguid()?,
            nqn: admission.target_nqn,
            portal: status.portal.as_deref()?.parse().ok()?,
            other_portals: status
                .other_portals
                .iter()
                .filter_map(|portal| portal.parse().ok())
                .collect(),
            namespace_uuid: admission.device_uuid?,
            size_bytes: size_of(volume),
            content: Content::of(volume)?,
            read_only: consumer.read_only,
            must_stay_open: volume.spec.volume_mode == VolumeMode::Block
                && (volume.has_write_cache() || volume.spec.replica.is_some()),
            owner_node: owner_for(volume, consumer),
            dataset: status.dataset_path.clone()?,
            authentication: admission.authentication,
            guest: admission.guest,
            io_limits: volume.spec.tuning.io_limits,
            trim_interval: TrimInterval::parse(&volume.spec.tuning.trim_interval),
        })
    };
    target().ok_or_else(|| incomplete_status(volume, consumer))
}

/// The name of the storage host for a publish context. A node that finds its own name there opens the zvol directly.
///
/// If the pool moves to a node that is already using the volume over the network, that node has to keep using the network. With direct
/// attach it gets a new context after the move, so that context names a placeholder instead. So does that of a volume that has moved.
fn owner_for(volume: &Volume, consumer: &Consumer) -> String {
    let is_direct = |m: &MappedInitiator| m.initiator_id == consumer.host && m.direct.is_some();
    let keeps_network = consumer.host == volume.local_host()
        && volume.local_consumer().is_none()
        && (volume.spec.has_relocated() || volume.status.mapped_initiators.iter().any(is_direct));
    match keeps_network {
        true => "this host".into(),
        false => volume.spec.owner_node.clone(),
    }
}

fn incomplete_status(volume: &Volume, consumer: &Consumer) -> Error {
    Error::internal(format!(
        "the status of volume {} lacks the placement for node {} (placements), portal (address:port), \
         datasetPath or filesystemUUID: look at the agent's log on {}",
        volume.metadata.name, consumer.node, volume.spec.owner_node
    ))
}

/// The volume's actual size in bytes, or its requested size if the agent has not reported one yet.
pub fn size_of(volume: &Volume) -> u64 {
    volume
        .status
        .actual_capacity
        .unwrap_or(volume.spec.capacity)
}

/// Refuses the deletion while a node is admitted to the volume or is not yet fenced.
pub fn check_unpublished(volume: &Volume) -> Result<(), Error> {
    match holders(volume).first() {
        None => Ok(()),
        Some(node) => Err(Error::failed_precondition(format!(
            "volume {} is published to node {node}: call ControllerUnpublishVolume first",
            volume.metadata.name
        ))),
    }
}
