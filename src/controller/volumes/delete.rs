//! DeleteVolume. A volume with snapshots or clones can be deleted: the agent keeps the data that they need.

use std::time::Instant;

use crate::controller::context::{Controller, finish};
use crate::controller::deletions;
use crate::controller::holders::{check_unpublished, holders};
use crate::controller::wait::{delete_and_wait, wait_until, within};
use crate::model::error::Error;
use crate::model::volume::Volume;
use crate::ops::Timeline;
use crate::store::{Objects, Store};

impl<S: Store> Controller<S> {
    /// Deletes the volume and waits until it is gone. Succeeds if it does not exist.
    pub async fn delete(&self, handle: &str, deadline: Instant) -> Result<(), Error> {
        let mut timeline = self.timeline("DeleteVolume", handle);
        let outcome = self.run_delete(&mut timeline, handle, deadline).await;
        finish(timeline, outcome)
    }

    async fn run_delete(
        &self,
        timeline: &mut Timeline,
        handle: &str,
        deadline: Instant,
    ) -> Result<(), Error> {
        let volumes = self.store.volumes();
        let (mut found, mut watch) = within(deadline, volumes.get_and_watch(handle)).await?;
        if found
            .as_ref()
            .is_some_and(|volume| self.is_being_released(volume))
        {
            let what = "has not been released by its nodes";
            let released = wait_until(&mut watch, found, deadline, what, |volume| {
                let must_wait = volume.is_some_and(|volume| self.is_being_released(volume));
                (!must_wait).then(|| Ok(volume.cloned()))
            });
            found = timeline.wait("volume.await-fenced", released).await?;
        }
        let Some(volume) = found else {
            return Ok(());
        };
        if volume.is_deleting() || holders(&volume).is_empty() {
            within(deadline, deletions::record_volume(&*self.store, &volume)).await?;
        }
        let delete = delete_and_wait(volumes, &mut watch, volume, check_unpublished, deadline);
        timeline.wait("volume.delete", delete).await
    }

    /// Whether the volume is still held, but all its admissions belong to direct attach and are ending. Kubernetes does not know about
    /// these admissions, so it deletes a volume as soon as its last pod and its PVC are gone.
    fn is_being_released(&self, volume: &Volume) -> bool {
        let mut mapped = volume.status.mapped_initiators.iter();
        self.config.has_direct_attach
            && !holders(volume).is_empty()
            && mapped.all(|mapping| mapping.direct.as_ref().is_some_and(|direct| direct.ending))
    }
}
