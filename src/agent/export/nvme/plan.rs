//! Plans the acts that bring a volume's NVMe namespaces to the desired state. Pure.
//!
//! A writer gets its own namespace, in a subsystem that no other node can use. The readers of a volume share one namespace with Namespace
//! Write Protect, which is switched on before the first reader is allowed to connect. A consumer on the storage host itself uses the zvol
//! directly and needs no namespace.

use std::collections::{BTreeMap, BTreeSet};

use uuid::Uuid;
use zvolt_kernel::block::Access;
use zvolt_kernel::nvmet::{ObservedSubsystem, SubsystemSpec};

use super::namespaces::{
    BackingDevice, NamespaceKey, NamespaceState, ObservedExport, is_for_many_volumes, namespace_key,
};
use crate::agent::export::{Export, Fence, HostPhase};
use crate::agent::host::nvme::{NvmeAct, ZvolNamespace};
use crate::agent::host::site::Site;
use crate::model::access::ReadOnly;
use crate::model::names;
use crate::model::storage_node::{controller_ids, controller_ids_with};
use crate::model::subsystem::Subsystem;
use crate::model::volume::{Admission, MappedInitiator, NamespaceAdmission, Volume, WriteProtect};

/// The hosts that should have access to the volume over the network.
pub(super) fn remote_hosts(volume: &Volume) -> impl Iterator<Item = &MappedInitiator> {
    let local = volume.local_consumer();
    let mapped = volume.status.mapped_initiators.iter();
    mapped.filter(move |m| !volume.is_deleting() && Some(&m.initiator_id) != local.as_ref())
}

/// Whether the admission is to a namespace that readers share.
pub fn is_for_readers(admission: &NamespaceAdmission) -> bool {
    let subsystem = Subsystem::parse(&admission.target_nqn);
    matches!(subsystem, Some(Subsystem::Readers { .. }))
}

/// The observed and the desired state of a volume's namespaces.
pub struct NvmeExport<'a> {
    volume: &'a Volume,
    observed: &'a ObservedExport,
    site: &'a Site,
    /// The admissions that the status records.
    recorded: Vec<NamespaceAdmission>,
    /// The hosts that should have access over the network, and whether each one is read-only.
    wanted: BTreeMap<&'a str, bool>,
}

impl<'a> NvmeExport<'a> {
    /// Compares what was observed with what the volume's status asks for.
    pub fn new(volume: &'a Volume, observed: &'a ObservedExport, site: &'a Site) -> Self {
        let wanted = remote_hosts(volume).map(|m| (m.initiator_id.as_str(), m.read_only));
        Self {
            volume,
            observed,
            site,
            recorded: volume.namespaces(),
            wanted: wanted.collect(),
        }
    }

    fn state(&self, admission: &NamespaceAdmission) -> Option<&NamespaceState> {
        self.observed.namespaces.get(&namespace_key(admission))
    }

    fn subsystem(&self, admission: &NamespaceAdmission) -> Option<&ObservedSubsystem> {
        self.state(admission)?.subsystem.as_ref()
    }

    fn allowed_hosts(&self, admission: &NamespaceAdmission) -> &[String] {
        let subsystem = self.subsystem(admission);
        subsystem.map_or(&[], |s| &s.allowed_hosts)
    }

    /// Whether a recorded admission stays in place. If its namespace is already inaccessible, the admission ends even if the host should
    /// have access again: we complete the fence, and then admit the host anew.
    fn remains(&self, admission: &NamespaceAdmission) -> bool {
        let namespace = self.state(admission).and_then(NamespaceState::namespace);
        let wanted = self.wanted.get(admission.initiator_id.as_str());
        !namespace.is_some_and(|n| n.is_inaccessible)
            && wanted.is_some_and(|read_only| match Subsystem::parse(&admission.target_nqn) {
                Some(subsystem) if *read_only => subsystem.suits(ReadOnly::Yes),
                Some(subsystem) => subsystem.suits(ReadOnly::No),
                None => !read_only,
            })
    }

    fn remaining(&self) -> impl Iterator<Item = &NamespaceAdmission> {
        self.recorded.iter().filter(|a| self.remains(a))
    }

    fn in_phase(&self, hosts: HostPhase) -> Vec<&NamespaceAdmission> {
        match hosts {
            HostPhase::Admitted => self.remaining().collect(),
            HostPhase::Pending => self.observed.pending.iter().collect(),
        }
    }

