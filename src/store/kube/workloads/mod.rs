//! Watches the pods, PVCs, PersistentVolumes and Nodes of the whole cluster, for direct attach.

pub(super) mod parse;

use std::sync::Arc;

use http::Method;
use kube::Client;
use serde::Deserialize as _;
use serde_json::json;

use self::parse::{
    ApiClaim, ApiNode, ApiObject, ApiPersistentVolume, ApiPod, ApiVolume, summary_of,
};
use super::KubeStore;
use super::api::{self, Events, PAGE, Page};
use super::objects::Parsed;
use super::watch::{Follower, WatchTask};
use crate::model::volume::Volume;
use crate::model::workload::{ClusterUpdate, Deletion, Node, Pod, PodRef, Update};
use crate::store::Error;

/// Leaves out the pods that have no node yet, and those that have ended.
const RUNNING_PODS: &str =
    "fieldSelector=spec.nodeName!%3D,status.phase!%3DSucceeded,status.phase!%3DFailed&";

type Receiver = Arc<dyn Fn(ClusterUpdate) + Send + Sync>;

impl KubeStore {
    /// Reports all objects of each kind to `receive`, and then their changes, for as long as the future runs.
    pub async fn follow_workloads(&self, receive: impl Fn(ClusterUpdate) + Send + Sync + 'static) {
        let receive: Receiver = Arc::new(receive);
        let pods = format!("/api/v1/pods?{RUNNING_PODS}");
        let claims = "/api/v1/persistentvolumeclaims?";
        let persistent = "/api/v1/persistentvolumes?";
        tokio::join!(
            self.follow::<ApiPod>(&pods, ClusterUpdate::Pods, &receive),
            self.follow::<ApiClaim>(claims, ClusterUpdate::Claims, &receive),
            self.follow::<ApiPersistentVolume>(
                persistent,
                ClusterUpdate::PersistentVolumes,
                &receive
            ),
            self.follow::<ApiNode>("/api/v1/nodes?", ClusterUpdate::Nodes, &receive),
            self.follow_volumes(&receive),
        );
    }

    async fn follow_volumes(&self, receive: &Receiver) {
        let summarize = |volume: Parsed<Volume>| match volume {
            Ok(volume) => Some(summary_of(&volume)),
            Err(json) => ApiVolume::deserialize(&*json).ok().map(ApiVolume::summary),
        };
        let mut updates = self.volumes.cache().updates();
        while let Some(update) = updates.recv().await {
            receive(ClusterUpdate::Volumes(match update {
                Update::One(name, volume) => Update::One(name, volume.and_then(summarize)),
                Update::All(all) => {
                    let all = all.into_iter();
                    Update::All(
                        all.filter_map(|(name, volume)| Some((name, summarize(volume)?)))
                            .collect(),
                    )
                }
            }));
        }
    }

    async fn follow<T: ApiObject<Summary: Send>>(
        &self,
        target: &str,
        wrap: fn(Update<T::Summary>) -> ClusterUpdate,
        receive: &Receiver,
    ) {
        let follower = Summaries::<T> {
            client: self.client.clone(),
            target: target.to_owned(),
            wrap,
            receive: receive.clone(),
        };
        WatchTask::new(follower).run().await;
    }

    /// Reads the newest state of a pod; `None` if it is gone or has ended.
    pub async fn pod(&self, id: &PodRef) -> Result<Option<Pod>, Error> {
        let path = format!("/api/v1/namespaces/{}/pods/{}", id.namespace, id.name);
        let found = self.summary::<ApiPod>(&path).await?;
        Ok(found.filter(|pod| pod.id.uid == id.uid))
    }

