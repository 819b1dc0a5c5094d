//! The name of each RPC and the volume that a request is about, for logs and traces.

use zvolt_proto::{csi, trace};

/// The request message of one RPC.
pub trait RpcRequest {
    /// The RPC's name.
    const METHOD: &'static str;

    /// The volume's ID or name from the request, not validated yet. For some calls it is a snapshot's ID instead. It is empty if the call
    /// is about neither.
    fn volume(&self) -> &str {
        ""
    }
}

/// Each line has a message, its RPC and, if there is one, the field that names the volume.
macro_rules! rpc_requests {
    ($($request:ty = $method:literal $(, $volume:ident)?;)*) => {$(
        impl RpcRequest for $request {
            const METHOD: &'static str = $method;
            $(fn volume(&self) -> &str {
                &self.$volume
            })?
        }
    )*};
}

rpc_requests! {
    csi::GetPluginInfoRequest = "GetPluginInfo";
    csi::GetPluginCapabilitiesRequest = "GetPluginCapabilities";
    csi::ProbeRequest = "Probe";

    csi::CreateVolumeRequest = "CreateVolume", name;
    csi::DeleteVolumeRequest = "DeleteVolume", volume_id;
    csi::ControllerPublishVolumeRequest = "ControllerPublishVolume", volume_id;
    csi::ControllerUnpublishVolumeRequest = "ControllerUnpublishVolume", volume_id;
    csi::ValidateVolumeCapabilitiesRequest = "ValidateVolumeCapabilities", volume_id;
    csi::ControllerExpandVolumeRequest = "ControllerExpandVolume", volume_id;
    csi::ControllerModifyVolumeRequest = "ControllerModifyVolume", volume_id;
    csi::GetCapacityRequest = "GetCapacity";
    csi::ListVolumesRequest = "ListVolumes";
    csi::ControllerGetVolumeRequest = "ControllerGetVolume", volume_id;
    csi::ControllerListVolumeHealthRequest = "ControllerListVolumeHealth";
    csi::ControllerGetVolumeHealthRequest = "ControllerGetVolumeHealth", volume_id;
    csi::CreateSnapshotRequest = "CreateSnapshot", source_volume_id;
    csi::DeleteSnapshotRequest = "DeleteSnapshot", snapshot_id;
    csi::ListSnapshotsRequest = "ListSnapshots", source_volume_id;
    csi::GetSnapshotRequest = "GetSnapshot", snapshot_id;
    csi::ControllerGetCapabilitiesRequest = "ControllerGetCapabilities";

    csi::GroupControllerGetCapabilitiesRequest = "GroupControllerGetCapabilities";
    csi::CreateVolumeGroupSnapshotRequest = "CreateVolumeGroupSnapshot", name;
    csi::DeleteVolumeGroupSnapshotRequest = "DeleteVolumeGroupSnapshot", group_snapshot_id;
    csi::GetVolumeGroupSnapshotRequest = "GetVolumeGroupSnapshot", group_snapshot_id;

    csi::NodeStageVolumeRequest = "NodeStageVolume", volume_id;
    csi::NodeUnstageVolumeRequest = "NodeUnstageVolume", volume_id;
    csi::NodePublishVolumeRequest = "NodePublishVolume", volume_id;
    csi::NodeUnpublishVolumeRequest = "NodeUnpublishVolume", volume_id;
    csi::NodeExpandVolumeRequest = "NodeExpandVolume", volume_id;
    csi::NodeGetVolumeStatsRequest = "NodeGetVolumeStats", volume_id;
    csi::NodeGetVolumeHealthRequest = "NodeGetVolumeHealth", volume_id;
    csi::NodeGetStorageHealthRequest = "NodeGetStorageHealth";
    csi::NodeGetCapabilitiesRequest = "NodeGetCapabilities";
    csi::NodeGetInfoRequest = "NodeGetInfo";

    trace::ListOperationsRequest = "ListOperations", volume;
    trace::GetChannelRequest = "GetChannel";
    trace::TrimRequest = "Trim";
}
