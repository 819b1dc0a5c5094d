//! GetCapacity: the space that is left in the pools for new volumes.

use std::time::Instant;

use zvolt_proto::csi;

use crate::controller::context::Controller;
use crate::controller::volumes::wanted::agree_on_fs_type;
use crate::csi::{check, topology};
use crate::model::capacity;
use crate::model::error::Error;
use crate::model::parameters::{DEFAULT_BLOCK, Parameters};
use crate::model::placement::{Demand, Reach, supply};
use crate::model::volume::{FsType, Provisioning, VolumeMode, VolumeType};
use crate::store::Store;

/// A checked GetCapacity request.
#[derive(Debug, Clone)]
pub struct CapacityQuery {
    pools: Vec<String>,
    reach: Reach,
    block: u64,
    provisioning: Provisioning,
    /// The filesystem on the zvol; `None` for a raw device or an NFS volume, or if the request has no capabilities.
    fs_type: Option<FsType>,
}

impl CapacityQuery {
    /// Checks the request; `None` if the driver cannot create such volumes at all.
    pub fn parse(request: &csi::GetCapacityRequest) -> Result<Option<Self>, Error> {
        let parameters = match request.parameters.is_empty() {
            true => None,
            false => Some(Parameters::parse(&request.parameters)?),
        };
        let Some(reach) = topology::parse_accessible(request.accessible_topology.as_ref()) else {
            return Ok(None);
        };
        let volume_type = parameters
            .as_ref()
            .map(|p| p.volume_type)
            .unwrap_or_default();
        let parameter = parameters.as_ref().and_then(|p| p.fs_type);
        let fs_type = match request.volume_capabilities.as_slice() {
            [] => None,
            given => match check::capabilities(given) {
                Ok(asked) if asked.check(volume_type, None).is_err() => return Ok(None),
                Ok(_) if volume_type == VolumeType::Filesystem => None,
                Ok(asked) if asked.volume_mode() == VolumeMode::Filesystem => {
                    Some(agree_on_fs_type(asked.fs_type(), parameter)?.unwrap_or_default())
                }
                Ok(_) => None,
                Err(_) => return Ok(None),
            },
        };
        let block = parameters.as_ref().and_then(|p| p.block);
        Ok(Some(Self {
            reach,
            block: block.unwrap_or(DEFAULT_BLOCK),
            provisioning: parameters
                .as_ref()
                .map(|p| p.tuning.provisioning)
                .unwrap_or_default(),
            pools: parameters.map(|p| p.pools).unwrap_or_default(),
            fs_type,
        }))
    }
}

impl<S: Store> Controller<S> {
    /// Reports the space that is left for volumes that match the query. A thin volume may exceed that space, but not the size of its pool.
    pub async fn get_capacity(
        &self,
        query: CapacityQuery,
        deadline: Instant,
    ) -> Result<csi::GetCapacityResponse, Error> {
        let Some(reach) = self.config.reach(&query.reach) else {
            return Ok(csi::GetCapacityResponse::default());
        };
        let (mut nodes, claims) = self.pools_and_claims(deadline).await?;
        let agents = self.agents();
        nodes.retain(|host| !host.spec.unschedulable && !agents.is_down(&host.spec.node_name));
        let demand = Demand {
            node: None,
            pools: &query.pools,
            reach,
            bytes: 0,
            block: query.block,
            provisioning: query.provisioning,
        };
        let supply = supply(&nodes, &claims, &demand);
        let largest = supply.largest.min(capacity::max_size(query.fs_type));
        let smallest = capacity::min_size(query.block, query.fs_type);
        let signed = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
        Ok(csi::GetCapacityResponse {
            available_capacity: signed(supply.available),
            maximum_volume_size: Some(signed(largest)),
            minimum_volume_size: Some(signed(smallest)),
        })
    }
}
