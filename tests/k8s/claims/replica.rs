//! A pod of the controller's Deployment, whose containers are processes of this machine.

use std::path::{Path, PathBuf};
use std::process::Command;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::Value;
use zvolt_lab::control_plane::{METADATA_IN, METADATA_SIDECAR, SIDECARS_IN};
use zvolt_lab::kubernetes::test_groups::DRIVER_HERE;
use zvolt_lab::orchestrator::Csi;

use super::changed_blocks::advertised;
use super::fixture::{in_release, token_of};
use super::objects::Objects;
use super::processes::{Process, connect, free_port, path_from_env, unprivileged_on_host};
use super::relay::Relay;
use crate::plane::plane;

/// The name of the driver's container, which is the first.
const DRIVER: &str = "zvolt";

/// Dropping the value kills the processes. They also end with the thread that has started them.
pub(crate) struct Replica {
    pub(crate) pod: String,
    pub(crate) csi: Csi,
    containers: Containers,
    /// In the order of the containers.
    processes: Vec<Process>,
}

/// What is needed to start the containers.
struct Containers {
    pod: Value,
    /// The program of the driver.
    driver: PathBuf,
    folder: PathBuf,
    token: String,
    channel_port: u16,
    /// The port of the sidecar for changed blocks, if the pod has it.
    metadata_port: Option<u16>,
}

impl Replica {
    /// Runs every container of a pod as a process.
    pub(crate) fn start(objects: &Objects, pod: &Value, folder: &Path) -> Self {
        let name = pod["metadata"]["name"].as_str().unwrap();
        let folder = folder.join(name);
        std::fs::create_dir(&folder).unwrap();
        let containers = Containers {
            token: token_of(objects, pod, &[]),
            pod: pod.clone(),
            driver: path_from_env(DRIVER_HERE),
            metadata_port: prepare_metadata_sidecar(objects, pod, &folder),
            folder,
            channel_port: free_port(),
        };
        let start = |name| containers.start(name, plane().port(), |_| ());
        let mut processes: Vec<Process> = containers.names().map(start).collect();
        Self {
            pod: name.into(),
            csi: connect(&containers.socket(), &mut processes[0]),
            containers,
            processes,
        }
    }

    /// The port of this machine's loopback on which the driver serves the channel, if it does.
    pub(super) fn channel_port(&self) -> u16 {
        self.containers.channel_port
    }

    /// The process of the driver.
    pub(crate) fn driver(&mut self) -> &mut Process {
        &mut self.processes[0]
    }

    /// Kills the driver, and starts it with these variables. The sidecars end when they notice that.
    pub(crate) fn restart_driver(&mut self, environment: &[(&str, &str)]) {
        self.replace_driver(plane().port(), environment);
    }

    /// Kills all containers, and starts them again. The driver reaches the API server by the relay that is returned.
    pub(super) fn restart_behind_relay(&mut self) -> Relay {
        let relay = Relay::start();
        relay.lead_to(plane().port());
        self.replace_driver(relay.port(), &[]);
        self.restart_sidecars();
        relay
    }

    fn replace_driver(&mut self, api_port: u16, environment: &[(&str, &str)]) {
        self.driver().kill();
        self.processes[0] = self.containers.start(DRIVER, api_port, |command| {
            command.envs(environment.iter().copied());
        });
        self.csi = connect(&self.containers.socket(), &mut self.processes[0]);
    }

    /// Kills a sidecar, and starts it with more arguments.
    pub(super) fn restart_sidecar(&mut self, name: &str, arguments: &[&str]) {
        let at = self.containers.names().position(|other| other == name);
        let process = &mut self.processes[at.unwrap_or_else(|| panic!("no container {name}"))];
        process.kill();
        *process = self.containers.start(name, plane().port(), |command| {
            command.args(arguments);
        });
    }

    /// Whether the process of a container has ended.
    pub(crate) fn has_lost_a_container(&mut self) -> bool {
        self.processes.iter_mut().any(Process::has_ended)
    }

    /// Kills all containers, and starts them again.
    pub(crate) fn restart(&mut self) {
        self.restart_driver(&[]);
        self.restart_sidecars();
    }

    /// The same with another program as the driver. Returns the former one.
    pub(super) fn restart_as(&mut self, driver: PathBuf) -> PathBuf {
        let former = std::mem::replace(&mut self.containers.driver, driver);
        self.restart();
        former
    }

