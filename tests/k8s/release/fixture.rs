//! A release of the chart, and tokens of its accounts.

use std::path::PathBuf;
use std::time::Duration;

use serde_json::{Value, json};
use zvolt::model::DRIVER_NAME;
use zvolt_lab::chart::{self, Helm};
use zvolt_lab::wait::Wait;

use crate::plane::{Api, GROUP, plane};

/// How long the API server may take until new rights, policies and definitions apply.
pub(super) const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(60);
pub(super) const PROPAGATION: Wait = Wait::up_to(PROPAGATION_TIMEOUT).every_ms(100);

/// A release in a namespace of its own. Dropping the value uninstalls it. No controller manager runs, so the workloads have no
/// pods: the tests act as the driver by tokens of its accounts.
pub(crate) struct Release {
    pub(super) api: Api,
    pub(super) namespace: &'static str,
}

impl Release {
    /// Installs the chart without the policy that protects data, because other tests delete volumes. The directory of
    /// kubelet is given, because one test has a node of a distribution with another one.
    pub(crate) async fn install(namespace: &'static str) -> Self {
        let values = "dataPolicy.enabled=false,node.kubeletDir=/var/lib/kubelet";
        Self::install_with(namespace, &["--set", values]).await
    }

    pub(crate) async fn install_with(namespace: &'static str, values: &[&str]) -> Self {
        let release = Self {
            api: crate::plane::namespace(namespace).await,
            namespace,
        };
        // Other tests have created the custom resource definitions without Helm.
        let folder = chart_folder();
        let chart = [folder.as_str(), "--take-ownership", "--force-conflicts"];
        release.helm("install", &[&chart, values].concat());
        release.wait_for_policies().await;
        release
    }

    /// Waits until the rights and the policies of the release apply, which takes a moment for each of them.
    async fn wait_for_policies(&self) {
        let without_pod = Api::with_token(&self.token("agent").await).await;
        let target = format!("{}?dryRun=All", self.target("storagenodes"));
        let probe = storage_node("probe");
        let look = || async {
            match without_pod.try_send("POST", &target, Some(&probe)).await {
                Err(refusal) if refusal.message.contains("this token names none") => Ok(()),
                other => Err(other),
            }
        };
        PROPAGATION.until_async("the policies apply", look).await;
    }

    /// The objects that an upgrade would create, as Helm renders them when it may ask the API server.
    pub(super) fn preview(&self) -> String {
        self.helm(
            "upgrade",
            &[&chart_folder(), "--dry-run=server", "--reset-values"],
        )
    }

    pub(super) fn helm(&self, verb: &str, more: &[&str]) -> String {
        self.try_helm(verb, more).unwrap()
    }

    pub(super) fn try_helm(&self, verb: &str, more: &[&str]) -> Result<String, String> {
        let outcome = helm_in(self.namespace, &[&[verb, "zvolt"], more].concat());
        outcome.map_err(|error| format!("{error:#}"))
    }

    /// The name by which the API server knows an account.
    pub(crate) fn account(&self, component: &str) -> String {
        format!("system:serviceaccount:{}:zvolt-{component}", self.namespace)
    }

    /// Whether an account may do this. `resource` is like `volumes`, `volumes/status` for a subresource,
    /// `apps:replicasets` with an API group, or `secrets=NAME` for one object.
    pub(super) async fn may(
        &self,
        component: &str,
        verb: &str,
        resource: &str,
        namespace: &str,
    ) -> bool {
        let (resource, name) = resource.split_once('=').unwrap_or((resource, ""));
        let (group, resource) = resource.split_once(':').unwrap_or(("", resource));
        let (resource, subresource) = resource.split_once('/').unwrap_or((resource, ""));
        let review = json!({
            "apiVersion": "authorization.k8s.io/v1", "kind": "SubjectAccessReview",
            "spec": {
                "user": self.account(component),
                "groups": ["system:serviceaccounts", "system:authenticated"],
                "resourceAttributes": {
                    "verb": verb, "group": group, "resource": resource, "subresource": subresource,
                    "namespace": namespace, "name": name,
                },
            },
        });
        let target = "/apis/authorization.k8s.io/v1/subjectaccessreviews";
        self.api.send("POST", target, &review).await["status"]["allowed"] == true
    }

