//! A Kubernetes control plane on this host's loopback: etcd and kube-apiserver, which end with the program that has started
//! them.
//!
//! Tier `k8s` builds the programs, and tells its tests by variables where they are.

mod servers;
pub(crate) mod settings;

use std::env;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::mpsc::{self, Sender};
use std::thread;

use anyhow::{Context, Result};
use zvolt_support::threads::lock;

use servers::Servers;
use settings::Settings;

/// The file name of etcd.
pub(crate) const ETCD: &str = "etcd";
/// The file name of the API server.
pub(crate) const API_SERVER: &str = "kube-apiserver";
/// The file name of the controller manager.
pub const CONTROLLER_MANAGER: &str = "kube-controller-manager";
/// The file name of the scheduler.
pub const SCHEDULER: &str = "kube-scheduler";
/// The file name of the snapshot controller.
pub const SNAPSHOT_CONTROLLER: &str = "snapshot-controller";
/// The folder with the manifests of the snapshot controller.
pub const SNAPSHOT_MANIFESTS: &str = "snapshot-controller";
/// The file name of the sidecar for changed blocks.
pub const METADATA_SIDECAR: &str = "csi-snapshot-metadata";
/// The file name of the program that checks a list of changed blocks.
pub const METADATA_VERIFIER: &str = "verifier";
/// The folder with the definition of SnapshotMetadataService.
pub const METADATA_DEFINITIONS: &str = "definitions";
/// The file name of kubelet.
pub const KUBELET: &str = "kubelet";
/// The file name of kube-proxy.
pub(crate) const KUBE_PROXY: &str = "kube-proxy";
/// The file names of the container runtime: the daemon, the parent of each container, and the command line.
pub const RUNTIME: [&str; 3] = ["containerd", "containerd-shim-runc-v2", "ctr"];
/// The file name of Kubernetes' own tests of storage drivers.
pub const SUITE: &str = "suite";

/// The variable with the folder of etcd and the API server.
pub(crate) const PROGRAMS_IN: &str = "ZVOLT_K8S_PROGRAMS";
/// The variable with the folder of the controller manager and the scheduler.
pub const CONTROLLERS_IN: &str = "ZVOLT_K8S_CONTROLLERS";
/// The variable with the folder of the sidecars and the snapshot controller.
pub const SIDECARS_IN: &str = "ZVOLT_K8S_SIDECARS";
/// The variable with the folder that has the manifests of the snapshot controller, in [`SNAPSHOT_MANIFESTS`].
pub const SNAPSHOT_MANIFESTS_IN: &str = "ZVOLT_K8S_SNAPSHOT_MANIFESTS";
/// The variable with the folder of [`METADATA_SIDECAR`], [`METADATA_VERIFIER`] and [`METADATA_DEFINITIONS`].
pub const METADATA_IN: &str = "ZVOLT_K8S_SNAPSHOT_METADATA";
/// The variable with the folder of kubectl.
pub const KUBECTL_IN: &str = "ZVOLT_K8S_KUBECTL";
/// The variable with the folder of kubelet.
pub const KUBELET_IN: &str = "ZVOLT_K8S_KUBELET";
/// The variable with the folder of [`SUITE`].
pub const SUITE_IN: &str = "ZVOLT_K8S_SUITE";
/// The variable with the folder of the container runtime.
pub const RUNTIME_IN: &str = "ZVOLT_K8S_RUNTIME";
/// The variable with the files of the container images (`*.oci.tar`), one on each line.
pub const IMAGES: &str = "ZVOLT_K8S_IMAGES";
/// The variables with the file of runc, and that of the library which it needs.
pub const RUNC: [&str; 2] = ["ZVOLT_K8S_RUNC", "ZVOLT_K8S_SECCOMP"];
/// The variable with an empty folder for the data of etcd and the API server.
pub(crate) const DATA: &str = "ZVOLT_K8S_DATA";

/// The control plane.
#[derive(Debug)]
pub struct ControlPlane {
    data: PathBuf,
    api_port: u16,
    requests: Mutex<Sender<Request>>,
}

/// A request to the thread that owns the servers, and where it sends its answer.
#[derive(Debug)]
struct Request(Action, Sender<Result<()>>);

#[derive(Debug, Clone, Copy)]
enum Action {
    Start,
    KillApiServer,
    BackUp,
    Restore,
}

