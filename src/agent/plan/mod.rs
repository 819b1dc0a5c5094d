//! Plans the steps that bring a volume from its observed state to its spec. Does no I/O.
//!
//! A plan may end before all is done (a fence ends when the status records it): the caller observes and plans again until
//! nothing is left to do.

pub(super) mod changes;
mod create;
pub(super) mod delete;
pub(super) mod ended;
mod mkfs;
pub(super) mod preconditions;
pub(super) mod record;
pub(super) mod sharing;
pub mod source;
#[cfg(test)]
mod tests;
pub(super) mod write_cache;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use zvolt_kernel::zfs::FlushDefect;

use super::export::nfs::NfsExport;
use super::export::nvme::{self, NvmeExport};
use super::export::{self, Export, HostPhase};
use super::observe::{Dataset, Failure, ObservedVolume};
use super::port_group::{PortGroup, PortKind};
use super::status::{self, Changes, Exported};
use super::steps::{VolumeAct, VolumeStep, ZvolAct};
use crate::model::names;
use crate::model::volume::{FsType, State, Volume, VolumeMode, VolumeType, reason};
use preconditions::Content;

/// What plans need to know about this storage host, and what of it the Volumes' statuses record.
#[derive(Debug, Clone)]
pub struct Site {
    /// Name of the storage host's node.
    pub node: String,
    /// The portals of each group of ports that this host has: `address:port`. Statuses of Volumes record the first.
    pub portals: BTreeMap<PortGroup, Vec<String>>,
    /// The addresses that belong to pools and move with them, by the pool's name.
    pub pool_addresses: BTreeMap<String, Vec<String>>,
    /// Whether nodes use all portals of a group, and not only the first.
    pub has_multipath: bool,
    /// Whether this host has secrets for nodes that must authenticate.
    pub has_node_secrets: bool,
    /// Number of the target's port through which the agent itself connects (nvme-loop).
    pub loop_port: u16,
    /// The network domain that reaches the portals; `None` when every domain does.
    pub network_domain: Option<String>,
    /// Which range of NVMe controller IDs this host's target gives out.
    pub controller_range: u16,
    /// Tells this boot of this host from all others.
    pub boot_id: String,
    /// Why this host's ZFS ignores the flushes of zvols; `None` if it does not.
    pub flush_defect: Option<FlushDefect>,
}

impl Site {
    /// The ports through which nodes reach a volume.
    pub(super) fn port_group(&self, volume: &Volume) -> PortGroup {
        let pool = &volume.spec.pool;
        let has_own_ports = self.port_groups().any(|g| g.pool.as_ref() == Some(pool));
        PortGroup {
            pool: has_own_ports.then(|| pool.clone()),
            kind: PortKind::of(volume),
        }
    }

    /// Whether a node reaches the volume by the address of a storage host, though its pool has one of its own now. It keeps that path
    /// until it is fenced.
    pub(super) fn has_former_portal(&self, volume: &Volume) -> bool {
        let Some(addresses) = self.pool_addresses.get(&volume.spec.pool) else {
            return false;
        };
        let admissions = volume.admissions();
        let mut portals = admissions.iter().filter_map(|a| a.portal.as_deref());
        portals.any(|portal| {
            let portal = portal.parse::<SocketAddr>();
            portal.is_ok_and(|portal| !addresses.contains(&portal.ip().to_string()))
        })
    }

    /// The groups of ports that this host has.
    pub(super) fn port_groups(&self) -> impl Iterator<Item = &PortGroup> {
        self.portals.keys()
    }

    /// The portal at which nodes find a volume.
    pub(super) fn portal(&self, volume: &Volume) -> String {
        let portals = self.portals.get(&self.port_group(volume));
        portals
            .and_then(|portals| portals.first())
            .cloned()
            .unwrap_or_default()
    }

    /// The further portals of a volume, if nodes are to use all of them.
    pub(super) fn other_portals(&self, volume: &Volume) -> Vec<String> {
        let portals = self.portals.get(&self.port_group(volume));
        let portals = portals.filter(|_| self.has_multipath && !volume.is_shared_filesystem());
        portals.into_iter().flatten().skip(1).cloned().collect()
    }

    /// The host NQN of the agent itself.
    pub(super) fn agent(&self) -> String {
        names::agent_nqn(&self.node)
    }
}