    fn restart_sidecars(&mut self) {
        let sidecars = self.containers.names().skip(1);
        for name in sidecars.map(str::to_owned).collect::<Vec<_>>() {
            self.restart_sidecar(&name, &[]);
        }
    }
}

/// Writes the certificate of the sidecar for changed blocks into the folder, and returns the port at which backup tools expect it.
fn prepare_metadata_sidecar(objects: &Objects, pod: &Value, folder: &Path) -> Option<u16> {
    let mut volumes = pod["spec"]["volumes"].as_array()?.iter();
    let name = volumes.find_map(|volume| volume["secret"]["secretName"].as_str())?;
    let secret = objects.get(&in_release("/api/v1", &format!("secrets/{name}")));
    for (file, content) in secret["data"].as_object().unwrap() {
        let content = BASE64.decode(content.as_str().unwrap()).unwrap();
        std::fs::write(folder.join(file), content).unwrap();
    }
    let service = advertised(objects);
    service["address"]
        .as_str()?
        .rsplit_once(':')?
        .1
        .parse()
        .ok()
}

impl Containers {
    fn all(&self) -> impl Iterator<Item = &Value> {
        self.pod["spec"]["containers"].as_array().unwrap().iter()
    }

    fn names(&self) -> impl Iterator<Item = &str> {
        self.all().map(|one| one["name"].as_str().unwrap())
    }

    fn socket(&self) -> PathBuf {
        self.folder.join("csi.sock")
    }

    fn start(&self, name: &str, api_port: u16, adjust: impl FnOnce(&mut Command)) -> Process {
        let program = match name {
            DRIVER => self.driver.clone(),
            METADATA_SIDECAR => path_from_env(METADATA_IN).join(name),
            sidecar => path_from_env(SIDECARS_IN).join(sidecar),
        };
        let host = self.pod["metadata"]["name"].as_str().unwrap();
        let mut command = unprivileged_on_host(host, &program);
        let container = self.all().find(|one| one["name"] == name).unwrap();
        self.configure(&mut command, container);
        command
            .arg("--kubeconfig")
            .arg(self.kubeconfig(name, api_port));
        adjust(&mut command);
        Process::start(name, command, &self.folder)
    }

    /// Writes the kubeconfig file of a container.
    fn kubeconfig(&self, name: &str, api_port: u16) -> PathBuf {
        let text = plane().kubeconfig_of(&self.token, &plane().certificate());
        let mut config: Value = serde_json::from_str(&text).unwrap();
        config["clusters"][0]["cluster"]["server"] = format!("https://127.0.0.1:{api_port}").into();
        let file = self.folder.join(format!("{name}.kubeconfig"));
        std::fs::write(&file, config.to_string()).unwrap();
        file
    }

    /// Adds the arguments and the variables of a container. The socket is in a folder of this machine.
    fn configure(&self, command: &mut Command, container: &Value) {
        for argument in container["args"].as_array().unwrap() {
            let argument = argument.as_str().unwrap();
            let argument = argument.replace("/csi/csi.sock", &self.socket().to_string_lossy());
            // The pods share the network of this machine, where their ports would collide.
            match argument.split_once('=') {
                Some(("--http-endpoint", _)) => command.arg("--http-endpoint=127.0.0.1:0"),
                Some((option @ ("--direct-attach" | "--channel"), _)) => {
                    command.arg(format!("{option}=127.0.0.1:{}", self.channel_port))
                }
                Some(("--port", _)) => {
                    command.arg(format!("--port={}", self.metadata_port.unwrap()))
                }
                Some((option @ ("--tls-cert" | "--tls-key"), file)) => command
                    .arg(option)
                    .arg(self.folder.join(file.strip_prefix("/tls/").unwrap())),
                Some(("--healthz", _)) => continue,
                _ => command.arg(argument),
            };
        }
        for variable in container["env"].as_array().into_iter().flatten() {
            let value = match variable["valueFrom"]["fieldRef"]["fieldPath"].as_str() {
                Some("metadata.name") => &self.pod["metadata"]["name"],
                Some("metadata.namespace") => &self.pod["metadata"]["namespace"],
                Some(other) => panic!("field {other} is not simulated"),
                None => &variable["value"],
            };
            let name = variable["name"].as_str().unwrap();
            command.env(name, value.as_str().unwrap());
        }
    }
}
