//! Reads what the health of volumes is derived from.

use std::time::Instant;

use super::plan::health::{Problems, volume_health};
use crate::controller::context::Controller;
use crate::model::error::Error;
use crate::store::Store;

impl<S: Store> Controller<S> {
    pub async fn health(&self, handle: &str, deadline: Instant) -> Result<Problems, Error> {
        let volume = self.find_volume(handle, deadline).await?;
        let nodes = self.storage_nodes(deadline).await?;
        Ok(volume_health(&volume, &nodes))
    }

    /// The handle and the health of every volume that has a problem.
    pub async fn list_health(&self, deadline: Instant) -> Result<Vec<(String, Problems)>, Error> {
        let nodes = self.storage_nodes(deadline).await?;
        let volumes = self.volumes(deadline).await?;
        Ok(volumes
            .iter()
            .map(|volume| (volume.metadata.name.clone(), volume_health(volume, &nodes)))
            .filter(|(_, problems)| !problems.is_empty())
            .collect())
    }
}
