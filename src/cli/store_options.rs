//! The store that a command works on: a cluster, or the embedded one.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, Result};
use clap::Args;
use tokio::time::{Instant, sleep_until};

use super::options::{parse_directory, parse_file, parse_namespace};
use crate::store::agents::{LEASE_DURATION, RENEWAL_PERIOD};
use crate::store::dir::DirStore;
use crate::store::kube::{KubeStore, volume_of_claim};
use crate::store::time;

const DEFAULT_STORE: &str = "/var/lib/zvolt";

/// Where the objects are.
#[derive(Debug, Args)]
pub(super) struct StoreOptions {
    /// Kubernetes namespace of the driver's objects. Default: use the embedded store instead of a cluster
    #[arg(long, value_name = "NAMESPACE", env = "ZVOLT_NAMESPACE", value_parser = parse_namespace, conflicts_with = "store")]
    namespace: Option<String>,
    /// kubeconfig for the API server. Default: the one that kubectl would use
    #[arg(long, value_name = "FILE", env = "ZVOLT_KUBECONFIG", value_parser = parse_file, requires = "namespace", conflicts_with = "store")]
    kubeconfig: Option<PathBuf>,
    /// Directory of the embedded store
    #[arg(long, value_name = "DIR", default_value = DEFAULT_STORE, env = "ZVOLT_STORE", value_parser = parse_directory)]
    store: PathBuf,
}

/// An open store.
pub(super) enum OpenStore {
    Cluster(Box<KubeStore>),
    Embedded(Box<DirStore>),
}

/// Evaluates an expression in which `$store`, a reference to an [`OpenStore`], is the store inside it.
macro_rules! with_store {
    ($store:ident, $call:expr) => {
        match $store {
            $crate::cli::store_options::OpenStore::Cluster($store) => $call,
            $crate::cli::store_options::OpenStore::Embedded($store) => $call,
        }
    };
}
pub(super) use with_store;

impl OpenStore {
    pub(super) fn cluster(&self) -> Option<&KubeStore> {
        match self {
            Self::Cluster(store) => Some(store.as_ref()),
            Self::Embedded(_) => None,
        }
    }

    /// Those of the wanted hosts whose agents have stopped renewing their Leases. An agent counts as running if its Lease cannot be read: a
    /// standalone host has none, and the user may lack the permission.
    pub(super) async fn down_agents(&self, is_wanted: impl Fn(&str) -> bool) -> BTreeSet<String> {
        let Some(cluster) = self.cluster() else {
            return BTreeSet::new();
        };
        let (mut stale, limit) = (
            cluster.renewals().await.unwrap_or_default(),
            time::micros(SystemTime::now() - LEASE_DURATION),
        );
        stale.retain(|node, renewal| is_wanted(node) && *renewal < limit);
        if let Some(node) = stale.keys().next() {
            // That host's clock may be behind, so see whether the Lease still changes.
            let pause = RENEWAL_PERIOD * 3 / 2;
            eprintln!(
                "zvolt: the agent of {node} seems to be down; waiting {} s to be sure",
                pause.as_secs()
            );
            sleep_until(Instant::now() + pause).await;
            if let Ok(now) = cluster.renewals().await {
                stale.retain(|node, renewal| now.get(node) == Some(&*renewal));
            }
        }
        stale.into_keys().collect()
    }
}

impl StoreOptions {
    /// The driver's namespace; empty for the embedded store.
    pub(super) fn namespace(&self) -> &str {
        self.namespace.as_deref().unwrap_or_default()
    }

    /// What a suggested command must end in to open the same store. It is empty, or begins with a space.
    pub(super) fn suffix(&self) -> String {
        let quoted = |path: &Path| format!("'{}'", path.to_string_lossy().replace('\'', r"'\''"));
        match (&self.namespace, self.kubeconfig.as_deref()) {
            (Some(namespace), Some(file)) => {
                format!(" --namespace {namespace} --kubeconfig {}", quoted(file))
            }
            (Some(namespace), None) => format!(" --namespace {namespace}"),
            (None, _) if self.store == Path::new(DEFAULT_STORE) => String::new(),
            (None, _) => format!(" --store {}", quoted(self.store.as_path())),
        }
    }

    /// The handle of the volume that is bound to `NAMESPACE/CLAIM`, if the cluster says so. Otherwise `name` itself.
    pub(super) async fn resolve(&self, name: &str) -> String {
        if let Some((namespace, claim)) = name.split_once('/')
            && self.namespace.is_some()
            && let Ok(Some(handle)) =
                volume_of_claim(self.kubeconfig.as_deref(), namespace, claim).await
        {
            return handle;
        }
        name.to_owned()
    }

    pub(super) async fn open(&self) -> Result<OpenStore> {
        let opened = match &self.namespace {
            Some(namespace) => {
                let store = KubeStore::open(namespace, self.kubeconfig.as_deref()).await;
                store.map(|store| OpenStore::Cluster(Box::new(store)))
            }
            None => DirStore::open(&self.store).map(|store| OpenStore::Embedded(Box::new(store))),
        };
        opened.context("open the store")
    }
}
