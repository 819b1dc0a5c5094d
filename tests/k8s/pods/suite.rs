//! Kubernetes' own tests of storage drivers. There are some 300, and each takes minutes on emulated machines, so by default
//! only one test of each feature runs.

use std::env;
use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use serde_json::Value;
use zvolt_lab::container::suite_image;
use zvolt_lab::control_plane::{SUITE, SUITE_IN};

use super::fixture::{Cluster, Mode};
use super::machine::CTR;
use super::proxy;
use crate::fixture::machines::{CONSUMERS, lab};
use crate::fixture::processes::{path_from_env, unprivileged};
use crate::for_each;
use crate::plane::plane;

/// The variable with a regular expression that selects other tests of the suite.
const FOCUS: &str = "ZVOLT_K8S_FOCUS";
/// The ends of the names of the tests that run by default.
const TESTS: [&str; 15] = [
    "Dynamic PV (filesystem volmode)] volumeLimits should verify that all csinodes have volume limits",
    "Dynamic PV (default fs)] volumes should store data",
    "Dynamic PV (xfs)] [Slow] volumes should store data",
    "Dynamic PV (block volmode)] volumes should store data",
    "Dynamic PV (default fs)] provisioning should provision storage with mount options",
    "Dynamic PV (default fs)] provisioning should provision storage with pvc data source",
    "Dynamic PV (default fs)] provisioning should provision storage with snapshot data source [Feature:VolumeSnapshotDataSource]",
    "Dynamic PV (default fs)(allowExpansion)] volume-expand should resize volume when PVC is edited while pod is using it",
    "Dynamic PV (default fs)] read-write-once-pod should block a second pod from using an in-use ReadWriteOncePod volume on the same node",
    "Dynamic PV (filesystem volmode)] multiVolume [Slow] should access to two volumes with the same volume mode and retain data across pod recreation on different node",
    "Dynamic PV (default fs)] fsgroupchangepolicy (OnRootMismatch)[LinuxOnly], pod created with an initial fsgroup, new pod fsgroup applied to volume contents",
    "Dynamic PV (default fs)] volume-modify [FeatureGate:VolumeAttributesClass] [Feature:VolumeAttributesClass] should modify volume with no VAC",
    "Dynamic PV (default fs)] subPath should support existing directories when readOnly specified in the volumeSource",
    "Dynamic PV (default fs)] subPath should support file as subpath [LinuxOnly]",
    "Generic Ephemeral-volume (default fs) (late-binding)] ephemeral should create read/write inline ephemeral volume",
];
/// The registry by which the suite names its images. Nothing is pulled from it.
const REGISTRY: &str = "localhost/suite";
/// The images of the suite that one image of ours replaces: its pods run only a shell or `mounttest` from them.
const IMAGES: [&str; 4] = ["busybox", "agnhost", "nginx", "glibc-dns-testing"];

/// The same for the tests of filesystem volumes.
const SHARED_TESTS: [&str; 5] = [
    "Dynamic PV (default fs)] volumes should store data",
    "Dynamic PV (filesystem volmode)] multiVolume [Slow] should concurrently access the single volume from pods on different node",
    "Dynamic PV (default fs)] provisioning should provision storage with pvc data source",
    "Dynamic PV (default fs)(allowExpansion)] volume-expand should resize volume when PVC is edited while pod is using it",
    "Dynamic PV (default fs)] subPath should support file as subpath [LinuxOnly]",
];

/// How many tests run at a time. Each waits for timers for much of its time, and most use only one node.
const PARALLEL: usize = 3;

#[test]
fn the_storage_suite_of_kubernetes_passes_with_direct_attach() {
    assert_passes(Mode::Direct);
}

#[test]
fn the_storage_suite_of_kubernetes_passes_with_the_attacher() {
    assert_passes(Mode::Attacher);
}

/// Runs the default tests, or those that the variable selects, for block and for filesystem volumes.
fn assert_passes(mode: Mode) {
    let cluster = Cluster::bare().with_release(mode, &[]);
    cluster.use_only_consumers();
    proxy::serve();
    tag_images();
    let focus = env::var(FOCUS).ok();
    let runs_of = |(driver, tests): (&'static str, &[&str])| match &focus {
        Some(focus) => vec![(driver, focus.clone())],
        None => {
            let exactly = |name: &&str| (driver, format!("{}$", escape_regex(name)));
            tests.iter().map(exactly).collect()
        }
    };
    let drivers = [("driver.json", &TESTS[..]), ("shared.json", &SHARED_TESTS)];
    let runs: Vec<_> = drivers.into_iter().flat_map(runs_of).collect();
    let (passed, failed) = (AtomicUsize::new(0), Mutex::new(Vec::new()));
    for_each(runs.len(), PARALLEL, |number| {
        let (driver, focus) = &runs[number];
        match run(driver, focus) {
            Ok(count) => drop(passed.fetch_add(count, Ordering::Relaxed)),
            Err(output) => {
                crate::print_uncaptured(&output);
                failed.lock().unwrap().push(&runs[number]);
            }
        }
    });
    let failed = failed.into_inner().unwrap();
    assert!(failed.is_empty(), "{failed:#?}");
    match focus {
        Some(focus) => assert!(passed.into_inner() > 0, "no test has {focus} in its name"),
        None => assert_eq!(passed.into_inner(), runs.len()),
    }
    cluster.assert_clean();
}