/// What to do next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Plan {
    /// Nothing: the volume is as it should be.
    Nothing,
    /// Observe the pool and the dataset, and plan again: the state of the export is not enough to choose the next step.
    ObserveStorage,
    /// Observe the snapshot or volume that this one is made from, and plan again.
    ObserveSource,
    /// Observe the dataset's snapshots, and plan again: clones may depend on them.
    ObserveSnapshots,
    /// Get so many namespace IDs that were never used, and plan again.
    AllocateNamespaceIds(usize),
    /// Run these steps, which belong to this [`operation`].
    Run(&'static str, Vec<VolumeStep>),
    /// Carry out these last acts for a deleted volume, and remove the finalizer of its object.
    Finish(Vec<VolumeAct>),
    /// Report that a change of the spec is impossible. The volume goes on as it is.
    Refuse(Failure),
}

/// The operations that plans belong to. Their names are public.
pub mod operation {
    /// A volume is created.
    pub const CREATE: &str = "agent.create";
    /// Hosts are admitted.
    pub const PUBLISH: &str = "agent.publish";
    /// Hosts lose their access.
    pub const FENCE: &str = "agent.fence";
    /// A volume is deleted.
    pub const DELETE: &str = "agent.delete";
    /// An export is repaired.
    pub const CONVERGE: &str = "agent.converge";
    /// The ports start to answer, with every export linked.
    pub const OPEN: &str = "agent.open";
    /// A pool with an address of its own comes to this host.
    pub const ARRIVE: &str = "agent.pool-arrive";
    /// A pool leaves this host for another one.
    pub const LEAVE: &str = "agent.pool-leave";
    /// A Volume is made of a zvol or dataset that exists.
    pub const IMPORT: &str = "agent.import";
    /// A Ready volume gets other properties or another size.
    pub const MODIFY: &str = "agent.modify";
    /// A snapshot, or a group of them, is taken.
    pub const SNAPSHOT: &str = "agent.snapshot";
    /// A snapshot, or a group of them, is deleted.
    pub const DELETE_SNAPSHOT: &str = "agent.delete-snapshot";
    /// The status of a snapshot gets the path that a promotion or a rename has given it, or the snapshot its record.
    pub const FOLLOW_SNAPSHOT: &str = "agent.follow-snapshot";
    /// The zvols of deleted volumes are destroyed once no snapshot needs them.
    pub const COLLECT: &str = "agent.collect";
}

/// The operation that a volume's next step most likely belongs to. Failures before any step are reported under it.
pub fn likely_operation(volume: &Volume) -> &'static str {
    if volume.is_deleting() {
        operation::DELETE
    } else if volume.status.was_ready {
        operation::CONVERGE
    } else {
        operation::CREATE
    }
}

/// Plans what to do next for a volume.
pub fn plan(volume: &Volume, seen: &ObservedVolume, site: &Site) -> Result<Plan, Failure> {
    match volume.spec.volume_type {
        VolumeType::Block => {
            let export = NvmeExport::new(volume, &seen.export, site);
            plan_with(&export, volume, seen, site)
        }
        VolumeType::Filesystem => {
            let export = NfsExport::new(volume, &seen.shares, site);
            plan_with(&export, volume, seen, site)
        }
    }
}

