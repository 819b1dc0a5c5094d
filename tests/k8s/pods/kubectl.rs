//! `kubectl zvolt`, run by a real kubectl, on a cluster with a running pod and a stuck one.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};
use zvolt_lab::chart;
use zvolt_lab::control_plane::KUBECTL_IN;
use zvolt_lab::kubernetes::test_groups::DRIVER_HERE;
use zvolt_lab::wait::Wait;

use super::fixture::{Cluster, Mode};
use super::pod::{Pod, PodVolume, create_pod, pod_spec};
use super::proxy;
use crate::fixture::kubernetes::{DRIVER, NAMESPACE, create_namespace, driver_objects, in_release};
use crate::fixture::objects::{Objects, USERS, pod_at};
use crate::fixture::processes::{path_from_env, unprivileged};
use crate::plane::plane;

const CLASSES: &str = "/apis/storage.k8s.io/v1/storageclasses";
/// The node secret.
const SECRET: &str = "a-secret-of-more-than-32-bytes-for-the-bundle";
/// The value of a variable and of an annotation in a user's pod.
const PASSWORD: &str = "correct-horse-battery";
/// The user of the plugin. Nothing else uses it in the tests of pods, so the audit log shows what the plugin has read.
const USER: &str = "store";

#[test]
fn rule_11_the_plugin_explains_a_stuck_pod_and_its_bundle_has_no_secret() {
    let objects = Objects::new();
    create_namespace(&objects);
    let secret = json!({
        "apiVersion": "v1", "kind": "Secret", "metadata": {"name": "zvolt-nodes"}, "stringData": {"2026-12": SECRET},
    });
    let secrets = in_release("/api/v1", "secrets");
    objects.create(&secrets, &secret);
    let [flag, file] = chart::values(Path::new("examples/authentication.yaml"));
    let cluster = Cluster::bare().with_release(Mode::Direct, &[&flag, &file]);
    let failures = check_plugin(&cluster);
    drop(cluster);
    objects.delete(&format!("{secrets}/zvolt-nodes"));
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
}

/// Runs all commands, and returns what is wrong with their answers. The cluster has direct attach and the classes of
/// `examples/authentication.yaml`, with [`SECRET`].
fn check_plugin(cluster: &Cluster) -> Vec<String> {
    let objects = &cluster.objects;
    proxy::serve();
    // The only class of the example for filesystem volumes needs certificates.
    let class = json!({
        "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "zvolt-files"}, "provisioner": DRIVER,
        "parameters": {"pool": "tank", "type": "filesystem"},
    });
    objects.create(CLASSES, &class);
    // The classes of a closed installation name no Secret. This one does, so that the node's driver gets a secret that it could leak.
    let class = json!({
        "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "zvolt-older"}, "provisioner": DRIVER,
        "parameters": {
            "pool": "tank", "csi.storage.k8s.io/fstype": "ext4", "authentication": "mutual-chap", "keepDeleted": "7d",
            "csi.storage.k8s.io/node-stage-secret-name": "zvolt-nodes", "csi.storage.k8s.io/node-stage-secret-namespace": NAMESPACE,
            "csi.storage.k8s.io/node-publish-secret-name": "zvolt-nodes", "csi.storage.k8s.io/node-publish-secret-namespace": NAMESPACE,
        },
    });
    objects.create(CLASSES, &class);
    let running = start_pods(objects);
    let (data, site) = (objects.bound("data"), objects.bound("site"));
    let share = objects.get(&driver_objects(&format!("volumes/{}", site.handle)));
    let mut user = Workstation::new();
    user.check_views(&data.handle);
    user.check_machines(&data.handle);
    user.check_bundle(&data.handle, &share);
    objects.delete_and_wait(&pod_at("stuck"));
    running.stop();
    objects.delete_claim(&data);
    objects.delete_claim(&site);
    user.check_trash(objects);
    objects.delete(&format!("{CLASSES}/zvolt-files"));
    objects.delete(&format!("{CLASSES}/zvolt-older"));
    user.failures
}

/// Starts a pod on node0 with an authenticated volume and a filesystem volume, and a pod on node1 that waits for the first of them.
fn start_pods(objects: &Objects) -> Pod<'_> {
    objects.claim("data", "zvolt-older", json!({}));
    objects.claim(
        "site",
        "zvolt-files",
        json!({"accessModes": ["ReadWriteMany"]}),
    );
    let mut spec = pod_spec(Some("node0"), &PodVolume::Claim("data"));
    let volume = json!({"name": "site", "persistentVolumeClaim": {"claimName": "site"}});
    spec["volumes"].as_array_mut().unwrap().push(volume);
    let container = &mut spec["containers"][0];
    let mount = json!({"name": "site", "mountPath": "/site"});
    container["volumeMounts"]
        .as_array_mut()
        .unwrap()
        .push(mount);
    container["env"] = json!([{"name": "WORD", "value": PASSWORD}]);
    let metadata = json!({"name": "running", "annotations": {"word": PASSWORD}});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec});
    objects.create(&format!("{USERS}/pods"), &pod);
    let running = Pod::wait_until_running(objects, "running", "node0");
    create_pod(objects, "stuck", "node1", &PodVolume::Claim("data"));
    let events = format!("{USERS}/events?fieldSelector=involvedObject.name=stuck");
    objects.wait_for(&events, "about the other node", |events| {
        let mut events = events["items"].as_array()?.iter();
        events
            .any(|event| event["reason"] == "HeldByAnotherNode")
            .then_some(())
    });
    running
}