    /// Deletes the pod with this uid, and never a later pod with the same name. Returns false if the pod was already gone.
    pub async fn delete_pod(&self, id: &PodRef, deletion: Deletion) -> Result<bool, Error> {
        let path = format!("/api/v1/namespaces/{}/pods/{}", id.namespace, id.name);
        if deletion == Deletion::Forced {
            self.fail_pod_of_job(id, &path).await?;
        }
        let options = json!({
            "apiVersion": "v1",
            "kind": "DeleteOptions",
            "preconditions": {"uid": id.uid},
            "gracePeriodSeconds": (deletion == Deletion::Forced).then_some(0),
        });
        match api::write(&self.client, Method::DELETE, &path, (api::JSON, &options)).await {
            Ok(()) => Ok(true),
            Err(Error::Refused { reason, .. }) if matches!(&*reason, "NotFound" | "Conflict") => {
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    /// A Job with a failure policy replaces a pod only when that has ended, which a dead kubelet never reports. So we write the status that
    /// Kubernetes gives to the pods of a node that is out of service.
    async fn fail_pod_of_job(&self, id: &PodRef, path: &str) -> Result<(), Error> {
        let owner = match self.pod(id).await {
            // The caller of a command may only have the right to delete pods.
            Err(Error::Refused { code: 403, .. }) => None,
            found => found?.and_then(|pod| pod.owner_kind),
        };
        if owner.as_deref() != Some("Job.batch") {
            return Ok(());
        }
        let change = json!({
            "metadata": {"uid": id.uid},
            "status": {"phase": "Failed", "conditions": [{
                "type": "DisruptionTarget", "status": "True", "reason": "DeletionByZvolt", "message": "its node does not answer",
            }]},
        });
        let path = format!("{path}/status");
        match api::write(
            &self.client,
            Method::PATCH,
            &path,
            (api::STRATEGIC_PATCH, &change),
        )
        .await
        {
            // An older chart does not allow this, and the deletion must not wait for it.
            Err(error @ Error::Refused { .. }) => {
                tracing::warn!(pod = %id, %error, "its Job may wait until the node returns or is tainted");
                Ok(())
            }
            outcome => outcome,
        }
    }

    /// Reads the newest state of a Node; `None` if it is gone.
    pub async fn node(&self, name: &str) -> Result<Option<Node>, Error> {
        self.summary::<ApiNode>(&format!("/api/v1/nodes/{name}"))
            .await
    }

    async fn summary<T: ApiObject>(&self, path: &str) -> Result<Option<T::Summary>, Error> {
        match api::read_as::<T>(&self.client, path).await {
            Ok(object) => Ok(object.summarize()),
            // Check the reason and not the status code, because a proxy in front of the API server may answer 404 too.
            Err(Error::Refused { reason, .. }) if reason == "NotFound" => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// Reports the summaries of the objects of one kind.
struct Summaries<T: ApiObject> {
    client: Client,
    /// The path of the list, with the beginning of its query.
    target: String,
    wrap: fn(Update<T::Summary>) -> ClusterUpdate,
    receive: Receiver,
}

impl<T: ApiObject<Summary: Send>> Follower for Summaries<T> {
    type Item = T;
    const KIND: &'static str = T::KIND;

    async fn list(&mut self, _: &str) -> Result<String, Error> {
        let (mut all, mut next) = (Vec::new(), String::new());
        loop {
            let target = format!("{}limit={PAGE}&continue={next}", self.target);
            let page: Page<T> = api::read_as(&self.client, &target).await?;
            let items = page.items.into_iter();
            all.extend(items.filter_map(|item| Some((item.key(), item.summarize()?))));
            next = page.metadata.r#continue;
            if next.is_empty() {
                (self.receive)((self.wrap)(Update::All(all)));
                return Ok(page.metadata.resource_version);
            }
        }
    }

    async fn watch(&self, version: &str) -> Result<Events<T>, Error> {
        api::watch(&self.client, &self.target, version, api::Detail::Whole).await
    }

    fn version_of(item: &T) -> &str {
        &item.as_ref().resource_version
    }

    fn stored(&mut self, item: T) {
        (self.receive)((self.wrap)(Update::One(item.key(), item.summarize())));
    }

    fn removed(&mut self, item: T) {
        (self.receive)((self.wrap)(Update::One(item.key(), None)));
    }
}
