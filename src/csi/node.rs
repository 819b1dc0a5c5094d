//! The Node service. It checks each request, takes its locks and forwards it to [`NodeCalls`].

use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use tokio::sync::oneshot;
use tonic::{Request, Response, Status};
use zvolt_kernel::mount::Amount;
use zvolt_proto::csi;
use zvolt_proto::csi::node_get_storage_health_response::StorageBackendHealth;
use zvolt_proto::csi::node_service_capability::rpc::Type as Rpc;
use zvolt_proto::csi::node_service_capability::{self, Type};
use zvolt_proto::csi::volume_health::VolumeHealthEntry;
use zvolt_proto::csi::volume_usage::Unit;

use super::calls::{Calls, Work};
use super::check;
use super::topology;
use crate::model::error::Error;
use crate::node::calls::{Caller, NodeCalls};
use crate::node::health::{HealthProblem, Severity};
use crate::node::pod_wait::record::{PodCall, PodWaits};
use crate::node::{KubeletDir, Node, Stats};

const CAPABILITIES: [Rpc; 6] = [
    Rpc::StageUnstageVolume,
    Rpc::GetVolumeStats,
    Rpc::ExpandVolume,
    Rpc::SingleNodeMultiWriter,
    Rpc::GetVolumeHealth,
    Rpc::GetStorageHealth,
];

#[derive(Debug)]
pub struct NodeService {
    pub backend: NodeCalls,
    pub node_id: String,
    pub network_domain: Option<String>,
    pub calls: Calls,
    pub pod_waits: Arc<PodWaits>,
}

impl NodeService {
    /// The work of a stage or a publish at `path`.
    fn on_volume_at<T, F>(
        &self,
        volume: String,
        path: &Path,
        start: impl FnOnce(NodeCalls, Instant) -> F + Send + 'static,
    ) -> Work<T>
    where
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        let backend = self.backend.clone();
        let work = Work::on_volume(volume, |deadline| start(backend, deadline));
        match self.backend.has_direct_attach() {
            // Lock the path too, because an unpublish that its caller has abandoned may still be about to unmount it.
            true => work.and_on_path(path),
            false => work,
        }
    }

    /// With direct attach, an unpublish first flushes the pod's data. That can be slow, so it locks only the path, not the volume: kubelet
    /// unpublishes all pods of a volume at once, and backs off longer after each refused call.
    fn unpublish(&self, volume: String, path: &Path) -> Work<csi::NodeUnpublishVolumeResponse> {
        let backend = self.backend.clone();
        let id = volume.clone();
        let target = path.to_owned();
        let start = move |deadline| async move {
            backend.unpublish(id, target, deadline).await?;
            Ok(csi::NodeUnpublishVolumeResponse {})
        };
        match self.backend.has_direct_attach() {
            true => Work::on_path(path, start),
            false => Work::on_volume(volume, start),
        }
    }

    /// Runs `act` on a blocking thread, without a lock.
    fn read_only<T: Send + 'static>(
        &self,
        act: impl FnOnce(&Arc<Node>, Instant) -> Result<T, Error> + Send + 'static,
    ) -> Work<T> {
        let backend = self.backend.clone();
        Work::read_only(|deadline| backend.read_only(deadline, act))
    }

    fn kubelet_dir(&self) -> &KubeletDir {
        self.backend.node.kubelet_dir()
    }
}

