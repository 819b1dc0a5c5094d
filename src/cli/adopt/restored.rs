//! Completes the objects that a backup tool has restored without their status. They keep their specs, which know more than the pool.

use crate::model::snapshot::Snapshot;
use crate::model::volume::{DeletionPolicy, Volume, VolumeSpec};

/// `stored` with the status of `found`, which was read from a dataset; `None` if that is not its dataset.
pub(super) fn volume(stored: &Volume, found: &Volume) -> Option<Volume> {
    let mut next = stored.clone();
    next.spec.owner_node.clone_from(&found.spec.owner_node);
    next.spec
        .network_domain
        .clone_from(&found.spec.network_domain);
    // An object without a mark may be a request for a new volume, so it must agree with all that the pool records.
    let recorded = VolumeSpec {
        replica: None,
        move_to: None,
        failovers: Vec::new(),
        resyncs: 0,
        ..next.spec.clone()
    };
    let is_same = stored.is_restored()
        && stored.dataset() == found.dataset()
        && stored.spec.attach == found.spec.attach
        && stored.spec.encryption_key_ref == found.spec.encryption_key_ref;
    let has_left = stored.former_places().contains(&found.place());
    if has_left || !(is_same || recorded == found.spec) {
        return None;
    }
    next.spec.capacity = next.spec.capacity.max(found.spec.capacity);
    if found.spec.deletion_policy == DeletionPolicy::Retain {
        next.spec.deletion_policy = DeletionPolicy::Retain;
    }
    next.status = found.status.clone();
    next.settle_restored_requests();
    Some(next)
}

/// `stored` with the status of `found`, which was read from its pool.
pub(super) fn snapshot(stored: &Snapshot, found: &Snapshot) -> Snapshot {
    let mut next = stored.clone();
    next.spec.owner_node.clone_from(&found.spec.owner_node);
    next.spec.pool_guid.clone_from(&found.spec.pool_guid);
    next.status = found.status.clone();
    next
}
