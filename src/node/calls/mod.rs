//! Runs an orchestrator's calls on a node: waits for the admission, replaces a stale publish context, and stages again where that is
//! needed. The kernel interfaces block, so the work runs on a blocking thread.

mod checked;

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use tokio::sync::oneshot;
use tracing::Span;

pub use self::checked::{PublishCall, StageCall};
use super::link::admissions::{Admissions, Permit};
use super::relocations::restore_confirmed_path;
use super::{Node, PublishRequest, StageRequest, kubelet};
use crate::model::error::{Error, ErrorKind, task_failed};
use crate::model::publish::Published;

/// The calls of one node. Their caller holds the locks of the volume and the path.
#[derive(Debug, Clone)]
pub struct NodeCalls {
    pub node: Arc<Node>,
    /// This node's admissions, as reported by the controller; `None` without direct attach.
    pub admissions: Option<Arc<Admissions>>,
}

/// What comes from the caller of a stage or a publish. It has secrets, so it is never printed (rule 11).
pub struct Caller {
    pub context: HashMap<String, String>,
    pub secrets: HashMap<String, String>,
    /// Its sender is dropped if the caller cancels the call.
    pub gone: oneshot::Receiver<()>,
}

impl NodeCalls {
    pub fn has_direct_attach(&self) -> bool {
        self.admissions.is_some()
    }

    /// Runs `act`, which changes the volume, on a blocking thread.
    pub async fn on_volume<T: Send + 'static>(
        self,
        volume: String,
        deadline: Instant,
        act: impl FnOnce(&Arc<Node>, Instant) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        match self.admissions {
            Some(admissions) => run_in_turn(self.node, admissions, volume, deadline, act).await,
            None => run_blocking(self.node, deadline, act).await,
        }
    }

    /// Runs `act`, which only reads, on a blocking thread.
    pub async fn read_only<T: Send + 'static>(
        self,
        deadline: Instant,
        act: impl FnOnce(&Arc<Node>, Instant) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        run_blocking(self.node, deadline, act).await
    }

    pub async fn stage(
        self,
        call: StageCall,
        caller: Caller,
        deadline: Instant,
    ) -> Result<(), Error> {
        let Caller {
            context,
            secrets,
            gone,
        } = caller;
        let Some(admissions) = self.admissions else {
            let act = move |node: &Arc<Node>, deadline| {
                let newer = node
                    .relocations()
                    .newer_context(&call.volume, &context, deadline)?;
                let request = call.with_context(newer.as_ref().unwrap_or(&context), &secrets)?;
                stage(node, &request, deadline)
            };
            return run_blocking(self.node, deadline, act).await;
        };
        let asked = (call.volume.clone(), call.staging_path.clone(), context);
        let act = move |node: &Arc<Node>, mut permit: Permit, deadline| {
            update_context(node, &call.volume, &mut permit, deadline)?;
            let request = call.with_context(&permit.context, &secrets)?;
            stage(node, &request, deadline)?;
            permit.set_staged();
            Ok(())
        };
        when_admitted(self.node, admissions, asked, gone, deadline, act).await
    }

    pub async fn publish(
        self,
        call: PublishCall,
        caller: Caller,
        deadline: Instant,
    ) -> Result<(), Error> {
        let Caller {
            context,
            secrets,
            gone,
        } = caller;
        let Some(admissions) = self.admissions else {
            let act = move |node: &Arc<Node>, deadline| {
                let newer =
                    node.relocations()
                        .newer_context(&call.stage.volume, &context, deadline)?;
                let request = call.with_context(newer.as_ref().unwrap_or(&context), &secrets)?;
                if newer.is_some() {
                    stage_again(node, &request.stage, deadline)?;
                }
                publish(node, &request, deadline)
            };
            return run_blocking(self.node, deadline, act).await;
        };
        let asked = (call.stage.volume.clone(), call.target_path.clone(), context);
        let act = move |node: &Arc<Node>, mut permit: Permit, deadline| {
            let was_stale = update_context(node, &call.stage.volume, &mut permit, deadline)?;
            let request = call.with_context(&permit.context, &secrets)?;
            if was_stale || !permit.is_staged() {
                stage_again(node, &request.stage, deadline)?;
                permit.set_staged();
            }
            // A publish that fails may have removed a dead staging mount, and kubelet would not stage the volume again.
            publish(node, &request, deadline).inspect_err(|_| permit.forget_staged())
        };
        when_admitted(self.node, admissions, asked, gone, deadline, act).await
    }

    /// Unpublishes the volume from `path`. With direct attach, it first flushes the pod's data, and only then takes its turn on the volume.
    pub async fn unpublish(
        self,
        volume: String,
        path: PathBuf,
        deadline: Instant,
    ) -> Result<(), Error> {
        let id = volume.clone();
        let target = path.clone();
        let unmount = move |node: &Arc<Node>, deadline| {
            node.unpublish(&id, &target, deadline)?;
            node.note_path(&target, None);
            Ok(())
        };
        let Some(admissions) = self.admissions else {
            return run_blocking(self.node, deadline, unmount).await;
        };
        let _unpublishing = admissions.begin_unpublish(&volume);
        let id = volume.clone();
        let write = move |node: &Arc<Node>, deadline| node.write_back(&id, &path, deadline);
        run_blocking(self.node.clone(), deadline, write).await?;
        run_in_turn(self.node, admissions, volume, deadline, unmount).await
    }

    pub async fn unstage(
        self,
        volume: String,
        path: PathBuf,
        deadline: Instant,
    ) -> Result<(), Error> {
        self.on_volume(volume.clone(), deadline, move |node, deadline| {
            node.unstage(&volume, &path, deadline)?;
            node.note_path(&path, None);
            Ok(())
        })
        .await
    }
}

/// Runs `act` on a blocking thread, once the node is admitted. The wait ends when the sender of `caller` is
/// dropped, so that an abandoned call does not keep the volume locked after kubelet has restarted.
///
/// After a restart, kubelet repeats the calls for running pods, and restarts none of their containers until those calls succeed. So if
/// the volume is already staged or published at `path`, the call succeeds even without a connection to the controller.
async fn when_admitted(
    node: Arc<Node>,
    admissions: Arc<Admissions>,
    (volume, path, context): (String, PathBuf, HashMap<String, String>),
    caller: oneshot::Receiver<()>,
    deadline: Instant,
    act: impl FnOnce(&Arc<Node>, Permit, Instant) -> Result<(), Error> + Send + 'static,
) -> Result<(), Error> {
    if !admissions.is_connected() {
        let volume = volume.clone();
        let path = path.clone();
        let is_done = move |node: &Arc<Node>, _| node.has_volume_at(&volume, &path);
        if run_blocking(node.clone(), deadline, is_done).await? {
            return Ok(());
        }
    }
    let permit = tokio::select! {
        biased;
        permit = admissions.permit(&volume, kubelet::pod_of_path(&path), &context, deadline) => permit?,
        _ = caller => return Err(Error::aborted("the caller has gone")),
    };
    let id = permit.admission();
    let outcome = run_blocking(node, deadline, |node, deadline| act(node, permit, deadline)).await;
    outcome.inspect_err(|error| admissions.note_failure(&volume, id, error))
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
    done.await.map_err(|error| task_failed(&error))?
}

fn stage(
    node: &Arc<Node>,
    request: &StageRequest<Published>,
    deadline: Instant,
) -> Result<(), Error> {
    node.stage(request, deadline)?;
    restore_confirmed_path(&**node, request, deadline);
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
