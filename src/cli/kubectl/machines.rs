//! Runs a command of zvolt on a machine, in the driver's pod there.

use std::collections::BTreeSet;

use serde::Serialize;
use serde_json::Value;

use super::client::{Failure, Finished};
use super::cluster::Cluster;
use super::lists::{self, Session};
use super::objects::{CONTAINER, DriverPod, Role};
use super::ports;
use super::subject::Machine;
use crate::cli::Exit;
use crate::cli::output::{Output, wrap};

/// A command of zvolt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Task<'a> {
    Version,
    Doctor,
    /// The doctor, with its checks for production.
    Production,
    Space,
    Volumes,
    Trace,
    /// With the handle of a volume.
    Explain(&'a str),
}

impl Task<'_> {
    /// The command line as somebody would type it on the machine.
    fn words(self, role: Role) -> Vec<String> {
        let words: &[&str] = match self {
            Self::Version => &["zvolt", "--version"],
            Self::Space => &["zvolt", "space"],
            Self::Doctor => &["zvolt", "doctor", "--role", role.as_str()],
            Self::Production => &["zvolt", "doctor", "--role", role.as_str(), "--production"],
            Self::Volumes => &["zvolt", "volumes"],
            Self::Trace => &["zvolt", "trace"],
            Self::Explain(handle) => &["zvolt", "explain", handle],
        };
        words.iter().map(|word| (*word).to_owned()).collect()
    }

    /// The command line for a pod. It has the paths with which the driver was started there, since kubelet's directory differs between
    /// distributions.
    pub(super) fn command(self, cluster: &Cluster, pod: &DriverPod) -> Vec<String> {
        let options: &[&str] = match (self, pod.role) {
            (Self::Trace, _) => &["--endpoint"],
            (Self::Volumes, Role::Node) => &["--kubelet-dir"],
            (Self::Doctor | Self::Production | Self::Explain(_), Role::Node) => {
                &["--kubelet-dir", "--endpoint"]
            }
            _ => &[],
        };
        let option = |name: &&str| Some(format!("{name}={}", pod.option(name)?));
        let mut words = self.words(pod.role);
        words.extend(options.iter().filter_map(option));
        if matches!(self, Self::Doctor | Self::Production) && pod.role == Role::Node {
            let portals = ports::portals_for(cluster, pod).into_iter();
            words.extend(portals.map(|portal| format!("--portal={portal}")));
        }
        if self == Self::Production {
            let ports = ports::others_for(cluster, pod).into_iter();
            words.extend(ports.map(|port| format!("--port={port}")));
            let idle = ports::idle_for(cluster, pod).into_iter();
            words.extend(idle.map(|port| format!("--idle-port={port}")));
        }
        words
    }
}

/// All nodes that have the driver or a volume, and all storage hosts.
pub(super) fn all(cluster: &Cluster) -> BTreeSet<Machine> {
    let pods = cluster.driver_pods.iter();
    let pods = pods.filter(|pod| pod.role != Role::Controller && !pod.node.is_empty());
    let hosts = cluster.hosts.iter();
    let volumes = cluster.volumes.values();
    let users = volumes.flat_map(|volume| &volume.status.mapped_initiators);
    pods.map(|pod| Machine::new(pod.role, &pod.node))
        .chain(hosts.map(|host| Machine::new(Role::Agent, &host.spec.node_name)))
        .chain(users.map(|user| Machine::new(Role::Node, &user.node_name)))
        .collect()
}

/// Why kubelet cannot be asked about a pod. A request to a dead node would only end with its time limit.
pub(super) fn check_node(cluster: &Cluster, pod: &DriverPod) -> Result<(), String> {
    let DriverPod { name, node, .. } = pod;
    match node.as_str() {
        "" => Err(format!("pod {name} is not scheduled to a node")),
        _ if cluster.is_silent(node) => Err(format!("node {node} has stopped reporting")),
        _ => Ok(()),
    }
}

/// Why no command can be run in a pod.
pub(super) fn check_pod(cluster: &Cluster, pod: &DriverPod) -> Result<(), String> {
    check_node(cluster, pod)?;
    match pod.is_running() {
        true => Ok(()),
        false => Err(format!(
            "zvolt is not running in pod {name}: see kubectl describe -n {} pod {name}",
            cluster.namespace,
            name = pod.name
        )),
    }
}

