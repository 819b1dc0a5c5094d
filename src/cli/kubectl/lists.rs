//! Finds zvolt in a cluster, and lists objects. The kinds in this file are all that the plugin ever reads, and Secrets are not among them.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

use super::client::{Failure, Kubectl, in_parallel};
use super::cluster::Cluster;
use super::objects::text;
use crate::model::DRIVER_NAME;

/// The namespaces whose claims and pods a command looks at.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Scope {
    All,
    Namespace(String),
}

impl Scope {
    /// Whether an object of this namespace is in the scope. An object without one is only in [`Self::All`].
    pub(super) fn contains(&self, namespace: Option<&str>) -> bool {
        match self {
            Self::All => true,
            Self::Namespace(own) => namespace == Some(own),
        }
    }
}

/// Where the objects of a kind are.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Place {
    /// In the driver's namespace.
    Driver,
    /// In the namespaces of the [`Scope`].
    Workloads,
    /// In no namespace.
    Cluster,
}

/// A list of objects that can be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Kind {
    /// Its name in messages and in a bundle.
    pub(super) name: &'static str,
    /// The resource with its group, because other drivers have volumes and snapshots too.
    resource: &'static str,
    place: Place,
    selector: Option<&'static str>,
    /// Whether a healthy cluster may lack this resource.
    is_optional: bool,
}

impl Kind {
    const fn new(name: &'static str, resource: &'static str, place: Place) -> Self {
        Self {
            name,
            resource,
            place,
            selector: None,
            is_optional: false,
        }
    }

    const fn only(mut self, selector: &'static str) -> Self {
        self.selector = Some(selector);
        self
    }

    const fn optional(mut self) -> Self {
        self.is_optional = true;
        self
    }
}

/// Declares a [`Kind`] that is named after its resource.
macro_rules! kind {
    ($plural:literal in zvolt) => {
        kind!($plural in "zfs.csi.randomvariable.co.uk", Driver)
    };
    ($plural:literal in $group:literal, $place:ident) => {
        Kind::new($plural, concat!($plural, ".", $group), Place::$place)
    };
    ($plural:literal, $place:ident) => {
        Kind::new($plural, $plural, Place::$place)
    };
}

/// The chart gives this label to all its objects, whatever the name of the release.
const OF_CHART: &str = "--selector=app.kubernetes.io/name=zvolt";

pub(super) const VOLUMES: Kind = kind!("volumes" in zvolt);
pub(super) const SNAPSHOTS: Kind = kind!("snapshots" in zvolt);
pub(super) const HOSTS: Kind = kind!("storagenodes" in zvolt);
pub(super) const POOLS: Kind = kind!("pools" in zvolt);
pub(super) const IMPORTS: Kind = kind!("volumeimports" in zvolt);
pub(super) const LEASES: Kind = kind!("leases" in "coordination.k8s.io", Driver);
pub(super) const DRIVER_PODS: Kind = Kind::new("driver-pods", "pods", Place::Driver).only(OF_CHART);
pub(super) const DRIVER_EVENTS: Kind = Kind::new("driver-events", "events", Place::Driver);
pub(super) const DAEMON_SETS: Kind = kind!("daemonsets" in "apps", Driver).only(OF_CHART);
pub(super) const DEPLOYMENTS: Kind = kind!("deployments" in "apps", Driver).only(OF_CHART);
pub(super) const SERVICES: Kind = kind!("services", Driver).only(OF_CHART);
pub(super) const POLICIES: Kind =
    kind!("networkpolicies" in "networking.k8s.io", Driver).only(OF_CHART);
pub(super) const NODES: Kind = kind!("nodes", Cluster);
pub(super) const PERSISTENT_VOLUMES: Kind = kind!("persistentvolumes", Cluster);
pub(super) const CLASSES: Kind = kind!("storageclasses" in "storage.k8s.io", Cluster);
pub(super) const ATTRIBUTES_CLASSES: Kind =
    kind!("volumeattributesclasses" in "storage.k8s.io", Cluster).optional();
pub(super) const ATTACHMENTS: Kind = kind!("volumeattachments" in "storage.k8s.io", Cluster);
pub(super) const CSI_DRIVERS: Kind = kind!("csidrivers" in "storage.k8s.io", Cluster);
pub(super) const CSI_NODES: Kind = kind!("csinodes" in "storage.k8s.io", Cluster);
pub(super) const SNAPSHOT_CLASSES: Kind =
    kind!("volumesnapshotclasses" in "snapshot.storage.k8s.io", Cluster).optional();
pub(super) const SNAPSHOT_CONTENTS: Kind =
    kind!("volumesnapshotcontents" in "snapshot.storage.k8s.io", Cluster).optional();
pub(super) const VOLUME_SNAPSHOTS: Kind =
    kind!("volumesnapshots" in "snapshot.storage.k8s.io", Workloads).optional();
