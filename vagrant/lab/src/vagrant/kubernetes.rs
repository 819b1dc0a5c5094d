//! The lab's cluster on the machines of `vagrant/kubernetes`, whose Vagrantfile calls this.

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};

use super::machines::connect;
use crate::folders::run_dir;
use crate::kubernetes::cluster::Cluster;
use crate::kubernetes::programs::ADMINISTRATION;
use crate::{Lab, Vm, machines, quote};

/// Starts the cluster unless it runs, and installs or upgrades zvolt. Returns the file with the variables for a shell.
pub fn provision_cluster(ssh_config: &Path, driver: &Path) -> Result<PathBuf> {
    if Lab::attach().is_err() {
        let started = connect(&run_dir(), &machines(1, 1), ssh_config)?;
        for vm in started.lab().vms() {
            ensure!(
                vm.run("[ -e /etc/kubernetes ]")?.status != 0,
                "{} belongs to a cluster whose control plane has ended: run `vagrant destroy`, and then `vagrant up`",
                vm.name()
            );
        }
        let cluster = Cluster::start(started.lab())?;
        cluster.add_snapshots()?;
        put_kubectl(&cluster, started.lab().vm("storage0"))?;
        started.keep()?;
    }
    let lab = Lab::attach()?;
    let cluster = Cluster::attach(&lab)?;
    cluster.wait_for_nodes()?;
    cluster.install(driver)?;
    Ok(cluster.variables())
}

/// Lets root administer the cluster from a machine.
fn put_kubectl(cluster: &Cluster<'_>, vm: &Vm) -> Result<()> {
    vm.put(
        &ADMINISTRATION.ensure()?.join("kubectl"),
        "/usr/local/bin/kubectl",
    )?;
    let config = quote(&cluster.ok("kubectl config view --raw --flatten")?);
    vm.ok(&format!(
        "mkdir -p /root/.kube && echo {config} > /root/.kube/config"
    ))
    .map(drop)
}