    /// The existing namespaces of this volume that belong to no admission.
    fn unwanted(&self) -> impl Iterator<Item = (&NamespaceKey, &ObservedSubsystem)> {
        let admissions = self.recorded.iter().chain(&self.observed.pending);
        let wanted: BTreeSet<NamespaceKey> = admissions.map(namespace_key).collect();
        let tag = names::tag(&self.volume.metadata.name);
        let observed = self.observed.namespaces.iter();
        observed
            .filter(move |(key, _)| !wanted.contains(key))
            .filter_map(|(key, state)| Some((key, state.subsystem.as_ref()?)))
            // In a pooled subsystem, a wrong status may point to another volume's namespace. Skip such a namespace.
            .filter(move |((nqn, _), subsystem)| {
                let is_own = Subsystem::parse(nqn).is_some_and(|s| !s.has_many_volumes());
                let mut namespaces = subsystem.namespaces.iter();
                is_own || namespaces.all(|n| !n.enabled || names::nguid_tag(&n.nguid) == tag)
            })
    }

    /// Whether the namespace of an admission belongs to this volume. We never touch another volume's namespace, whatever the status says.
    fn is_of_this_volume(
        &self,
        admission: &NamespaceAdmission,
        subsystem: &ObservedSubsystem,
    ) -> bool {
        let tag = names::tag(&self.volume.metadata.name);
        subsystem.namespaces.first().is_none_or(|n| {
            !n.enabled || Some(n.nguid) == admission.nguid() || names::nguid_tag(&n.nguid) == tag
        })
    }

    /// The ports through which other machines reach a subsystem.
    fn network_ports(&self, subsystem: &ObservedSubsystem) -> Vec<u16> {
        let ports = subsystem.ports.iter().copied();
        ports.filter(|port| *port != self.site.loop_port).collect()
    }

    /// Fences the admissions in `leaving`, which all use the same namespace.
    fn cut_off(&self, nqn: &str, leaving: &[&NamespaceAdmission]) -> Vec<NvmeAct> {
        let first = leaving.first();
        let Some((first, subsystem)) = first.and_then(|a| Some((a, self.subsystem(a)?))) else {
            return Vec::new(); // The subsystem is gone, for example after a reboot.
        };
        if !self.is_of_this_volume(first, subsystem) {
            return Vec::new();
        }
        let nqn = || nqn.to_owned();
        let mut acts = Vec::new();
        let mut others = self.remaining().chain(&self.observed.pending);
        let is_shared = others.any(|a| a.target_nqn == subsystem.nqn);
        if !is_shared {
            for nsid in subsystem.namespaces.iter().map(|n| n.nsid) {
                acts.push(NvmeAct::MakeInaccessible { nqn: nqn(), nsid });
            }
        }
        if !is_for_many_volumes(&subsystem.nqn) {
            // Do this even if somebody has already unlinked the host by hand, because its entry in `hosts/` must be removed too.
            acts.extend(leaving.iter().map(|a| NvmeAct::DisallowHost {
                nqn: nqn(),
                host: a.connecting_nqn(),
            }));
            let ports = self.network_ports(subsystem);
            if is_shared {
                acts.push(NvmeAct::Cut { nqn: nqn(), ports });
            } else {
                let ports = ports.into_iter();
                acts.extend(ports.map(|port| NvmeAct::Unlink { nqn: nqn(), port }));
            }
        }
        acts
    }

    /// Removes an unwanted namespace. If its subsystem serves only this volume, removes the subsystem too.
    fn remove(&self, key: &NamespaceKey, subsystem: &ObservedSubsystem) -> Vec<NvmeAct> {
        let (nqn, nsid) = key.clone();
        let namespace = subsystem.namespaces.first();
        let mut acts = Vec::new();
        if namespace.is_some_and(|n| n.enabled && !n.is_inaccessible && !n.is_paused) {
            let nqn = nqn.clone();
            acts.push(NvmeAct::MakeInaccessible { nqn, nsid });
        }
        let dataset = namespace
            .filter(|n| n.enabled)
            .map(|_| self.volume.dataset());
        acts.push(match is_for_many_volumes(&nqn) {
            true => NvmeAct::RemoveNamespace { nqn, nsid, dataset },
            false => NvmeAct::Teardown { nqn, dataset },
        });
        acts
    }

    /// Whether the admission's namespace is enabled and accessible, and has the identifiers that the admission records.
    fn has_namespace(&self, admission: &NamespaceAdmission) -> bool {
        let namespace = self.state(admission).and_then(NamespaceState::namespace);
        namespace.is_some_and(|n| {
            n.enabled
                && !n.is_inaccessible
                && !n.is_paused
                && Some(n.uuid) == admission.device_uuid
                && Some(n.nguid) == admission.nguid()
        })
    }