/// The pod in which commands for a machine can be run, or why there is none.
pub(super) fn pod_on<'a>(cluster: &'a Cluster, machine: &Machine) -> Result<&'a DriverPod, String> {
    let Machine { role, node } = machine;
    if let Some(why) = cluster.gaps.get(&lists::DRIVER_PODS) {
        return Err(format!("the driver's pods cannot be listed: {why}"));
    }
    if let Some(pod) = cluster.driver_pod(*role, node) {
        return check_pod(cluster, pod).map(|()| pod);
    }
    let is_outside = cluster.knows_all(lists::NODES) && !cluster.nodes.contains_key(node);
    Err(match (role, is_outside) {
        (Role::Agent, true) => format!("storage host {node} is beside the cluster, and has no pod"),
        (Role::Agent, false) => format!(
            "storage host {node} has no pod of zvolt's agent: its agent runs outside a pod, or the node lacks the labels of a set \
             in the chart's value agent.sets"
        ),
        (_, true) => format!("{node} is no longer a node of the cluster"),
        (_, false) => format!(
            "node {node} has no pod of zvolt's node driver: check the chart's values node.nodeSelector and node.tolerations"
        ),
    })
}

/// Runs a command in a pod. It fails unless the command has printed a result, or has found that a volume is not there.
pub(super) fn exec(
    session: &Session<'_>,
    pod: &DriverPod,
    command: &[String],
) -> Result<Finished, Failure> {
    let namespace = &session.namespace;
    let mut arguments = vec!["-n", namespace, &pod.name, "-c", CONTAINER, "--"];
    arguments.extend(command.iter().map(String::as_str));
    let mut finished = session.kubectl.exec(&arguments)?;
    let has_result = [Exit::Success as i32, Exit::NotFound as i32].contains(&finished.status);
    if finished.stdout.is_empty() && !has_result {
        let (status, said) = (finished.status, finished.stderr.trim());
        return Err(Failure::Refused(format!(
            "zvolt has failed with status {status}: {said}"
        )));
    }
    // The driver on a node does not know its namespace, and names the usual one in its advice.
    finished.stdout = finished
        .stdout
        .replace("-n zvolt-system ", &format!("-n {namespace} "));
    Ok(finished)
}

/// What a machine has answered.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Answer {
    node: String,
    role: Role,
    /// The pod in which the command was run, as `NAMESPACE/NAME`.
    pod: Option<String>,
    /// The command as somebody would type it on the machine.
    command: String,
    /// `None` if the command could not be run.
    pub(super) exit_status: Option<i32>,
    /// The output of the command: a string, or with `-o json` its JSON.
    report: Value,
    /// Why the command could not be run, or what it has written to standard error.
    message: String,
}

impl Answer {
    /// The answer for a machine on which the task cannot be run.
    pub(super) fn missing(machine: &Machine, task: Task<'_>, why: String) -> Self {
        Self {
            node: machine.node.clone(),
            role: machine.role,
            pod: None,
            command: task.words(machine.role).join(" "),
            exit_status: None,
            report: Value::Null,
            message: why,
        }
    }

    pub(super) fn render(&self) -> String {
        let (node, command) = (self.node.escape_debug(), &self.command);
        let mut text = match self.role {
            Role::Agent => format!("== storage host {node}"),
            Role::Node | Role::Controller => format!("== node {node}"),
        };
        if let Some(pod) = &self.pod {
            text.push_str(&format!(", in pod {pod}"));
        }
        text.push('\n');
        text.push_str(self.report.as_str().unwrap_or_default());
        if self.exit_status.is_none() {
            text.push_str(&wrap("NOT RUN  ", &self.message));
            text.push_str(&format!("   next  {command}  # as root on {node}\n"));
        } else if !self.message.is_empty() {
            text.push_str(&wrap("", &self.message));
        }
        text
    }
}

/// The exit status for the answers of doctors. A machine that could not be asked counts as a warning.
pub(super) fn verdict(answers: &[Answer]) -> Exit {
    let statuses = answers.iter().map(|answer| answer.exit_status.unwrap_or(1));
    match statuses.max() {
        None | Some(0) => Exit::Success,
        Some(1) => Exit::WARNINGS,
        Some(_) => Exit::FAULTS,
    }
}

/// Runs a task on a machine.
pub(super) fn ask(
    session: &Session<'_>,
    cluster: &Cluster,
    machine: &Machine,
    task: Task<'_>,
    output: Output,
) -> Answer {
    let pod = match pod_on(cluster, machine) {
        Ok(pod) => pod,
        Err(why) => return Answer::missing(machine, task, why),
    };
    let mut command = task.command(cluster, pod);
    if output == Output::Json {
        command.push("--output=json".to_owned());
    }
    let mut answer = Answer::missing(machine, task, String::new());
    answer.pod = Some(format!("{}/{}", cluster.namespace, pod.name));
    match exec(session, pod, &command) {
        Err(failure) => answer.message = failure.to_string(),
        Ok(Finished {
            status,
            stdout,
            stderr,
        }) => {
            answer.exit_status = Some(status);
            stderr.trim().clone_into(&mut answer.message);
            answer.report = match output {
                Output::Json => serde_json::from_str(&stdout).unwrap_or(Value::String(stdout)),
                Output::Table => Value::String(stdout),
            };
        }
    }
    answer
}
