//! The few fields of Kubernetes' own objects that the plugin needs. A field that is missing counts as empty, so that every version of
//! Kubernetes can be read.

use std::fmt;

use serde::Serialize;
use serde_json::Value;

use crate::model::DRIVER_NAME;

/// The container of a driver's pod in which zvolt runs.
pub(super) const CONTAINER: &str = "zvolt";

/// The string at a JSON pointer.
pub(super) fn text(object: &Value, pointer: &str) -> String {
    let found = object.pointer(pointer).and_then(Value::as_str);
    found.unwrap_or_default().to_owned()
}

/// The items of the array at a JSON pointer.
pub(super) fn items<'a>(object: &'a Value, pointer: &str) -> &'a [Value] {
    let found = object.pointer(pointer).and_then(Value::as_array);
    found.map_or(&[], Vec::as_slice)
}

/// Parses a timestamp into seconds since the Unix epoch.
pub(super) fn seconds(time: &str) -> Option<i64> {
    time.parse().ok().map(jiff::Timestamp::as_second)
}

fn time(object: &Value, pointer: &str) -> Option<i64> {
    seconds(&text(object, pointer))
}

/// The status of a condition: `True`, `False`, `Unknown`, or empty.
fn condition(object: &Value, kind: &str) -> String {
    let mut conditions = items(object, "/status/conditions").iter();
    let found = conditions.find(|condition| condition["type"] == kind);
    found.map_or_else(String::new, |found| text(found, "/status"))
}

/// The namespace and name of an object.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(super) struct Id {
    pub(super) namespace: String,
    pub(super) name: String,
}

impl Id {
    pub(super) fn new(namespace: &str, name: &str) -> Self {
        Self {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        }
    }

    /// Reads the metadata of an object, or a reference to one.
    pub(super) fn of(reference: &Value) -> Self {
        Self::new(&text(reference, "/namespace"), &text(reference, "/name"))
    }
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

/// A pod of a user.
#[derive(Debug)]
pub(super) struct Pod {
    pub(super) id: Id,
    pub(super) uid: String,
    /// Empty until the pod is scheduled.
    pub(super) node: String,
    pub(super) created: Option<i64>,
    /// When its grace period ends, if it is being deleted.
    pub(super) deleted: Option<i64>,
    /// Whether it has succeeded or failed.
    pub(super) has_ended: bool,
    /// Whether kubelet has mounted its volumes, which it does before it creates the sandbox.
    pub(super) has_volumes: bool,
    pub(super) claims: Vec<Id>,
}

impl Pod {
    pub(super) fn new(pod: &Value) -> Self {
        let id = Id::of(&pod["metadata"]);
        let claim = |volume: &Value| {
            let name = match volume["ephemeral"].is_object() {
                true => format!("{}-{}", id.name, text(volume, "/name")),
                false => text(volume, "/persistentVolumeClaim/claimName"),
            };
            (!name.is_empty()).then(|| Id::new(&id.namespace, &name))
        };
        let phase = text(pod, "/status/phase");
        Self {
            uid: text(pod, "/metadata/uid"),
            node: text(pod, "/spec/nodeName"),
            created: time(pod, "/metadata/creationTimestamp"),
            deleted: time(pod, "/metadata/deletionTimestamp"),
            has_ended: matches!(&*phase, "Succeeded" | "Failed"),
            has_volumes: phase != "Pending"
                || condition(pod, "PodReadyToStartContainers") == "True",
            claims: items(pod, "/spec/volumes")
                .iter()
                .filter_map(claim)
                .collect(),
            id,
        }
    }

    /// Whether the pod needs its volumes, or may still have them. A pod that was stopped stays until they are unmounted.
    pub(super) fn is_active(&self) -> bool {
        !self.has_ended || self.deleted.is_some()
    }
}

/// What a pod of the driver does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Role {
    Controller,
    Node,
    Agent,
}

impl Role {
    /// The command of zvolt, which is also the value of the pod's label `app.kubernetes.io/component`.
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Controller => "controller",
            Self::Node => "node",
            Self::Agent => "agent",
        }
    }
}

/// A pod of the chart.
#[derive(Debug)]
pub(super) struct DriverPod {
    pub(super) name: String,
    pub(super) node: String,
    pub(super) role: Role,
    pub(super) is_ready: bool,
    pub(super) image: String,
    /// The containers of the chart, without any that a service mesh or the like has added.
    pub(super) containers: Vec<Container>,
    arguments: Vec<String>,
}

/// A container of a driver's pod.
#[derive(Debug)]
pub(super) struct Container {
    pub(super) name: String,
    pub(super) is_running: bool,
    pub(super) is_ready: bool,
    /// Whether it has run before, so that there is a previous log.
    pub(super) has_restarted: bool,
    /// Why it does not run, such as `CrashLoopBackOff`.
    pub(super) reason: String,
}

