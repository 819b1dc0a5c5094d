//! The command lines of the control plane and the registry. Each program has only the rights that Kubernetes gives to its kind.

use std::path::Path;
use std::process::Command;
use std::{fs, iter};

use anyhow::Result;
use zvolt_support::command::killed_with_parent;
use zvolt_support::host::free_port;

use super::supervisor::{Plan, REGISTRY};
use crate::control_plane::settings::{Settings, token_of};
use crate::control_plane::{
    API_SERVER, CONTROLLER_MANAGER, ETCD, KUBE_PROXY, SCHEDULER, certificate_file, kubeconfig,
    kubeconfig_file,
};
use crate::kubernetes::programs::{CONTROLLERS, SERVERS};
use crate::{Lab, Vm, registry};

/// Writes the servers' files into a folder, and starts nothing yet.
pub(super) fn plan(lab: &Lab, folder: &Path) -> Result<Plan> {
    let settings = Settings::write(SERVERS.ensure()?, folder.to_owned())?;
    for program in [CONTROLLER_MANAGER, SCHEDULER, KUBE_PROXY] {
        settings.add_user(&user_of(program), "system:authenticated")?;
    }
    for vm in lab.vms() {
        settings.add_user(&user_of_kubelet(vm), "system:nodes")?;
    }
    let mut api_server = settings.api_server();
    api_server.args([
        // This is added to RBAC.
        "--authorization-mode=Node",
        "--enable-admission-plugins=NodeRestriction",
        // Pods cannot use its address on loopback, so `system.yaml` has the endpoint.
        "--endpoint-reconciler-type=none",
    ]);
    let mut manager = controller(CONTROLLER_MANAGER, &settings)?;
    manager.arg("--use-service-account-credentials");
    manager.arg("--root-ca-file").arg(certificate_file(folder));
    manager
        .arg("--service-account-private-key-file")
        .arg(settings.key());
    let registry_port = free_port()?;
    let servers = [
        (ETCD, settings.etcd()),
        (API_SERVER, api_server),
        (CONTROLLER_MANAGER, manager),
        (SCHEDULER, controller(SCHEDULER, &settings)?),
        (
            REGISTRY,
            registry::command(&folder.join(REGISTRY), registry_port)?,
        ),
    ];
    Ok(Plan {
        api_port: settings.api_port,
        registry_port,
        servers: servers
            .map(|(name, command)| (name.to_owned(), words(&command)))
            .into(),
    })
}

/// The user to whom Kubernetes binds the role of one of its programs.
pub(super) fn user_of(program: &str) -> String {
    format!("system:{program}")
}

pub(super) fn user_of_kubelet(vm: &Vm) -> String {
    format!("system:node:{}", vm.name())
}

fn controller(program: &str, settings: &Settings) -> Result<Command> {
    let file = kubeconfig_file(&settings.data, program);
    let certificate = certificate_file(&settings.data);
    let token = token_of(&user_of(program));
    fs::write(&file, kubeconfig(settings.api_port, &certificate, &token))?;
    let mut command = killed_with_parent(CONTROLLERS.ensure()?.join(program));
    command.args(["--leader-elect=false", "--secure-port=0"]);
    command.arg("--kubeconfig").arg(file);
    Ok(command)
}

fn words(command: &Command) -> Vec<String> {
    let words = iter::once(command.get_program()).chain(command.get_args());
    words
        .map(|word| word.to_string_lossy().into_owned())
        .collect()
}
