//! The shell of a user: kubectl and Helm for the cluster, and SSH to its machines.

use std::env;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};

use zvolt_lab::chart::Helm;
use zvolt_lab::control_plane::{SNAPSHOT_MANIFESTS, SNAPSHOT_MANIFESTS_IN};
use zvolt_lab::kubernetes::cluster::Cluster;

use crate::fixture::processes::path_from_env;
use crate::lifecycle::fixture::lab;

/// The repository of the snapshot controller, and its release in the page.
const SNAPSHOT_REPOSITORY: &str = "kubernetes-csi/external-snapshotter.git";
const SNAPSHOT_RELEASE: &str = "v8.7.0";
/// The page tells users to replace this with their own registry.
const REGISTRY: &str = "registry.example.com";

pub(super) struct Shell {
    /// Has the programs, their settings, and the repositories that the page names.
    folder: tempfile::TempDir,
}

impl Shell {
    pub(super) fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let programs = folder.path().join("bin");
        fs::create_dir(&programs).unwrap();
        let config = folder.path().join("ssh_config");
        let hosts: String = lab().vms().iter().map(|vm| vm.ssh_config()).collect();
        fs::write(&config, hosts).unwrap();
        // ssh looks for its settings in the home directory of the account, whatever HOME says.
        let ssh = programs.join("ssh");
        let script = format!(
            "#!/bin/sh\nexec /usr/bin/ssh -F {} \"$@\"\n",
            config.display()
        );
        fs::write(&ssh, script).unwrap();
        fs::set_permissions(&ssh, PermissionsExt::from_mode(0o755)).unwrap();
        create_snapshot_repository(&folder.path().join("github").join(SNAPSHOT_REPOSITORY));
        Self { folder }
    }

    /// Runs commands in the project's folder, and gives what they print. All have to succeed.
    pub(super) fn run(&self, cluster: &Cluster<'_>, commands: &str) -> String {
        let mut shell = cluster.shell(&commands.replace(REGISTRY, &cluster.registry()));
        // Cargo and the lab have set these for the test program.
        for (key, _) in env::vars_os() {
            let name = key.to_string_lossy();
            if ["CARGO_PKG_", "CARGO_MANIFEST_", "ZVOLT_"]
                .iter()
                .any(|prefix| name.starts_with(prefix))
            {
                shell.env_remove(&key);
            }
        }
        let path = env::var("PATH").unwrap();
        let folder = self.folder.path();
        let output = shell
            .env("PATH", format!("{}:{path}", folder.join("bin").display()))
            // Git finds the repositories of GitHub in a folder.
            .env("GIT_CONFIG_COUNT", "1")
            .env(
                "GIT_CONFIG_KEY_0",
                format!("url.file://{}/github/.insteadOf", folder.display()),
            )
            .env("GIT_CONFIG_VALUE_0", "https://github.com/")
            .stdin(Stdio::null())
            .output()
            .unwrap();
        let printed = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(
            output.status.success(),
            "{commands}\nended with {}:\n{printed}{}",
            output.status,
            String::from_utf8_lossy(&output.stderr)
        );
        printed
    }
}

/// Creates a repository with what users install from that of the snapshot controller.
fn create_snapshot_repository(folder: &Path) {
    let definitions = Helm::from_env().unwrap().snapshot_definitions();
    let controller = path_from_env(SNAPSHOT_MANIFESTS_IN).join(SNAPSHOT_MANIFESTS);
    for (from, to) in [
        (definitions, "client/config/crd"),
        (controller, "deploy/kubernetes/snapshot-controller"),
    ] {
        let to = folder.join(to);
        fs::create_dir_all(&to).unwrap();
        for entry in fs::read_dir(from).unwrap() {
            let entry = entry.unwrap();
            fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
        }
    }
    let git = |arguments: &[&str]| {
        let author = ["-c", "user.name=lab", "-c", "user.email=lab@localhost"];
        let mut command = Command::new("git");
        command.current_dir(folder).args(author).args(arguments);
        let output = command.output().unwrap();
        assert!(output.status.success(), "git {arguments:?}: {output:?}");
    };
    git(&["init", "--quiet"]);
    git(&["add", "."]);
    git(&["commit", "--quiet", "--message", "Files of the release"]);
    git(&["tag", SNAPSHOT_RELEASE]);
}
