//! Objects that users create, and waiting for their states.

use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::runtime::Runtime;
use zvolt_lab::wait::{Wait, accept};

use crate::plane::{Api, Refusal};

/// The namespace of the users.
pub(crate) const USERS: &str = "/api/v1/namespaces/default";
pub(crate) const SNAPSHOTS: &str =
    "/apis/snapshot.storage.k8s.io/v1/namespaces/default/volumesnapshots";
pub(crate) const GROUPS: &str =
    "/apis/groupsnapshot.storage.k8s.io/v1/namespaces/default/volumegroupsnapshots";
pub(crate) const VOLUMES: &str = "/api/v1/persistentvolumes";
/// How long a state may take to be reached.
const TIMEOUT: Duration = Duration::from_secs(120);

/// A blocking client of the API server with all rights.
#[derive(Clone)]
pub(crate) struct Objects {
    runtime: Arc<Runtime>,
    api: Api,
    timeout: Duration,
}

/// A claim that a volume is bound to.
#[derive(Debug, Clone)]
pub(crate) struct Bound {
    pub(crate) claim: String,
    /// The PersistentVolume.
    pub(crate) volume: String,
    pub(crate) handle: String,
}

impl Objects {
    pub(crate) fn new() -> Self {
        Self::with_timeout(TIMEOUT)
    }

    /// The same with more time for every state.
    pub(crate) fn with_timeout(timeout: Duration) -> Self {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime.worker_threads(1).enable_all().build().unwrap();
        let api = runtime.block_on(Api::new());
        Self {
            runtime: Arc::new(runtime),
            api,
            timeout,
        }
    }

    /// Runs asynchronous requests.
    pub(crate) fn run<T>(&self, requests: impl AsyncFnOnce(&Api) -> T) -> T {
        self.runtime.block_on(requests(&self.api))
    }

    pub(crate) fn get(&self, target: &str) -> Value {
        self.run(async |api| api.get(target).await)
    }

    /// The object, if it exists.
    pub(crate) fn find(&self, target: &str) -> Option<Value> {
        self.try_send("GET", target, None).ok()
    }

    pub(crate) fn items(&self, target: &str) -> Vec<Value> {
        let listed = self.get(target);
        listed["items"].as_array().unwrap().clone()
    }

    pub(crate) fn create(&self, target: &str, object: &Value) -> Value {
        self.run(async |api| api.send("POST", target, object).await)
    }

    pub(crate) fn patch(&self, target: &str, change: &Value) -> Value {
        self.run(async |api| api.send("PATCH", target, change).await)
    }

    pub(crate) fn try_send(
        &self,
        verb: &str,
        target: &str,
        body: Option<&Value>,
    ) -> Result<Value, Refusal> {
        self.run(async |api| api.try_send(verb, target, body).await)
    }

    /// Requests the deletion of an object, if it exists.
    pub(crate) fn delete(&self, target: &str) {
        let _ = self.try_send("DELETE", target, None);
    }

    /// Waits until `check` returns a value for the object or the list at `target`. `state` describes that for the error.
    pub(crate) fn wait_for<T>(
        &self,
        target: &str,
        state: &str,
        check: impl Fn(&Value) -> Option<T>,
    ) -> T {
        self.wait(&format!("{target} is {state}"), || {
            let found = self.find(target);
            found.as_ref().and_then(&check).ok_or(found)
        })
    }

    pub(crate) fn wait_until_gone(&self, target: &str) {
        self.wait(&format!("{target} is gone"), || {
            accept(self.find(target), Option::is_none)
        });
    }

    /// A failure also shows the Events.
    fn wait<T>(&self, what: &str, look: impl Fn() -> Result<T, Option<Value>>) -> T {
        let outcome = Wait::up_to(self.timeout).try_until(what, look);
        outcome.unwrap_or_else(|failure| panic!("{failure}\n{}", self.events()))
    }

    pub(crate) fn delete_and_wait(&self, target: &str) {
        self.delete(target);
        self.wait_until_gone(target);
    }

    /// The Events in the namespace of the users.
    fn events(&self) -> String {
        let events = self.items(&format!("{USERS}/events"));
        let line = |event: &Value| format!("{}: {}", event["reason"], event["message"]);
        events.iter().map(line).collect::<Vec<_>>().join("\n")
    }

    /// Creates a claim of 1 GiB that one node can write to. `fields` are added to its spec.
    pub(crate) fn claim(&self, name: &str, class: &str, fields: Value) {
        let mut claim = json!({
            "apiVersion": "v1", "kind": "PersistentVolumeClaim",
            "metadata": {"name": name, "labels": {"group": "together"}},
            "spec": {
                "accessModes": ["ReadWriteOnce"], "storageClassName": class,
                "resources": {"requests": {"storage": "1Gi"}},
            },
        });
        for (key, value) in fields.as_object().into_iter().flatten() {
            claim["spec"][key] = value.clone();
        }
        self.create(&format!("{USERS}/persistentvolumeclaims"), &claim);
    }

    /// Waits until a volume is bound to the claim.
    pub(crate) fn bound(&self, claim: &str) -> Bound {
        let volume = self.wait_for(&claim_at(claim), "bound", |claim| {
            let is_bound = claim["status"]["phase"] == "Bound";
            is_bound.then(|| claim["spec"]["volumeName"].as_str().unwrap().to_owned())
        });
        let found = self.get(&volume_at(&volume));
        let handle = found["spec"]["csi"]["volumeHandle"].as_str().unwrap();
        Bound {
            claim: claim.into(),
            handle: handle.into(),
            volume,
        }
    }

    /// Deletes a claim, and waits until its volume is gone as well.
    pub(crate) fn delete_claim(&self, bound: &Bound) {
        self.delete_and_wait(&claim_at(&bound.claim));
        self.wait_until_gone(&volume_at(&bound.volume));
    }
}

pub(crate) fn pod_at(name: &str) -> String {
    format!("{USERS}/pods/{name}")
}

pub(crate) fn claim_at(name: &str) -> String {
    format!("{USERS}/persistentvolumeclaims/{name}")
}

pub(crate) fn volume_at(name: &str) -> String {
    format!("{VOLUMES}/{name}")
}
