//! Checks each link in the chain from a zvol to its pods, such as the namespace, the connection and the mounts. These are pure functions of
//! the state that was read from this machine.

use std::net::IpAddr;

use serde::Serialize;
use zvolt_kernel::nfsd::PORT;
use zvolt_kernel::zfs::{Properties, locked_by};

use super::portal::PortalAnswer;
use crate::agent::KEY_PROPERTY;
use crate::agent::inventory::{self, Export, SharedDataset, Zvol};
use crate::cli::output::format_size;
use crate::model::names::PROPERTY_PREFIX;
use crate::model::subsystem::Subsystem;
use crate::node::kubelet::Role;
use crate::node::survey::{self, Connection, Device, State, VolumePath};

const NO_NODE: &str = "no node is let in: the controller does that when a pod needs the volume";

/// The result of checking a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(in crate::cli) enum Verdict {
    /// The link works.
    Fine,
    /// The chain ends here. That is not a fault, because nothing seems to need the rest.
    Idle,
    /// The link should be there, and is missing or does not work.
    Broken,
}

/// One link between a zvol and a pod.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(in crate::cli) struct Link {
    /// `zvol` or `dataset`, `namespace`, `portal`, `nodes`; `channel`, `admission`, `connection`, `device`, `staging`,
    /// `pod`, `filesystem`.
    pub(super) link: &'static str,
    pub(super) verdict: Verdict,
    /// A name for the problem, in CamelCase.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(in crate::cli) reason: Option<&'static str>,
    /// What was found, and what it means.
    pub(super) found: String,
    /// The next command to run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) next: Option<String>,
}

impl Link {
    pub(super) fn fine(link: &'static str, found: impl Into<String>) -> Self {
        Self {
            link,
            verdict: Verdict::Fine,
            reason: None,
            found: found.into(),
            next: None,
        }
    }

    pub(super) fn idle(link: &'static str, found: impl Into<String>) -> Self {
        Self {
            verdict: Verdict::Idle,
            ..Self::fine(link, found)
        }
    }

    pub(super) fn broken(
        link: &'static str,
        reason: &'static str,
        found: impl Into<String>,
        next: impl Into<String>,
    ) -> Self {
        Self {
            verdict: Verdict::Broken,
            reason: Some(reason),
            next: Some(next.into()),
            ..Self::fine(link, found)
        }
    }
}

/// The first broken link of a chain.
pub(in crate::cli) fn first_broken(chain: &[Link]) -> Option<&Link> {
    chain.iter().find(|link| link.verdict == Verdict::Broken)
}

/// The link of a zvol that exists in ZFS, but has no block device.
pub(super) fn zvol_without_device(dataset: &str, properties: &Properties) -> Link {
    match locked_by(properties) {
        Some(root) => Link::broken(
            "zvol",
            "KeyNotLoaded",
            format!("{dataset} cannot be read: the key of {root} is not loaded"),
            match properties.contains_key(&format!("{PROPERTY_PREFIX}:{}", KEY_PROPERTY)) {
                // zvolt manages this key. The agent fetches it from OpenBao or a key file, and its trace shows why that fails.
                true => format!(
                    "zvolt trace {}",
                    dataset.rsplit('/').next().unwrap_or_default()
                ),
                false => format!("zfs load-key {root}"),
            },
        ),
        None => Link::broken(
            "zvol",
            "NoDevice",
            format!("{dataset} has no device"),
            format!("zfs get volmode {dataset}"),
        ),
    }
}

