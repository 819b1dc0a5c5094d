//! Prepares what the tests in `tests/k8s` need, for tier `k8s` and for the benchmark of pods.
//!
//! The tests start etcd and kube-apiserver on this host's loopback themselves, since they also have to kill them. What else
//! they need depends on their module: `cluster::` needs the lab's machines; `claims::` also the other controllers and the
//! sidecars; `pods::` also a kubelet on every machine, and container images. `lifecycle::` and `tutorial::` start
//! nothing themselves: they get the cluster of `cargo lab up --kubernetes`, and install the driver on it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs, iter};

use anyhow::{Context, Result};
use zvolt_release::program;
use zvolt_support::command::{killed_with_parent, run};
use zvolt_support::folders::{TemporaryFolder, workspace};
use zvolt_support::host::{Tool, tool};
use zvolt_support::{host, progress};

use crate::chart::{HELM_IN, Helm};
use crate::control_plane::{
    CONTROLLERS_IN, DATA, IMAGES, KUBECTL_IN, KUBELET_IN, METADATA_IN, PROGRAMS_IN, RUNC,
    RUNTIME_IN, SIDECARS_IN, SNAPSHOT_MANIFESTS_IN, SUITE_IN,
};
use crate::folders::private_run_dir;
use crate::install::{DRIVER, install_everywhere};
use crate::kubernetes::cluster::Cluster;
use crate::kubernetes::packaged;
use crate::kubernetes::programs::{
    ADMINISTRATION, AGNHOST, CONTROLLERS, KUBELETS, MANIFESTS, METADATA, RUNTIMES, SERVERS,
    SIDECARS, SUITES,
};
use crate::machine::{large_machines, machines_that_fit};
use crate::programs::Programs;
use crate::started::with_lab;
use crate::{Lab, Started, container, machines, test_programs};

/// The variable with the file of the driver, for tests that run it on this host.
pub const DRIVER_HERE: &str = "ZVOLT_K8S_DRIVER";

/// The variable with a program that the tests take as the driver, so that none is built.
pub const GIVEN_DRIVER: &str = "ZVOLT_K8S_PROGRAM";

/// Marks the tests that take as long as the machines can bear it.
const DENSITY: &str = "density::";
/// Marks the tests that measure for `cargo lab bench pods`, `copies` and `scale`.
pub const BENCH: &str = "bench::";

/// For the control plane's servers.
const TOOLS: &[Tool] = &[tool("setpriv", "util-linux")];

/// Whether a test is a measurement. Those run only by name, or with all tests.
pub fn measures(test: &str) -> bool {
    test.contains(DENSITY) || test.contains(BENCH)
}

/// The release of the control plane.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kubernetes {
    /// The one that `tests/k8s/go.mod` pins.
    Pinned,
    /// One from conda-forge. The lab has no kubelet for it.
    Packaged(&'static str),
}

impl Kubernetes {
    fn folder_of(self, pinned: &Programs) -> Result<PathBuf> {
        match self {
            Self::Pinned => pinned.ensure(),
            Self::Packaged(release) => packaged::ensure(release),
        }
    }

    /// Fetches or builds the programs that the tests of claims need.
    pub fn ensure(self) -> Result<()> {
        self.folder_of(&SERVERS)?;
        self.folder_of(&CONTROLLERS)?;
        Helm::ensure()?;
        SIDECARS.ensure().map(drop)
    }
}

/// What a test needs besides the API server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Needs {
    /// The cluster of `cargo lab up --kubernetes`, instead of all the rest.
    whole_cluster: bool,
    /// The driver, although there are no machines.
    driver: bool,
    machines: bool,
    /// Two storage hosts that share a disk.
    two_hosts: bool,
    controllers: bool,
    /// The sidecar for changed blocks, and its verifier.
    changed_blocks: bool,
    kubelets: bool,
    /// The program with Kubernetes' own tests of storage drivers, and the image for their pods.
    suite: bool,
    kubectl: bool,
    /// An optimised driver, because the tests measure it.
    release: bool,
    large_machines: bool,
}

