//! The gRPC side of the controller: checks each request and forwards it.

use std::sync::Arc;

use tonic::{Request, Response, Status};
use zvolt_proto::csi;
use zvolt_proto::csi::controller_service_capability::rpc::Type as Rpc;
use zvolt_proto::csi::controller_service_capability::{self, Type};

use super::answers;
use super::page::{Entries, Page};
use crate::controller::context::Controller;
use crate::controller::holders::{Consumer, volume_not_found};
use crate::controller::snapshots::Filter;
use crate::csi::calls::{Calls, Work};
use crate::csi::check::{self, VolumeId};
use crate::csi::requests::RpcRequest;
use crate::model::capacity::Range;
use crate::model::error::Error;
use crate::model::parameters::Changes;
use crate::model::quote;
use crate::model::snapshot::parse_id;
use crate::store::Store;

const CAPABILITIES: [Rpc; 16] = [
    Rpc::CreateDeleteVolume,
    Rpc::PublishUnpublishVolume,
    Rpc::ListVolumes,
    Rpc::GetCapacity,
    Rpc::CreateDeleteSnapshot,
    Rpc::ListSnapshots,
    Rpc::CloneVolume,
    Rpc::PublishReadonly,
    Rpc::ExpandVolume,
    Rpc::ListVolumesPublishedNodes,
    Rpc::GetVolume,
    Rpc::SingleNodeMultiWriter,
    Rpc::ModifyVolume,
    Rpc::GetSnapshot,
    Rpc::GetVolumeHealth,
    Rpc::ListVolumeHealth,
];

/// The Controller and GroupController services. They share their locks, because both work on the same volumes and
/// snapshots.
#[derive(Debug)]
pub struct ControllerService<S> {
    controller: Arc<Controller<S>>,
    calls: Calls,
}

impl<S: Store> ControllerService<S> {
    pub fn new(controller: Arc<Controller<S>>, calls: Calls) -> Self {
        Self { controller, calls }
    }

    /// Answers one call: `start` checks the request and returns the work for the controller.
    pub async fn serve<M: RpcRequest, T: Send + 'static>(
        &self,
        request: Request<M>,
        start: impl FnOnce(Arc<Controller<S>>, M) -> Result<Work<T>, Error>,
    ) -> Result<Response<T>, Status> {
        let controller = self.controller.clone();
        self.calls
            .serve(request, |message| start(controller, message))
            .await
    }
}

#[tonic::async_trait]
impl<S: Store> csi::controller_server::Controller for ControllerService<S> {
    async fn create_volume(
        &self,
        request: Request<csi::CreateVolumeRequest>,
    ) -> Result<Response<csi::CreateVolumeResponse>, Status> {
        self.serve(request, |controller, message| {
            let wanted = check::volume(&message)?;
            Ok(Work::on_volume(
                wanted.handle.clone(),
                move |deadline| async move { answers::create(&controller, wanted, deadline).await },
            ))
        })
        .await
    }

    async fn delete_volume(
        &self,
        request: Request<csi::DeleteVolumeRequest>,
    ) -> Result<Response<csi::DeleteVolumeResponse>, Status> {
        self.serve(request, |controller, message| {
            let VolumeId::Handle(handle) = check::volume_id(&message.volume_id)? else {
                return Ok(Work::Done(csi::DeleteVolumeResponse {}));
            };
            Ok(Work::on_volume(
                handle.clone(),
                move |deadline| async move {
                    controller.delete(&handle, deadline).await?;
                    Ok(csi::DeleteVolumeResponse {})
                },
            ))
        })
        .await
    }

    async fn controller_publish_volume(
        &self,
        request: Request<csi::ControllerPublishVolumeRequest>,
    ) -> Result<Response<csi::ControllerPublishVolumeResponse>, Status> {
        self.serve(request, |controller, message| {
            let volume = check::volume_id(&message.volume_id)?;
            check::node_id(&message.node_id)?;
            let capability = check::capability(message.volume_capability.as_ref())?;
            let consumer = Consumer::new(&message.node_id, capability, message.readonly);
            let handle = handle_or_not_found(volume)?;
            Ok(Work::on_volume(
                handle.clone(),
                move |deadline| async move {
                    let publish_context = controller.publish(&handle, &consumer, deadline).await?;
                    Ok(csi::ControllerPublishVolumeResponse { publish_context })
                },
            ))
        })
        .await
    }

