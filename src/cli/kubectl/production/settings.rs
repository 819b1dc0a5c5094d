//! Finds the settings that do not suit production. This module does no I/O.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::cli::kubectl::cluster::Cluster;
use crate::cli::kubectl::lists::{DAEMON_SETS, Lists};
use crate::cli::kubectl::objects::{Role, items, text};
use crate::cli::kubectl::problems::{Problem, fault};
use crate::model::DRIVER_NAME;
use crate::model::host_access::AccessLevel;

pub(in crate::cli::kubectl) fn find(cluster: &Cluster, lists: &Lists) -> Vec<Problem> {
    let parts = [
        hosts(cluster),
        controller(cluster),
        labels(lists),
        classes(cluster),
        volumes(cluster),
    ];
    parts.into_iter().flatten().map(Problem::warning).collect()
}

fn hosts(cluster: &Cluster) -> Vec<Problem> {
    let mut problems = Vec::new();
    for host in cluster.hosts.iter().filter(|host| host.has_reported()) {
        if host
            .status
            .access
            .as_ref()
            .is_none_or(|access| access.mode == AccessLevel::Open)
        {
            let message = "whoever reaches its ports and knows the name of a node can read and write that node's volumes. Set the \
                           chart's value access.mode to closed; pods can keep running";
            problems.push(fault("host", &host.spec.node_name, "Open", message));
        }
    }
    for pool in cluster
        .pools
        .iter()
        .filter(|pool| pool.spec.hosts.is_empty() && cluster.hosts.len() > 1)
    {
        let owner = &pool.spec.owner_node;
        let standby = cluster
            .hosts
            .iter()
            .filter(|host| host.status.standby.contains(&pool.spec.pool_guid));
        let hosts = BTreeSet::from_iter(standby.map(|host| &host.spec.node_name).chain([owner]));
        let message = "while its host is down, any other storage host can claim its volumes. List the hosts that may import it";
        let next = format!(
            "kubectl patch -n {} pools.{DRIVER_NAME} {} --type merge --patch '{}'",
            cluster.namespace,
            pool.metadata.name,
            json!({"spec": {"hosts": hosts}})
        );
        problems.push(
            fault(
                "pool",
                format!("{owner}/{}", pool.status.name),
                "AnyHost",
                message,
            )
            .next(next),
        );
    }
    problems
}

fn controller(cluster: &Cluster) -> Vec<Problem> {
    let pods = Vec::from_iter(
        cluster
            .driver_pods
            .iter()
            .filter(|pod| pod.role == Role::Controller),
    );
    let nodes = BTreeSet::from_iter(pods.iter().filter(|pod| pod.is_ready).map(|pod| &pod.node));
    let checks = [
        (
            nodes.len() == 1 && cluster.nodes.len() > 1,
            "OneNode",
            "it runs on one node only, so no pod gets a volume for a while if that node dies. Upgrade the chart with \
             controller.replicas set to 2, and let a second node run it",
        ),
        (
            pods.iter().any(|pod| !pod.has_switch("--heal")),
            "NotUnattended",
            "pods with dead mounts wait for a person. Set the chart's value unattended to true (docs/healing.md)",
        ),
        (
            pods.iter().any(|pod| pod.option("--metrics").is_none()),
            "NoMetrics",
            "no alert can tell you of a full pool or a dead host. Set the chart's value metrics.enabled to true (docs/observability.md)",
        ),
    ];
    let failed = checks.into_iter().filter(|(has_failed, ..)| *has_failed);
    failed
        .map(|(_, reason, message)| fault("driver", "controller", reason, message))
        .collect()
}

fn labels(lists: &Lists) -> Vec<Problem> {
    let is_protected = |label: &String| {
        [
            "node-restriction.kubernetes.io/",
            "node-role.kubernetes.io/",
        ]
        .iter()
        .any(|prefix| label.contains(prefix))
    };
    let is_exposed = |set: &&Value| {
        let selector = set["spec"]["template"]["spec"]["nodeSelector"].as_object();
        set["metadata"]["labels"]["app.kubernetes.io/component"] == Role::Agent.as_str()
            && !selector.is_some_and(|labels| labels.keys().any(is_protected))
    };
    let message = "any node can give itself these labels, and so get an agent's token and Secrets. Select the storage hosts by a label \
                   that begins with node-restriction.kubernetes.io/ in the chart's value agent.sets";
    let sets = lists.of(DAEMON_SETS).iter().filter(is_exposed);
    sets.map(|set| {
        fault(
            "driver",
            text(set, "/metadata/name"),
            "UnprotectedLabel",
            message,
        )
    })
    .collect()
}

fn classes(cluster: &Cluster) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (name, parameters) in &cluster.classes {
        if parameters.tuning.sync == "disabled" {
            let message = "its volumes lose confirmed writes in a power cut. Create it again without the parameter sync";
            problems.push(fault("class", name, "SyncDisabled", message));
        }
        if parameters
            .sharing
            .networks
            .iter()
            .any(|network| network.ends_with("/0"))
        {
            let message = "its nfsExportCIDRs include every address. On closed hosts, create it again without that parameter";
            problems.push(fault("class", name, "AllNetworks", message));
        }
    }
    problems
}

fn volumes(cluster: &Cluster) -> Vec<Problem> {
    let unsynced = cluster
        .volumes
        .iter()
        .filter(|(_, volume)| volume.spec.tuning.sync == "disabled");
    let message = "with sync disabled, a power cut loses confirmed writes. A VolumeAttributesClass can change that";
    let names = summarize(&Vec::from_iter(unsynced.map(|(handle, _)| handle)));
    Vec::from_iter(names.map(|names| fault("volume", names, "SyncDisabled", message)))
}

/// Checks what the kubelet of each node has answered at `/configz`.
pub(in crate::cli::kubectl) fn of_kubelets(
    configs: &[(String, Result<Value, String>)],
) -> Vec<Problem> {
    // The driver is a critical pod, and needs time after the others have ended.
    let is_abrupt = |config: &Value| {
        matches!(
            &*text(config, "/kubeletconfig/shutdownGracePeriodCriticalPods"),
            "" | "0s"
        ) && items(config, "/kubeletconfig/shutdownGracePeriodByPodPriority").is_empty()
    };
    let abrupt = configs
        .iter()
        .filter(|(_, config)| config.as_ref().is_ok_and(is_abrupt));
    let message = "a node that is shut down without a drain keeps its volumes for minutes, or until it is back. Set \
                   shutdownGracePeriod and shutdownGracePeriodCriticalPods in kubelet's configuration";
    let names = summarize(&Vec::from_iter(abrupt.map(|(node, _)| node)));
    let abrupt = names.map(|names| fault("node", names, "NoGracefulShutdown", message));
    let failure = configs.iter().find_map(|(_, config)| config.as_ref().err());
    let unread = failure.map(|why| fault("list", "kubelet configurations", "NotRead", why));
    abrupt
        .into_iter()
        .chain(unread)
        .map(Problem::warning)
        .collect()
}

fn summarize(names: &[&String]) -> Option<String> {
    Some(match names.split_first()? {
        (only, []) => (*only).clone(),
        (first, more) => format!("{first} and {} more", more.len()),
    })
}
