//! The control plane, and requests that the tests send to it without the store.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::Duration;

use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Client, Config, Error};
use serde_json::{Value, json};
use zvolt::store::kube::KubeStore;
use zvolt_lab::control_plane::ControlPlane;
use zvolt_lab::wait::{Wait, accept};

pub(crate) const GROUP: &str = "/apis/zfs.csi.randomvariable.co.uk/v1alpha1";
pub(crate) const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
pub(crate) const KINDS: [&str; 5] = [
    "volumes",
    "snapshots",
    "storagenodes",
    "pools",
    "volumeimports",
];

static PLANE: LazyLock<ControlPlane> = LazyLock::new(|| {
    let plane = ControlPlane::start(is_ready).unwrap_or_else(|error| panic!("{error:#}"));
    block_on(apply_definitions(&plane.kubeconfig("tests")));
    plane
});

/// The control plane, with the definitions of `deploy/crds` in it.
pub(crate) fn plane() -> &'static ControlPlane {
    &PLANE
}

/// Runs a future on a thread and a runtime of its own, because the caller may already be in a runtime.
pub(crate) fn block_on<T: Send>(future: impl Future<Output = T> + Send) -> T {
    std::thread::scope(|scope| {
        let run = || {
            let runtime = tokio::runtime::Builder::new_current_thread();
            { runtime }.enable_all().build().unwrap().block_on(future)
        };
        scope.spawn(run).join().unwrap()
    })
}

fn is_ready(kubeconfig: &Path) -> bool {
    block_on(async {
        let Ok(client) = client(kubeconfig).await else {
            return false;
        };
        let request = http::Request::get("/readyz").body(Vec::new()).unwrap();
        let answer = client.request_text(request);
        matches!(tokio::time::timeout(Duration::from_secs(5), answer).await, Ok(Ok(text)) if text == "ok")
    })
}

async fn client(kubeconfig: &Path) -> Result<Client, Box<dyn std::error::Error>> {
    client_of(Kubeconfig::read_from(kubeconfig)?).await
}

async fn client_of(file: Kubeconfig) -> Result<Client, Box<dyn std::error::Error>> {
    let config = Config::from_custom_kubeconfig(file, &KubeConfigOptions::default()).await?;
    Ok(Client::try_from(config)?)
}

/// Applies every custom resource definition, and waits until it is established.
async fn apply_definitions(kubeconfig: &Path) {
    let api = Api::of(kubeconfig).await;
    for kind in KINDS {
        let definition =
            serde_saphyr::from_str(&read_deploy_file(&format!("crds/{kind}.yaml"))).unwrap();
        api.apply(&definition, "").await.unwrap();
        let target = format!("{DEFINITIONS}/{kind}.zfs.csi.randomvariable.co.uk");
        let look = || async { accept(api.get(&target).await, is_established) };
        Wait::seconds(60)
            .every_ms(50)
            .until_async(&format!("{kind} is established"), look)
            .await;
    }
}

/// A file of `deploy/`.
fn read_deploy_file(file: &str) -> String {
    let deploy = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("deploy");
    fs::read_to_string(deploy.join(file)).unwrap()
}

fn is_established(definition: &Value) -> bool {
    let conditions = definition["status"]["conditions"].as_array();
    let has = |kind: &str, status: &str| {
        conditions.is_some_and(|all| {
            all.iter()
                .any(|c| c["type"] == kind && c["status"] == status)
        })
    };
    assert!(!has("NonStructuralSchema", "True"), "{definition:#}");
    has("Established", "True")
}

/// A client for requests of the tests themselves.
#[derive(Clone)]
pub(crate) struct Api(Client);

/// An error of the API server.
#[derive(Debug)]
pub(crate) struct Refusal {
    pub(crate) message: String,
    /// The fields that the causes name.
    pub(crate) fields: Vec<String>,
}

impl Api {
    pub(crate) async fn new() -> Self {
        Self::of(&plane().kubeconfig("tests")).await
    }

    async fn of(kubeconfig: &Path) -> Self {
        Self(client(kubeconfig).await.unwrap())
    }

    /// A client that takes the status 429 for an answer. The others repeat the request for minutes.
    pub(crate) async fn without_retries() -> Self {
        let file = Kubeconfig::read_from(plane().kubeconfig("tests")).unwrap();
        let options = KubeConfigOptions::default();
        let mut config = Config::from_custom_kubeconfig(file, &options)
            .await
            .unwrap();
        config.default_retry = false;
        Self(Client::try_from(config).unwrap())
    }

