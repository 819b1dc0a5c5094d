//! The Node service. The kernel interfaces block, so each call runs on a blocking thread.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use tokio::sync::oneshot;
use tonic::{Request, Response, Status};
use tracing::Span;
use zvolt_kernel::mount::Amount;
use zvolt_proto::csi;
use zvolt_proto::csi::node_get_storage_health_response::StorageBackendHealth;
use zvolt_proto::csi::node_service_capability::rpc::Type as Rpc;
use zvolt_proto::csi::node_service_capability::{self, Type};
use zvolt_proto::csi::volume_health::VolumeHealthEntry;
use zvolt_proto::csi::volume_usage::Unit;

use super::calls::{self, Calls, Work};
use super::check;
use super::pod_waits::{PodCall, PodWaits};
use super::topology;
use crate::model::error::{Error, ErrorKind};
use crate::model::publish::Published;
use crate::node::health::{HealthProblem, Severity};
use crate::node::link::admissions::{Admissions, Permit};
use crate::node::{KubeletDir, Node, PublishRequest, StageRequest, Stats, kubelet};

const CAPABILITIES: [Rpc; 6] = [
    Rpc::StageUnstageVolume,
    Rpc::GetVolumeStats,
    Rpc::ExpandVolume,
    Rpc::SingleNodeMultiWriter,
    Rpc::GetVolumeHealth,
    Rpc::GetStorageHealth,
];

#[derive(Debug)]
pub(super) struct NodeService {
    pub(super) node: Arc<Node>,
    pub(super) node_id: String,
    pub(super) network_domain: Option<String>,
    pub(super) calls: Calls,
    pub(super) pod_waits: Arc<PodWaits>,
    /// This node's admissions, as reported by the controller; `None` without direct attach.
    pub(super) admissions: Option<Arc<Admissions>>,
}

impl NodeService {
    /// Runs `act` on a blocking thread, with the volume locked.
    fn on_volume<T: Send + 'static>(
        &self,
        volume: String,
        act: impl FnOnce(&Arc<Node>, Instant) -> Result<T, Error> + Send + 'static,
    ) -> Work<T> {
        let node = self.node.clone();
        let Some(admissions) = self.admissions.clone() else {
            return Work::on_volume(volume, |deadline| run_blocking(node, deadline, act));
        };
        Work::on_volume(volume.clone(), move |deadline| {
            run_in_turn(node, admissions, volume, deadline, act)
        })
    }

    /// Like `on_volume`, but for direct attach: first waits until the node is admitted. The wait ends when the sender of `caller` is
    /// dropped, so that an abandoned call does not keep the volume locked after kubelet has restarted.
    ///
    /// After a restart, kubelet repeats the calls for running pods, and restarts none of their containers until those calls succeed. So if
    /// the volume is already staged or published at `path`, the call succeeds even without a connection to the controller.
    fn when_admitted<T: Default + Send + 'static>(
        &self,
        admissions: &Arc<Admissions>,
        (volume, path, context): (String, PathBuf, HashMap<String, String>),
        caller: oneshot::Receiver<()>,
        act: impl FnOnce(&Arc<Node>, Permit, Instant) -> Result<T, Error> + Send + 'static,
    ) -> Work<T> {
        let (node, admissions) = (self.node.clone(), admissions.clone());
        let locked_path = path.clone();
        let work = Work::on_volume(volume.clone(), move |deadline| async move {
            if !admissions.is_connected() {
                let volume = volume.clone();
                let path = path.clone();
                let is_done = move |node: &Arc<Node>, _| node.has_volume_at(&volume, &path);
                if run_blocking(node.clone(), deadline, is_done).await? {
                    return Ok(T::default());
                }
            }
            let permit = tokio::select! {
                biased;
                permit = admissions.permit(&volume, kubelet::pod_of_path(&path), &context, deadline) => permit?,
                _ = caller => return Err(Error::aborted("the caller has gone")),
            };
            let id = permit.admission();
            let outcome =
                run_blocking(node, deadline, |node, deadline| act(node, permit, deadline)).await;
            outcome.inspect_err(|error| admissions.note_failure(&volume, id, error))
        });
        // Lock the path too, because an unpublish that its caller has abandoned may still be about to unmount it.
        work.and_on_path(&locked_path)
    }

    /// Unpublishes the volume from `path`. With direct attach, it first flushes the pod's data. That can be slow, so it locks only the path
    /// during the flush, not the volume: kubelet unpublishes all pods of a volume at once, and backs off longer after each refused call.
    fn unpublish(&self, volume: String, path: PathBuf) -> Work<csi::NodeUnpublishVolumeResponse> {
        let (id, target) = (volume.clone(), path.clone());
        let unmount = move |node: &Arc<Node>, deadline| {
            node.unpublish(&id, &target, deadline)?;
            node.note_path(&target, None);
            Ok(csi::NodeUnpublishVolumeResponse {})
        };
        let Some(admissions) = self.admissions.clone() else {
            return self.on_volume(volume, unmount);
        };
        let node = self.node.clone();
        Work::on_path(&path.clone(), move |deadline| async move {
            let _unpublishing = admissions.begin_unpublish(&volume);
            let id = volume.clone();
            let write = move |node: &Arc<Node>, deadline| node.write_back(&id, &path, deadline);
            run_blocking(node.clone(), deadline, write).await?;
            run_in_turn(node, admissions, volume, deadline, unmount).await
        })
    }

    /// Runs `act` on a blocking thread, without a lock.
    fn read_only<T: Send + 'static>(
        &self,
        act: impl FnOnce(&Arc<Node>, Instant) -> Result<T, Error> + Send + 'static,
    ) -> Work<T> {
        let node = self.node.clone();
        Work::read_only(|deadline| run_blocking(node, deadline, act))
    }

    fn kubelet_dir(&self) -> &KubeletDir {
        self.node.kubelet_dir()
    }
}