    /// Whether every admitted host is allowed and has its namespace, so that only the links to the ports may be missing.
    pub fn is_built(&self) -> bool {
        let mut remaining = self.remaining();
        remaining
            .all(|a| self.has_namespace(a) && self.allowed_hosts(a).contains(&a.connecting_nqn()))
    }

    /// Exports the volume to its admitted hosts through paused namespaces. A namespace that serves already is left as it is.
    pub fn standby(&self) -> Vec<NvmeAct> {
        let mut acts = self.build(HostPhase::Admitted);
        for act in &mut acts {
            if let NvmeAct::Namespace(namespace) = act {
                namespace.is_paused = true;
            }
        }
        acts.extend(self.link(HostPhase::Admitted));
        acts
    }

    /// The namespaces of admitted writers that are missing from the target.
    pub fn missing_writable_namespaces(&self) -> Vec<NamespaceKey> {
        let is_writer =
            |a: &&NamespaceAdmission| self.wanted.get(a.initiator_id.as_str()) == Some(&false);
        let writers = self.remaining().filter(is_writer);
        let missing = writers.filter(|a| !self.has_namespace(a));
        Self::by_namespace(missing.collect()).into_keys().collect()
    }

    /// Whether the namespace exists and is backed by the right zvol. A device that was not observed is assumed to be right.
    fn is_backed(&self, admission: &NamespaceAdmission) -> bool {
        self.has_namespace(admission)
            && self.state(admission).is_some_and(|s| match &s.backing {
                BackingDevice::Unknown => true,
                BackingDevice::Missing => false,
                BackingDevice::Zvol(dataset) => *dataset == self.volume.dataset(),
            })
    }

    fn by_namespace(
        admissions: Vec<&NamespaceAdmission>,
    ) -> BTreeMap<NamespaceKey, Vec<&NamespaceAdmission>> {
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for admission in admissions {
            let group = groups.entry(namespace_key(admission)).or_default();
            group.push(admission);
        }
        groups
    }

    /// Whether the subsystem's namespace must be write-protected, because all of its hosts are read-only (rule 5).
    fn needs_write_protection(&self, nqn: &str) -> bool {
        let all = self.remaining().chain(&self.observed.pending);
        let mut here = all.filter(|a| a.target_nqn == nqn).peekable();
        let is_reader =
            |a: &NamespaceAdmission| self.wanted.get(a.initiator_id.as_str()) == Some(&true);
        here.peek().is_some() && here.all(is_reader)
    }

    /// Creates the missing parts of one namespace's export, for all admissions that share the namespace.
    fn build_namespace(
        &self,
        key: &NamespaceKey,
        admissions: &[&NamespaceAdmission],
    ) -> Vec<NvmeAct> {
        let (Some(first), (nqn, nsid)) = (admissions.first(), key) else {
            return Vec::new();
        };
        let (Some(uuid), Some(nguid)) = (first.device_uuid, first.nguid()) else {
            return Vec::new(); // No agent has ever written such an admission.
        };
        let subsystem = self.subsystem(first);
        let mut acts = Vec::new();
        let serial = serial(nqn, uuid);
        let is_missing = !self.is_backed(first);
        let range = self.site.controller_range;
        let controller_ids = match is_for_many_volumes(nqn) {
            true => controller_ids_with(*nsid, range),
            false => controller_ids(range),
        };
        if subsystem.is_none_or(|s| s.serial != serial) {
            acts.push(NvmeAct::Subsystem(SubsystemSpec {
                nqn: nqn.clone(),
                serial,
                model: "zvolt".into(),
                controller_ids,
            }));
        } else if is_missing && is_for_many_volumes(nqn) {
            acts.push(NvmeAct::ControllerIds {
                nqn: nqn.clone(),
                ids: controller_ids,
            });
        }
        let needs_protection = self.needs_write_protection(nqn);
        if is_missing && needs_protection {
            // Unlink the ports first, so that nobody can reach the new namespace before it is write-protected.
            let ports = subsystem.map(|s| self.network_ports(s)).unwrap_or_default();
            acts.extend(ports.into_iter().map(|port| NvmeAct::Unlink {
                nqn: nqn.clone(),
                port,
            }));
        }
        if is_missing {
            let access = match needs_protection {
                true => Access::ReadOnly,
                false => Access::ReadWrite,
            };
            acts.push(NvmeAct::Namespace(ZvolNamespace {
                nqn: nqn.clone(),
                nsid: *nsid,
                dataset: self.volume.dataset(),
                uuid,
                nguid,
                is_paused: false,
                mounts: self.volume.filesystem_on_zvol().map(|_| access),
                is_resumed: !self.observed.pending.contains(first),
                is_admitted_here: self
                    .volume
                    .local_consumer()
                    .is_some_and(|local| self.volume.is_published(&local)),
            }));
        }
        if needs_protection && (is_missing || !self.is_write_protected(subsystem)) {
            acts.push(NvmeAct::WriteProtect {
                nqn: nqn.clone(),
                nsid: *nsid,
            });
        }
        let allowed = self.allowed_hosts(first);
        let hosts = admissions.iter().map(|a| (a.connecting_nqn(), a));
        let missing = hosts.filter(|(host, _)| !allowed.contains(host));
        acts.extend(missing.map(|(host, admission)| NvmeAct::AllowHost {
            nqn: nqn.clone(),
            host,
            authentication: admission.authentication.clone(),
        }));
        acts
    }

