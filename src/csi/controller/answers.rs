//! Calls the controller with a checked request, and converts what it returns to CSI's answer.

use std::time::Instant;

use zvolt_proto::csi;
use zvolt_proto::csi::validate_volume_capabilities_response::Confirmed;
use zvolt_proto::csi::volume_content_source::{SnapshotSource, Type, VolumeSource};
use zvolt_proto::csi::volume_health::VolumeHealthEntry;

use super::page::Page;
use crate::controller::context::Controller;
use crate::controller::holders::{published_nodes, size_of};
use crate::controller::placement::capacity::CapacityQuery;
use crate::controller::snapshots::Filter;
use crate::controller::snapshots::plan::{Member, WantedSnapshot, members};
use crate::controller::volumes::plan::health::{Health, Problems};
use crate::controller::volumes::plan::source::Source;
use crate::controller::volumes::plan::validate::check_request;
use crate::controller::volumes::plan::wanted::WantedVolume;
use crate::csi::{check, topology};
use crate::model::capability::Capability;
use crate::model::capacity::Range;
use crate::model::error::Error;
use crate::model::snapshot::Snapshot;
use crate::model::volume::Volume;
use crate::store::Store;

pub(super) fn to_i64(name: &str, bytes: u64) -> Result<i64, Error> {
    i64::try_from(bytes).map_err(|_| {
        Error::internal(format!(
            "{name} has {bytes} bytes, more than CSI can express"
        ))
    })
}

fn source_to_csi(source: Source) -> csi::VolumeContentSource {
    let source = match source {
        Source::Snapshot(snapshot_id) => Type::Snapshot(SnapshotSource { snapshot_id }),
        Source::Volume(volume_id) => Type::Volume(VolumeSource { volume_id }),
    };
    csi::VolumeContentSource {
        r#type: Some(source),
    }
}

fn volume_to_csi(
    controller: &Controller<impl Store>,
    volume: &Volume,
) -> Result<csi::Volume, Error> {
    let domain = controller.network_domain_of(volume);
    Ok(csi::Volume {
        capacity_bytes: to_i64(&volume.metadata.name, size_of(volume))?,
        volume_id: volume.metadata.name.clone(),
        content_source: Source::of(&volume.spec).map(source_to_csi),
        accessible_topology: domain.map(topology::segment).into_iter().collect(),
        ..csi::Volume::default()
    })
}