fn plan_with(
    export: &impl Export,
    volume: &Volume,
    seen: &ObservedVolume,
    site: &Site,
) -> Result<Plan, Failure> {
    if !delete::needs_agent(volume) {
        return Ok(Plan::Nothing);
    }
    // First, and without observing the storage: a node must be cut off also when the pool has failed.
    if let Some(steps) = fence(volume, export) {
        return Ok(Plan::Run(operation::FENCE, steps));
    }
    let removal = export.remove_fenced();
    if !removal.is_empty() {
        let mut steps: Vec<VolumeStep> = export::steps(removal).collect();
        steps.extend(repair_filesystem(volume));
        return Ok(Plan::Run(operation::FENCE, steps));
    }
    if volume.is_deleting() {
        if let Some(plan) = record::before_deletion(volume, seen, site) {
            return Ok(plan);
        }
        return delete::plan(volume, seen, site);
    }
    preconditions::check_supported(volume)?;
    // Its import has not written yet what it has found. Without that, the zvol would pass for one that must still be made.
    if volume.is_imported() && !volume.status.was_ready {
        return Ok(Plan::Nothing);
    }
    let is_settled = status::is_ready(volume) && status::is_current(volume);
    if is_settled && export.is_converged() && !seen.must_check_write_cache {
        return Ok(admit_local_consumer(volume));
    }
    let Some(storage) = &seen.storage else {
        return Ok(Plan::ObserveStorage);
    };
    let (pool, dataset) = preconditions::check_storage(volume, storage, site)?;
    if let Err(failure) = preconditions::check_unlocked(dataset, site) {
        if !volume.is_encrypted() {
            return Err(failure);
        }
        let dataset = volume.dataset();
        let steps = vec![VolumeStep::of(ZvolAct::LoadKey { dataset })];
        return Ok(Plan::Run(likely_operation(volume), steps));
    }
    let flushes_work = write_cache::check_flushes_work(volume, dataset, site);
    let Some(dataset) = dataset else {
        preconditions::check_node_secrets(volume, site)?;
        flushes_work?;
        let act = match (source::has_source(volume), &seen.source) {
            (false, _) => create::act(volume)?.into(),
            (true, None) => return Ok(Plan::ObserveSource),
            (true, Some(source)) => source::next_act(volume, pool, source, site)?,
        };
        let mut steps = Vec::from_iter(delete::record_pool(volume, pool));
        steps.push(VolumeStep::Act(act));
        return Ok(Plan::Run(operation::CREATE, steps));
    };
    if let Some(plan) = before_export(volume, dataset, seen, site) {
        return Ok(plan);
    }
    let changes = flushes_work.and_then(|()| changes::steps(volume, dataset));
    if !volume.status.was_ready {
        // The volume becomes Ready only with the properties and the size that the spec asks for.
        let steps = changes.clone()?;
        if !steps.is_empty() {
            return Ok(Plan::Run(operation::CREATE, steps));
        }
    }
    let identity = volume.identity(pool.guid, dataset.guid);
    let (preparation, filesystem) = match preconditions::check_format(volume, dataset)? {
        Content::Raw | Content::Directory => (Vec::new(), None),
        Content::Filesystem(uuid) => (source::replay_journal(volume, dataset), Some(uuid)),
        Content::Unformatted if volume.is_shared_filesystem() => (create::root_acts(volume), None),
        Content::Unformatted => (
            mkfs::acts(volume, &identity)?,
            Some(identity.filesystem_uuid),
        ),
    };
    if source::may_have_internal_snapshot(volume) {
        let Some(source) = &seen.source else {
            return Ok(Plan::ObserveSource);
        };
        if let Some(release) = source::release_internal_snapshot(source) {
            return Ok(Plan::Run(operation::CREATE, vec![VolumeStep::of(release)]));
        }
    }
    let mut steps: Vec<VolumeStep> = preparation.into_iter().map(VolumeStep::of).collect();
    steps.extend(export::steps(export.build(HostPhase::Admitted)));
    steps.extend(export::steps(export.link(HostPhase::Admitted)));
    let is_repair = !steps.is_empty();
    let admission = export.build(HostPhase::Pending);
    steps.extend(check_not_mounted_here(volume).filter(|_| !admission.is_empty()));
    steps.extend(export::steps(admission));
    steps.extend(export::steps(export.link(HostPhase::Pending)));
    let admissions = export.admissions();
    let local = volume.local_consumer();
    let local = mapped_hosts(volume).filter(|host| Some(host) == local.as_ref());
    let remote = admissions.iter().map(|a| a.initiator_id.clone());
    let published: BTreeSet<String> = local.chain(remote).collect();
    let exported = Exported {
        pool,
        dataset,
        filesystem,
        published: published.into_iter().collect(),
        admissions,
        changes: match &changes {
            Ok(steps) if steps.is_empty() => Changes::Applied,
            _ => Changes::Pending,
        },
    };
    let wanted = status::ready(volume, exported, site, &seen.now);
    let changes_only_hosts = wanted
        == status::admitted(
            volume,
            wanted.published_initiators.clone(),
            wanted.admissions.clone(),
        );
    if let Some(bytes) = dataset.size()
        && volume.status.was_ready
        && volume.status.actual_capacity != Some(bytes)
    {
        steps.extend(export::steps(export.resize(bytes)));
    }
    if wanted != volume.status {
        steps.push(VolumeStep::Status(Box::new(wanted)));
    }
    let operation = match volume.status.was_ready {
        false => operation::CREATE,
        true if !is_repair && changes_only_hosts => operation::PUBLISH,
        true if !is_repair && status::is_ready(volume) => operation::MODIFY,
        true => operation::CONVERGE,
    };
    Ok(
        match (steps.is_empty(), changes, &seen.export.admission_failure) {
            (false, ..) => Plan::Run(operation, steps),
            (true, _, Some(failure)) => return Err(failure.clone()),
            (true, Err(failure), _) => Plan::Refuse(failure),
            (true, Ok(changes), _) if changes.is_empty() => Plan::Nothing,
            (true, Ok(changes), _) => Plan::Run(operation::MODIFY, changes),
        },
    )
}

