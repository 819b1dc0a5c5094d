//! Keeps pods on the storage host off a zvol that another node has for itself (rule 4). See [`crate::zvols::exported`].

use crate::agent::host::Host;
use crate::agent::reconcile::Reconciler;
use crate::model::volume::{NamespaceAdmission, Volume};
use crate::store::Store;

impl<S: Store, H: Host> Reconciler<S, H> {
    /// A failure must not keep that node waiting (rule 17).
    pub(super) fn note_sole_user(&self, volume: &Volume) {
        if !volume.is_zvol() {
            return;
        }
        let user = sole_user(volume);
        let namespace = user.as_ref().map(|a| (a.target_nqn.as_str(), a.nsid));
        if let Err(error) = self.host.note_sole_user(&volume.metadata.name, namespace) {
            tracing::warn!(%error, "after a restore of the store, a pod on this host could get this volume beside another node");
        }
    }
}

/// The admission of another node, if its access mode allows no second one.
fn sole_user(volume: &Volume) -> Option<NamespaceAdmission> {
    let mut mapped = volume.status.mapped_initiators.iter();
    let user =
        mapped.find(|m| !m.access_mode.is_shared() && m.initiator_id != volume.local_host())?;
    let mut namespaces = volume.namespaces().into_iter();
    namespaces.find(|admission| admission.initiator_id == user.initiator_id)
}
