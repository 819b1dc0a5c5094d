//! Makes nodes of the machines.

use std::path::{Path, PathBuf};

use anyhow::Result;
use zvolt_support::progress;
use zvolt_support::threads::in_parallel;

use super::Cluster;
use super::servers::{user_of, user_of_kubelet};
use crate::control_plane::settings::token_of;
use crate::control_plane::{KUBE_PROXY, KUBELET, RUNTIME, certificate_file, kubeconfig};
use crate::kubernetes::LONG_TIME_SLICES;
use crate::kubernetes::programs::{KUBELETS, NETWORK, PROXIES, RUNTIMES};
use crate::{Vm, container, quote};

const CERTIFICATE: &str = "/etc/kubernetes/ca.crt";
/// runc and nft, with the libraries that a machine may lack.
const PACKAGES: [&str; 7] = [
    "runc",
    "libseccomp2",
    "nftables",
    "libnftables1",
    "libnftnl11",
    "libjansson4",
    "libgmp10",
];

/// Starts kubelet on every machine, now and at each boot.
pub(super) fn join_all(cluster: &Cluster<'_>) -> Result<()> {
    let mut files = vec![(certificate_file(&cluster.folder), CERTIFICATE.to_owned())];
    for (programs, names, folder) in [
        (RUNTIMES, RUNTIME.as_slice(), "/usr/local/bin"),
        (KUBELETS, &[KUBELET], "/usr/local/bin"),
        (PROXIES, &[KUBE_PROXY], "/usr/local/bin"),
        (NETWORK, &["bridge", "host-local"], "/opt/cni/bin"),
    ] {
        let built = programs.ensure()?;
        files.extend(
            names
                .iter()
                .map(|name| (built.join(name), format!("{folder}/{name}"))),
        );
    }
    progress::part("installing Kubernetes on the machines", || {
        in_parallel(cluster.lab.vms(), |vm| join(cluster, vm, &files)).map(drop)
    })
}

fn join(cluster: &Cluster<'_>, vm: &Vm, files: &[(PathBuf, String)]) -> Result<()> {
    vm.ok("mkdir -p /etc/kubernetes /opt/cni/bin")?;
    for (local, remote) in files {
        vm.put(local, remote)?;
    }
    container::unpack_packages_on(vm, "node", &PACKAGES, "/var/tmp/packages")?;
    let api_port = cluster.plan.api_port;
    for (program, user) in [
        (KUBELET, user_of_kubelet(vm)),
        (KUBE_PROXY, user_of(KUBE_PROXY)),
    ] {
        let text = quote(&kubeconfig(
            api_port,
            Path::new(CERTIFICATE),
            &token_of(&user),
        ));
        vm.ok(&format!("echo {text} > /etc/kubernetes/{program}.conf"))?;
    }
    vm.ok(LONG_TIME_SLICES)?;
    let nodes: Vec<&str> = cluster.lab.vms().iter().map(Vm::ipv4).collect();
    vm.ok(&format!(
        "address={} nodes='{}' api_port={api_port} registry={} sandbox={}\n{}",
        vm.ipv4(),
        nodes.join(" "),
        cluster.registry(),
        container::small_image(),
        include_str!("node.sh")
    ))
    .map(drop)
}
