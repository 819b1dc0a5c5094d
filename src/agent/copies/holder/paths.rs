//! The exports of a volume that is arriving or has left, which no reconcile looks after.

use std::time::Duration;

use zvolt_kernel::nvmet::ObservedNamespace;
use zvolt_kernel::zfs::PoolState;

use super::{Held, Visit};
use crate::agent::copies::{Copies, deadline};
use crate::agent::export::Export;
use crate::agent::export::nfs::NfsExport;
use crate::agent::export::nvme::plan::NvmeExport;
use crate::agent::host::copies::CopyHost;
use crate::agent::host::failure::Failure;
use crate::agent::host::nfs::NfsAct;
use crate::agent::host::nvme::{NvmeAct, ZvolNamespace};
use crate::agent::reconcile::steps::VolumeAct;
use crate::model::names;
use crate::model::volume::copies::Place;
use crate::model::volume::{Admission, NamespaceAdmission, Volume, VolumeStatus, reason};
use crate::ops::Timeline;
use crate::ops::clock;
use crate::store::Store;

/// How long a node may take to confirm a path.
const CONFIRMATION_LIMIT: Duration = Duration::from_secs(30);

/// Whether the target carries out the requests on a path, or makes the node queue them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::agent::copies) enum PathState {
    Open,
    Paused,
}

/// The volume as if it were in this place.
fn placed(volume: &Volume, place: &Place) -> Volume {
    let mut placed = volume.clone();
    placed.spec.owner_node.clone_from(&place.node);
    placed.spec.set_base(&place.base);
    placed
}

impl<S: Store, H: CopyHost> Visit<'_, S, H> {
    pub(super) fn add_paths(
        &mut self,
        mut copy: Held,
        pool: &PoolState,
    ) -> Result<Vec<NamespaceAdmission>, Failure> {
        let (copies, reconciler) = (self.copies, &self.copies.reconciler);
        let Some(volume) = self
            .volume
            .filter(|_| !reconciler.site.pool_addresses.contains_key(&pool.name))
        else {
            return Err(Failure::permanent(
                reason::PEER,
                format!("pool {} has an address of its own", pool.name),
            ));
        };
        let mut guest = placed(volume, &self.subject.place);
        guest.status.pool_guid = Some(pool.guid.to_string());
        guest
            .status
            .mapped_initiators
            .retain(|mapped| volume.is_published(&mapped.initiator_id));
        reconciler.load_access(&pool.name, pool.guid);
        let admit = |old| {
            copies.host().access().admission_for_move(
                pool.guid,
                &guest,
                old,
                reconciler.site.portal(&guest),
            )
        };
        let admissions = volume.namespaces();
        let admissions: Vec<_> = admissions.iter().map(admit).collect::<Result<_, _>>()?;
        guest.status.admissions = admissions
            .iter()
            .cloned()
            .map(Admission::Namespace)
            .collect();
        self.step("copy.rename", |copies| {
            copies.expose(&mut copy, &guest.dataset())
        })?;
        let seen = reconciler.observe_export(&guest, &mut self.operation.timeline)?;
        let acts = NvmeExport::new(&guest, &seen.export, &reconciler.site).standby();
        self.step("move.standby", |copies| {
            acts.into_iter().try_for_each(|act| copies.act(act))
        })?;
        self.step("move.path", |copies| {
            admissions
                .iter()
                .try_for_each(|admission| copies.confirm_path(&guest, admission))
        })?;
        Ok(admissions)
    }

    pub(super) fn remove_paths(&mut self, copy: &Held) -> Result<(), Failure> {
        let _volume = self
            .copies
            .reconciler
            .lock_volume(&self.subject.handle, deadline())?;
        self.cut_off()?;
        self.copies.hide(copy)
    }

    /// The Volume, unless this host serves it from another pool. Exports are found by the volume's name, so those would be taken too.
    pub(super) fn exported_volume(&self) -> Option<&Volume> {
        self.volume
            .filter(|v| {
                v.spec.owner_node != self.copies.node()
                    || v.place() == self.subject.place
                    || v.pending_arrival().is_some()
            })
            .or(self.stand_in.as_ref())
    }

    pub(super) fn cut_off(&mut self) -> Result<(), Failure> {
        let (volume, place) = (self.exported_volume().cloned(), &self.subject.place);
        volume.map_or(Ok(()), |volume| {
            self.step("copy.cut-off", |copies| copies.cut_off(&volume, place))
        })
    }
}

