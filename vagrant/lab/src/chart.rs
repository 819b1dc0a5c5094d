//! The Helm chart in `deploy/chart/`, and the plain manifests that Helm makes from it. Helm itself comes from
//! conda-forge, or is built from `deploy/tools/go.mod`.

use std::env;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use zvolt_support::command::run;
use zvolt_support::folders::workspace;

use crate::conda;
use crate::kubernetes::OLDEST_RELEASE;
use crate::programs::{Folder, Programs};

/// The variable with the folder of Helm, for tests.
pub(crate) const HELM_IN: &str = "ZVOLT_HELM";
/// The namespace in the plain manifests.
pub const NAMESPACE: &str = "zvolt-system";
const PROGRAM: &str = "helm";
/// The definitions of snapshots, which a cluster has once and not from this chart.
const SNAPSHOT_DEFINITIONS: &str = "snapshot-definitions";

/// A file of plain manifests.
#[derive(Debug)]
pub struct Manifests {
    /// Its path in the workspace.
    pub file: &'static str,
    /// Its values, in the chart's folder.
    values: &'static str,
    purpose: &'static str,
}

/// The plain manifests. Each has a folder of its own, because people apply whole folders.
pub const MANIFESTS: [Manifests; 2] = [
    Manifests {
        file: "deploy/install/zvolt.yaml",
        values: "examples/gitops.yaml",
        purpose: "It is for a new installation with a pool `tank` and at least two workers. Never apply it over deploy/manifests.",
    },
    Manifests {
        file: "deploy/manifests/zvolt.yaml",
        values: "values.yaml",
        purpose: "It leaves the storage hosts open, and uses the attacher. For a new installation, take deploy/install instead.",
    },
];

const INSTRUCTIONS: &str = "\
# Replace localhost/ with the registry of zvolt's images in a copy of this file (docs/kubernetes.md), install the snapshot
# controller, and run:
#
#     kubectl create namespace zvolt-system
#     kubectl label namespace zvolt-system pod-security.kubernetes.io/enforce=privileged
#     kubectl apply --server-side -f zvolt.yaml
#
# Do not use this file with `kubectl delete -f`: that would delete the custom resource definitions, and with them every Volume.
# The policy zvolt-data refuses it. For the same reason the namespace is not in this file.
";

const PROGRAMS: Programs = Programs {
    module: "deploy/tools",
    prefix: "helm-",
    message: "building Helm (once; 2 to 5 minutes)",
    programs: &[(PROGRAM, "helm.sh/helm/v4/cmd/helm")],
    folders: &[Folder {
        name: SNAPSHOT_DEFINITIONS,
        module: "github.com/kubernetes-csi/external-snapshotter/client/v8",
        path: "config/crd",
    }],
    ..Programs::NONE
};

const PACKAGED: Programs = Programs {
    prefix: "packaged-helm-",
    message: "fetching Helm and the definitions of snapshots (once)",
    programs: &[],
    package: Some(conda::Package {
        name: "kubernetes-helm",
        version: "4.2.0",
        programs: &[PROGRAM],
    }),
    ..PROGRAMS
};

impl Manifests {
    /// What the file should contain.
    pub fn render(&self, helm: &Helm) -> Result<String> {
        let [flag, file] = values(Path::new(self.values));
        // Every supported release of Kubernetes must accept them.
        let text = helm.template(NAMESPACE, &["--kube-version", OLDEST_RELEASE, &flag, &file])?;
        // Releases of Helm differ in whether they leave a line empty before the next document.
        let text = text
            .replace("\n\n---\n", "\n---\n")
            .replace("\n---\n", "\n\n---\n");
        Ok(format!(
            "# `cargo lab manifests` renders this file from deploy/chart: do not edit it.\n# {}\n#\n{INSTRUCTIONS}{text}",
            self.purpose
        ))
    }

    /// Brings the file up to date.
    pub fn write(&self) -> Result<()> {
        let text = self.render(&Helm::ensure()?)?;
        fs::write(workspace().join(self.file), text).with_context(|| format!("write {}", self.file))
    }

    /// What the file contains.
    pub fn read(&self) -> Result<String> {
        fs::read_to_string(workspace().join(self.file))
            .with_context(|| format!("read {}", self.file))
    }
}

/// The chart's folder.
pub fn folder() -> PathBuf {
    workspace().join("deploy/chart")
}

/// Helm, without the user's own settings.
#[derive(Debug)]
pub struct Helm {
    folder: PathBuf,
}

impl Helm {
    /// Helm from the cache, fetched or built if it is not there.
    pub fn ensure() -> Result<Self> {
        let folder = match conda::is_available() {
            true => PACKAGED.ensure()?,
            false => PROGRAMS.ensure()?,
        };
        Ok(Self { folder })
    }

    /// Helm from the folder that the tier has passed to its tests in a variable.
    pub fn from_env() -> Result<Self> {
        let folder = env::var_os(HELM_IN).with_context(|| {
            format!("{HELM_IN} is not set: run these tests by `cargo lab test k8s`")
        })?;
        Ok(Self {
            folder: folder.into(),
        })
    }

    /// Its file.
    pub fn program(&self) -> PathBuf {
        self.folder.join(PROGRAM)
    }

    /// The folder for that variable; see [`Helm::from_env`].
    pub(crate) fn folder(&self) -> &Path {
        &self.folder
    }

    /// The folder with the definitions of snapshots and group snapshots, from the makers of the snapshot controller.
    pub fn snapshot_definitions(&self) -> PathBuf {
        self.folder.join(SNAPSHOT_DEFINITIONS)
    }

    /// The chart's manifests for a release `zvolt` in a namespace.
    pub fn template<S: AsRef<str>>(&self, namespace: &str, more: &[S]) -> Result<String> {
        let chart = folder();
        let chart = chart.to_string_lossy();
        let mut arguments = vec!["template", "zvolt", &chart, "--namespace", namespace];
        arguments.extend(more.iter().map(AsRef::as_ref));
        self.run(&arguments)
    }

    /// Runs Helm, and gives its standard output. If it fails, the error has all that it printed.
    pub fn run(&self, arguments: &[&str]) -> Result<String> {
        let mut command = Command::new(self.program());
        for (key, _) in env::vars_os() {
            if key.to_string_lossy().starts_with("HELM_") {
                command.env_remove(key);
            }
        }
        let absent = self.folder.join("none");
        for home in ["HELM_CACHE_HOME", "HELM_CONFIG_HOME", "HELM_DATA_HOME"] {
            command.env(home, &absent);
        }
        run(command.args(arguments))
    }
}

/// Helm's arguments for a file of values in the chart's folder.
pub fn values(file: &Path) -> [String; 2] {
    let path = folder().join(file);
    ["--values".into(), path.to_string_lossy().into_owned()]
}
