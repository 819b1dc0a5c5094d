//! Writes the [records of deletions](crate::model::deletions) that a storage host may miss.

use std::collections::BTreeSet;

use crate::model::deletions::{Deleted, Withdrawn};
use crate::model::forgotten::Forgettable as _;
use crate::model::names;
use crate::model::object::Object;
use crate::model::snapshot::{Snapshot, SnapshotKind};
use crate::model::volume::copies::{CopyState, CopyStatus};
use crate::model::volume::{DeletionPolicy, Volume};
use crate::store::{Error, Objects, Store};

pub(super) async fn record_withdrawal(store: &impl Store, volume: &Volume) -> Result<(), Error> {
    // An agent writes the GUID before it creates anything.
    let Some(pool_guid) = volume.status.pool_guid.clone() else {
        return Ok(());
    };
    let deleted = Deleted::Withdrawn(Withdrawn {
        handle: volume.metadata.name.clone(),
        uid: volume.metadata.uid.clone(),
        volume_type: volume.spec.volume_type,
        base: volume.spec.base().to_owned(),
        pool_guid,
        key: volume.spec.encryption_key_ref.clone(),
    });
    record_on_host(store, &volume.spec.owner_node, &deleted).await
}

/// Lets the volume's agent destroy the copies that have never heard from it. Most volumes have none, and cost no write.
pub(super) async fn record_volume(store: &impl Store, volume: &Volume) -> Result<(), Error> {
    let keeps_data = volume.spec.deletion_policy == DeletionPolicy::Retain
        || (volume.is_deleting() && volume.keeps_data());
    if keeps_data || volume.is_forgotten() {
        return Ok(());
    }
    let may_change_owner = volume.is_changing_pools() || !volume.spec.failovers.is_empty();
    // An arrival makes new entries for the places that it has left, so their times come from the present owner.
    let knows_owner = |copy: &CopyStatus| {
        let has_followed = copy.state == CopyState::Following
            && copy.as_of.is_some()
            && volume.former_places().contains(&copy.place);
        !may_change_owner && (has_followed || !volume.spec.has_relocated())
    };
    let unaware = volume
        .status
        .copies
        .iter()
        .filter(|copy| !knows_owner(copy));
    let mut hosts = BTreeSet::from_iter(unaware.map(|copy| &copy.place.node));
    if may_change_owner {
        hosts.extend(volume.former_places().iter().map(|place| &place.node));
        hosts.insert(&volume.spec.owner_node);
    }
    for node in hosts {
        record_on_host(store, node, &Deleted::Volume(volume.metadata.uid.clone())).await?;
    }
    Ok(())
}

/// Keeps the snapshot from coming back with a copy that becomes the volume.
pub(super) async fn record_snapshot(store: &impl Store, snapshot: &Snapshot) -> Result<(), Error> {
    // The members of a group are not copied. A forgotten pool that returns keeps all its data.
    if snapshot.spec.kind != SnapshotKind::Single
        || snapshot.is_forgotten()
        || (snapshot.is_deleting() && snapshot.keeps_data())
    {
        return Ok(());
    }
    let taken = snapshot.status.members.first();
    let deleted = Deleted::Snapshot(
        taken
            .map_or(&snapshot.metadata.uid, |taken| &taken.guid)
            .clone(),
    );
    let mut handles =
        BTreeSet::from_iter(snapshot.spec.members.iter().map(|m| m.volume_id.as_str()));
    // After a promotion, it is copied with a clone of its volume.
    handles.extend(taken.and_then(|taken| {
        names::split_snapshot(&taken.snapshot_path)
            .0
            .rsplit('/')
            .next()
    }));
    handles.retain(|handle| names::is_handle(handle));
    for handle in handles {
        let is_copied = |v: &Volume| {
            !v.status.copies.is_empty() || v.spec.move_to.is_some() || v.spec.has_relocated()
        };
        record(store.volumes(), handle, is_copied, &deleted).await?;
    }
    Ok(())
}

async fn record_on_host(store: &impl Store, node: &str, deleted: &Deleted) -> Result<(), Error> {
    record(
        store.storage_nodes(),
        &names::handle_of(node),
        |_| true,
        deleted,
    )
    .await
}

async fn record<T: Object>(
    objects: &impl Objects<T>,
    name: &str,
    is_concerned: fn(&T) -> bool,
    deleted: &Deleted,
) -> Result<(), Error> {
    loop {
        let attempt = async {
            if let Some(mut object) = objects.get(name).await?.filter(is_concerned)
                && object.metadata_mut().add_deletion(deleted)
            {
                objects.annotate(object).await?;
            }
            Ok(())
        };
        match attempt.await {
            Err(Error::Conflict(..) | Error::NotFound(..)) => {}
            Err(error)
                if error.needs_newer_chart() || matches!(error, Error::Unreadable { .. }) =>
            {
                tracing::warn!(%error, ?deleted, "the deletion is not recorded, so a host that misses it keeps its copy");
                return Ok(());
            }
            outcome => return outcome,
        }
    }
}
