//! Creates and removes objects when a volume goes from one store to another, as between standalone hosts.

use zvolt_kernel::zfs::{self, PoolState};

use crate::agent::copies::Copies;
use crate::agent::host::copies::CopyHost;
use crate::agent::host::failure::Failure;
use crate::agent::host::snapshots::{restore_size, user_property};
use crate::agent::snapshots::record::Record;
use crate::model::marks::{Annotations, YES};
use crate::model::names;
use crate::model::object::{Metadata, Object};
use crate::model::snapshot::{
    FINALIZER, MemberStatus, Snapshot, SnapshotKind, SnapshotSpec, SnapshotStatus,
};
use crate::model::volume::Volume;
use crate::store::{self, Objects, Store};

impl<S: Store, H: CopyHost> Copies<S, H> {
    /// The Snapshot object that needs this ZFS snapshot in its present pool.
    pub(in crate::agent::copies) fn snapshot_object(
        &self,
        snapshot: &zfs::Snapshot,
    ) -> Result<Option<Snapshot>, Failure> {
        let Some(name) = user_property(snapshot, "handle") else {
            return Ok(None);
        };
        let object = self.stored(self.store().snapshots().get(name))?;
        let pool = names::pool_of(&snapshot.name);
        let guid = self.host().pool(pool)?.map(|pool| pool.guid.to_string());
        // The pool may have just come from another host, or have got another GUID.
        let is_here = |o: &Snapshot| {
            (o.spec.owner_node == self.node() && o.spec.pool == pool)
                || guid.as_ref().is_none_or(|guid| *guid == o.spec.pool_guid)
        };
        Ok(object.filter(|o| {
            is_here(o)
                && o.status
                    .members
                    .iter()
                    .all(|member| member.guid == snapshot.guid.to_string())
        }))
    }

    pub(super) fn remove_snapshot_object(&self, snapshot: &zfs::Snapshot) -> Result<(), Failure> {
        self.snapshot_object(snapshot)?.map_or(Ok(()), |object| {
            self.stored(remove(self.store().snapshots(), &object.metadata.name))
        })
    }

    pub(super) fn remove_volume_object(&self, handle: &str) -> Result<(), Failure> {
        self.stored(remove(self.store().volumes(), handle))
    }

    /// Creates the object of a snapshot that has arrived with a volume. A failure is only logged, since the volume can be served without.
    pub(in crate::agent::copies) fn create_snapshot_object(
        &self,
        volume: &Volume,
        pool: &PoolState,
        snapshot: &zfs::Snapshot,
    ) {
        if let Some(object) = object_for(volume, pool, snapshot)
            && let Err(error) = self.stored(create(self.store().snapshots(), object))
        {
            tracing::warn!(%error, snapshot = snapshot.name, "it has no Snapshot object: run zvolt adopt");
        }
    }
}

fn object_for(volume: &Volume, pool: &PoolState, snapshot: &zfs::Snapshot) -> Option<Snapshot> {
    let Record {
        mut member, size, ..
    } = Record::read(&snapshot.user_properties)?;
    member.dataset_path = volume
        .spec
        .volume_type
        .dataset(volume.spec.base(), &member.volume_id);
    // The object is created without its status. With no volume's UID, the agent cannot take a new snapshot for it in the meantime.
    member.volume_uid.clear();
    let taken = MemberStatus {
        volume_id: member.volume_id.clone(),
        snapshot_path: snapshot.name.clone(),
        guid: snapshot.guid.to_string(),
        created: snapshot.creation,
        size: restore_size(snapshot, &member.dataset_path, size)?,
    };
    Some(Snapshot {
        metadata: Metadata {
            name: user_property(snapshot, "handle")?.to_owned(),
            finalizers: vec![FINALIZER.to_owned()],
            annotations: Annotations {
                had_data: Some(YES.to_owned()),
                ..Annotations::default()
            },
            ..Metadata::default()
        },
        spec: SnapshotSpec {
            has_moved: true,
            snap_name: user_property(snapshot, "name")?.to_owned(),
            kind: SnapshotKind::Single,
            owner_node: volume.spec.owner_node.clone(),
            pool: pool.name.clone(),
            pool_guid: pool.guid.to_string(),
            members: vec![member],
        },
        status: SnapshotStatus {
            members: vec![taken],
            was_ready: true,
            ..SnapshotStatus::default()
        },
    })
}

async fn create(objects: &impl Objects<Snapshot>, wanted: Snapshot) -> Result<(), store::Error> {
    loop {
        let stored = match objects.get(&wanted.metadata.name).await? {
            None => objects.create(wanted.clone()).await?,
            Some(stored) if stored.spec == wanted.spec && !stored.status.was_ready => stored,
            Some(_) => return Ok(()),
        };
        match objects
            .update_status(Snapshot {
                status: wanted.status.clone(),
                ..stored
            })
            .await
        {
            Err(store::Error::Conflict(..)) => {}
            written => return written.map(drop),
        }
    }
}

/// Removes an object without its finalizers, so that no data is destroyed with it.
async fn remove<T: Object>(objects: &impl Objects<T>, name: &str) -> Result<(), store::Error> {
    while let Some(mut object) = objects.get(name).await? {
        let removed = match std::mem::take(&mut object.metadata_mut().finalizers).is_empty() {
            true => objects.delete(&object).await,
            false => objects.update_spec(object).await.map(drop),
        };
        if !matches!(
            removed,
            Err(store::Error::Conflict(..) | store::Error::NotFound(..))
        ) {
            removed?;
        }
    }
    Ok(())
}