impl Needs {
    fn of(test: &str) -> Self {
        let has = |module: &str| test.starts_with(module);
        let pods = has("pods::");
        let controllers = pods || has("claims::");
        // `cluster::scale` limits memory, and the code of a debug build alone takes 60 MiB.
        let release = pods || measures(test) || has("cluster::scale::");
        Self {
            whole_cluster: has("lifecycle::") || has("tutorial::"),
            driver: has("scale::"),
            machines: controllers || has("cluster::"),
            two_hosts: [
                "pools",
                "durability",
                "lost_devices",
                "reservations",
                "mixed_versions",
                "moves",
                "moved_keys",
                "forget",
                "replicas",
                "copy_faults",
                "scale",
                "bench",
            ]
            .iter()
            .any(|module| has(&format!("cluster::{module}::"))),
            controllers: controllers || has("placement::"),
            changed_blocks: controllers && test.contains("changed_blocks_"),
            kubelets: pods,
            suite: has("pods::suite::"),
            // `servers` does not run kubectl. It is listed so that it shares its machines with `kubectl`.
            kubectl: ["release::commands::", "pods::kubectl::", "pods::servers::"]
                .into_iter()
                .any(has),
            release,
            large_machines: release && !has("cluster::bench::"),
        }
    }
}

/// Groups the wanted tests by their needs, so that they share a control plane and a lab. `run` gets the command of each group, and
/// its lab if it has one.
pub fn for_each_group(
    kubernetes: Kubernetes,
    is_wanted: &dyn Fn(&str) -> bool,
    mut run: impl FnMut(Command, Option<&Lab>) -> Result<()>,
) -> Result<()> {
    let tests = test_programs::build("k8s")?;
    let mut groups: BTreeMap<Needs, Vec<String>> = BTreeMap::new();
    for name in test_programs::names(&tests)? {
        if is_wanted(&name) {
            groups.entry(Needs::of(&name)).or_default().push(name);
        }
    }
    for (needs, names) in groups {
        let mut command = killed_with_parent(&tests);
        command
            .args(test_programs::ONE_BY_ONE)
            .arg("--exact")
            .args(names);
        run_group(command, kubernetes, needs, &mut run)?;
    }
    Ok(())
}

fn run_group(
    mut command: Command,
    kubernetes: Kubernetes,
    needs: Needs,
    run: impl FnOnce(Command, Option<&Lab>) -> Result<()>,
) -> Result<()> {
    if needs.whole_cluster {
        return run_on_whole_cluster(command, run);
    }
    let data = TemporaryFolder::new("k8s")?;
    let Some(driver) = prepare(&mut command, kubernetes, needs, data.path())? else {
        return run(command, None);
    };
    let hosts = 1 + u8::from(needs.two_hosts);
    let specs = match needs.large_machines {
        true if needs.kubelets => machines_that_fit(hosts, 2),
        true => large_machines(hosts, 2),
        false => machines(hosts, 2),
    };
    with_lab(&specs, |lab| {
        copy_driver(lab, &driver)?;
        command.env("ZVOLT_LAB_RUN", lab.run_dir());
        run(command, Some(lab))
    })
}

/// Uses the cluster that runs, or else a new one with two nodes, which is the hardest size for drains.
fn run_on_whole_cluster(
    mut command: Command,
    run: impl FnOnce(Command, Option<&Lab>) -> Result<()>,
) -> Result<()> {
    command
        .env(DRIVER_HERE, given_driver_or(|| program::release("zvolt"))?)
        .env(HELM_IN, Helm::ensure()?.folder())
        .env(SNAPSHOT_MANIFESTS_IN, MANIFESTS.ensure()?)
        .current_dir(workspace());
    if let Ok(lab) = Lab::attach()
        && Cluster::attach(&lab).is_ok()
    {
        progress::note("using the cluster that runs");
        return run(command, Some(&lab));
    }
    let started = Started::new(&private_run_dir(""), &machines_that_fit(1, 1))?;
    Cluster::start(started.lab())?;
    command.env("ZVOLT_LAB_RUN", started.lab().run_dir());
    run(command, Some(started.lab()))
}