impl DriverPod {
    /// `None` for a pod that has another job, or has ended. An evicted pod stays in the API for a long time.
    pub(super) fn new(pod: &Value) -> Option<Self> {
        let component = &pod["metadata"]["labels"]["app.kubernetes.io/component"];
        let mut roles = [Role::Controller, Role::Node, Role::Agent].into_iter();
        let role = roles.find(|role| *component == role.as_str())?;
        if matches!(&*text(pod, "/status/phase"), "Succeeded" | "Failed") {
            return None;
        }
        let specs = items(pod, "/spec/containers");
        let own = specs.iter().find(|spec| spec["name"] == CONTAINER)?;
        let container = |spec: &Value| {
            let mut statuses = items(pod, "/status/containerStatuses").iter();
            let status = statuses.find(|status| status["name"] == spec["name"]);
            let status = status.unwrap_or(&Value::Null);
            Container {
                name: text(spec, "/name"),
                is_running: status["state"]["running"].is_object(),
                is_ready: status["ready"] == true,
                has_restarted: status["lastState"]["terminated"].is_object(),
                reason: text(status, "/state/waiting/reason")
                    + &text(status, "/state/terminated/reason"),
            }
        };
        let containers = specs.iter().map(container);
        let arguments = items(own, "/args").iter();
        Some(Self {
            name: text(pod, "/metadata/name"),
            node: text(pod, "/spec/nodeName"),
            role,
            is_ready: condition(pod, "Ready") == "True",
            image: text(own, "/image"),
            containers: containers.filter(|c| is_of_chart(&c.name)).collect(),
            arguments: arguments.map(|argument| text(argument, "")).collect(),
        })
    }

    /// Whether commands can be run in the pod.
    pub(super) fn is_running(&self) -> bool {
        let mut containers = self.containers.iter();
        containers.any(|container| container.name == CONTAINER && container.is_running)
    }

    /// Whether the driver was started with a switch, such as `--heal`.
    pub(super) fn has_switch(&self, name: &str) -> bool {
        self.arguments.iter().any(|argument| argument == name)
    }

    /// The value of one of the driver's options, such as `--endpoint`.
    pub(super) fn option(&self, name: &str) -> Option<&str> {
        let mut arguments = self.arguments.iter();
        while let Some(argument) = arguments.next() {
            match argument.split_once('=') {
                Some((found, value)) if found == name => return Some(value),
                None if argument == name => return arguments.next().map(String::as_str),
                _ => {}
            }
        }
        None
    }
}

/// Whether a container in a driver's pod is zvolt or a CSI sidecar.
pub(super) fn is_of_chart(container: &str) -> bool {
    container == CONTAINER || container.starts_with("csi-")
}

/// A Node.
#[derive(Debug)]
pub(super) struct Node {
    pub(super) is_ready: bool,
    /// Whether its kubelet has stopped reporting.
    pub(super) is_silent: bool,
}

impl Node {
    pub(super) fn new(node: &Value) -> Self {
        let ready = condition(node, "Ready");
        Self {
            is_ready: ready == "True",
            is_silent: ready == "Unknown",
        }
    }
}

/// A PersistentVolumeClaim.
#[derive(Debug)]
pub(super) struct Claim {
    pub(super) uid: String,
    pub(super) class: String,
    pub(super) phase: String,
    /// The name of its PersistentVolume; empty until it has one.
    pub(super) volume: String,
    pub(super) created: Option<i64>,
    /// Whether Kubernetes has asked zvolt for its volume. It does not while the claim waits for its first pod.
    pub(super) is_requested: bool,
}

impl Claim {
    pub(super) fn new(claim: &Value) -> Self {
        let annotations = &claim["metadata"]["annotations"];
        Self {
            uid: text(claim, "/metadata/uid"),
            class: text(claim, "/spec/storageClassName"),
            phase: text(claim, "/status/phase"),
            volume: text(claim, "/spec/volumeName"),
            created: time(claim, "/metadata/creationTimestamp"),
            is_requested: annotations["volume.kubernetes.io/storage-provisioner"] == DRIVER_NAME,
        }
    }
}

/// A PersistentVolume of zvolt.
#[derive(Debug)]
pub(super) struct PersistentVolume {
    pub(super) name: String,
    pub(super) handle: String,
    pub(super) claim: Option<Id>,
    /// Whether its claim was deleted. Another claim may have that name now.
    pub(super) is_released: bool,
}

impl PersistentVolume {
    /// `None` for a volume of another driver.
    pub(super) fn new(volume: &Value) -> Option<Self> {
        let spec = &volume["spec"];
        (spec["csi"]["driver"] == DRIVER_NAME).then(|| Self {
            name: text(volume, "/metadata/name"),
            handle: text(spec, "/csi/volumeHandle"),
            claim: spec.get("claimRef").map(Id::of),
            is_released: volume["status"]["phase"] == "Released",
        })
    }
}

/// An Event of the type Warning.
#[derive(Debug)]
pub(super) struct Warning {
    /// The UID of its object. zvolt's own Events about claims have none.
    pub(super) uid: String,
    pub(super) reason: String,
    pub(super) message: String,
    /// When it last happened.
    pub(super) time: Option<i64>,
}

impl Warning {
    pub(super) fn new(event: &Value) -> Option<Self> {
        let times = ["/series/lastObservedTime", "/lastTimestamp", "/eventTime"];
        (event["type"] == "Warning").then(|| Self {
            uid: text(event, "/involvedObject/uid"),
            reason: text(event, "/reason"),
            message: text(event, "/message"),
            time: times.iter().filter_map(|at| time(event, at)).max(),
        })
    }
}
