//! The Identity service.

use tonic::{Request, Response, Status};
use zvolt_proto::csi;
use zvolt_proto::csi::plugin_capability::{
    Service, Type, VolumeExpansion, service, volume_expansion,
};

use super::calls::{Calls, Work};
use crate::controller::context::Topology;
use crate::model::DRIVER_NAME;

#[derive(Debug)]
pub struct IdentityService {
    /// Whether this process serves the Controller service.
    pub has_controller: bool,
    pub has_snapshot_metadata: bool,
    pub topology: Topology,
    pub calls: Calls,
}

#[tonic::async_trait]
impl csi::identity_server::Identity for IdentityService {
    async fn get_plugin_info(
        &self,
        request: Request<csi::GetPluginInfoRequest>,
    ) -> Result<Response<csi::GetPluginInfoResponse>, Status> {
        let answer = csi::GetPluginInfoResponse {
            name: DRIVER_NAME.to_owned(),
            vendor_version: env!("CARGO_PKG_VERSION").to_owned(),
            ..Default::default()
        };
        self.calls.serve(request, |_| Ok(Work::Done(answer))).await
    }

    async fn get_plugin_capabilities(
        &self,
        request: Request<csi::GetPluginCapabilitiesRequest>,
    ) -> Result<Response<csi::GetPluginCapabilitiesResponse>, Status> {
        let answer = csi::GetPluginCapabilitiesResponse {
            capabilities: capabilities(self),
        };
        self.calls.serve(request, |_| Ok(Work::Done(answer))).await
    }

    /// Always reports ready, because the socket is created only at the end of startup.
    async fn probe(
        &self,
        request: Request<csi::ProbeRequest>,
    ) -> Result<Response<csi::ProbeResponse>, Status> {
        let answer = csi::ProbeResponse { ready: Some(true) };
        self.calls.serve(request, |_| Ok(Work::Done(answer))).await
    }
}

/// The plugin's capabilities. Accessibility constraints are advertised only if nodes report network domains, because a provisioner that
/// sees this capability creates no volume for a node without a topology.
fn capabilities(identity: &IdentityService) -> Vec<csi::PluginCapability> {
    let service = |service: service::Type| {
        Type::Service(Service {
            r#type: service.into(),
        })
    };
    let mut all = Vec::new();
    if identity.has_controller {
        all.push(service(service::Type::ControllerService));
        all.push(service(service::Type::GroupControllerService));
        all.push(Type::VolumeExpansion(VolumeExpansion {
            r#type: volume_expansion::Type::Online.into(),
        }));
    }
    if identity.has_snapshot_metadata {
        all.push(service(service::Type::SnapshotMetadataService));
    }
    if identity.topology == Topology::Domains {
        all.push(service(service::Type::VolumeAccessibilityConstraints));
    }
    let capability = |r#type| csi::PluginCapability {
        r#type: Some(r#type),
    };
    all.into_iter().map(capability).collect()
}