/// Runs `act` on a blocking thread, once no release and no other call is working on the volume.
async fn run_in_turn<T: Send + 'static>(
    node: Arc<Node>,
    admissions: Arc<Admissions>,
    volume: String,
    deadline: Instant,
    act: impl FnOnce(&Arc<Node>, Instant) -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    let turn = admissions.turn(&volume, deadline).await?;
    let outcome = run_blocking(node, deadline, move |node, deadline| {
        let _turn = turn;
        act(node, deadline)
    });
    let outcome = outcome.await;
    admissions.look_again(&volume);
    outcome
}

async fn run_blocking<T: Send + 'static>(
    node: Arc<Node>,
    deadline: Instant,
    act: impl FnOnce(&Arc<Node>, Instant) -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    let span = Span::current();
    let done = tokio::task::spawn_blocking(move || span.in_scope(|| act(&node, deadline)));
    done.await.map_err(|error| calls::task_failed(&error))?
}

fn stage(
    node: &Arc<Node>,
    request: &StageRequest<Published>,
    deadline: Instant,
) -> Result<(), Error> {
    node.stage(request, deadline)?;
    node.note_path(&request.staging_path, Some(&request.volume));
    node.clone().add_paths(request);
    Ok(())
}

fn publish(
    node: &Node,
    request: &PublishRequest<Published>,
    deadline: Instant,
) -> Result<(), Error> {
    node.publish(request, deadline)?;
    node.note_path(&request.target_path, Some(&request.stage.volume));
    Ok(())
}

/// Stages a volume before a publish, because kubelet may wrongly believe that it is staged.
fn stage_again(
    node: &Arc<Node>,
    request: &StageRequest<Published>,
    deadline: Instant,
) -> Result<(), Error> {
    match stage(node, request, deadline) {
        // The volume is already staged with the other access (read-only or read-write). The publish handles that.
        Err(error) if error.kind == ErrorKind::AlreadyExists => Ok(()),
        outcome => outcome,
    }
}