/// A folder that is the home and the `PATH` of a user without privileges.
struct Workstation {
    home: tempfile::TempDir,
    failures: Vec<String>,
}

impl Workstation {
    fn new() -> Self {
        let home = tempfile::tempdir().unwrap();
        symlink(
            path_from_env(KUBECTL_IN).join("kubectl"),
            home.path().join("kubectl"),
        )
        .unwrap();
        symlink(
            path_from_env(DRIVER_HERE),
            home.path().join("kubectl-zvolt"),
        )
        .unwrap();
        let failures = Vec::new();
        Self { home, failures }
    }

    fn expect(&mut self, holds: bool, what: &str, text: &str) {
        if !holds {
            self.failures.push(format!("expected {what} in:\n{text}"));
        }
    }

    /// Runs a command of the plugin, which has to end with one of `statuses`, and returns its output.
    fn run(&mut self, line: &str, statuses: &[i32]) -> String {
        let home = self.home.path();
        let mut command = unprivileged(Path::new("env"));
        command
            .arg(format!("PATH={}", home.display()))
            .args(["kubectl", "zvolt"]);
        // Emulated machines are slow.
        command
            .args(line.split_whitespace())
            .arg("--request-timeout=3m");
        command
            .env("HOME", home)
            .env("KUBECONFIG", plane().kubeconfig(USER));
        let output = command.current_dir(home).output().unwrap();
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        let said = format!(
            "{}\n{stdout}{}",
            output.status,
            String::from_utf8_lossy(&output.stderr)
        );
        let is_expected = output
            .status
            .code()
            .is_some_and(|code| statuses.contains(&code));
        self.expect(
            is_expected,
            &format!("the status {statuses:?} of {line:?}"),
            &said,
        );
        stdout
    }

    /// Expects a command to print these texts. The number of spaces and the line breaks do not matter.
    fn expect_output(&mut self, line: &str, statuses: &[i32], texts: &[&str]) {
        let output = self.run(line, statuses);
        let words = Vec::from_iter(output.split_whitespace()).join(" ");
        for text in texts {
            self.expect(
                words.contains(text),
                &format!("{text:?} from {line:?}"),
                &output,
            );
        }
    }

    fn check_views(&mut self, handle: &str) {
        let next = "next kubectl zvolt explain -n default pod/stuck";
        self.expect_output(
            "",
            &[1],
            &["FAULT pod default/stuck", next, "node pods 2 of 2 ready"],
        );
        self.expect_output("hosts", &[0], &["storage0 Running"]);
        self.expect_output("pools", &[0], &["tank storage0 ONLINE"]);
        let data = format!("default data Ready 1 GiB ext4 storage0 tank {handle}");
        self.expect_output("volumes", &[0], &[&data, "default site Ready"]);
        let rows = [
            "default data node0 Admitted rw running",
            "default data node1 Waiting - stuck",
        ];
        self.expect_output("attachments -A", &[0], &rows);
        self.expect_output("snapshots -A -o json", &[0], &["[]"]);
    }

    fn check_machines(&mut self, handle: &str) {
        let held = [
            "== node node1",
            "BROKEN admission HeldByAnotherNode",
            "== storage host storage0",
            "ok zvol",
        ];
        self.expect_output("explain pod/stuck", &[1], &held);
        self.expect_output("explain pvc/nothing", &[4], &[]);
        let output = self.run(&format!("explain -n kube-system {handle} -o json"), &[1]);
        let explained: Value = serde_json::from_str(&output).unwrap_or_default();
        for (index, (node, status)) in [("node0", 0), ("node1", 1), ("storage0", 0)]
            .into_iter()
            .enumerate()
        {
            let answer = &explained["machines"][index];
            let holds = answer["node"] == node
                && answer["exitStatus"] == status
                && answer["report"][0]["volume"] == handle;
            self.expect(holds, &format!("the status {status} from {node}"), &output);
        }
        self.expect_output("trim pvc/data", &[0], &["node0 trimmed"]);
        self.expect_output("trim -A", &[0], &["node0 trimmed", "exempt"]);
        self.expect_output("trim pvc/nothing", &[4], &[]);
        let uses = ["tank volumes", "claim default/", "tank working reserve"];
        self.expect_output("space", &[0], &uses);
        self.expect_output("space nowhere", &[4], &[]);
        // What the doctor finds depends on the lab's machines.
        let summaries = ["on node0 (node)", "on node1 (node)", "on storage0 (agent)"];
        self.expect_output("doctor", &[0, 1, 2], &summaries);
        let findings = [
            "pool tank has disks without a mirror",
            "NoMetrics",
            "UnprotectedLabel",
        ];
        self.expect_output("doctor --production", &[1, 2], &findings);
    }