/// Runs the tests that match `focus` with a description of the driver. Returns how many have passed, or the end of the output.
fn run(driver: &str, focus: &str) -> Result<usize, String> {
    let folder = tempfile::tempdir().unwrap();
    let report = folder.path().join("report.json");
    // Under the name `kubectl`, the program of the suite is kubectl.
    let kubectl = folder.path().join("kubectl");
    symlink(program(), &kubectl).unwrap();
    let drivers = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/k8s/suite");
    let log = folder.path().join("log");
    let status = suite(folder.path())
        .arg("--kubeconfig")
        .arg(plane().kubeconfig("tests"))
        .arg("--storage.testdriver")
        .arg(drivers.join(driver))
        .arg("--kubectl-path")
        .arg(&kubectl)
        .args(["--ginkgo.timeout=3h", "--ginkgo.json-report"])
        .arg(&report)
        .arg(format!("--ginkgo.focus={focus}"))
        .stdout(File::create(&log).unwrap())
        .status()
        .unwrap();
    let passed = print_results(&report);
    if status.success() {
        return Ok(passed);
    }
    let output = fs::read_to_string(&log).unwrap();
    let lines: Vec<&str> = output.lines().collect();
    Err(lines[lines.len().saturating_sub(300)..].join("\n"))
}

fn program() -> PathBuf {
    path_from_env(SUITE_IN).join(SUITE)
}

/// The command of the suite, with a file in `folder` that sets its registry.
fn suite(folder: &Path) -> Command {
    let mut command = unprivileged(&program());
    let file = folder.join("registries.yaml");
    fs::write(&file, format!("promoterE2eRegistry: {REGISTRY}\n")).unwrap();
    command.env("KUBE_TEST_REPO_LIST", file);
    command
}

/// Tags our own image on the nodes with the names of the images that the suite uses.
fn tag_images() {
    let folder = tempfile::tempdir().unwrap();
    let listed = suite(folder.path()).arg("--list-images").output().unwrap();
    let listed = String::from_utf8(listed.stdout).unwrap();
    for name in IMAGES {
        let prefix = format!("{REGISTRY}/{name}:");
        let versions = listed.lines().filter(|line| line.starts_with(&prefix));
        let versions: Vec<&str> = versions.collect();
        assert!(!versions.is_empty(), "{prefix} is not in {listed}");
        let tag = format!(
            "{CTR} images tag --force {} {}",
            suite_image(),
            versions.join(" ")
        );
        for node in CONSUMERS {
            lab().vm(node).ok(&tag).unwrap();
        }
    }
}

fn escape_regex(name: &str) -> String {
    let escape = |c: char| match c {
        '(' | ')' | '[' | ']' | '.' => format!("\\{c}"),
        _ => c.to_string(),
    };
    name.chars().map(escape).collect()
}

/// Prints each test that ran with its outcome. Returns how many have passed.
fn print_results(report: &Path) -> usize {
    let text = fs::read_to_string(report).unwrap_or_else(|_| "[]".into());
    let suites: Vec<Value> = serde_json::from_str(&text).unwrap();
    let specs = suites
        .iter()
        .filter_map(|suite| suite["SpecReports"].as_array());
    let mut passed = 0;
    for spec in specs.flatten().filter(|spec| spec["LeafNodeType"] == "It") {
        let state = spec["State"].as_str().unwrap();
        let took = Duration::from_nanos(spec["RunTime"].as_u64().unwrap_or(0));
        if took.is_zero() && state == "skipped" {
            continue;
        }
        passed += usize::from(state == "passed");
        let containers = spec["ContainerHierarchyTexts"].as_array().unwrap();
        let containers: Vec<&str> = containers
            .iter()
            .skip(1)
            .filter_map(Value::as_str)
            .collect();
        let line = format!(
            "{state:8} {:4} s  {} {}",
            took.as_secs(),
            containers.join(" "),
            spec["LeafNodeText"].as_str().unwrap()
        );
        crate::print_uncaptured(&line);
    }
    passed
}