/// Checks the links on a storage host, from the zvol to the nodes that may connect. `here` is the volume's local device and mounts, if the
/// host uses the volume itself. `restart_agent` is the command that restarts the host's agent.
pub(in crate::cli) fn check_export(
    volume: &inventory::Volume,
    here: Option<&survey::Volume>,
    restart_agent: &str,
) -> Vec<Link> {
    if let Some(shared) = &volume.shared {
        return shared_links(shared);
    }
    // A read-only zvol is expected if this host has mounted the volume read-only: the node driver then makes the device read-only.
    let is_reader = here.is_some_and(|here| here.places.iter().any(|place| place.read_only));
    let mut chain = vec![match &volume.zvol {
        Some(found) => zvol_link(found, is_reader),
        None => Link::broken(
            "zvol",
            "ZvolMissing",
            "this host has no device for the volume's zvol: its pool is not imported, or the zvol was destroyed",
            "zpool import",
        ),
    }];
    if volume.exports.is_empty() {
        chain.push(Link::idle("nodes", NO_NODE));
    }
    for export in &volume.exports {
        chain.extend(export_links(export, volume.zvol.as_ref(), restart_agent));
    }
    chain
}

fn shared_links(shared: &SharedDataset) -> Vec<Link> {
    let SharedDataset {
        dataset,
        pool_state,
        nodes,
    } = shared;
    let found = format!("{dataset}, over NFS");
    let dataset = pool_problem("dataset", &found, dataset, pool_state);
    let nodes = format!("{nodes} may mount it");
    vec![
        dataset.unwrap_or_else(|| Link::fine("dataset", found)),
        Link::fine("nodes", nodes),
    ]
}

/// The link for a filesystem volume to which no node is admitted.
pub(super) fn unused_dataset(dataset: &str) -> Link {
    Link::idle("dataset", format!("{dataset}: {NO_NODE}"))
}

/// The broken link of a dataset whose pool does not work.
fn pool_problem(link: &'static str, found: &str, dataset: &str, pool_state: &str) -> Option<Link> {
    let pool = dataset.split('/').next().unwrap_or_default();
    match pool_state {
        "ONLINE" | "DEGRADED" | "" => None,
        state => Some(Link::broken(
            link,
            "PoolNotOnline",
            format!("{found}; its pool is {state}"),
            format!("zpool status -v {pool}"),
        )),
    }
}

fn zvol_link(zvol: &Zvol, is_reader: bool) -> Link {
    let Zvol {
        dataset,
        device,
        pool_state,
        ..
    } = zvol;
    let pool = dataset.split('/').next().unwrap_or_default();
    let found = format!("/dev/{device} of pool {pool}, {}", format_size(zvol.bytes));
    if let Some(problem) = pool_problem("zvol", &found, dataset, pool_state) {
        return problem;
    }
    match zvol.read_only && !is_reader {
        true => Link::broken(
            "zvol",
            "ZvolReadOnly",
            format!("{found}; it is read-only, and cannot be exported that way"),
            format!("zfs get readonly {dataset}"),
        ),
        false => Link::fine("zvol", found),
    }
}

fn export_links(export: &Export, zvol: Option<&Zvol>, restart_agent: &str) -> Vec<Link> {
    let subsystem = match Subsystem::parse(&export.nqn).and_then(|s| s.pooled_for()) {
        Some(node) => format!("the subsystem of {node}"),
        _ => "its own subsystem".to_owned(),
    };
    let namespace = match &export.namespace {
        None => Link::broken(
            "namespace",
            "NamespaceMissing",
            format!("{subsystem} has no namespace: restart the agent, which creates it"),
            restart_agent,
        ),
        Some(namespace) if namespace.paused => Link::idle(
            "namespace",
            format!(
                "{} of {subsystem} is paused for a move, so this copy is not served",
                namespace.nsid
            ),
        ),
        Some(namespace) if !namespace.enabled => Link::broken(
            "namespace",
            "NamespaceDisabled",
            format!(
                "namespace {} of {subsystem} is disabled, so no node sees it: restart the agent, which enables it",
                namespace.nsid
            ),
            restart_agent,
        ),
        Some(namespace) if zvol.is_some_and(|zvol| zvol.device != namespace.device) => {
            Link::broken(
                "namespace",
                "WrongDevice",
                format!(
                    "namespace {} of {subsystem} exports /dev/{}, which is not this zvol",
                    namespace.nsid, namespace.device
                ),
                restart_agent,
            )
        }
        Some(namespace) => Link::fine(
            "namespace",
            format!("{} of {subsystem}, enabled", namespace.nsid),
        ),
    };
    let portal = match export.portals.is_empty() {
        true => Link::broken(
            "portal",
            "PortLinkMissing",
            format!(
                "{subsystem} is linked to no port, so no node can connect: restart the agent, which links it"
            ),
            restart_agent,
        ),
        false => Link::fine("portal", join(&export.portals)),
    };
    let nodes = match (export.nodes.is_empty(), export.pooled) {
        (false, _) => Link::fine("nodes", format!("{} may connect", join(&export.nodes))),
        (true, true) => Link::broken(
            "nodes",
            "HostNotAllowed",
            format!(
                "{subsystem} allows no host, not even that node: restart the agent, which allows it. A closed host \
                 allows only nodes that may get keys"
            ),
            restart_agent,
        ),
        (true, false) => Link::idle("nodes", NO_NODE),
    };
    vec![namespace, portal, nodes]
}