fn to_i64(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

fn usage(stats: Stats) -> Vec<csi::VolumeUsage> {
    let of = |unit: Unit, amount: Amount| csi::VolumeUsage {
        available: to_i64(amount.available),
        total: to_i64(amount.total),
        used: to_i64(amount.used),
        unit: unit.into(),
    };
    match stats {
        Stats::Filesystem(usage) => {
            vec![of(Unit::Bytes, usage.bytes), of(Unit::Inodes, usage.inodes)]
        }
        Stats::Device(bytes) => vec![csi::VolumeUsage {
            total: to_i64(bytes),
            unit: Unit::Bytes.into(),
            ..Default::default()
        }],
    }
}

fn volume_health(volume_id: String, problems: Vec<HealthProblem>) -> csi::VolumeHealth {
    let entries = problems.into_iter().map(|problem| VolumeHealthEntry {
        status: match problem.severity {
            Severity::Degraded => csi::VolumeHealthErrorType::Degraded,
            Severity::Inaccessible => csi::VolumeHealthErrorType::Inaccessible,
        }
        .into(),
        reason: problem.reason,
        message: problem.message,
    });
    csi::VolumeHealth {
        volume_id,
        health_statuses: entries.collect(),
    }
}

fn backend_health(problem: HealthProblem) -> StorageBackendHealth {
    StorageBackendHealth {
        status: match problem.severity {
            Severity::Degraded => csi::StorageHealthErrorType::StorageDegraded,
            Severity::Inaccessible => csi::StorageHealthErrorType::StorageUnreachable,
        }
        .into(),
        reason: problem.reason,
        message: problem.message,
        volume_capability: None, // It concerns volumes of every kind.
    }
}

#[tonic::async_trait]
impl csi::node_server::Node for NodeService {
    async fn node_stage_volume(
        &self,
        request: Request<csi::NodeStageVolumeRequest>,
    ) -> Result<Response<csi::NodeStageVolumeResponse>, Status> {
        // `_waiting` is dropped if the client cancels the call, which ends the wait for the admission.
        let (_waiting, gone) = oneshot::channel();
        self.calls
            .serve(request, |message| {
                let call = check::stage_call(&message, self.kubelet_dir())?;
                let volume = call.volume.clone();
                let path = call.staging_path.clone();
                let caller = Caller {
                    context: message.publish_context,
                    secrets: message.secrets,
                    gone,
                };
                let start = move |backend: NodeCalls, deadline| async move {
                    backend.stage(call, caller, deadline).await?;
                    Ok(csi::NodeStageVolumeResponse {})
                };
                Ok(self.on_volume_at(volume, &path, start))
            })
            .await
    }

    async fn node_unstage_volume(
        &self,
        request: Request<csi::NodeUnstageVolumeRequest>,
    ) -> Result<Response<csi::NodeUnstageVolumeResponse>, Status> {
        self.calls
            .serve(request, |message| {
                let volume = check::handle(&message.volume_id)?;
                let path = check::kubelet_path(
                    "staging_target_path",
                    &message.staging_target_path,
                    self.kubelet_dir(),
                )?;
                let backend = self.backend.clone();
                Ok(Work::on_volume(
                    volume.clone(),
                    move |deadline| async move {
                        backend.unstage(volume, path, deadline).await?;
                        Ok(csi::NodeUnstageVolumeResponse {})
                    },
                ))
            })
            .await
    }

    async fn node_publish_volume(
        &self,
        request: Request<csi::NodePublishVolumeRequest>,
    ) -> Result<Response<csi::NodePublishVolumeResponse>, Status> {
        // `_waiting` is dropped if the client cancels the call, which ends the wait for the admission.
        let (_waiting, gone) = oneshot::channel();
        let asked = request.get_ref();
        let pod_call = PodCall::of(
            &asked.volume_id,
            &asked.volume_context,
            &asked.publish_context,
        );
        let answer = self
            .calls
            .serve(request, |message| {
                let call = check::publish_call(&message, self.kubelet_dir())?;
                let volume = call.stage.volume.clone();
                let path = call.target_path.clone();
                let caller = Caller {
                    context: message.publish_context,
                    secrets: message.secrets,
                    gone,
                };
                let start = move |backend: NodeCalls, deadline| async move {
                    backend.publish(call, caller, deadline).await?;
                    Ok(csi::NodePublishVolumeResponse {})
                };
                Ok(self.on_volume_at(volume, &path, start))
            })
            .await?;
        if let Some(call) = pod_call {
            self.pod_waits.record_later(call);
        }
        Ok(answer)
    }

    async fn node_unpublish_volume(
        &self,
        request: Request<csi::NodeUnpublishVolumeRequest>,
    ) -> Result<Response<csi::NodeUnpublishVolumeResponse>, Status> {
        self.calls
            .serve(request, |message| {
                let volume = check::handle(&message.volume_id)?;
                let path =
                    check::kubelet_path("target_path", &message.target_path, self.kubelet_dir())?;
                Ok(self.unpublish(volume, &path))
            })
            .await
    }

    async fn node_expand_volume(
        &self,
        request: Request<csi::NodeExpandVolumeRequest>,
    ) -> Result<Response<csi::NodeExpandVolumeResponse>, Status> {
        self.calls
            .serve(request, |message| {
                let expand = check::expand(&message)?;
                let volume = expand.volume.clone();
                let backend = self.backend.clone();
                Ok(Work::on_volume(volume.clone(), |deadline| {
                    backend.on_volume(volume, deadline, move |node, deadline| {
                        let capacity_bytes = to_i64(node.expand(&expand, deadline)?);
                        Ok(csi::NodeExpandVolumeResponse { capacity_bytes })
                    })
                }))
            })
            .await
    }

    async fn node_get_volume_stats(
        &self,
        request: Request<csi::NodeGetVolumeStatsRequest>,
    ) -> Result<Response<csi::NodeGetVolumeStatsResponse>, Status> {
        self.calls
            .serve(request, |message| {
                let volume = check::handle_or_not_found(&message.volume_id)?;
                let path = check::any_path("volume_path", &message.volume_path)?;
                let staging =
                    check::optional_path("staging_target_path", &message.staging_target_path)?;
                Ok(self.read_only(move |node, deadline| {
                    let stats = node.stats(&volume, &path, staging.as_deref(), deadline)?;
                    Ok(csi::NodeGetVolumeStatsResponse {
                        usage: usage(stats),
                    })
                }))
            })
            .await
    }

    async fn node_get_volume_health(
        &self,
        request: Request<csi::NodeGetVolumeHealthRequest>,
    ) -> Result<Response<csi::NodeGetVolumeHealthResponse>, Status> {
        self.calls
            .serve(request, |message| {
                let volume = check::handle_or_not_found(&message.volume_id)?;
                let publish =
                    check::optional_path("volume_publish_path", &message.volume_publish_path)?;
                let staging =
                    check::optional_path("staging_target_path", &message.staging_target_path)?;
                Ok(self.read_only(move |node, _| {
                    let problems = node.health(&volume, publish.as_deref(), staging.as_deref())?;
                    Ok(csi::NodeGetVolumeHealthResponse {
                        volume_health: Some(volume_health(volume, problems)),
                    })
                }))
            })
            .await
    }

    async fn node_get_storage_health(
        &self,
        request: Request<csi::NodeGetStorageHealthRequest>,
    ) -> Result<Response<csi::NodeGetStorageHealthResponse>, Status> {
        self.calls
            .serve(request, |_| {
                Ok(self.read_only(move |node, _| {
                    let problems = node.storage_health()?;
                    Ok(csi::NodeGetStorageHealthResponse {
                        backend_health: problems.into_iter().map(backend_health).collect(),
                    })
                }))
            })
            .await
    }

    async fn node_get_capabilities(
        &self,
        request: Request<csi::NodeGetCapabilitiesRequest>,
    ) -> Result<Response<csi::NodeGetCapabilitiesResponse>, Status> {
        self.calls
            .serve(request, |_| {
                let capabilities = CAPABILITIES
                    .into_iter()
                    .map(|rpc| csi::NodeServiceCapability {
                        r#type: Some(Type::Rpc(node_service_capability::Rpc {
                            r#type: rpc.into(),
                        })),
                    })
                    .collect();
                Ok(Work::Done(csi::NodeGetCapabilitiesResponse {
                    capabilities,
                }))
            })
            .await
    }

    /// The topology is this node's network domain, if one is configured. Without one, every node reaches every storage host. The topology
    /// never names this host's pools, because the scheduler would then keep pods off nodes that can reach their volumes.
    async fn node_get_info(
        &self,
        request: Request<csi::NodeGetInfoRequest>,
    ) -> Result<Response<csi::NodeGetInfoResponse>, Status> {
        let answer = csi::NodeGetInfoResponse {
            node_id: self.node_id.clone(),
            max_volumes_per_node: self.backend.node.max_volumes().into(),
            accessible_topology: self.network_domain.as_deref().map(topology::segment),
        };
        self.calls.serve(request, |_| Ok(Work::Done(answer))).await
    }
}
