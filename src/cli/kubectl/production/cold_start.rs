//! Finds the pods that need a zvolt volume while zvolt needs them. After a power cut of the whole cluster, each would wait for the other.
//! This module does no I/O.

use serde_json::Value;

use crate::cli::kubectl::cluster::Cluster;
use crate::cli::kubectl::lists::{ALL_SERVICES, DRIVER_PODS, Lists, NAMESPACES, PODS, WEBHOOKS};
use crate::cli::kubectl::objects::{Id, Pod, items, text};
use crate::cli::kubectl::problems::{Problem, fault};

/// The beginnings of the names of images that serve or hold a container registry.
const REGISTRIES: [&str; 6] = [
    "registry",
    "distribution",
    "harbor-",
    "zot-",
    "gitea",
    "forgejo",
];

pub(in crate::cli::kubectl) fn find(cluster: &Cluster, lists: &Lists) -> Vec<Problem> {
    let webhooks = mandatory_webhooks(cluster, lists);
    let servers = cluster
        .driver_pods
        .iter()
        .filter_map(|pod| pod.option("--openbao"));
    let key_servers = Vec::from_iter(servers.filter_map(|url| service_at(url, &cluster.namespace)));
    let mut problems = Vec::new();
    for object in lists.of(PODS) {
        let pod = Pod::new(object);
        let claims = pod.claims.iter().filter_map(|id| cluster.claims.get(id));
        let volumes = Vec::from_iter(
            claims.filter_map(|claim| cluster.volumes.get(cluster.handle_of(claim)?)),
        );
        if volumes.is_empty() || !pod.is_active() {
            continue;
        }
        let is_behind = |service: &Id| is_behind(object, service, lists);
        let problem = |why: &str| {
            let message = format!(
                "{why}. After a cold start, each would wait for the other. Give this pod other storage"
            );
            fault("pod", &pod.id, "ColdStart", message)
        };
        if let Some((name, _)) = webhooks.iter().find(|(_, service)| is_behind(service)) {
            problems.push(problem(&format!(
                "it needs zvolt, whose pods cannot be created without its webhook {name}"
            )));
        } else if key_servers.iter().any(is_behind)
            && volumes.iter().any(|volume| volume.is_encrypted())
        {
            problems.push(problem(
                "it needs an encrypted volume, and zvolt needs it for the keys",
            ));
        } else if key_servers.iter().any(is_behind) {
            problems.push(problem("it needs zvolt, whose hosts may hold volumes back until it gives them their keys").warning());
        } else if is_registry(object) {
            problems.push(
                problem(
                    "it needs zvolt, and looks like a registry from which zvolt's images may come",
                )
                .warning(),
            );
        } else if pod.id.namespace == "kube-system"
            && text(object, "/spec/priorityClassName").starts_with("system-")
        {
            problems.push(
                problem(
                    "it needs zvolt, and is a critical part of the cluster that zvolt may need",
                )
                .warning(),
            );
        }
    }
    problems
}

/// The names and Services of the webhooks without which one of the driver's pods cannot be created.
fn mandatory_webhooks(cluster: &Cluster, lists: &Lists) -> Vec<(String, Id)> {
    let mut namespaces = lists.of(NAMESPACES).iter();
    let namespace = namespaces.find(|found| found["metadata"]["name"] == cluster.namespace);
    let covers_new_pods = |rule: &Value| {
        let has = |list, wanted| {
            items(rule, list)
                .iter()
                .any(|item| [wanted, "*", "*/*"].contains(&&*text(item, "")))
        };
        has("/operations", "CREATE") && has("/apiGroups", "") && has("/resources", "pods")
    };
    let is_mandatory = |webhook: &&Value| {
        webhook["failurePolicy"] != "Ignore"
            && items(webhook, "/rules").iter().any(covers_new_pods)
            && namespace.is_none_or(|namespace| selects(&webhook["namespaceSelector"], namespace))
            && lists
                .of(DRIVER_PODS)
                .iter()
                .any(|pod| selects(&webhook["objectSelector"], pod))
    };
    let configurations = WEBHOOKS.iter().flat_map(|kind| lists.of(*kind));
    configurations
        .flat_map(|configuration| items(configuration, "/webhooks"))
        .filter(is_mandatory)
        .map(|webhook| {
            (
                text(webhook, "/name"),
                Id::of(&webhook["clientConfig"]["service"]),
            )
        })
        .collect()
}

/// Whether a label selector matches an object. An empty one matches all.
fn selects(selector: &Value, object: &Value) -> bool {
    let holds = |expression: &Value| {
        let value = &object["metadata"]["labels"][text(expression, "/key")];
        let is_listed = items(expression, "/values").contains(value);
        match &*text(expression, "/operator") {
            "In" => is_listed,
            "NotIn" => !is_listed,
            "Exists" => !value.is_null(),
            _ => value.is_null(),
        }
    };
    has_labels(object, &selector["matchLabels"])
        && items(selector, "/matchExpressions").iter().all(holds)
}

fn has_labels(object: &Value, labels: &Value) -> bool {
    let mut wanted = labels.as_object().into_iter().flatten();
    wanted.all(|(key, value)| object["metadata"]["labels"][key] == *value)
}

fn is_behind(pod: &Value, service: &Id, lists: &Lists) -> bool {
    pod["metadata"]["namespace"] == service.namespace
        && lists.of(ALL_SERVICES).iter().any(|found| {
            let selector = &found["spec"]["selector"];
            Id::of(&found["metadata"]) == *service
                && selector.is_object()
                && has_labels(pod, selector)
        })
}

/// The Service that a URL would name for a pod in this namespace.
fn service_at(url: &str, namespace: &str) -> Option<Id> {
    let url: http::Uri = url.parse().ok()?;
    let mut labels = url.host()?.split('.');
    let name = labels.next()?;
    Some(Id::new(labels.next().unwrap_or(namespace), name))
}

fn is_registry(pod: &Value) -> bool {
    items(pod, "/spec/containers").iter().any(|container| {
        let image = text(container, "/image");
        let name = image.rsplit('/').next().unwrap_or_default();
        REGISTRIES.iter().any(|known| name.starts_with(known))
    })
}