/// Checks the links on a node, from the connection to the pods. `probe` tries the portal of a controller that is not
/// live.
pub(in crate::cli) fn check_node(
    volume: &survey::Volume,
    connections: &[Connection],
    probe: impl Fn(&Connection) -> Option<PortalAnswer>,
) -> Vec<Link> {
    let handle = volume.volume.as_deref().unwrap_or("VOLUME");
    // A connection that serves this volume alone.
    let is_own = |c: &&Connection| {
        let subsystem = Subsystem::parse(&c.nqn);
        subsystem.and_then(|s| s.handle()) == Some(handle)
    };
    let own: Vec<_> = connections.iter().filter(is_own).collect();
    if volume.device.is_none() && volume.places.is_empty() && own.is_empty() {
        return Vec::new();
    }
    let mut chain = match (&volume.device, volume.server) {
        (Some(device), _) => device_links(handle, device, &volume.places, probe),
        (None, Some(server)) => vec![server_link(handle, server, probe)],
        (None, None) => vec![no_device_link(handle, volume, connections, &own, probe)],
    };
    let places = |role| volume.places.iter().filter(move |place| place.role == role);
    chain.extend(places(Role::Staging).map(|place| place_link("staging", handle, place)));
    chain.extend(
        places(Role::RawStaging).map(|_| Link::fine("staging", "raw volume, staged by kubelet")),
    );
    chain.extend(places(Role::Target).map(|place| place_link("pod", handle, place)));
    if let Some(device) = &volume.device {
        if places(Role::Target).next().is_none() {
            chain.push(unused_link(handle, device, !volume.places.is_empty()));
        }
        if device.errors > 0 {
            chain.push(Link::broken(
                "filesystem",
                "FilesystemErrors",
                format!(
                    "its ext4 filesystem has recorded {} errors: stop the pods that use it; it is repaired when no node \
                     has the volume any more, unless it is imported",
                    device.errors
                ),
                format!("dmesg | grep {} | tail", device.name),
            ));
        }
    }
    chain
}

fn device_gone(handle: &str, places: &[VolumePath]) -> Link {
    let found = "there is none any more: the target refused this node or lost its write cache, or the controller was deleted. \
                 Existing mounts will not work again: stop the pods, and the volume works when it is staged again";
    Link::broken("connection", "DeviceGone", found, stop_pods(handle, places))
}

fn device_links(
    handle: &str,
    device: &Device,
    places: &[VolumePath],
    probe: impl Fn(&Connection) -> Option<PortalAnswer>,
) -> Vec<Link> {
    let shown = format!("/dev/{}, {}", device.name, format_size(device.bytes));
    let shown = match device.read_only {
        true => format!("{shown}, read-only"),
        false => shown,
    };
    let connection = match &device.link {
        survey::Link::Zvol { dataset } => Link::fine(
            "connection",
            format!("none is needed: {dataset} is on this machine"),
        ),
        survey::Link::Tcp { connections, .. } => {
            let live = connections.iter().find(|c| c.state == "live");
            match live.or(connections.first()) {
                None => device_gone(handle, places),
                Some(connection) => connection_link(handle, connection, probe),
            }
        }
    };
    vec![connection, Link::fine("device", shown)]
}