    async fn controller_unpublish_volume(
        &self,
        request: Request<csi::ControllerUnpublishVolumeRequest>,
    ) -> Result<Response<csi::ControllerUnpublishVolumeResponse>, Status> {
        self.serve(request, |controller, message| {
            let volume = check::volume_id(&message.volume_id)?;
            // An empty node ID means every node (CSI, ControllerUnpublishVolume).
            let node = Some(message.node_id).filter(|id| !id.is_empty());
            node.as_deref().map_or(Ok(()), check::node_id)?;
            let VolumeId::Handle(handle) = volume else {
                return Ok(Work::Done(csi::ControllerUnpublishVolumeResponse {}));
            };
            Ok(Work::on_volume(
                handle.clone(),
                move |deadline| async move {
                    controller
                        .unpublish(&handle, node.as_deref(), deadline)
                        .await?;
                    Ok(csi::ControllerUnpublishVolumeResponse {})
                },
            ))
        })
        .await
    }

    async fn validate_volume_capabilities(
        &self,
        request: Request<csi::ValidateVolumeCapabilitiesRequest>,
    ) -> Result<Response<csi::ValidateVolumeCapabilitiesResponse>, Status> {
        self.serve(request, |controller, message| {
            let volume = check::volume_id(&message.volume_id)?;
            if message.volume_capabilities.is_empty() {
                return Err(Error::invalid(
                    "volume_capabilities is missing: name what is to be validated",
                ));
            }
            let handle = handle_or_not_found(volume)?;
            Ok(Work::read_only(move |deadline| async move {
                let volume = controller.find_volume(&handle, deadline).await?;
                Ok(answers::validate(&message, &volume))
            }))
        })
        .await
    }

    async fn controller_expand_volume(
        &self,
        request: Request<csi::ControllerExpandVolumeRequest>,
    ) -> Result<Response<csi::ControllerExpandVolumeResponse>, Status> {
        self.serve(request, |controller, message| {
            let volume = check::volume_id(&message.volume_id)?;
            let requested = message
                .capacity_range
                .ok_or_else(|| Error::invalid("capacity_range is missing"))?;
            let range = Range::new(requested.required_bytes, requested.limit_bytes)?;
            if range == Range::default() {
                return Err(Error::invalid(
                    "capacity_range is empty: say how large the volume is to be",
                ));
            }
            let capability = match &message.volume_capability {
                None => None,
                given => Some(check::capability(given.as_ref())?),
            };
            let handle = handle_or_not_found(volume)?;
            Ok(Work::on_volume(
                handle.clone(),
                move |deadline| async move {
                    answers::expand(&controller, &handle, range, capability, deadline).await
                },
            ))
        })
        .await
    }

    async fn controller_modify_volume(
        &self,
        request: Request<csi::ControllerModifyVolumeRequest>,
    ) -> Result<Response<csi::ControllerModifyVolumeResponse>, Status> {
        self.serve(request, |controller, message| {
            let volume = check::volume_id(&message.volume_id)?;
            let changes = Changes::parse(&message.mutable_parameters)?;
            if changes.is_empty() {
                return Err(Error::invalid(
                    "mutable_parameters is missing: name what is to be changed",
                ));
            }
            let handle = handle_or_not_found(volume)?;
            Ok(Work::on_volume(
                handle.clone(),
                move |deadline| async move {
                    controller.modify(&handle, changes, deadline).await?;
                    Ok(csi::ControllerModifyVolumeResponse {})
                },
            ))
        })
        .await
    }

    async fn get_capacity(
        &self,
        request: Request<csi::GetCapacityRequest>,
    ) -> Result<Response<csi::GetCapacityResponse>, Status> {
        self.serve(request, |controller, message| {
            let Some(query) = check::capacity(&message)? else {
                return Ok(Work::Done(csi::GetCapacityResponse::default()));
            };
            Ok(Work::read_only(move |deadline| async move {
                answers::get_capacity(&controller, query, deadline).await
            }))
        })
        .await
    }

    async fn list_volumes(
        &self,
        request: Request<csi::ListVolumesRequest>,
    ) -> Result<Response<csi::ListVolumesResponse>, Status> {
        self.serve(request, |controller, message| {
            let page = Page::new(
                message.max_entries,
                &message.starting_token,
                Entries::Volumes,
            )?;
            Ok(Work::read_only(move |deadline| async move {
                answers::list(&controller, page, deadline).await
            }))
        })
        .await
    }

    async fn controller_get_volume(
        &self,
        request: Request<csi::ControllerGetVolumeRequest>,
    ) -> Result<Response<csi::ControllerGetVolumeResponse>, Status> {
        self.serve(request, |controller, message| {
            let handle = handle_or_not_found(check::volume_id(&message.volume_id)?)?;
            Ok(Work::read_only(move |deadline| async move {
                answers::get(&controller, &handle, deadline).await
            }))
        })
        .await
    }