/// Replaces the admissions that must not be exported again, and then brings the record of the write cache up to date; `None` if
/// nothing is to do.
fn before_export(
    volume: &Volume,
    dataset: &Dataset,
    seen: &ObservedVolume,
    site: &Site,
) -> Option<Plan> {
    // NFS has no cache to lose: clients notice a restart of the server, and send again what it had not committed.
    if volume.is_shared_filesystem() {
        return ended::drop_shares(volume, dataset);
    }
    let export = NvmeExport::new(volume, &seen.export, site);
    let lost = write_cache::lost_namespaces(dataset, &export, site);
    let is_cache_lost = !lost.is_empty();
    // A lost cache takes every namespace that has ended with it.
    let replaced = match is_cache_lost {
        true => lost,
        false => ended::namespaces(volume, dataset, &export),
    };
    if replaced.is_empty() {
        let act = write_cache::update_record(volume, dataset, site)?;
        let steps = vec![VolumeStep::of(act)];
        return Some(Plan::Run(likely_operation(volume), steps));
    }
    if seen.new_namespace_ids.len() < replaced.len() {
        return Some(Plan::AllocateNamespaceIds(replaced.len()));
    }
    let new_ids: BTreeMap<_, _> = replaced.into_iter().zip(&seen.new_namespace_ids).collect();
    let mut admissions = volume.admissions();
    for admission in &mut admissions {
        if let Some(nsid) = new_ids.get(&nvme::namespace_key(admission)) {
            admission.nsid = **nsid;
        }
    }
    let steps = if is_cache_lost {
        write_cache::record_loss(volume, dataset, admissions, site, &seen.now)
    } else {
        let published = volume.status.published_initiators.clone();
        let status = status::admitted(volume, published, admissions);
        vec![VolumeStep::Status(Box::new(status))]
    };
    Some(Plan::Run(operation::FENCE, steps))
}

/// Ends the access of hosts that must not have the volume any more; `None` when there are none. The consumer on the storage
/// host itself is removed last, in a plan of its own: the agent cannot cut it off, only wait until it has let go of the zvol,
/// and the fence of other hosts must not wait for that.
fn fence(volume: &Volume, export: &impl Export) -> Option<Vec<VolumeStep>> {
    let status = &volume.status;
    let mapped: BTreeSet<String> = mapped_hosts(volume).collect();
    let (acts, mut leaving) = match export.fence() {
        Some(fence) => (fence.acts, fence.hosts),
        None => Default::default(),
    };
    let published = status.published_initiators.iter();
    leaving.extend(published.filter(|host| !mapped.contains(*host)).cloned());
    let mut steps: Vec<VolumeStep> = export::steps(acts).collect();
    let local = volume
        .local_consumer()
        .filter(|local| leaving.contains(local));
    let is_only_local = leaving.len() == 1 && local.is_some();
    match (is_only_local, local) {
        (true, _) => steps.push(check_unused_here(volume)),
        (false, Some(local)) => drop(leaving.remove(&local)),
        (false, None) => {}
    }
    if leaving.is_empty() {
        return None;
    }
    let mut published = status.published_initiators.clone();
    published.retain(|host| !leaving.contains(host));
    let mut admissions = volume.admissions();
    admissions.retain(|a| !leaving.contains(&a.initiator_id));
    let mut status = status::admitted(volume, published, admissions);
    if volume.is_deleting() {
        status.state = State::Deleting;
    }
    steps.push(VolumeStep::Status(Box::new(status)));
    steps.extend(repair_filesystem(volume).filter(|_| is_only_local));
    Some(steps)
}

/// Repairs an ext4 filesystem that has recorded errors, once no host has the volume: the cause, such as a full pool, may be
/// gone, and the next user should find it intact. It runs after the status is written, so that the fence does not wait for it.
/// An import is left as it is.
fn repair_filesystem(volume: &Volume) -> Option<VolumeStep> {
    let spec = &volume.spec;
    let is_mounted = spec.volume_mode == VolumeMode::Filesystem && !volume.is_shared_filesystem();
    let is_ext4 = is_mounted && spec.fs_type == FsType::Ext4;
    let is_unused = volume.status.mapped_initiators.is_empty() && !volume.is_deleting();
    let uuid = volume.status.filesystem_uuid;
    let uuid = uuid.filter(|_| is_ext4 && is_unused && !volume.is_imported())?;
    let dataset = volume.dataset();
    Some(VolumeStep::of(ZvolAct::RepairFilesystem { dataset, uuid }))
}

