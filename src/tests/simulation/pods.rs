//! Pods that write and check their volume, with kubelet, the attacher and the owner that replaces them.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::Relaxed};
use std::time::Duration;

use tokio::sim;
use zvolt_proto::csi;

use super::claims::{Claim, call};
use super::cluster::Cluster;
use super::history::Kind;
use super::io::{Answer, Blocks, Request};
use super::ledger::{claim_of, find_lost, moment, number_for};
use super::network::{self, NODES};
use super::node::{Attach, Publish};
use super::safety;
use crate::ops::Locked as _;

pub(super) struct Pod {
    pub name: String,
    pub node: usize,
    /// Whether its owner replaces it when it is deleted.
    pub is_wanted: AtomicBool,
    /// The moment of its last flush.
    pub confirmed_at: AtomicI64,
    pub created_at: Duration,
}

pub(super) fn start(cluster: &Arc<Cluster>, claim: &Arc<Claim>, node: usize) {
    let mut state = claim.state.locked();
    if state.is_deleted
        || state
            .pods
            .iter()
            .any(|pod| pod.node == node && pod.is_wanted.load(Relaxed))
    {
        return;
    }
    state.pods_made += 1;
    let name = format!("{}-pod{}", claim.name, state.pods_made);
    let pod = Arc::new(Pod {
        name,
        node,
        is_wanted: true.into(),
        confirmed_at: 0.into(),
        created_at: sim::elapsed(),
    });
    state.pods.push(pod.clone());
    let uid = cluster.api.create_pod(&pod.name, NODES[node], &claim.name);
    tokio::spawn(
        Run {
            cluster: cluster.clone(),
            claim: claim.clone(),
            pod,
            uid,
        }
        .run(),
    );
}

pub(super) fn stop_all(cluster: &Cluster, claim: &Claim) {
    for pod in &claim.state.locked().pods {
        pod.is_wanted.store(false, Relaxed);
        cluster.api.delete_pod(&pod.name);
    }
}

struct Run {
    cluster: Arc<Cluster>,
    claim: Arc<Claim>,
    pod: Arc<Pod>,
    uid: String,
}

impl Run {
    fn is_deleted(&self) -> bool {
        self.cluster
            .api
            .pod(&self.pod.name)
            .is_none_or(|pod| pod.is_terminating)
    }

    async fn run(self) {
        let Self {
            cluster,
            claim,
            pod,
            uid,
        } = &self;
        let node = &cluster.nodes[pod.node];
        let has_attacher = cluster.modes.attach == Attach::Attacher;
        let began = pod.created_at;
        let turn = claim.attachments[pod.node].lock().await;
        let context = if has_attacher {
            self.attach().await
        } else {
            HashMap::new()
        };
        sim::delay(sim::millis(0..200)).await;
        while !self.is_deleted() {
            tokio::select! {
                () = network::until(|| !network::has_power(NODES[pod.node])) => sim::delay(Duration::from_secs(2)).await,
                () = self.mount_and_write(&context, began) => {}
            }
        }
        claim
            .retry("unpublish", || node.unmount_pod(uid, &claim.name))
            .await;
        cluster.api.remove_pod(&pod.name);
        if pod.is_wanted.swap(false, Relaxed) {
            start(cluster, claim, pod.node);
        }
        // With direct attach, the next pod may come before kubelet's unstage.
        let turn = has_attacher.then_some(turn);
        sim::delay(sim::millis(0..200)).await;
        claim
            .retry("unstage", || node.unstage_if_unused(&claim.name))
            .await;
        if has_attacher {
            let request = csi::ControllerUnpublishVolumeRequest {
                volume_id: claim.name.clone(),
                node_id: NODES[pod.node].into(),
                ..Default::default()
            };
            call!(cluster, claim, controller_unpublish_volume, request);
        }
        drop(turn);
        claim
            .state
            .locked()
            .pods
            .retain(|other| other.name != pod.name);
    }

    async fn attach(&self) -> HashMap<String, String> {
        while !self.is_deleted() {
            let request = csi::ControllerPublishVolumeRequest {
                volume_id: self.claim.name.clone(),
                node_id: NODES[self.pod.node].into(),
                volume_capability: Some(self.claim.capability()),
                ..Default::default()
            };
            match call!(
                self.cluster,
                self.claim,
                controller_publish_volume,
                request,
                FailedPrecondition
            ) {
                Some(answer) => return answer.publish_context,
                None => sim::delay(Duration::from_secs(3)).await,
            }
        }
        HashMap::new()
    }

