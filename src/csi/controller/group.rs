//! The GroupController service: atomic snapshots of several volumes. All volumes of a group must be in the same pool on the same host,
//! because ZFS snapshots are atomic only within a pool.

use tonic::{Request, Response, Status};
use zvolt_proto::csi;
use zvolt_proto::csi::group_controller_service_capability::rpc::Type as Rpc;
use zvolt_proto::csi::group_controller_service_capability::{self, Type};

use super::ControllerService;
use super::answers;
use crate::csi::calls::Work;
use crate::csi::check::{self, VolumeId};
use crate::store::Store;

#[tonic::async_trait]
impl<S: Store> csi::group_controller_server::GroupController for ControllerService<S> {
    async fn group_controller_get_capabilities(
        &self,
        request: Request<csi::GroupControllerGetCapabilitiesRequest>,
    ) -> Result<Response<csi::GroupControllerGetCapabilitiesResponse>, Status> {
        let answer = csi::GroupControllerGetCapabilitiesResponse {
            capabilities: vec![csi::GroupControllerServiceCapability {
                r#type: Some(Type::Rpc(group_controller_service_capability::Rpc {
                    r#type: Rpc::CreateDeleteGetVolumeGroupSnapshot.into(),
                })),
            }],
        };
        self.serve(request, |_, _| Ok(Work::Done(answer))).await
    }

    async fn create_volume_group_snapshot(
        &self,
        request: Request<csi::CreateVolumeGroupSnapshotRequest>,
    ) -> Result<Response<csi::CreateVolumeGroupSnapshotResponse>, Status> {
        self.serve(request, |controller, message| {
            let wanted = check::group_snapshot(&message)?;
            let object = wanted.object.clone();
            Ok(Work::on_snapshot(&object, move |deadline| async move {
                answers::create_group(&controller, wanted, deadline).await
            }))
        })
        .await
    }

    async fn delete_volume_group_snapshot(
        &self,
        request: Request<csi::DeleteVolumeGroupSnapshotRequest>,
    ) -> Result<Response<csi::DeleteVolumeGroupSnapshotResponse>, Status> {
        self.serve(request, |controller, message| {
            let id = check::id("group_snapshot_id", &message.group_snapshot_id)?;
            let VolumeId::Handle(object) = id else {
                return Ok(Work::Done(csi::DeleteVolumeGroupSnapshotResponse {}));
            };
            Ok(Work::on_snapshot(
                &object.clone(),
                move |deadline| async move {
                    controller
                        .delete_group(&object, &message.snapshot_ids, deadline)
                        .await?;
                    Ok(csi::DeleteVolumeGroupSnapshotResponse {})
                },
            ))
        })
        .await
    }

    async fn get_volume_group_snapshot(
        &self,
        request: Request<csi::GetVolumeGroupSnapshotRequest>,
    ) -> Result<Response<csi::GetVolumeGroupSnapshotResponse>, Status> {
        self.serve(request, |controller, message| {
            check::id("group_snapshot_id", &message.group_snapshot_id)?;
            Ok(Work::read_only(move |deadline| async move {
                let (id, members) = (&message.group_snapshot_id, &message.snapshot_ids);
                answers::get_group(&controller, id, members, deadline).await
            }))
        })
        .await
    }
}