/// Admits the consumer on the storage host itself. It needs no export, so the status is all that changes.
fn admit_local_consumer(volume: &Volume) -> Plan {
    let Some(local) = volume.local_consumer() else {
        return Plan::Nothing;
    };
    let published = &volume.status.published_initiators;
    if published.contains(&local) || !mapped_hosts(volume).any(|host| host == local) {
        return Plan::Nothing;
    }
    let mut published = published.clone();
    published.push(local);
    published.sort();
    let status = status::admitted(volume, published, volume.admissions());
    Plan::Run(
        operation::PUBLISH,
        vec![VolumeStep::Status(Box::new(status))],
    )
}

/// The acts that restore a volume's export at start, with the hosts that were admitted before.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Restoration {
    /// Records that this host has the zvol's write cache. It comes first.
    pub record: Option<ZvolAct>,
    /// Builds the export without linking it.
    pub build: Vec<nvme::Act>,
    /// Links it, once the exports of all volumes are built.
    pub links: Vec<nvme::Act>,
}

/// Plans how the agent restores a volume's export at start; `None` when the storage must be observed first.
///
/// A host that reconnects while the port listens but its subsystem is not linked yet, or does not allow it yet, is refused for
/// good and drops its controller. So all exports are built first, with the hosts that were admitted before, and are then linked
/// together.
pub fn plan_restoration(
    volume: &Volume,
    seen: &ObservedVolume,
    site: &Site,
) -> Result<Option<Restoration>, Failure> {
    // NFS clients wait for an answer, so their volumes need no preparation.
    if volume.is_deleting() || !volume.status.was_ready || volume.is_shared_filesystem() {
        return Ok(Some(Restoration::default()));
    }
    preconditions::check_supported(volume)?;
    let export = NvmeExport::new(volume, &seen.export, site);
    let (mut build, links) = (Vec::new(), export.link(HostPhase::Admitted));
    let mut record = None;
    // A subsystem that is not linked may have a new namespace that does not refuse writes yet (rule 5).
    if !export.is_built() || !links.is_empty() {
        let Some(storage) = &seen.storage else {
            return Ok(None);
        };
        let (_, Some(dataset)) = preconditions::check_storage(volume, storage, site)? else {
            return Ok(Some(Restoration::default()));
        };
        preconditions::check_unlocked(Some(dataset), site)?;
        if preconditions::check_format(volume, dataset)? == Content::Unformatted {
            return Ok(Some(Restoration::default()));
        }
        build = export.build(HostPhase::Admitted);
        // The nodes keep their connections, and the reconcile that follows gives them new namespaces.
        let lost = write_cache::lost_namespaces(dataset, &export, site);
        let withheld = [
            lost.as_slice(),
            &ended::namespaces(volume, dataset, &export),
        ]
        .concat();
        build.retain(|act| match act {
            nvme::Act::Namespace(n) => !withheld.contains(&(n.nqn.clone(), n.nsid)),
            _ => true,
        });
        if lost.is_empty() {
            record = write_cache::update_record(volume, dataset, site);
        }
    }
    Ok(Some(Restoration {
        record,
        build,
        links,
    }))
}

/// Checks, before the first host is admitted, that the zvol is not mounted on the storage host. Someone may have mounted it by
/// hand, to rescue files, say, and would be a second writer (rule 4). A raw volume is not checked: LVM and the like open a zvol
/// on which they recognise their data, without writing to it.
fn check_not_mounted_here(volume: &Volume) -> Option<VolumeStep> {
    let is_first = volume.status.published_initiators.is_empty();
    let is_mountable =
        volume.spec.volume_mode == VolumeMode::Filesystem && !volume.is_shared_filesystem();
    (is_first && is_mountable).then(|| check_unused_here(volume))
}

/// Checks that nobody on the storage host uses the zvol.
fn check_unused_here(volume: &Volume) -> VolumeStep {
    VolumeStep::of(ZvolAct::CheckUnused {
        dataset: volume.dataset(),
        mode: volume.spec.volume_mode,
    })
}

/// The hosts that should have the volume, by host NQN; the storage host itself may be one of them.
fn mapped_hosts(volume: &Volume) -> impl Iterator<Item = String> {
    let mapped = volume.status.mapped_initiators.iter();
    mapped
        .filter(|_| !volume.is_deleting())
        .map(|m| m.initiator_id.clone())
}

/// The failure of a spec that cannot be met as it is.
fn bad_property(message: String) -> Failure {
    Failure::permanent(reason::BAD_PROPERTY, message)
}