    async fn mount_and_write(&self, context: &HashMap<String, String>, began: Duration) {
        let Self {
            cluster,
            claim,
            pod,
            uid,
        } = self;
        let publish = Publish {
            pod_uid: uid.clone(),
            pod_name: pod.name.clone(),
            handle: claim.name.clone(),
            volume_context: claim.volume_context.get().unwrap().clone(),
            publish_context: context.clone(),
            capability: claim.capability(),
            read_only: false,
        };
        if let Err(error) = cluster.nodes[pod.node].publish(publish).await {
            sim::note(format_args!("{} does not start: {error}", pod.name));
            if began <= claim.state.locked().may_fail_until {
                self.delete_unless_healed();
            }
            return sim::delay(Duration::from_secs(4)).await;
        }
        sim::note(format_args!("{} runs on {}", pod.name, NODES[pod.node]));
        // A pod can inherit the mount of its predecessor, and with it the cause of a failure.
        if cluster.nodes[pod.node]
            .mounted_at(uid, &claim.name)
            .is_some_and(|at| at <= claim.state.locked().may_fail_until)
        {
            claim.allow_failure(Duration::ZERO);
        }
        while let Err(error) = self.write().await {
            sim::note(format_args!("{} gets an I/O error: {error}", pod.name));
            safety::check_error(cluster, claim, began, &error);
            sim::delay(Duration::from_secs(5)).await;
            self.delete_unless_healed();
        }
    }

    /// Healing needs direct attach. Without it, a person deletes the pod.
    fn delete_unless_healed(&self) {
        if self.cluster.modes.attach == Attach::Attacher {
            self.cluster.api.delete_pod(&self.pod.name);
        }
    }

    /// Writes and checks until the pod is deleted, or a request fails.
    async fn write(&self) -> Result<(), String> {
        let claim = &self.claim;
        let mut written = Blocks::new();
        let mut unflushed = Blocks::new();
        while !self.is_deleted() {
            let found = self.request(|| Request::Read).await?;
            if let Some(lost) = written
                .is_empty()
                .then(|| claim.state.locked().ledger.find_lost(&found))
                .flatten()
            {
                sim::violate(
                    "lost write",
                    format_args!("{} on a new mount: {lost}", claim.name),
                );
            }
            if let Some(other) = found
                .values()
                .map(|number| claim_of(*number))
                .find(|writer| !claim.family.contains(writer))
            {
                sim::violate(
                    "rule 3",
                    format_args!("{} has data of pvc-{other}", claim.name),
                );
            }
            if let Some(lost) = find_lost(&written, &found) {
                sim::violate(
                    "rule 14",
                    format_args!("{} has gone back under its mount: {lost}", claim.name),
                );
            }
            let first = sim::random(0..3);
            let blocks = first..=first + std::mem::take(&mut claim.state.locked().to_fill);
            let numbered = || {
                Blocks::from_iter(
                    blocks
                        .clone()
                        .map(|block| (block, number_for(claim.family[0]))),
                )
            };
            self.request(|| Request::Write(numbered())).await?;
            written.extend(numbered());
            unflushed.extend(numbered());
            // An NFS client keeps a write until it is committed, which the model of a node does not.
            if claim.class.kind == Kind::Nfs || sim::random(0..2) == 0 {
                self.request(|| Request::Flush).await?;
                claim
                    .state
                    .locked()
                    .ledger
                    .confirm(std::mem::take(&mut unflushed));
                self.pod.confirmed_at.store(moment(), Relaxed);
            }
            sim::delay(sim::millis(1..3000)).await;
        }
        Ok(())
    }

    /// A pod cannot end while it waits for I/O.
    async fn request(&self, request: impl Fn() -> Request) -> Result<Blocks, String> {
        loop {
            let answer =
                self.cluster.nodes[self.pod.node].request(&self.uid, &self.claim.name, &request());
            match answer {
                Answer::Done(blocks) => return Ok(blocks),
                Answer::Failed(error) => return Err(error),
                Answer::Waits => sim::delay(sim::millis(50..2000)).await,
            }
        }
    }
}