pub(super) async fn list(
    controller: &Controller<impl Store>,
    page: Page,
    deadline: Instant,
) -> Result<csi::ListVolumesResponse, Error> {
    let volumes = controller.volumes(deadline).await?;
    let (volumes, next_token) = page.select(volumes, |volume| volume.metadata.name.clone());
    let entry = |volume: &Volume| {
        Ok(csi::list_volumes_response::Entry {
            volume: Some(volume_to_csi(controller, volume)?),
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

pub(super) async fn get(
    controller: &Controller<impl Store>,
    handle: &str,
    deadline: Instant,
) -> Result<csi::ControllerGetVolumeResponse, Error> {
    let volume = controller.find_volume(handle, deadline).await?;
    Ok(csi::ControllerGetVolumeResponse {
        volume: Some(volume_to_csi(controller, &volume)?),
        status: Some(csi::controller_get_volume_response::VolumeStatus {
            published_node_ids: published_nodes(&volume),
        }),
    })
}

pub(super) async fn create(
    controller: &Controller<impl Store>,
    wanted: WantedVolume,
    deadline: Instant,
) -> Result<csi::CreateVolumeResponse, Error> {
    let volume = controller.create(wanted, deadline).await?;
    Ok(csi::CreateVolumeResponse {
        volume: Some(volume_to_csi(controller, &volume)?),
    })
}

pub(super) async fn expand(
    controller: &Controller<impl Store>,
    handle: &str,
    range: Range,
    capability: Option<Capability>,
    deadline: Instant,
) -> Result<csi::ControllerExpandVolumeResponse, Error> {
    let expanded = controller
        .expand(handle, range, capability, deadline)
        .await?;
    Ok(csi::ControllerExpandVolumeResponse {
        capacity_bytes: to_i64(handle, expanded.bytes)?,
        node_expansion_required: expanded.needs_node_expansion,
    })
}

pub(super) fn validate(
    request: &csi::ValidateVolumeCapabilitiesRequest,
    volume: &Volume,
) -> csi::ValidateVolumeCapabilitiesResponse {
    let checked = check::capabilities(&request.volume_capabilities).and_then(|asked| {
        check_request(
            volume,
            &asked,
            &request.parameters,
            &request.mutable_parameters,
        )
    });
    match checked {
        Ok(()) => csi::ValidateVolumeCapabilitiesResponse {
            confirmed: Some(Confirmed {
                volume_context: request.volume_context.clone(),
                volume_capabilities: request.volume_capabilities.clone(),
                parameters: request.parameters.clone(),
                mutable_parameters: request.mutable_parameters.clone(),
            }),
            message: String::new(),
        },
        Err(refusal) => csi::ValidateVolumeCapabilitiesResponse {
            confirmed: None,
            message: refusal.message,
        },
    }
}

pub(super) async fn get_capacity(
    controller: &Controller<impl Store>,
    query: CapacityQuery,
    deadline: Instant,
) -> Result<csi::GetCapacityResponse, Error> {
    let Some(capacity) = controller.get_capacity(query, deadline).await? else {
        return Ok(csi::GetCapacityResponse::default());
    };
    let signed = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
    Ok(csi::GetCapacityResponse {
        available_capacity: signed(capacity.available),
        maximum_volume_size: Some(signed(capacity.largest)),
        minimum_volume_size: Some(signed(capacity.smallest)),
    })
}

fn health_to_csi((volume_id, problems): (String, Problems)) -> csi::VolumeHealth {
    let entry = |((health, reason), message)| VolumeHealthEntry {
        status: match health {
            Health::Degraded => csi::VolumeHealthErrorType::Degraded,
            Health::Inaccessible => csi::VolumeHealthErrorType::Inaccessible,
            Health::DataLoss => csi::VolumeHealthErrorType::DataLoss,
        }
        .into(),
        reason,
        message,
    };
    csi::VolumeHealth {
        volume_id,
        health_statuses: problems.into_iter().map(entry).collect(),
    }
}

pub(super) async fn health(
    controller: &Controller<impl Store>,
    handle: &str,
    deadline: Instant,
) -> Result<csi::ControllerGetVolumeHealthResponse, Error> {
    let problems = controller.health(handle, deadline).await?;
    Ok(csi::ControllerGetVolumeHealthResponse {
        volume_health: Some(health_to_csi((handle.to_owned(), problems))),
    })
}

pub(super) async fn list_health(
    controller: &Controller<impl Store>,
    page: Page,
    deadline: Instant,
) -> Result<csi::ControllerListVolumeHealthResponse, Error> {
    let unhealthy = controller.list_health(deadline).await?;
    let (entries, next_token) = page.select(unhealthy, |(handle, _)| handle.clone());
    Ok(csi::ControllerListVolumeHealthResponse {
        entries: entries.into_iter().map(health_to_csi).collect(),
        next_token,
    })
}

fn member_to_csi(member: Member) -> Result<csi::Snapshot, Error> {
    Ok(csi::Snapshot {
        size_bytes: to_i64(&member.id, member.bytes)?,
        snapshot_id: member.id,
        source_volume_id: member.volume,
        creation_time: member
            .created
            .map(|seconds| zvolt_proto::Timestamp { seconds, nanos: 0 }),
        ready_to_use: member.is_ready,
        group_snapshot_id: member.group.unwrap_or_default(),
        ..csi::Snapshot::default()
    })
}

fn members_to_csi(snapshot: &Snapshot) -> Result<Vec<csi::Snapshot>, Error> {
    members(snapshot).map(member_to_csi).collect()
}

fn group_to_csi(snapshot: &Snapshot) -> Result<csi::VolumeGroupSnapshot, Error> {
    let snapshots = members_to_csi(snapshot)?;
    Ok(csi::VolumeGroupSnapshot {
        group_snapshot_id: snapshot.metadata.name.clone(),
        // All members are taken at the same time.
        creation_time: snapshots.first().and_then(|member| member.creation_time),
        ready_to_use: snapshots.iter().all(|member| member.ready_to_use),
        snapshots,
    })
}

pub(super) async fn create_snapshot(
    controller: &Controller<impl Store>,
    wanted: WantedSnapshot,
    deadline: Instant,
) -> Result<csi::CreateSnapshotResponse, Error> {
    let snapshot = controller.create_snapshot(wanted, deadline).await?;
    Ok(csi::CreateSnapshotResponse {
        snapshot: members_to_csi(&snapshot)?.into_iter().next(),
    })
}

pub(super) async fn list_snapshots(
    controller: &Controller<impl Store>,
    filter: Filter,
    page: Page,
    deadline: Instant,
) -> Result<csi::ListSnapshotsResponse, Error> {
    let members = controller.list_snapshots(filter, deadline).await?;
    let (members, next_token) = page.select(members, |member| member.id.clone());
    let entry = |member| {
        Ok(csi::list_snapshots_response::Entry {
            snapshot: Some(member_to_csi(member)?),
        })
    };
    Ok(csi::ListSnapshotsResponse {
        entries: members
            .into_iter()
            .map(entry)
            .collect::<Result<_, Error>>()?,
        next_token,
    })
}

pub(super) async fn get_snapshot(
    controller: &Controller<impl Store>,
    id: &str,
    deadline: Instant,
) -> Result<csi::GetSnapshotResponse, Error> {
    let member = controller.get_snapshot(id, deadline).await?;
    Ok(csi::GetSnapshotResponse {
        snapshot: Some(member_to_csi(member)?),
    })
}

pub(super) async fn create_group(
    controller: &Controller<impl Store>,
    wanted: WantedSnapshot,
    deadline: Instant,
) -> Result<csi::CreateVolumeGroupSnapshotResponse, Error> {
    let group = controller.create_group(wanted, deadline).await?;
    Ok(csi::CreateVolumeGroupSnapshotResponse {
        group_snapshot: Some(group_to_csi(&group)?),
    })
}

pub(super) async fn get_group(
    controller: &Controller<impl Store>,
    id: &str,
    snapshot_ids: &[String],
    deadline: Instant,
) -> Result<csi::GetVolumeGroupSnapshotResponse, Error> {
    let group = controller.get_group(id, snapshot_ids, deadline).await?;
    Ok(csi::GetVolumeGroupSnapshotResponse {
        group_snapshot: Some(group_to_csi(&group)?),
    })
}