pub(super) const CLAIMS: Kind = kind!("persistentvolumeclaims", Workloads);
pub(super) const PODS: Kind = kind!("pods", Workloads);
pub(super) const ALL_SERVICES: Kind = Kind::new("all-services", "services", Place::Workloads);
pub(super) const WEBHOOKS: [Kind; 2] = [
    kind!("mutatingwebhookconfigurations" in "admissionregistration.k8s.io", Cluster),
    kind!("validatingwebhookconfigurations" in "admissionregistration.k8s.io", Cluster),
];
pub(super) const NAMESPACES: Kind = kind!("namespaces", Cluster);
pub(super) const EVENTS: Kind = kind!("events", Workloads);

/// The objects of each kind that was asked for, or why they could not be read.
#[derive(Debug, Default)]
pub(super) struct Lists(pub(super) BTreeMap<Kind, Result<Vec<Value>, String>>);

impl Lists {
    /// The objects of a kind; none if they were not read.
    pub(super) fn of(&self, kind: Kind) -> &[Value] {
        match self.0.get(&kind) {
            Some(Ok(objects)) => objects,
            _ => &[],
        }
    }
}

/// A cluster in which zvolt was found.
#[derive(Debug)]
pub(super) struct Session<'a> {
    pub(super) kubectl: &'a Kubectl,
    /// The driver's namespace.
    pub(super) namespace: String,
}

impl<'a> Session<'a> {
    /// Logs in, and finds the driver's namespace unless it is given.
    pub(super) fn open(kubectl: &'a Kubectl, namespace: Option<&str>) -> Result<Self> {
        let groups = kubectl.log_in().context("connect to the cluster")?;
        ensure!(
            groups.status == 0,
            "kubectl cannot connect to the cluster: its message is above"
        );
        let mut served = groups
            .stdout
            .lines()
            .filter_map(|line| line.split_once('/'));
        let kinds: &[Kind] = match served.any(|(group, _)| group == DRIVER_NAME) {
            // After `helm uninstall`, the objects are still there.
            true => &[DRIVER_PODS, HOSTS, VOLUMES],
            false => &[DRIVER_PODS],
        };
        let namespace = match namespace {
            Some(namespace) => namespace.to_owned(),
            None => find_namespace(kubectl, kinds)?,
        };
        Ok(Self { kubectl, namespace })
    }

    pub(super) fn list(&self, kinds: &[Kind], scope: &Scope) -> Lists {
        let driver = Scope::Namespace(self.namespace.clone());
        let read = |kind: &Kind| {
            let scope = match kind.place {
                Place::Driver => &driver,
                Place::Workloads | Place::Cluster => scope,
            };
            (*kind, list(self.kubectl, *kind, scope))
        };
        Lists(in_parallel(kinds, read).into_iter().collect())
    }

    pub(super) fn read(&self, kinds: &[Kind], scope: &Scope) -> Cluster {
        self.parse(&self.list(kinds, scope))
    }

    pub(super) fn parse(&self, lists: &Lists) -> Cluster {
        Cluster::new(&self.namespace, jiff::Timestamp::now().as_second(), lists)
    }
}

/// The namespace of the first of these kinds that has objects.
fn find_namespace(kubectl: &Kubectl, kinds: &[Kind]) -> Result<String> {
    let mut failure = None;
    for kind in kinds {
        let objects = list(kubectl, *kind, &Scope::All).unwrap_or_else(|why| {
            failure.get_or_insert(why);
            Vec::new()
        });
        let namespace = |object| text(object, "/metadata/namespace");
        let namespaces = Vec::from_iter(objects.iter().map(namespace).collect::<BTreeSet<_>>());
        match &namespaces[..] {
            [] => {}
            [only] => return Ok(only.clone()),
            several => bail!(
                "zvolt has objects in the namespaces {}: choose one with --driver-namespace",
                several.join(", ")
            ),
        }
    }
    match failure {
        Some(why) => bail!(
            "cannot search the cluster for zvolt, so name its namespace with --driver-namespace: {why}"
        ),
        None => bail!(
            "zvolt is not installed in this cluster: no namespace has its pods or its objects. Check the context \
             (kubectl config get-contexts), or install zvolt as docs/kubernetes.md describes"
        ),
    }
}

fn list(kubectl: &Kubectl, kind: Kind, scope: &Scope) -> Result<Vec<Value>, String> {
    let namespace = match (kind.place, scope) {
        (Place::Cluster, _) => None,
        (_, Scope::All) => Some("--all-namespaces".to_owned()),
        (_, Scope::Namespace(namespace)) => Some(format!("--namespace={namespace}")),
    };
    let mut arguments = vec!["get", kind.resource, "--output=json"];
    arguments.extend(namespace.as_deref());
    arguments.extend(kind.selector);
    let output = match kubectl.output(&arguments) {
        Ok(output) => output,
        Err(Failure::Refused(why)) if why.contains("doesn't have a resource type") => {
            return match kind.is_optional {
                true => Ok(Vec::new()),
                false => Err(format!(
                    "the cluster has no definition of {}: install zvolt's chart with its custom resource definitions",
                    kind.resource
                )),
            };
        }
        Err(failure) => return Err(failure.to_string()),
    };
    let mut list: Value = serde_json::from_str(&output)
        .map_err(|error| format!("kubectl has printed no JSON: {error}"))?;
    match list.get_mut("items").map(Value::take) {
        Some(Value::Array(items)) => Ok(items),
        _ => Err("kubectl has printed no list".to_owned()),
    }
}