/// Builds what the tests need, and tells them by variables where it is. Returns the driver's program if they need machines.
fn prepare(
    command: &mut Command,
    kubernetes: Kubernetes,
    needs: Needs,
    data: &Path,
) -> Result<Option<PathBuf>> {
    host::require(TOOLS)?;
    command
        .env(PROGRAMS_IN, kubernetes.folder_of(&SERVERS)?)
        .env(HELM_IN, Helm::ensure()?.folder())
        .env(DATA, data)
        .current_dir(workspace());
    if needs.controllers {
        command
            .env(CONTROLLERS_IN, kubernetes.folder_of(&CONTROLLERS)?)
            .env(SIDECARS_IN, SIDECARS.ensure()?);
    }
    if needs.changed_blocks {
        command.env(METADATA_IN, METADATA.ensure()?);
    }
    if needs.kubectl {
        command.env(KUBECTL_IN, ADMINISTRATION.ensure()?);
    }
    if !needs.machines && !needs.driver {
        return Ok(None);
    }
    let mut driver = given_driver_or(|| match needs.release {
        true => program::release("zvolt"),
        false => test_programs::driver(),
    })?;
    if needs.kubelets {
        // A debug build would make the images several times as large, and emulated machines import them slowly.
        let stripped = data.join("zvolt");
        run(Command::new("strip").arg("-o").args([&stripped, &driver]))?;
        driver = stripped;
    }
    command.env(DRIVER_HERE, &driver);
    if needs.suite {
        command.env(SUITE_IN, SUITES.ensure()?);
    }
    if needs.kubelets {
        prepare_kubelets(command, &driver, data, needs.suite)?;
    }
    Ok(needs.machines.then_some(driver))
}

fn copy_driver(lab: &Lab, driver: &Path) -> Result<()> {
    progress::part("copying the driver to the machines", || {
        install_everywhere(lab, driver, DRIVER)
    })
}

/// The driver's program: the one in [`GIVEN_DRIVER`], or else the one that `build` makes.
pub fn given_driver_or(build: impl FnOnce() -> Result<PathBuf>) -> Result<PathBuf> {
    match env::var_os(GIVEN_DRIVER) {
        Some(given) => {
            fs::canonicalize(&given).with_context(|| format!("{GIVEN_DRIVER} is {given:?}"))
        }
        None => build(),
    }
}

/// Builds kubelet, the container runtime and the images, and tells the tests where they are. The images go to `data`.
fn prepare_kubelets(
    command: &mut Command,
    driver: &Path,
    data: &Path,
    needs_agnhost: bool,
) -> Result<()> {
    command
        .env(KUBELET_IN, KUBELETS.ensure()?)
        .env(RUNTIME_IN, RUNTIMES.ensure()?);
    let agnhost = match needs_agnhost {
        true => Some(SUITES.ensure()?.join(AGNHOST)),
        false => None,
    };
    let folder = data.join("images");
    fs::create_dir(&folder)?;
    progress::part("making the container images", || {
        let of_driver = zvolt_release::container::build_with(driver, &folder)?;
        let small = container::small(&folder, agnhost.as_deref())?;
        let images = of_driver
            .iter()
            .map(|image| &image.file)
            .chain(&small.images);
        let images: Vec<_> = images.map(|file| file.to_string_lossy()).collect();
        command.env(IMAGES, images.join("\n"));
        for (key, file) in iter::zip(RUNC, [small.runc, small.seccomp]) {
            command.env(key, file);
        }
        Ok(())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tests_of_pods_need_all_that_tests_of_claims_need() {
        let needs = |name: &str| {
            let needs = Needs::of(name);
            [
                needs.machines,
                needs.controllers,
                needs.kubelets,
                needs.suite,
            ]
        };
        assert_eq!(needs("store::x"), [false, false, false, false]);
        assert_eq!(needs("cluster::x"), [true, false, false, false]);
        assert_eq!(needs("claims::x"), [true, true, false, false]);
        assert_eq!(needs("pods::x"), [true, true, true, false]);
        assert_eq!(needs("pods::suite::x"), [true, true, true, true]);
    }

    #[test]
    fn the_tutorial_shares_its_cluster_with_the_tests_of_the_lifecycle() {
        assert!(Needs::of("tutorial::x").whole_cluster);
        assert_eq!(Needs::of("tutorial::x"), Needs::of("lifecycle::x"));
    }
}
