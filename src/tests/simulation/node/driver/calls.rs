//! The locks of the CSI calls, and their waits for admissions. Mirrors `csi/node.rs` and `node/calls/`.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::oneshot;
use tokio::task::spawn_blocking;
use zvolt_proto::csi;
use zvolt_proto::csi::volume_capability::AccessType;

use super::{Driver, KUBELET_DIR};
use crate::csi::check::publish_call;
use crate::node::calls::PublishCall;
use crate::node::link::admissions::Permit;
use crate::node::{Error, ErrorKind};
use crate::ops::clock;
use crate::ops::locks::Held;
use crate::tests::simulation::node::Publish;
use crate::tests::simulation::node::kernel::mounts::STAGING;

/// How long kubelet waits for a call.
const TIMEOUT: Duration = Duration::from_secs(120);

/// What a stage or a publish goes by.
struct Admitted {
    context: HashMap<String, String>,
    /// Whether the context has replaced one from before a move or a failover.
    was_stale: bool,
    /// `None` without direct attach.
    permit: Option<Permit>,
    deadline: Instant,
}

impl Driver {
    pub(crate) async fn node_stage_volume(
        self: Arc<Self>,
        asked: Publish,
        caller: oneshot::Receiver<()>,
    ) -> Result<(), Error> {
        let call = self.check(&asked)?.stage;
        let act = move |driver: &Self, mut admitted: Admitted| {
            let request = call.with_context(&admitted.context, &HashMap::new())?;
            driver.stage(&request, admitted.deadline)?;
            admitted.permit.iter_mut().for_each(Permit::set_staged);
            Ok(())
        };
        self.when_admitted(&asked, None, caller, act).await
    }

    pub(crate) async fn node_publish_volume(
        self: Arc<Self>,
        asked: Publish,
        caller: oneshot::Receiver<()>,
    ) -> Result<(), Error> {
        let call = self.check(&asked)?;
        let pod = asked.pod_uid.clone();
        let _path = self.lock(&format!("{}/{pod}", asked.handle))?;
        let act = move |driver: &Self, mut admitted: Admitted| {
            let request = call.with_context(&admitted.context, &HashMap::new())?;
            let permit = &mut admitted.permit;
            if admitted.was_stale || permit.as_ref().is_some_and(|permit| !permit.is_staged()) {
                match driver.stage(&request.stage, admitted.deadline) {
                    Err(error) if error.kind == ErrorKind::AlreadyExists => {}
                    outcome => outcome?,
                }
                permit.iter_mut().for_each(Permit::set_staged);
            }
            let outcome = driver.publish(&request, &pod, admitted.deadline);
            outcome.inspect_err(|_| permit.iter_mut().for_each(Permit::forget_staged))
        };
        self.when_admitted(&asked, Some(&asked.pod_uid), caller, act)
            .await
    }

    pub(crate) async fn node_unpublish_volume(
        self: Arc<Self>,
        volume: String,
        pod: String,
    ) -> Result<(), Error> {
        let deadline = clock::now() + TIMEOUT;
        let _lock = match self.admissions {
            Some(_) => self.lock(&format!("{volume}/{pod}"))?,
            None => self.lock(&volume)?,
        };
        if self.admissions.is_some() {
            let volume = volume.clone();
            let pod = pod.clone();
            self.run_blocking(move |driver| driver.write_back(&volume, &pod))
                .await?;
        }
        self.run_in_turn(&volume.clone(), deadline, move |driver| {
            driver.unmount(&volume, &pod, deadline)
        })
        .await
    }

    pub(crate) async fn node_unstage_volume(self: Arc<Self>, volume: String) -> Result<(), Error> {
        let deadline = clock::now() + TIMEOUT;
        let _lock = self.lock(&volume)?;
        self.run_in_turn(&volume.clone(), deadline, move |driver| {
            driver.unstage(&volume, deadline)
        })
        .await
    }

    fn check(&self, asked: &Publish) -> Result<PublishCall, Error> {
        let message = csi::NodePublishVolumeRequest {
            volume_id: asked.handle.clone(),
            staging_target_path: format!("{KUBELET_DIR}/{STAGING}"),
            target_path: format!("{KUBELET_DIR}/{}", asked.pod_name),
            volume_capability: Some(asked.capability.clone()),
            volume_context: asked.volume_context.clone(),
            readonly: asked.read_only,
            ..Default::default()
        };
        publish_call(&message, &self.kubelet_dir)
    }

    fn lock(&self, name: &str) -> Result<Held, Error> {
        self.locks
            .take(name)
            .ok_or_else(|| Error::aborted(format!("another call works on {name}")))
    }

    fn has_volume_at(&self, asked: &Publish, pod: Option<&str>) -> bool {
        let state = self.kernel.state();
        match (pod, &asked.capability.access_type) {
            (None, Some(AccessType::Block(_))) => state.mounts_of(&asked.handle).next().is_some(),
            _ => state
                .mounts_of(&asked.handle)
                .any(|place| place == pod.unwrap_or(STAGING)),
        }
    }

    async fn when_admitted(
        self: &Arc<Self>,
        asked: &Publish,
        pod: Option<&str>,
        caller: oneshot::Receiver<()>,
        act: impl FnOnce(&Self, Admitted) -> Result<(), Error> + Send + 'static,
    ) -> Result<(), Error> {
        let deadline = clock::now() + TIMEOUT;
        let volume = asked.handle.clone();
        let _lock = self.lock(&volume)?;
        let permit = match &self.admissions {
            None => None,
            Some(admissions) if !admissions.is_connected() && self.has_volume_at(asked, pod) => {
                return Ok(());
            }
            Some(admissions) => tokio::select! {
                biased;
                permit = admissions.permit(&volume, pod, &asked.publish_context, deadline) => Some(permit?),
                _ = caller => return Err(Error::aborted("the caller has gone")),
            },
        };
        let id = permit.as_ref().and_then(Permit::admission);
        let given = permit
            .as_ref()
            .map_or(&asked.publish_context, |permit| &permit.context)
            .clone();
        let work = move |driver: &Self| {
            let newer = match permit.as_ref().is_some_and(Permit::is_direct) {
                true => None,
                false => driver
                    .relocations
                    .newer_context(&volume, &given, deadline)?,
            };
            let admitted = Admitted {
                was_stale: newer.is_some(),
                context: newer.unwrap_or(given),
                permit,
                deadline,
            };
            act(driver, admitted)
        };
        let outcome = self.run_blocking(work).await;
        if let (Some(admissions), Err(error)) = (&self.admissions, &outcome) {
            admissions.note_failure(&asked.handle, id, error);
        }
        outcome
    }

    async fn run_in_turn(
        self: &Arc<Self>,
        volume: &str,
        deadline: Instant,
        act: impl FnOnce(&Self) -> Result<(), Error> + Send + 'static,
    ) -> Result<(), Error> {
        let Some(admissions) = &self.admissions else {
            return self.run_blocking(act).await;
        };
        let _turn = admissions.turn(volume, deadline).await?;
        let outcome = self.run_blocking(act).await;
        admissions.look_again(volume);
        outcome
    }

    async fn run_blocking(
        self: &Arc<Self>,
        act: impl FnOnce(&Self) -> Result<(), Error> + Send + 'static,
    ) -> Result<(), Error> {
        let driver = self.clone();
        let done = spawn_blocking(move || act(&driver)).await;
        done.map_err(|error| Error::internal(error.to_string()))?
    }
}