    /// The claim `data` has been deleted.
    fn check_trash(&mut self, objects: &Objects) {
        let row = "default/data tank on storage0 deleted";
        self.expect_output("trash list", &[0], &[row]);
        self.expect_output("trash list -n kube-system", &[0], &["nothing found"]);
        let earlier_failures = self.failures.len();
        self.run("trash restore default/data", &[0]);
        if self.failures.len() > earlier_failures {
            return;
        }
        objects.delete_claim(&objects.bound("data"));
        self.expect_output("trash purge default/data --yes", &[0], &[row]);
        // The list can be incomplete while the agent destroys an entry.
        let list = || self.run("trash list", &[0, 1]);
        let left = Wait::seconds(120)
            .every_ms(5000)
            .repeat(list, |text| !text.contains("nothing found"));
        self.expect(left.contains("nothing found"), "an empty trash", &left);
    }

    fn check_bundle(&mut self, handle: &str, share: &Value) {
        self.run("bundle bundle.tar.gz", &[0]);
        let folder = self.home.path().join("unpacked");
        fs::create_dir(&folder).unwrap();
        let mut tar = Command::new("tar");
        tar.args([
            "--extract",
            "--strip-components=1",
            "--file=../bundle.tar.gz",
        ]);
        let status = tar.current_dir(&folder).status().unwrap();
        self.expect(status.success(), "an archive", "bundle.tar.gz");
        let files = read_files(&folder);
        let listing = Vec::from_iter(files.iter().map(|(name, _)| name.as_str())).join("\n");
        let missing = fs::read_to_string(folder.join("missing.txt")).unwrap_or_default();
        for (start, end, wanted) in [
            ("versions.txt", "", "kubectl-zvolt"),
            ("objects/volumes.json", "", handle),
            ("objects/pods.json", "", "running"),
            ("objects/events.json", "", "HeldByAnotherNode"),
            ("pods/zvolt-agent-", "/zvolt.log", handle),
            ("pods/zvolt-agent-", "/trace.txt", handle),
            ("pods/zvolt-agent-", "/doctor.txt", "on storage0 (agent)"),
            ("pods/zvolt-node-", "/trace.txt", "NodeStageVolume"),
            ("pods/zvolt-node-", "/volumes.txt", handle),
            // The controller's node has no kubelet.
            ("missing.txt", "", "pods/zvolt-controller-"),
        ] {
            let root = folder.to_string_lossy();
            let is_file =
                |name: &str| name.starts_with(&format!("{root}/{start}")) && name.ends_with(end);
            let holds = files
                .iter()
                .any(|(name, text)| is_file(name) && text.contains(wanted));
            self.expect(
                holds,
                &format!("{wanted:?} in {start}*{end}"),
                &format!("{listing}\n{missing}"),
            );
        }
        let path = share["status"]["placements"][0]["targetNQN"].as_str();
        let token = path
            .and_then(|path| path.rsplit_once('.'))
            .map(|(_, token)| token);
        self.expect(token.is_some(), "the NFS path", &share.to_string());
        let encoded = BASE64_STANDARD.encode(SECRET);
        for secret in [SECRET, &encoded, PASSWORD, "DHHC-1:"]
            .into_iter()
            .chain(token)
        {
            for (name, text) in &files {
                self.expect(!text.contains(secret), &format!("no {secret:?}"), name);
            }
        }
        let requests = plane().audited(USER).unwrap();
        let targets = Vec::from_iter(
            requests
                .iter()
                .filter_map(|request| request["requestURI"].as_str()),
        )
        .join("\n");
        let holds = targets.contains(&format!("/namespaces/{NAMESPACE}/pods/"))
            && !targets.contains("/secrets");
        self.expect(holds, "requests for pods, and none for Secrets", &targets);
    }
}

/// The paths and texts of all files below a folder.
fn read_files(folder: &Path) -> Vec<(String, String)> {
    let mut files = Vec::new();
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        match path.is_dir() {
            true => files.extend(read_files(&path)),
            false => files.push((
                path.to_string_lossy().into_owned(),
                fs::read_to_string(&path).unwrap(),
            )),
        }
    }
    files
}
