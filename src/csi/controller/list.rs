//! ListVolumes and ControllerGetVolume, for volumes in any state.

use std::time::Instant;

use zvolt_proto::csi;

use super::page::Page;
use crate::controller::context::Controller;
use crate::controller::context::Topology;
use crate::controller::holders::published_nodes;
use crate::controller::holders::size_of;
use crate::controller::volumes::source::Source;
use crate::controller::wait::within;
use crate::csi::topology;
use crate::model::error::Error;
use crate::model::volume::Volume;
use crate::store::{Objects, Store};

pub fn to_i64(name: &str, bytes: u64) -> Result<i64, Error> {
    i64::try_from(bytes).map_err(|_| {
        Error::internal(format!(
            "{name} has {bytes} bytes, more than CSI can express"
        ))
    })
}

impl<S: Store> Controller<S> {
    pub fn to_csi(&self, volume: &Volume) -> Result<csi::Volume, Error> {
        let domain = match self.config.topology {
            Topology::Domains => volume.spec.network_domain.as_deref(),
            Topology::Flat => None,
        };
        Ok(csi::Volume {
            capacity_bytes: to_i64(&volume.metadata.name, size_of(volume))?,
            volume_id: volume.metadata.name.clone(),
            content_source: Source::of(&volume.spec).map(Source::into_csi),
            accessible_topology: domain.map(topology::segment).into_iter().collect(),
            ..csi::Volume::default()
        })
    }

    pub async fn list(
        &self,
        page: Page,
        deadline: Instant,
    ) -> Result<csi::ListVolumesResponse, Error> {
        let volumes = within(deadline, self.store.volumes().list()).await?.objects;
        let (volumes, next_token) = page.select(volumes, |volume| volume.metadata.name.clone());
        let entry = |volume: &Volume| {
            Ok(csi::list_volumes_response::Entry {
                volume: Some(self.to_csi(volume)?),
                status: Some(csi::list_volumes_response::VolumeStatus {
                    published_node_ids: published_nodes(volume),
                }),
            })
        };
        Ok(csi::ListVolumesResponse {
            entries: volumes.iter().map(entry).collect::<Result<_, Error>>()?,
            next_token,
        })
    }

    pub async fn get(
        &self,
        handle: &str,
        deadline: Instant,
    ) -> Result<csi::ControllerGetVolumeResponse, Error> {
        let volume = self.find_volume(handle, deadline).await?;
        Ok(csi::ControllerGetVolumeResponse {
            volume: Some(self.to_csi(&volume)?),
            status: Some(csi::controller_get_volume_response::VolumeStatus {
                published_node_ids: published_nodes(&volume),
            }),
        })
    }
}
