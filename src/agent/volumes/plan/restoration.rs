//! Plans how to restore a volume's export when the agent starts or a pool arrives.

use super::observed::ObservedVolume;
use super::preconditions::{self, Content};
use super::{ended, stale, write_cache};
use crate::agent::export::nvme::namespaces::NamespaceKey;
use crate::agent::export::nvme::plan::NvmeExport;
use crate::agent::export::{Export, HostPhase};
use crate::agent::host::dataset::{Dataset, Storage};
use crate::agent::host::failure::Failure;
use crate::agent::host::nvme::NvmeAct;
use crate::agent::host::site::Site;
use crate::agent::host::zfs::DatasetAct;
use crate::model::volume::Volume;

/// The acts that restore a volume's export at start, with the hosts that were admitted before.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Restoration {
    /// Records that the zvol's write cache is on this host. This act runs first.
    pub record: Option<DatasetAct>,
    /// Builds the export without linking it.
    pub build: Vec<NvmeAct>,
    /// Links it, once the exports of all volumes are built.
    pub links: Vec<NvmeAct>,
}

/// Plans how the agent restores a volume's export at start; `None` when the storage must be observed first.
///
/// If the port is listening but a node's subsystem is not linked yet, or does not allow the node yet, the target rejects the node. The node
/// then deletes its controller and stops reconnecting. So we first build all exports, with their previously admitted nodes, and then link
/// them together.
pub fn plan_restoration(
    volume: &Volume,
    seen: &ObservedVolume,
    site: &Site,
) -> Result<Option<Restoration>, Failure> {
    // NFS clients wait for an answer, so their volumes need no preparation.
    if volume.is_deleting() || !volume.status.was_ready || !volume.is_zvol() {
        return Ok(Some(Restoration::default()));
    }
    preconditions::check_supported(volume)?;
    let export = NvmeExport::new(volume, &seen.export, site);
    let (mut build, links) = (Vec::new(), export.link(HostPhase::Admitted));
    let mut record = None;
    // Check unlinked subsystems too, because they may contain a new namespace that is not write-protected yet (rule 5).
    if !export.is_built() || !links.is_empty() {
        let Some(storage) = &seen.storage else {
            return Ok(None);
        };
        if volume.is_incoming() {
            let mut standby = plan_standby(volume, storage, &export, site)?;
            withhold(&mut standby.build, &stale::namespaces(volume, seen));
            return Ok(Some(standby));
        }
        let (_, Some(dataset)) = preconditions::check_storage(volume, storage, site)? else {
            return Ok(Some(Restoration::default()));
        };
        preconditions::check_unlocked(Some(dataset), site)?;
        if preconditions::check_format(volume, dataset)? == Content::Unformatted {
            return Ok(Some(Restoration::default()));
        }
        build = export.build(HostPhase::Admitted);
        withhold_ended(&mut build, volume, dataset, &export, site);
        withhold(&mut build, &stale::namespaces(volume, seen));
        // A move that was interrupted in its pause decides by itself when I/O resumes.
        for act in &mut build {
            if let NvmeAct::Namespace(namespace) = act {
                namespace.is_paused = volume.is_changing_pools();
            }
        }
        // The record may be the only evidence, so it stays until the admissions are replaced.
        if seen.stale_mounts.is_none()
            && write_cache::lost_namespaces(dataset, &export, site).is_empty()
        {
            record = write_cache::update_record(volume, dataset, site);
        }
    }
    Ok(Some(Restoration {
        record,
        build,
        links,
    }))
}

/// Restores the namespaces of a volume that is moving here. They are paused, so they serve nothing until the move resumes them (rule 16).
fn plan_standby(
    volume: &Volume,
    storage: &Storage,
    export: &NvmeExport<'_>,
    site: &Site,
) -> Result<Restoration, Failure> {
    preconditions::check_pool(volume, storage, site)?;
    let copy = storage
        .dataset
        .as_ref()
        .filter(|copy| copy.handle.as_ref() == Some(&volume.metadata.name));
    preconditions::check_unlocked(copy, site)?;
    let Some(copy) = copy else {
        return Ok(Restoration::default());
    };
    let mut acts = export.standby();
    withhold_ended(&mut acts, volume, copy, export, site);
    let (links, build) = acts
        .into_iter()
        .partition(|act| matches!(act, NvmeAct::Link { .. }));
    Ok(Restoration {
        record: None,
        build,
        links,
    })
}

/// Leaves out the namespaces of a lost write cache or an ended admission. Their nodes can still connect, and the next reconcile gives them
/// new namespaces.
fn withhold_ended(
    acts: &mut Vec<NvmeAct>,
    volume: &Volume,
    dataset: &Dataset,
    export: &NvmeExport<'_>,
    site: &Site,
) {
    let mut withheld = write_cache::lost_namespaces(dataset, export, site);
    withheld.extend(ended::namespaces(volume, dataset, export));
    withhold(acts, &withheld);
}

fn withhold(acts: &mut Vec<NvmeAct>, withheld: &[NamespaceKey]) {
    acts.retain(|act| match act {
        NvmeAct::WriteProtect { nqn, nsid } => !withheld.contains(&(nqn.clone(), *nsid)),
        NvmeAct::Namespace(n) => !withheld.contains(&(n.nqn.clone(), n.nsid)),
        _ => true,
    });
}
