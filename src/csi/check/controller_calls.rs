//! Validates the messages that create volumes and snapshots or ask for capacity, and converts them to the types of `crate::controller`.

use zvolt_proto::csi;
use zvolt_proto::csi::volume_content_source::{SnapshotSource, Type, VolumeSource};

use super::{capabilities, id, string};
use crate::controller::placement::capacity::CapacityQuery;
use crate::controller::snapshots::plan::WantedSnapshot;
use crate::controller::volumes::plan::source::Source;
use crate::controller::volumes::plan::wanted::{VolumeRequest, WantedVolume};
use crate::csi::topology;
use crate::model::capacity::Range;
use crate::model::error::Error;

pub fn volume(request: &csi::CreateVolumeRequest) -> Result<WantedVolume, Error> {
    string("name", &request.name)?;
    let asked = request.capacity_range.unwrap_or_default();
    WantedVolume::new(VolumeRequest {
        name: &request.name,
        capabilities: capabilities(&request.volume_capabilities)?,
        parameters: &request.parameters,
        mutable_parameters: &request.mutable_parameters,
        reach: topology::parse_requirement(request.accessibility_requirements.as_ref()),
        source: request.volume_content_source.as_ref().map(source),
        range: Range::new(asked.required_bytes, asked.limit_bytes),
    })
}

fn source(given: &csi::VolumeContentSource) -> Result<Source, Error> {
    let source = match &given.r#type {
        Some(Type::Snapshot(SnapshotSource { snapshot_id })) => {
            string("volume_content_source.snapshot_id", snapshot_id)?;
            Source::Snapshot(snapshot_id.clone())
        }
        Some(Type::Volume(VolumeSource { volume_id })) => {
            string("volume_content_source.volume_id", volume_id)?;
            Source::Volume(volume_id.clone())
        }
        None => {
            return Err(Error::invalid(
                "volume_content_source is empty: name a snapshot or a volume",
            ));
        }
    };
    Ok(source)
}

/// `None` if the driver cannot create such volumes at all.
pub fn capacity(request: &csi::GetCapacityRequest) -> Result<Option<CapacityQuery>, Error> {
    let reach = topology::parse_accessible(request.accessible_topology.as_ref());
    let asked = match request.volume_capabilities.as_slice() {
        [] => None,
        given => Some(capabilities(given)?),
    };
    CapacityQuery::new(&request.parameters, reach, asked.as_ref())
}

pub fn snapshot(request: &csi::CreateSnapshotRequest) -> Result<WantedSnapshot, Error> {
    string("name", &request.name)?;
    // A foreign ID is looked up like any other, and not found.
    id("source_volume_id", &request.source_volume_id)?;
    let wanted = WantedSnapshot::single(
        &request.name,
        &request.source_volume_id,
        &request.parameters,
    )?;
    let asked = request.accessibility_requirements.as_ref();
    if asked.is_some_and(|asked| !asked.requisite.is_empty() || !asked.preferred.is_empty()) {
        return Err(Error::invalid(
            "accessibility_requirements are not supported: a snapshot stays with its volume, leave them out",
        ));
    }
    Ok(wanted)
}

pub fn group_snapshot(
    request: &csi::CreateVolumeGroupSnapshotRequest,
) -> Result<WantedSnapshot, Error> {
    string("name", &request.name)?;
    if request.source_volume_ids.is_empty() {
        return Err(Error::invalid(
            "source_volume_ids is missing: name the volumes of the group",
        ));
    }
    let volumes = request.source_volume_ids.clone();
    for volume in &volumes {
        id("source_volume_ids", volume)?;
    }
    WantedSnapshot::group(&request.name, volumes, &request.parameters)
}
