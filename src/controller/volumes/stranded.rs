//! Withdraws a stranded volume, which is a new volume whose storage host is down, so that it can be created on another host.
//!
//! That must never happen to a volume with data (rule 2). A status that was never Ready does not prove that the volume is empty, because
//! the object may have been adopted or restored from a backup. So a controller withdraws only objects that CreateVolume has made, and the
//! deletion fails if the agent has updated the object in the meantime. An object that is being deleted never becomes Ready.

use std::time::Instant;

use super::plan::wanted::WantedVolume;
use crate::controller::context::Controller;
use crate::controller::deletions;
use crate::controller::placement::plan::reported_pool;
use crate::controller::wait::{within, write};
use crate::model::error::Error;
use crate::model::forgotten::Forgettable as _;
use crate::model::volume::{FINALIZER, State, Volume};
use crate::store::{self, Objects, Store, time};

/// Whether the volume was never Ready, and can be placed in another pool. A copy has to stay with its source.
fn is_empty_and_movable(volume: &Volume) -> bool {
    let spec = &volume.spec;
    !volume.status.was_ready
        && !volume.is_restored()
        && !volume.is_forgotten()
        && !volume.is_imported()
        && spec.source_snapshot_id.is_none()
        && spec.source_volume_id.is_none()
}

impl<S: Store> Controller<S> {
    /// Whether the volume is waiting for a host that is down, and may be withdrawn. If it is already being deleted, any controller may
    /// finish the withdrawal.
    pub fn is_stranded(&self, volume: &Volume) -> bool {
        let is_waiting =
            volume.status.state == State::Pending && time::is_as_requested(&volume.metadata);
        is_empty_and_movable(volume)
            && (is_waiting || volume.is_deleting())
            && self.agents().is_down(&volume.spec.owner_node)
    }

    /// Removes a stranded volume, if a host with a running agent can take it. Returns the object that exists under its name afterwards, if
    /// any.
    pub async fn withdraw(
        &self,
        volume: Volume,
        wanted: &WantedVolume,
        deadline: Instant,
    ) -> Result<Option<Volume>, Error> {
        if !self.has_other_place(&volume, wanted, deadline).await? {
            return Ok(Some(volume));
        }
        let (volumes, name) = (self.store.volumes(), &volume.metadata.name);
        let unless_gone = |outcome| match outcome {
            Err(store::Error::NotFound(..)) => Ok(()),
            outcome => outcome,
        };
        let delete = async { unless_gone(volumes.delete(&volume).await) };
        write(deadline, delete).await?;
        let mut found = match within(deadline, volumes.get(name)).await? {
            Some(found) if found.is_deleting() && self.is_stranded(&found) => found,
            // The object is gone, or the agent has answered just in time.
            other => return Ok(other),
        };
        within(deadline, deletions::record_withdrawal(&*self.store, &found)).await?;
        tracing::warn!(
            volume = name,
            node = found.spec.owner_node,
            pool = found.spec.pool,
            "the volume is placed again, because its storage host is down"
        );
        found.metadata.finalizers.retain(|f| f != FINALIZER);
        let release = async { unless_gone(volumes.update_spec(found).await.map(drop)) };
        write(deadline, release).await?;
        within(deadline, volumes.get(name)).await
    }

    /// Whether placing the volume again would choose a different pool, on a host with a running agent. The same pool on a new host does not
    /// qualify: after a takeover, the volume moves with its pool, along with anything already created for it.
    async fn has_other_place(
        &self,
        volume: &Volume,
        wanted: &WantedVolume,
        deadline: Instant,
    ) -> Result<bool, Error> {
        let Ok((_, other)) = self.place(wanted, deadline).await else {
            return Ok(false);
        };
        let nodes = self.storage_nodes(deadline).await?;
        let own = reported_pool(&nodes, &volume.spec.owner_node, &volume.spec.pool);
        let is_same_pool = own.is_some_and(|own| Some(&own.guid) == other.pool_guid.as_ref());
        Ok(!is_same_pool && !self.agents().is_down(&other.place.node))
    }
}