    /// A token of the agent that is bound to a pod on this node, as kubelet would request it.
    pub(crate) async fn token_on(&self, node: &str) -> String {
        self.token_of_pod("agent", node, node, &[]).await
    }

    /// The token with which the driver of this node proves to the controller who it is.
    pub(crate) async fn channel_token_on(&self, node: &str) -> String {
        let (pod, audience) = (format!("driver-{node}"), format!("{DRIVER_NAME}/channel"));
        self.token_of_pod("node", &pod, node, &[&audience]).await
    }

    async fn token_of_pod(
        &self,
        component: &str,
        name: &str,
        node: &str,
        audiences: &[&str],
    ) -> String {
        let pod = json!({
            "apiVersion": "v1", "kind": "Pod",
            "metadata": {"name": name, "namespace": self.namespace},
            "spec": {
                "nodeName": node, "serviceAccountName": format!("zvolt-{component}"),
                "automountServiceAccountToken": false,
                "containers": [{"name": "zvolt", "image": "none"}],
            },
        });
        let pod = Api::new().await.apply(&pod, "").await.unwrap();
        let bound =
            json!({"apiVersion": "v1", "kind": "Pod", "name": name, "uid": pod["metadata"]["uid"]});
        let spec = json!({"boundObjectRef": bound, "audiences": audiences});
        self.token_of(component, &spec).await
    }

    /// A token of an account that is not bound to a pod.
    pub(crate) async fn token(&self, component: &str) -> String {
        self.token_of(component, &json!({})).await
    }

    /// Uses a new client, because `self.api` works only in the runtime in which the release was installed.
    async fn token_of(&self, component: &str, spec: &Value) -> String {
        let request =
            json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": spec});
        let target = format!(
            "/api/v1/namespaces/{}/serviceaccounts/zvolt-{component}/token",
            self.namespace
        );
        let answer = Api::new().await.send("POST", &target, &request).await;
        answer["status"]["token"].as_str().unwrap().to_owned()
    }

    /// The path of the objects of a kind.
    pub(super) fn target(&self, plural: &str) -> String {
        format!("{GROUP}/namespaces/{}/{plural}", self.namespace)
    }

    pub(super) async fn volume(&self, name: &str, owner: &str) {
        let volume = json!({
            "apiVersion": format!("{DRIVER_NAME}/v1alpha1"), "kind": "Volume", "metadata": {"name": name},
            "spec": {"pool": "tank", "capacity": 1 << 30, "ownerNode": owner, "volName": name, "volumeID": name},
        });
        self.api
            .send("POST", &self.target("volumes"), &volume)
            .await;
    }
}

impl Drop for Release {
    fn drop(&mut self) {
        if let Err(error) = self.try_helm("uninstall", &["--ignore-not-found"]) {
            eprintln!("{error}");
        }
    }
}

/// Runs Helm on the control plane.
pub(crate) fn helm_in(namespace: &str, arguments: &[&str]) -> anyhow::Result<String> {
    let kubeconfig = plane().kubeconfig("tests");
    let kubeconfig = kubeconfig.to_string_lossy();
    let release = ["--namespace", namespace, "--kubeconfig", &kubeconfig];
    Helm::from_env()?.run(&[arguments, &release].concat())
}

pub(super) fn chart_folder() -> String {
    chart::folder().to_string_lossy().into_owned()
}

/// A StorageNode as the agent of this node writes it.
pub(super) fn storage_node(node: &str) -> Value {
    json!({
        "apiVersion": format!("{DRIVER_NAME}/v1alpha1"), "kind": "StorageNode",
        "metadata": {"name": node}, "spec": {"nodeName": node},
    })
}

/// Writes a kubeconfig file with this token on this machine.
pub(crate) fn kubeconfig_of(token: &str) -> PathBuf {
    let certificate = plane().certificate();
    let name = format!("{}.kubeconfig", uuid::Uuid::new_v4());
    let path = certificate.with_file_name(name);
    std::fs::write(&path, plane().kubeconfig_of(token, &certificate)).unwrap();
    path
}