impl ControlPlane {
    /// Starts both servers, and waits until they are ready. `is_ready` asks the API server for `/readyz`, with the kubeconfig
    /// file that it gets.
    pub fn start(is_ready: impl Fn(&Path) -> bool + Send + 'static) -> Result<Self> {
        let folder = |key: &str| {
            env::var_os(key).map(PathBuf::from).with_context(|| {
                format!("{key} is not set: run these tests by `cargo lab test k8s`")
            })
        };
        let settings = Settings::write(folder(PROGRAMS_IN)?, folder(DATA)?)?;
        let (sender, requests) = mpsc::channel();
        let plane = Self {
            data: settings.data.clone(),
            api_port: settings.api_port,
            requests: Mutex::new(sender),
        };
        let servers = Servers::new(settings, Box::new(is_ready));
        // The kernel kills the servers when the thread that started them ends. That of a test would end too early.
        thread::Builder::new()
            .name("control-plane".into())
            .spawn(move || servers.serve(&requests))?;
        plane.start_api_server()?;
        Ok(plane)
    }

    /// Kills the API server. etcd runs on.
    pub fn kill_api_server(&self) -> Result<()> {
        self.request(Action::KillApiServer)
    }

    /// Starts the API server again at the same address, and waits until it is ready.
    pub fn start_api_server(&self) -> Result<()> {
        self.request(Action::Start)
    }

    /// Copies the data of etcd. Both servers restart for that.
    pub fn back_up(&self) -> Result<()> {
        self.request(Action::BackUp)
    }

    /// Restarts both servers with the last backup. The revision of etcd goes back too.
    pub fn restore(&self) -> Result<()> {
        self.request(Action::Restore)
    }

    fn request(&self, action: Action) -> Result<()> {
        let (sender, answer) = mpsc::channel();
        let sent = lock(&self.requests).send(Request(action, sender));
        sent.ok().context("the control plane's thread has ended")?;
        answer.recv()?
    }

    /// The kubeconfig file of a user who may do everything: `tests` or `store`.
    pub fn kubeconfig(&self, user: &str) -> PathBuf {
        kubeconfig_file(&self.data, user)
    }

    /// The API server's port on 127.0.0.1.
    pub fn port(&self) -> u16 {
        self.api_port
    }

    /// The socket on which the API server asks, by HTTP's CONNECT, for connections to kubelets. Whoever starts kubelets
    /// listens there.
    pub fn kubelet_proxy(&self) -> PathBuf {
        nodes_socket(&self.data)
    }

    /// The file with the API server's certificate.
    pub fn certificate(&self) -> PathBuf {
        certificate_file(&self.data)
    }

    /// The text of a kubeconfig file for the owner of a token, on a machine that has the certificate at `certificate`.
    pub fn kubeconfig_of(&self, token: &str, certificate: &Path) -> String {
        kubeconfig(self.api_port, certificate, token)
    }

    /// The audit events (audit.k8s.io/v1) of a user's requests so far. A watch has one at its beginning and one at its end,
    /// every other request only the latter.
    pub fn audited(&self, user: &str) -> Result<Vec<serde_json::Value>> {
        let text = fs::read_to_string(self.data.join("audit.log"))?;
        // The server may be writing the last line.
        let (written, _) = text.rsplit_once('\n').unwrap_or_default();
        let events = written
            .lines()
            .map(serde_json::from_str::<serde_json::Value>);
        let mut events = events.collect::<Result<Vec<_>, _>>()?;
        events.retain(|event| event["user"]["username"] == user);
        Ok(events)
    }
}

pub(crate) fn kubeconfig_file(data: &Path, user: &str) -> PathBuf {
    data.join(format!("{user}.kubeconfig"))
}

pub(crate) fn nodes_socket(data: &Path) -> PathBuf {
    data.join("nodes.sock")
}

/// The API server creates this file.
pub(crate) fn certificate_file(data: &Path) -> PathBuf {
    data.join("certs/apiserver.crt")
}

pub(crate) fn kubeconfig(port: u16, certificate: &Path, token: &str) -> String {
    serde_json::json!({
        "apiVersion": "v1", "kind": "Config", "current-context": "lab",
        "clusters": [{"name": "lab", "cluster": {
            "server": format!("https://127.0.0.1:{port}"),
            "certificate-authority": certificate,
        }}],
        "users": [{"name": "lab", "user": {"token": token}}],
        "contexts": [{"name": "lab", "context": {"cluster": "lab", "user": "lab"}}],
    })
    .to_string()
}