    /// Whether the namespace in a readers' subsystem is known to be write-protected. We infer this from the order of the steps: the agent
    /// links a subsystem to the network only after it has switched the protection on and disconnected again.
    fn is_write_protected(&self, subsystem: Option<&ObservedSubsystem>) -> bool {
        let agent = self.site.agent();
        subsystem.is_some_and(|s| {
            !self.network_ports(s).is_empty()
                && !s.allowed_hosts.contains(&agent)
                && !s.ports.contains(&self.site.loop_port)
        }) && self.volume.status.write_protect != WriteProtect::Changing
    }

    /// Links a subsystem to the ports where its link is missing, including the ports that [`Self::build_namespace`] is about to unlink.
    fn link_subsystem(&self, (nqn, _): &NamespaceKey, first: &NamespaceAdmission) -> Vec<NvmeAct> {
        let is_unlinked = self.needs_write_protection(nqn) && !self.is_backed(first);
        let linked = match self.subsystem(first) {
            Some(subsystem) if !is_unlinked => self.network_ports(subsystem),
            _ => Vec::new(),
        };
        let ports = self.observed.ports.iter();
        let missing = ports.filter(|port| !linked.contains(port));
        let link = |port: &u16| NvmeAct::Link {
            nqn: nqn.clone(),
            port: *port,
        };
        missing.map(link).collect()
    }
}

impl Export for NvmeExport<'_> {
    type Act = NvmeAct;

    fn fence(&self) -> Fence<NvmeAct> {
        let leaving: Vec<_> = self.recorded.iter().filter(|a| !self.remains(a)).collect();
        let hosts = leaving.iter().map(|a| a.initiator_id.clone()).collect();
        let groups = Self::by_namespace(leaving).into_iter();
        let acts = groups.flat_map(|((nqn, _), leaving)| self.cut_off(&nqn, &leaving));
        let acts = acts.collect();
        Fence { acts, hosts }
    }

    fn remove_fenced(&self) -> Vec<NvmeAct> {
        let unwanted = self.unwanted();
        unwanted
            .flat_map(|(key, subsystem)| self.remove(key, subsystem))
            .collect()
    }

    fn is_converged(&self) -> bool {
        let is_linked =
            |a: &NamespaceAdmission| self.link_subsystem(&namespace_key(a), a).is_empty();
        self.is_built()
            && self.remaining().all(is_linked)
            && self.observed.pending.is_empty()
            && self.observed.admission_failure.is_none()
    }

    fn build(&self, hosts: HostPhase) -> Vec<NvmeAct> {
        let groups = Self::by_namespace(self.in_phase(hosts)).into_iter();
        groups
            .flat_map(|(key, admissions)| self.build_namespace(&key, &admissions))
            .collect()
    }

    fn link(&self, hosts: HostPhase) -> Vec<NvmeAct> {
        let groups = Self::by_namespace(self.in_phase(hosts)).into_iter();
        groups
            .flat_map(|(key, admissions)| self.link_subsystem(&key, admissions[0]))
            .collect()
    }

    fn resize(&self, bytes: u64) -> Vec<NvmeAct> {
        let exported = self.remaining().filter(|a| self.has_namespace(a));
        let namespaces = Self::by_namespace(exported.collect()).into_keys();
        let revalidate = |(nqn, nsid)| NvmeAct::Revalidate {
            nqn,
            nsid,
            dataset: self.volume.dataset(),
            bytes,
        };
        namespaces.map(revalidate).collect()
    }

    fn admissions(&self) -> Vec<Admission> {
        let pending = self.observed.pending.iter().map(|a| NamespaceAdmission {
            portal: Some(self.site.portal(self.volume)),
            ..a.clone()
        });
        let mut admissions: Vec<_> = self.remaining().cloned().chain(pending).collect();
        admissions.sort();
        admissions.into_iter().map(Admission::Namespace).collect()
    }
}

fn serial(nqn: &str, namespace: Uuid) -> String {
    Subsystem::parse(nqn).map_or_else(String::new, |subsystem| subsystem.serial(namespace))
}
