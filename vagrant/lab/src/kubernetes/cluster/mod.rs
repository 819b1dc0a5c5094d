//! The cluster of `cargo lab up --kubernetes`, which is set up as people set up theirs.
//!
//! Each machine is a node with kubelet, kube-proxy and a bridge for its pods, and pulls its images from a registry. That registry and the
//! control plane run on this host, because an emulated machine is too slow for them.

mod images;
mod nodes;
mod servers;
mod supervisor;

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use zvolt_support::command::run;
use zvolt_support::folders::workspace;
use zvolt_support::progress;

use super::programs::{ADMINISTRATION, MANIFESTS};
use crate::chart::{Helm, NAMESPACE};
use crate::control_plane::{SNAPSHOT_MANIFESTS, kubeconfig_file};
use crate::wait::Wait;
use crate::{Lab, quote};
pub use images::BUSYBOX;
use supervisor::Plan;
pub use supervisor::supervise;

/// The label of storage hosts.
pub const STORAGE_LABEL: &str = "zfs.csi.randomvariable.co.uk/storage";

/// A running cluster. It ends with its lab.
#[derive(Debug)]
pub struct Cluster<'a> {
    lab: &'a Lab,
    folder: PathBuf,
    plan: Plan,
}

impl<'a> Cluster<'a> {
    /// The cluster of a lab. Fails if it has none.
    pub fn attach(lab: &'a Lab) -> Result<Self> {
        let folder = folder_in(lab);
        let plan = Plan::read(&folder).context("this lab has no cluster")?;
        Ok(Self { lab, folder, plan })
    }

    /// Starts a cluster without zvolt on a new lab. Only the program `zvolt-lab` can call this.
    pub fn start(lab: &'a Lab) -> Result<Self> {
        let folder = folder_in(lab);
        fs::create_dir(&folder)?;
        servers::plan(lab, &folder)?.start(lab)?;
        let cluster = Self::attach(lab)?;
        cluster.write_variables()?;
        cluster.push_public_images()?;
        cluster.wait_for_api_server()?;
        cluster.apply(include_str!("system.yaml"))?;
        nodes::join_all(&cluster)?;
        progress::part("waiting for the nodes and for DNS", || {
            cluster.wait_for_nodes()?;
            cluster.ok("kubectl -n kube-system wait deployment/coredns --for=condition=Available --timeout=15m")
        })?;
        Ok(cluster)
    }

    /// A file that sets `KUBECONFIG`, and adds kubectl, Helm and zvolt to the `PATH` of a shell.
    pub fn variables(&self) -> PathBuf {
        self.lab.run_dir().join("env")
    }

    /// The command that runs a script in the checkout as the cluster's administrator. The script ends at its first failure.
    pub fn shell(&self, script: &str) -> Command {
        let mut bash = Command::new("bash");
        bash.args(["-e", "-o", "pipefail", "-c", script])
            .current_dir(workspace())
            .env("BASH_ENV", self.variables())
            .env("KUBECACHEDIR", self.folder.join("kubectl"));
        for home in ["HELM_CACHE_HOME", "HELM_CONFIG_HOME", "HELM_DATA_HOME"] {
            bash.env(home, self.folder.join("helm"));
        }
        // These would take Helm to another cluster.
        for (key, _) in std::env::vars_os() {
            if key.to_string_lossy().starts_with("HELM_KUBE") {
                bash.env_remove(key);
            }
        }
        bash
    }

    /// Runs such a script, and returns its standard output.
    pub fn ok(&self, script: &str) -> Result<String> {
        run(&mut self.shell(script))
    }

    /// Creates or updates objects.
    pub fn apply(&self, manifests: &str) -> Result<()> {
        let script = format!("printf %s {} | kubectl apply -f -", quote(manifests));
        self.ok(&script).map(drop)
    }

