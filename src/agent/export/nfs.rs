//! Plans the acts that bring a volume's NFS shares to the desired state. Pure.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use zvolt_kernel::nfsd::{NOBODY, PORT, Rights, RootMapping};

use super::{Export, Fence, HostPhase};
use crate::agent::host::nfs::{NfsAct, ObservedShares, SharedVolume};
use crate::agent::host::site::Site;
use crate::model::names;
use crate::model::network::OF_NODES;
use crate::model::share::Share;
use crate::model::volume::{Admission, NfsRootUser, ShareAdmission, Volume, VolumeSpec};

/// The observed and the desired state of a volume's NFS shares.
pub struct NfsExport<'a> {
    volume: &'a Volume,
    observed: &'a ObservedShares,
    site: &'a Site,
    /// The admissions that the status records.
    recorded: Vec<ShareAdmission>,
}

impl<'a> NfsExport<'a> {
    /// Compares what was observed with what the volume's status asks for.
    pub fn new(volume: &'a Volume, observed: &'a ObservedShares, site: &'a Site) -> Self {
        Self {
            volume,
            observed,
            site,
            recorded: volume.shares().cloned().collect(),
        }
    }

    fn remains(&self, admission: &ShareAdmission) -> bool {
        !self.volume.is_deleting() && self.volume.is_mapped(&admission.initiator_id)
    }

    fn in_phase(&self, hosts: HostPhase) -> Vec<&ShareAdmission> {
        match hosts {
            HostPhase::Admitted => self.recorded.iter().filter(|a| self.remains(a)).collect(),
            HostPhase::Pending => self.observed.pending.iter().collect(),
        }
    }

    /// The export that this admission should result in.
    fn wanted(&self, admission: &ShareAdmission) -> SharedVolume {
        let spec = &self.volume.spec;
        let mut mapped = self.volume.status.mapped_initiators.iter();
        let reads = mapped.any(|m| m.initiator_id == admission.initiator_id && m.read_only);
        let networks = spec.nfs_export_cidrs.iter();
        // Only a volume that was Ready has admissions, and its status names the pool.
        let pool_guid = self.volume.status.pool_guid.as_deref();
        SharedVolume {
            share: admission.share.clone(),
            dataset: self.volume.dataset(),
            pool_guid: pool_guid
                .and_then(|guid| guid.parse().ok())
                .unwrap_or_default(),
            node: names::node_of(&admission.initiator_id).to_owned(),
            // Skip a network that cannot be parsed, so that it gives nobody access.
            networks: (spec.nfs_export_cidrs != OF_NODES)
                .then(|| networks.filter_map(|text| text.parse().ok()).collect()),
            rights: match reads || spec.nfs_export_access_mode != "rw" {
                true => Rights::ReadOnly,
                false => Rights::ReadWrite,
            },
            root: root_mapping(spec),
            needs_tls: spec.authentication.is_some(),
        }
    }

    /// The address and the port of the server.
    fn portal(&self) -> Option<String> {
        let portal: SocketAddr = self.site.portal(self.volume).parse().ok()?;
        Some(SocketAddr::new(portal.ip(), PORT).to_string())
    }
}

/// One act for all shares, so that the wait for one node does not delay the refusal of another.
fn withdraw(shares: Vec<Share>) -> Option<NfsAct> {
    (!shares.is_empty()).then_some(NfsAct::Withdraw(shares))
}

fn root_mapping(spec: &VolumeSpec) -> RootMapping {
    // An ID of 0 is never the target of squashing: only `Root` leaves a node the rights of root or of its group.
    let or_nobody = |id| if id == 0 { NOBODY } else { id };
    match spec.nfs_root_user {
        NfsRootUser::Nobody => RootMapping::NOBODY,
        NfsRootUser::Owner => RootMapping::Squashed {
            uid: or_nobody(spec.root_directory.uid),
            gid: or_nobody(spec.root_directory.gid),
        },
        NfsRootUser::Root => RootMapping::Root,
    }
}

impl Export for NfsExport<'_> {
    type Act = NfsAct;

    fn fence(&self) -> Fence<NfsAct> {
        let leaving = self.recorded.iter().filter(|a| !self.remains(a));
        let shares = leaving.clone().map(|a| a.share.clone()).collect();
        Fence {
            acts: Vec::from_iter(withdraw(shares)),
            hosts: leaving.map(|a| a.initiator_id.clone()).collect(),
        }
    }

    fn remove_fenced(&self) -> Vec<NfsAct> {
        let admissions = self.recorded.iter().chain(&self.observed.pending);
        let wanted: BTreeSet<&Share> = admissions.map(|a| &a.share).collect();
        let unwanted = |share: &&Share| !wanted.contains(share);
        let seen = self.observed;
        let served = seen.exported.keys().chain(&seen.stale).filter(unwanted);
        let withdrawal = withdraw(served.clone().cloned().collect());
        let removals = served.chain(seen.left.iter().filter(unwanted));
        let removals = removals.cloned().map(NfsAct::Remove);
        withdrawal.into_iter().chain(removals).collect()
    }

    fn is_converged(&self) -> bool {
        self.build(HostPhase::Admitted).is_empty()
            && self.link(HostPhase::Admitted).is_empty()
            && self.observed.pending.is_empty()
    }

    fn build(&self, hosts: HostPhase) -> Vec<NfsAct> {
        let wanted = self.in_phase(hosts).into_iter().map(|a| self.wanted(a));
        wanted
            .filter(|wanted| self.observed.exported.get(&wanted.share) != Some(wanted))
            .map(NfsAct::Export)
            .collect()
    }

    fn link(&self, hosts: HostPhase) -> Vec<NfsAct> {
        let needs_server = !self.observed.is_served && !self.in_phase(hosts).is_empty();
        needs_server.then_some(NfsAct::Serve).into_iter().collect()
    }

    /// There is nothing to do, because NFS clients see a new quota without being notified.
    fn resize(&self, _bytes: u64) -> Vec<NfsAct> {
        Vec::new()
    }

    fn admissions(&self) -> Vec<Admission> {
        let pending = self.observed.pending.iter().map(|a| ShareAdmission {
            portal: self.portal(),
            ..a.clone()
        });
        let remaining = self.in_phase(HostPhase::Admitted).into_iter().cloned();
        let mut admissions: Vec<_> = remaining.chain(pending).collect();
        admissions.sort();
        admissions.into_iter().map(Admission::Share).collect()
    }
}