/// Replaces a context from before a move or a failover. Returns whether it has.
fn update_context(
    node: &Node,
    volume: &str,
    permit: &mut Permit,
    deadline: Instant,
) -> Result<bool, Error> {
    if !permit.is_direct()
        && let Some(newer) = node
            .relocations()
            .newer_context(volume, &permit.context, deadline)?
    {
        permit.context = newer;
        return Ok(true);
    }
    Ok(false)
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
        let (_waiting, caller) = oneshot::channel();
        self.calls
            .serve(request, |message| {
                let call = check::StageCall::new(&message, self.kubelet_dir())?;
                let volume = call.volume.clone();
                let Some(admissions) = &self.admissions else {
                    return Ok(self.on_volume(volume, move |node, deadline| {
                        let newer = node.relocations().newer_context(
                            &call.volume,
                            &message.publish_context,
                            deadline,
                        )?;
                        let request = call.with_context(
                            newer.as_ref().unwrap_or(&message.publish_context),
                            &message.secrets,
                        )?;
                        stage(node, &request, deadline).map(|()| csi::NodeStageVolumeResponse {})
                    }));
                };
                let asked = (volume, call.staging_path.clone(), message.publish_context);
                let act = move |node: &Arc<Node>, mut permit: Permit, deadline| {
                    update_context(node, &call.volume, &mut permit, deadline)?;
                    let request = call.with_context(&permit.context, &message.secrets)?;
                    stage(node, &request, deadline)?;
                    permit.set_staged();
                    Ok(csi::NodeStageVolumeResponse {})
                };
                Ok(self.when_admitted(admissions, asked, caller, act))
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
                Ok(self.on_volume(volume.clone(), move |node, deadline| {
                    node.unstage(&volume, &path, deadline)?;
                    node.note_path(&path, None);
                    Ok(csi::NodeUnstageVolumeResponse {})
                }))
            })
            .await
    }

    async fn node_publish_volume(
        &self,
        request: Request<csi::NodePublishVolumeRequest>,
    ) -> Result<Response<csi::NodePublishVolumeResponse>, Status> {
        // `_waiting` is dropped if the client cancels the call, which ends the wait for the admission.
        let (_waiting, caller) = oneshot::channel();
        let pod_call = PodCall::of(request.get_ref());
        let answer = self
            .calls
            .serve(request, |message| {
                let call = check::PublishCall::new(&message, self.kubelet_dir())?;
                let volume = call.stage.volume.clone();
                let Some(admissions) = &self.admissions else {
                    return Ok(self.on_volume(volume, move |node, deadline| {
                        let newer = node.relocations().newer_context(
                            &call.stage.volume,
                            &message.publish_context,
                            deadline,
                        )?;
                        let request = call.with_context(
                            newer.as_ref().unwrap_or(&message.publish_context),
                            &message.secrets,
                        )?;
                        if newer.is_some() {
                            stage_again(node, &request.stage, deadline)?;
                        }
                        publish(node, &request, deadline)?;
                        Ok(csi::NodePublishVolumeResponse {})
                    }));
                };
                let asked = (volume, call.target_path.clone(), message.publish_context);
                let act = move |node: &Arc<Node>, mut permit: Permit, deadline| {
                    let was_stale =
                        update_context(node, &call.stage.volume, &mut permit, deadline)?;
                    let request = call.with_context(&permit.context, &message.secrets)?;
                    if was_stale || !permit.is_staged() {
                        stage_again(node, &request.stage, deadline)?;
                        permit.set_staged();
                    }
                    // A publish that fails may have removed a dead staging mount, and kubelet would not stage the volume again.
                    publish(node, &request, deadline).inspect_err(|_| permit.forget_staged())?;
                    Ok(csi::NodePublishVolumeResponse {})
                };
                Ok(self.when_admitted(admissions, asked, caller, act))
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
                Ok(self.unpublish(volume, path))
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
                Ok(
                    self.on_volume(expand.volume.clone(), move |node, deadline| {
                        let capacity_bytes = to_i64(node.expand(&expand, deadline)?);
                        Ok(csi::NodeExpandVolumeResponse { capacity_bytes })
                    }),
                )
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
            max_volumes_per_node: self.node.max_volumes().into(),
            accessible_topology: self.network_domain.as_deref().map(topology::segment),
        };
        self.calls.serve(request, |_| Ok(Work::Done(answer))).await
    }
}