/// The link to the NFS server of a filesystem volume.
fn server_link(
    handle: &str,
    server: IpAddr,
    probe: impl Fn(&Connection) -> Option<PortalAnswer>,
) -> Link {
    let found = format!("NFS server {server}");
    // `probe` takes an NVMe connection, so make one up with the address of the NFS server.
    let portal = Connection {
        controller: String::new(),
        state: String::new(),
        address: format!("traddr={server},trsvcid={PORT}"),
        nqn: String::new(),
        node: String::new(),
        pooled: false,
    };
    let (why, next) = match probe(&portal) {
        Some(PortalAnswer::Accepted) | None => return Link::fine("connection", found),
        Some(PortalAnswer::Silent) => (
            "does not answer: the storage host is down, or the network to it is cut",
            format!("ping {server}"),
        ),
        Some(PortalAnswer::Refused) => (
            "does not run: the agent of that machine starts it",
            format!("zvolt explain {handle}    # on {server}"),
        ),
    };
    let found = format!("{found} {why}. Reads and writes wait");
    Link::broken("connection", "ServerNotAnswering", found, next)
}

fn connection_link(
    handle: &str,
    connection: &Connection,
    probe: impl Fn(&Connection) -> Option<PortalAnswer>,
) -> Link {
    let Connection {
        controller, state, ..
    } = connection;
    let host = storage_host(connection);
    let found = format!("{controller} to {host} is {state}");
    if state == "live" {
        return Link::fine("connection", found);
    }
    let (why, next) = match probe(connection) {
        Some(PortalAnswer::Silent) => (
            "nobody answers there: the storage host is down, or the network to it is cut",
            format!("ping {}", portal_address(connection)),
        ),
        Some(PortalAnswer::Refused) => (
            "that machine is up, but nothing listens there: its agent is not running, or still starting",
            format!("zvolt explain {handle}    # on {host}"),
        ),
        Some(PortalAnswer::Accepted) | None => (
            "the kernel keeps trying to connect, and its log shows why it fails. TLS needs tlshd on both machines",
            format!("dmesg | grep {controller} | tail"),
        ),
    };
    Link::broken(
        "connection",
        "ControllerNotLive",
        format!("{found}; {why}. Reads and writes wait"),
        next,
    )
}

/// Why a volume has no device here.
fn no_device_link(
    handle: &str,
    volume: &survey::Volume,
    connections: &[Connection],
    own: &[&Connection],
    probe: impl Fn(&Connection) -> Option<PortalAnswer>,
) -> Link {
    if volume.places.iter().any(|place| place.state == State::Gone) {
        return device_gone(handle, &volume.places);
    }
    let pooled = || connections.iter().filter(|c| c.pooled);
    let is_live = |c: &&Connection| c.state == "live";
    // Report on the volume's own connection, or else on a pooled one, preferably one that is live.
    let first = own
        .first()
        .copied()
        .or_else(|| pooled().find(is_live))
        .or(pooled().next());
    match first {
        None => Link::broken(
            "connection",
            "NotConnected",
            "this node has no connection to any storage host: the volume was not staged, or staging it failed",
            format!("zvolt trace {handle}"),
        ),
        Some(connection) if connection.state != "live" => {
            connection_link(handle, connection, probe)
        }
        Some(connection) => {
            let host = storage_host(connection);
            Link::broken(
                "connection",
                "NamespaceMissing",
                format!(
                    "{} to {host} is live, but has no namespace of this volume: this node is not admitted, \
                     or the namespace is disabled",
                    connection.controller
                ),
                format!("zvolt explain {handle}    # on {host}"),
            )
        }
    }
}