    /// A client with this bearer token.
    pub(crate) async fn with_token(token: &str) -> Self {
        let text = fs::read_to_string(plane().kubeconfig("tests")).unwrap();
        let mut file: Value = serde_json::from_str(&text).unwrap();
        file["users"][0]["user"]["token"] = token.into();
        let read = Kubeconfig::from_yaml(&file.to_string()).unwrap();
        Self(client_of(read).await.unwrap())
    }

    /// Server-side apply with strict validation; `options` is `&dryRun=All`, or empty.
    pub(crate) async fn apply(&self, object: &Value, options: &str) -> Result<Value, String> {
        let target = self.path_of(object).await;
        let query = format!("fieldManager=chart&force=true&fieldValidation=Strict{options}");
        let request = http::Request::patch(format!("{target}?{query}"))
            .header("content-type", "application/apply-patch+yaml")
            .body(object.to_string().into_bytes())
            .unwrap();
        let outcome = self.0.request(request).await;
        outcome.map_err(|error| format!("{target}: {error}"))
    }

    /// The path of an object, by the plural that the server has for its kind.
    async fn path_of(&self, object: &Value) -> String {
        let version = object["apiVersion"].as_str().unwrap();
        let root = match version.contains('/') {
            true => format!("/apis/{version}"),
            false => format!("/api/{version}"),
        };
        let kinds = self.get(&root).await;
        let mut kinds = kinds["resources"].as_array().unwrap().iter();
        let is_no_subresource = |kind: &Value| !kind["name"].as_str().unwrap().contains('/');
        let kind = kinds.find(|kind| kind["kind"] == object["kind"] && is_no_subresource(kind));
        let plural = kind.unwrap()["name"].as_str().unwrap();
        let name = object["metadata"]["name"].as_str().unwrap();
        match object["metadata"]["namespace"].as_str() {
            Some(namespace) => format!("{root}/namespaces/{namespace}/{plural}/{name}"),
            None => format!("{root}/{plural}/{name}"),
        }
    }

    pub(crate) async fn get(&self, target: &str) -> Value {
        self.try_send("GET", target, None).await.unwrap()
    }

    pub(crate) async fn send(&self, verb: &str, target: &str, body: &Value) -> Value {
        self.try_send(verb, target, Some(body)).await.unwrap()
    }

    /// Whether the server can select custom resources by their fields.
    pub(crate) async fn selects_fields(&self) -> bool {
        !self.version().await.starts_with("v1.30.")
    }

    /// The server's release, such as `v1.30.3`.
    pub(crate) async fn version(&self) -> String {
        let version = self.get("/version").await;
        version["gitVersion"].as_str().unwrap().to_owned()
    }

    /// The table that `kubectl get` requests and shows.
    pub(crate) async fn table(&self, target: &str) -> Value {
        let request = http::Request::get(target)
            .header("accept", "application/json;as=Table;v=v1;g=meta.k8s.io")
            .body(Vec::new())
            .unwrap();
        self.0.request(request).await.unwrap()
    }

    pub(crate) async fn try_send(
        &self,
        verb: &str,
        target: &str,
        body: Option<&Value>,
    ) -> Result<Value, Refusal> {
        let content = match verb {
            "PATCH" => "application/merge-patch+json",
            _ => "application/json",
        };
        let request = http::Request::builder()
            .method(verb)
            .uri(target)
            .header("content-type", content)
            .body(body.map(|b| b.to_string().into_bytes()).unwrap_or_default())
            .unwrap();
        match self.0.request(request).await {
            Ok(value) => Ok(value),
            Err(Error::Api(status)) => Err(Refusal {
                message: status.message.clone(),
                fields: status
                    .details
                    .into_iter()
                    .flat_map(|details| details.causes)
                    .map(|cause| cause.field)
                    .collect(),
            }),
            Err(error) => panic!("{verb} {target}: {error}"),
        }
    }
}

/// Creates a namespace unless it exists.
pub(crate) async fn namespace(name: &str) -> Api {
    let api = Api::new().await;
    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
    api.apply(&namespace, "").await.unwrap();
    api
}

/// Opens the store in a namespace. Its user is `store`, so that the audit log tells its requests from those of the tests.
pub(crate) async fn open(namespace: &str) -> KubeStore {
    KubeStore::open(namespace, Some(&plane().kubeconfig("store")))
        .await
        .unwrap()
}

/// The Events about objects of this name, oldest first.
pub(crate) async fn events_about(api: &Api, namespace: &str, name: &str) -> Vec<Value> {
    let target = format!("/apis/events.k8s.io/v1/namespaces/{namespace}/events");
    let listed = api.get(&target).await;
    let mut all = listed["items"].as_array().unwrap().clone();
    all.retain(|event| event["regarding"]["name"] == name);
    all.sort_by_key(|event| event["eventTime"].as_str().unwrap().to_owned());
    all
}
