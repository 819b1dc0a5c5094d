//! Asks the host of a replica whether it could serve the volume.

use super::Job;
use super::route::Route;
use crate::agent::copies::is_blocked;
use crate::agent::copies::protocol::{Action, Examination, INVALID_REQUEST, Image};
use crate::agent::host::copies::CopyHost;
use crate::agent::host::failure::Failure;
use crate::model::truncate;
use crate::model::volume::{Volume, VolumeMode};
use crate::store::Store;

fn is_raw_and_attached(volume: &Volume) -> bool {
    let status = &volume.status;
    volume.spec.volume_mode == VolumeMode::Block
        && !(status.mapped_initiators.is_empty() && status.published_initiators.is_empty())
}

impl<S: Store, H: CopyHost> Job<'_, S, H> {
    /// Call it at the end of a round's transfers, with their failure if any. `before` are the volumes as they were when the round began.
    /// A request that fails does not stop the round, because an older agent does not know it.
    pub(super) fn examine_replicas(
        &self,
        before: &[Volume],
        routes: &mut [Route],
        failure: Option<&Failure>,
    ) {
        for route in routes {
            let image = match failure {
                None => self.image(before, route).map(Some),
                // Such a replica may wait for long, or for the very reservation that the examination drops.
                Some(failure) if is_blocked(failure) => Ok(None),
                Some(_) => return,
            };
            if let Err(error) = image.and_then(|image| self.examine_replica(route, image)) {
                tracing::debug!(%error, volume = route.subject.handle, "it is not known whether its replica could be served");
            }
        }
    }

    /// For an earlier round, of which it is not known any more whether a node had the device. A mark that it already has stays.
    pub(super) fn mark_images_open(&self, routes: &mut [Route]) -> Result<(), Failure> {
        for route in routes {
            match self.examine_replica(route, Some(Image::Open)) {
                // An older agent keeps no marks.
                Err(failure) if failure.message.contains(INVALID_REQUEST) => {}
                marked => marked?,
            }
        }
        Ok(())
    }

    fn image(&self, before: &[Volume], route: &mut Route) -> Result<Image, Failure> {
        let mut is_open = before
            .iter()
            .any(|v| v.metadata.name == route.subject.handle && is_raw_and_attached(v));
        if !is_open && route.volume.spec.volume_mode == VolumeMode::Block {
            self.refresh(&mut route.volume)?;
            is_open = is_raw_and_attached(&route.volume);
        }
        Ok(if is_open { Image::Open } else { Image::Closed })
    }

    fn examine_replica(&self, route: &mut Route, image: Option<Image>) -> Result<(), Failure> {
        let mut spec = Box::new(route.volume.spec.clone());
        // These can be large, and do not concern the replica.
        spec.failovers.clear();
        spec.arrival = None;
        let obstacle: Option<String> =
            self.ask(&route.subject, Action::Examine(Examination { spec, image }))?;
        let obstacle = truncate(&obstacle.unwrap_or_default(), 1000);
        self.update_copy(&mut route.volume, &route.subject.place, |copy| {
            copy.obstacle.clone_from(&obstacle)
        })
    }
}
