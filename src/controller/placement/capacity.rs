//! GetCapacity: the space that is left in the pools for new volumes.

use std::collections::HashMap;
use std::time::Instant;

use crate::controller::context::Controller;
use crate::model::capability::{Capabilities, agree_on_fs_type};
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

/// The space that is left, and the sizes that a new volume can have, in bytes.
#[derive(Debug, Clone, Copy)]
pub struct Capacity {
    pub available: u64,
    pub largest: u64,
    pub smallest: u64,
}

impl CapacityQuery {
    /// Checks the request; `None` if the driver cannot create such volumes at all.
    /// `reach` is `None` if no node can have the requested topology.
    pub fn new(
        parameters: &HashMap<String, String>,
        reach: Option<Reach>,
        capabilities: Option<&Capabilities>,
    ) -> Result<Option<Self>, Error> {
        let parameters = match parameters.is_empty() {
            true => None,
            false => Some(Parameters::parse(parameters)?),
        };
        let Some(reach) = reach else {
            return Ok(None);
        };
        let volume_type = parameters
            .as_ref()
            .map(|p| p.volume_type)
            .unwrap_or_default();
        let parameter = parameters.as_ref().and_then(|p| p.fs_type);
        let fs_type = match capabilities {
            Some(asked) if asked.check(volume_type, None).is_err() => return Ok(None),
            Some(_) if volume_type == VolumeType::Filesystem => None,
            Some(asked) if asked.volume_mode() == VolumeMode::Filesystem => {
                Some(agree_on_fs_type(asked.fs_type(), parameter)?.unwrap_or_default())
            }
            _ => None,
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
    /// Returns `None` if the query names a network domain although the network is flat.
    pub async fn get_capacity(
        &self,
        query: CapacityQuery,
        deadline: Instant,
    ) -> Result<Option<Capacity>, Error> {
        let Some(reach) = self.config.reach(&query.reach) else {
            return Ok(None);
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
        Ok(Some(Capacity {
            available: supply.available,
            largest,
            smallest,
        }))
    }
}