    /// Installs the snapshot controller with its definitions.
    pub fn add_snapshots(&self) -> Result<()> {
        let definitions = Helm::ensure()?.snapshot_definitions();
        let controller = MANIFESTS.ensure()?.join(SNAPSHOT_MANIFESTS);
        for folder in [definitions, controller] {
            self.ok(&format!(
                "kubectl apply -k {}",
                quote(&folder.to_string_lossy())
            ))?;
        }
        let list = || self.ok("kubectl get volumesnapshotclasses").map(drop);
        Wait::seconds(60)
            .try_until("the API has snapshots", list)
            .map_err(anyhow::Error::msg)
    }

    /// Labels the machines that have a pool as storage hosts.
    pub fn label_storage_hosts(&self) -> Result<()> {
        for machine in self.lab.state().machines.iter().filter(|m| m.spec.pool) {
            let name = &machine.spec.name;
            self.ok(&format!("kubectl label node {name} {STORAGE_LABEL}=true"))?;
        }
        Ok(())
    }

    /// Installs zvolt as the manual says, or upgrades it, with this program in its images.
    pub fn install(&self, driver: &Path) -> Result<()> {
        let images = self.push_driver(driver)?;
        self.label_storage_hosts()?;
        progress::part("installing zvolt", || {
            self.ok(&format!(
                "helm upgrade --install zvolt deploy/chart --namespace {NAMESPACE} --create-namespace --wait --timeout 15m {images} --set pool=tank"
            ))
        })
        .map(drop)
    }

    /// Kills all programs of the control plane, as a power cut would.
    pub fn stop_control_plane(&self) -> Result<()> {
        fs::write(self.folder.join(supervisor::OFF), "")?;
        Wait::seconds(60)
            .try_until("the API server is gone", || self.ask_if_ready().is_err())
            .map_err(anyhow::Error::msg)
    }

    /// Starts them again if they are off, and waits for the API server.
    pub fn start_control_plane(&self) -> Result<()> {
        let off = self.folder.join(supervisor::OFF);
        if off.exists() {
            fs::remove_file(off)?;
        }
        self.wait_for_api_server()
    }

    /// Waits until each machine has been ready for pods since its latest boot.
    pub fn wait_for_nodes(&self) -> Result<()> {
        for vm in self.lab.vms() {
            vm.wait_ready(crate::BOOT)?;
            let boot = vm.ok("cat /proc/sys/kernel/random/boot_id")?;
            let booted = format!("jsonpath={{.status.nodeInfo.bootID}}={}", boot.trim());
            for state in ["create", &booted, "condition=Ready"] {
                let node = vm.name();
                self.ok(&format!(
                    "kubectl wait node/{node} --for={state} --timeout=10m"
                ))?;
            }
        }
        Ok(())
    }

    fn ask_if_ready(&self) -> Result<String> {
        self.ok("kubectl get --raw /readyz --request-timeout=10s")
    }

    fn wait_for_api_server(&self) -> Result<()> {
        Wait::seconds(180)
            .every_ms(1000)
            .try_until("the API server is ready", || self.ask_if_ready().map(drop))
            .map_err(anyhow::Error::msg)
    }

    fn programs(&self) -> PathBuf {
        self.lab.run_dir().join("bin")
    }

    fn write_variables(&self) -> Result<()> {
        let programs = self.programs();
        fs::create_dir(&programs)?;
        symlink(
            ADMINISTRATION.ensure()?.join("kubectl"),
            programs.join("kubectl"),
        )?;
        symlink(Helm::ensure()?.program(), programs.join("helm"))?;
        symlink("zvolt", programs.join("kubectl-zvolt"))?;
        let kubeconfig = self.lab.run_dir().join("kubeconfig");
        symlink(kubeconfig_file(&self.folder, "tests"), &kubeconfig)?;
        let text = format!(
            "export KUBECONFIG={} PATH={}:\"$PATH\"\n",
            quote(&kubeconfig.to_string_lossy()),
            quote(&programs.to_string_lossy())
        );
        Ok(fs::write(self.variables(), text)?)
    }
}

/// The folder with the data and the logs of the servers on this host.
fn folder_in(lab: &Lab) -> PathBuf {
    lab.run_dir().join("k8s")
}
