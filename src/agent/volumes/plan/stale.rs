//! Ends the mounts of a volume that has gone back to an older state (rule 14). Their nodes cache newer data, and would mix the two.
//!
//! The namespaces are removed first, which needs no store. Then the admissions are replaced, as after the loss of a write cache.

use std::collections::BTreeSet;

use super::Plan;
use super::observed::ObservedVolume;
use crate::agent::export::nvme::namespaces::{NamespaceKey, namespace_key};
use crate::agent::host::nvme::NvmeAct;
use crate::agent::reconcile::operation;
use crate::agent::reconcile::steps::VolumeStep;
use crate::agent::volumes::status;
use crate::model::volume::Volume;

/// The namespaces that must not be exported again. Those of readers are among them, because their caches are newer too.
pub(super) fn namespaces(volume: &Volume, seen: &ObservedVolume) -> Vec<NamespaceKey> {
    if seen.stale_mounts.is_none() {
        return Vec::new();
    }
    let keys: BTreeSet<_> = volume.namespaces().iter().map(namespace_key).collect();
    keys.into_iter().collect()
}

/// Cuts off the nodes of stale mounts; `None` if none of them reaches the volume.
pub(super) fn cut_off(volume: &Volume, seen: &ObservedVolume) -> Option<Plan> {
    let cause = seen.stale_mounts.as_ref()?;
    // A fence that was asked for goes first, because it must not wait for the pool.
    let mut published = volume.status.published_initiators.iter();
    if volume.is_deleting() || published.any(|host| !volume.is_mapped(host)) {
        return None;
    }
    if !volume.is_zvol() {
        // The next plans withdraw the shares, and give the nodes new ones.
        let mut unpublished = volume.clone();
        unpublished.status.published_initiators.clear();
        let status = status::cache_lost(&unpublished, Vec::new(), cause, &seen.now);
        return Some(Plan::Run(
            operation::FENCE,
            vec![VolumeStep::status(status)],
        ));
    }
    let mut exported = BTreeSet::new();
    for admission in volume.namespaces() {
        let key = namespace_key(&admission);
        let found = seen
            .export
            .namespaces
            .get(&key)
            .and_then(|state| state.namespace());
        if found.is_some_and(|found| Some(found.nguid) == admission.nguid()) {
            exported.insert(key);
        }
    }
    let cuts = exported
        .iter()
        .cloned()
        .map(|(nqn, nsid)| NvmeAct::MakeInaccessible { nqn, nsid });
    let removals = exported
        .iter()
        .cloned()
        .map(|(nqn, nsid)| NvmeAct::RemoveNamespace {
            nqn,
            nsid,
            dataset: Some(volume.dataset()),
        });
    let steps: Vec<_> = cuts.chain(removals).map(VolumeStep::of).collect();
    (!steps.is_empty()).then_some(Plan::Run(operation::FENCE, steps))
}