/// The link for what is mounted at a path. The path is long, so only the next command names it.
fn place_link(link: &'static str, handle: &str, place: &VolumePath) -> Link {
    let path = place.path.display();
    let pod = match &place.pod {
        Some(pod) => format!("{pod}: "),
        None => String::new(),
    };
    let (mounted, kind) = match place.fs_type.as_str() {
        "" => ("the device itself", "device file"),
        fs_type => (fs_type, fs_type),
    };
    let restage = "stop the pods that use it, and it works when it is staged again";
    let broken =
        |reason, found: String, next| Link::broken(link, reason, format!("{pod}{found}"), next);
    match place.state {
        State::Mounted => {
            let access = if place.read_only { ", read-only" } else { "" };
            Link::fine(link, format!("{pod}{mounted}{access}"))
        }
        State::Remounted => broken(
            "FilesystemReadOnly",
            format!("the kernel has made the {kind} read-only after an error; {restage}"),
            "dmesg --level err,crit | tail".to_owned(),
        ),
        State::Shut => broken(
            "FilesystemShutDown",
            format!("the {kind} has shut down, and returns only errors; {restage}"),
            "dmesg --level err,crit,alert | tail".to_owned(),
        ),
        State::Gone => broken(
            "DeviceGone",
            format!("the {kind} has outlived its device; {restage}"),
            stop_pods(handle, std::slice::from_ref(place)),
        ),
        State::Covered | State::Foreign => broken(
            "ForeignMount",
            "something else is mounted there".to_owned(),
            format!("findmnt {path}"),
        ),
        State::Empty if link == "pod" => broken(
            "NotPublished",
            "kubelet has a directory for it, but nothing is mounted there: the pod is waiting, or is gone and has left it"
                .to_owned(),
            format!("zvolt trace {handle}"),
        ),
        State::Empty => broken(
            "NotStaged",
            "kubelet has a directory for it, but nothing is mounted there".to_owned(),
            format!("zvolt trace {handle}"),
        ),
    }
}

/// The command that deletes the first pod whose name is known. If no name is known, the command that shows what holds the volume.
pub(super) fn stop_pods(handle: &str, places: &[VolumePath]) -> String {
    let mut pods = places.iter().filter_map(|place| place.pod.as_ref());
    let named = pods.find_map(|pod| pod.name.as_ref()?.split_once('/'));
    match named {
        Some((namespace, name)) => format!("kubectl delete pod -n {namespace} {name}"),
        None => format!("zvolt holders {handle}"),
    }
}

/// The link of a volume that no pod uses.
fn unused_link(handle: &str, device: &Device, is_staged: bool) -> Link {
    if is_staged {
        return Link::idle("pod", "no pod has it: it is staged, but not published");
    }
    if let survey::Link::Tcp { connections, .. } = &device.link
        && let Some(connection) = connections.first().filter(|first| !first.pooled)
    {
        let controller = &connection.controller;
        return Link::broken(
            "staging",
            "StaleController",
            format!(
                "nothing is mounted from it: {controller} was left behind, or the volume is raw and not published yet"
            ),
            format!(
                "zvolt holders {handle} && echo 1 > /sys/class/nvme/{controller}/delete_controller"
            ),
        );
    }
    Link::idle("staging", "nothing is mounted from it")
}

/// The storage host that a connection leads to: its name, or its address when the name is not known.
fn storage_host(connection: &Connection) -> String {
    let name = Subsystem::parse(&connection.nqn).and_then(|s| s.storage_host());
    name.unwrap_or(portal_address(connection)).to_owned()
}

fn portal_address(connection: &Connection) -> &str {
    let mut parts = connection.address.split(',');
    parts
        .find_map(|part| part.strip_prefix("traddr="))
        .unwrap_or("its target")
}

fn join(items: &[impl ToString]) -> String {
    let items: Vec<_> = items.iter().map(ToString::to_string).collect();
    items.join(", ")
}