impl<S: Store, H: CopyHost> Copies<S, H> {
    /// The acts that remove all exports of a volume from this host: those that cut off the nodes, and those that wait for the pool.
    pub(in crate::agent::copies) fn plan_cut_off(
        &self,
        volume: &Volume,
        place: &Place,
    ) -> Result<[Vec<VolumeAct>; 2], Failure> {
        let (site, unused) = (
            &self.reconciler.site,
            Volume {
                status: VolumeStatus::default(),
                ..placed(volume, place)
            },
        );
        let seen = self
            .reconciler
            .observe_export(&unused, &mut Timeline::start("", "", None))?;
        let namespaces = NvmeExport::new(&unused, &seen.export, site)
            .remove_fenced()
            .into_iter()
            .map(VolumeAct::from);
        let shares = NfsExport::new(&unused, &seen.shares, site)
            .remove_fenced()
            .into_iter()
            .map(VolumeAct::from);
        let is_fence = |act: &VolumeAct| {
            matches!(
                act,
                VolumeAct::Nvme(NvmeAct::MakeInaccessible { .. })
                    | VolumeAct::Nfs(NfsAct::Withdraw(_))
            )
        };
        Ok(namespaces
            .chain(shares)
            .partition::<Vec<_>, _>(is_fence)
            .into())
    }

    /// Removes all exports of a volume from this host. The caller holds the volume's lock.
    pub(in crate::agent::copies) fn cut_off(
        &self,
        volume: &Volume,
        place: &Place,
    ) -> Result<(), Failure> {
        self.plan_cut_off(volume, place)?
            .into_iter()
            .flatten()
            .try_for_each(|act| self.act(act))?;
        // Looking again takes the removed namespaces out of the index.
        self.plan_cut_off(volume, place).map(drop)
    }

    fn namespace_of(
        &self,
        admission: &NamespaceAdmission,
    ) -> Result<Option<ObservedNamespace>, Failure> {
        let subsystem = self
            .host()
            .observe_subsystem(&admission.target_nqn, admission.nsid)?;
        Ok(subsystem.and_then(|subsystem| subsystem.namespaces.into_iter().next()))
    }

    /// Enables those namespaces of these admissions that exist and are paused, and resumes them if `state` says so.
    pub(in crate::agent::copies) fn set_paths(
        &self,
        dataset: &str,
        admissions: &[NamespaceAdmission],
        state: PathState,
    ) -> Result<(), Failure> {
        let tag = names::handle_of_zvol(dataset).map(names::tag);
        for admission in admissions {
            if let Some(found) = self
                .namespace_of(admission)?
                .filter(|n| n.is_paused && Some(names::nguid_tag(&n.nguid)) == tag)
            {
                self.act(NvmeAct::Namespace(ZvolNamespace {
                    nqn: admission.target_nqn.clone(),
                    nsid: found.nsid,
                    dataset: dataset.to_owned(),
                    uuid: found.uuid,
                    nguid: found.nguid,
                    is_paused: state == PathState::Paused,
                    mounts: None,
                    is_admitted_here: false,
                    is_resumed: false,
                }))?;
            }
        }
        Ok(())
    }

    /// Resumes the paths of a volume that has moved here, unless this copy has lost writes since the switch (rule 14). The first reconcile
    /// then ends the mounts.
    pub(in crate::agent::copies) fn resume_incoming(
        &self,
        volume: Option<&Volume>,
        copy: &Held,
        admissions: &[NamespaceAdmission],
    ) -> Result<(), Failure> {
        if let Some(incoming) = volume.and_then(Volume::as_incoming) {
            let stale = &self.reconciler.stale_mounts;
            stale.recall(&incoming, &copy.dataset);
            if stale.cause(&incoming).is_some() {
                return Ok(());
            }
        }
        self.set_paths(&copy.name, admissions, PathState::Open)
    }

    /// Has a node confirm that it has a path to this host.
    pub(in crate::agent::copies) fn confirm_path(
        &self,
        volume: &Volume,
        admission: &NamespaceAdmission,
    ) -> Result<(), Failure> {
        self.host()
            .access()
            .confirm_path(volume, admission, clock::now() + CONFIRMATION_LIMIT)
    }
}