    async fn controller_list_volume_health(
        &self,
        request: Request<csi::ControllerListVolumeHealthRequest>,
    ) -> Result<Response<csi::ControllerListVolumeHealthResponse>, Status> {
        self.serve(request, |controller, message| {
            let page = Page::new(
                message.max_entries,
                &message.starting_token,
                Entries::Volumes,
            )?;
            Ok(Work::read_only(move |deadline| async move {
                answers::list_health(&controller, page, deadline).await
            }))
        })
        .await
    }

    async fn controller_get_volume_health(
        &self,
        request: Request<csi::ControllerGetVolumeHealthRequest>,
    ) -> Result<Response<csi::ControllerGetVolumeHealthResponse>, Status> {
        self.serve(request, |controller, message| {
            let handle = handle_or_not_found(check::volume_id(&message.volume_id)?)?;
            Ok(Work::read_only(move |deadline| async move {
                answers::health(&controller, &handle, deadline).await
            }))
        })
        .await
    }

    async fn create_snapshot(
        &self,
        request: Request<csi::CreateSnapshotRequest>,
    ) -> Result<Response<csi::CreateSnapshotResponse>, Status> {
        self.serve(request, |controller, message| {
            let wanted = check::snapshot(&message)?;
            let object = wanted.object.clone();
            Ok(Work::on_snapshot(&object, move |deadline| async move {
                answers::create_snapshot(&controller, wanted, deadline).await
            }))
        })
        .await
    }

    async fn delete_snapshot(
        &self,
        request: Request<csi::DeleteSnapshotRequest>,
    ) -> Result<Response<csi::DeleteSnapshotResponse>, Status> {
        self.serve(request, |controller, message| {
            check::string("snapshot_id", &message.snapshot_id)?;
            let Some((volume, object)) = parse_id(&message.snapshot_id) else {
                return Ok(Work::Done(csi::DeleteSnapshotResponse {}));
            };
            let (volume, object) = (volume.to_owned(), object.to_owned());
            Ok(Work::on_snapshot(
                &object.clone(),
                move |deadline| async move {
                    controller
                        .delete_snapshot((&volume, &object), deadline)
                        .await?;
                    Ok(csi::DeleteSnapshotResponse {})
                },
            ))
        })
        .await
    }

    async fn list_snapshots(
        &self,
        request: Request<csi::ListSnapshotsRequest>,
    ) -> Result<Response<csi::ListSnapshotsResponse>, Status> {
        self.serve(request, |controller, message| {
            let filter = Filter {
                volume: optional_filter("source_volume_id", message.source_volume_id)?,
                snapshot: optional_filter("snapshot_id", message.snapshot_id)?,
            };
            let page = Page::new(
                message.max_entries,
                &message.starting_token,
                Entries::Snapshots,
            )?;
            Ok(Work::read_only(move |deadline| async move {
                answers::list_snapshots(&controller, filter, page, deadline).await
            }))
        })
        .await
    }

    async fn get_snapshot(
        &self,
        request: Request<csi::GetSnapshotRequest>,
    ) -> Result<Response<csi::GetSnapshotResponse>, Status> {
        self.serve(request, |controller, message| {
            check::string("snapshot_id", &message.snapshot_id)?;
            Ok(Work::read_only(move |deadline| async move {
                answers::get_snapshot(&controller, &message.snapshot_id, deadline).await
            }))
        })
        .await
    }

    async fn controller_get_capabilities(
        &self,
        request: Request<csi::ControllerGetCapabilitiesRequest>,
    ) -> Result<Response<csi::ControllerGetCapabilitiesResponse>, Status> {
        let capability = |rpc: Rpc| csi::ControllerServiceCapability {
            r#type: Some(Type::Rpc(controller_service_capability::Rpc {
                r#type: rpc.into(),
            })),
        };
        let answer = csi::ControllerGetCapabilitiesResponse {
            capabilities: CAPABILITIES.into_iter().map(capability).collect(),
        };
        self.serve(request, |_, _| Ok(Work::Done(answer))).await
    }
}

/// Returns the handle. An ID that this driver never assigns is NotFound.
fn handle_or_not_found(volume: VolumeId) -> Result<String, Error> {
    match volume {
        VolumeId::Handle(handle) => Ok(handle),
        VolumeId::Foreign(id) => Err(volume_not_found(&quote(&id))),
    }
}

/// An optional filter of ListSnapshots.
fn optional_filter(field: &str, given: String) -> Result<Option<String>, Error> {
    if given.is_empty() {
        return Ok(None);
    }
    check::string(field, &given)?;
    Ok(Some(given))
}
