//! Makes sure that an admission that has ended never comes back, even if the store is restored from a backup (rule 4).
//!
//! A restored store contains the admissions from the time of the backup. A node that was fenced since then may still hold writes, and would
//! send them as soon as its old namespace or share was back. So each dataset records which of its admissions have ended, and the agent
//! replaces those admissions before it exports anything.

use std::collections::BTreeSet;

use super::Plan;
use super::observed::ObservedVolume;
use crate::agent::export::nvme::namespaces::{NamespaceKey, namespace_key};
use crate::agent::export::nvme::plan::{NvmeExport, is_for_readers};
use crate::agent::host::dataset::Dataset;
pub use crate::agent::host::ended::entry;
use crate::agent::host::ended::{digest, share_entry};
use crate::agent::host::nfs::NfsAct;
use crate::agent::host::nvme::NvmeAct;
use crate::agent::reconcile::operation;
use crate::agent::reconcile::steps::{VolumeAct, VolumeStep};
use crate::agent::volumes::status;
use crate::model::share::Share;
use crate::model::volume::{Admission, NamespaceAdmission, Volume};

/// The entries for the admissions that a change of the volume's status has ended.
pub fn by_status(before: &Volume, after: &Volume) -> Vec<String> {
    let remaining: BTreeSet<String> = after.admissions().iter().map(entry).collect();
    let mut ended: Vec<String> = before.admissions().iter().map(entry).collect();
    ended.retain(|entry| !remaining.contains(entry));
    ended
}

/// The entry for the admission that an act has ended. `by_status` alone would miss it if the store's reply is lost, or if the store was
/// restored to a time before the admission.
pub fn by_act(act: &VolumeAct) -> Option<String> {
    match act {
        VolumeAct::Nvme(NvmeAct::MakeInaccessible { nqn, nsid }) => Some(digest(nqn, *nsid)),
        VolumeAct::Nfs(NfsAct::Remove(share)) => Some(share_entry(share)),
        _ => None,
    }
}

/// The admissions that are listed in the status although they have ended.
pub fn revived(volume: &Volume, dataset: &Dataset) -> Vec<Admission> {
    let mut admissions = volume.admissions();
    admissions.retain(|admission| dataset.has_ended(&entry(admission)));
    admissions
}

/// Whether an act exports the share of one of these admissions.
pub fn exports_any(act: &NfsAct, admissions: &[Admission]) -> bool {
    let has = |share: &Share| {
        admissions
            .iter()
            .any(|a| matches!(a, Admission::Share(a) if a.share == *share))
    };
    matches!(act, NfsAct::Export(wanted) if has(&wanted.share))
}

/// Whether a pending admission reuses the namespace of an admission that has ended. The pool can hand out an ID twice if its
/// counter was destroyed while an imported zvol kept its record.
pub fn is_reused(volume: &Volume, seen: &ObservedVolume) -> bool {
    let dataset = seen.storage.as_ref().and_then(|s| s.dataset.as_ref());
    let joins_readers = |new: &NamespaceAdmission| {
        is_for_readers(new) && volume.namespaces().iter().any(|old| old.nsid == new.nsid)
    };
    let mut new = seen.export.pending.iter().filter(|a| !joins_readers(a));
    dataset.is_some_and(|dataset| new.any(|a| dataset.has_ended(&digest(&a.target_nqn, a.nsid))))
}

/// The namespaces that must not be exported again. Read-only namespaces are exempt, because they reject writes.
pub(super) fn namespaces(
    volume: &Volume,
    dataset: &Dataset,
    export: &NvmeExport<'_>,
) -> Vec<NamespaceKey> {
    let revived = revived(volume, dataset);
    let mut missing = export.missing_writable_namespaces();
    missing.retain(|key| {
        revived
            .iter()
            .any(|a| matches!(a, Admission::Namespace(a) if namespace_key(a) == *key))
    });
    missing
}

/// Removes the shares of ended admissions from the status; `None` if there are none. Their nodes then get new admissions.
pub(super) fn drop_shares(volume: &Volume, dataset: &Dataset) -> Option<Plan> {
    let revived = revived(volume, dataset);
    if revived.is_empty() {
        return None;
    }
    let mut published = volume.status.published_initiators.clone();
    published.retain(|host| revived.iter().all(|a| a.host() != host));
    let mut admissions = volume.admissions();
    admissions.retain(|admission| !revived.contains(admission));
    let status = status::admitted(volume, published, admissions);
    let steps = vec![VolumeStep::status(status)];
    Some(Plan::Run(operation::FENCE, steps))
}
