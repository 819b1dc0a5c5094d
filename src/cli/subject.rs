//! Parses the argument that selects a volume for commands such as `zvolt explain`: a handle, a claim (PVC), a path or a device.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use clap::Args;

use super::current_thread_runtime;
use super::options::{parse_directory, parse_file, split_namespaced};
use crate::agent::adopt;
use crate::model::names;
use crate::node::kubelet::Role;
use crate::node::{Roots, layer, survey};
use crate::store::kube::volume_of_claim;

/// The kubeconfig of kubelet, which has the right to read the claims of its pods.
const KUBELET_KUBECONFIG: &str = "/etc/kubernetes/kubelet.conf";
/// How long the API server may take to answer.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The subject on the command line, and how to look up a claim.
#[derive(Debug, Args)]
pub(super) struct SubjectArgs {
    /// A volume handle, a claim, a block device, or a path: a mount point, a path inside a mount, or a pod's directory
    #[arg(value_name = "VOLUME|NAMESPACE/CLAIM|PATH|DEVICE", value_parser = Subject::parse)]
    subject: Subject,
    /// kubeconfig for looking up the volume of a claim. Not needed on that volume's storage host. Default: kubelet's, or the one
    /// that kubectl would use
    #[arg(long, value_name = "FILE", env = "ZVOLT_KUBECONFIG", value_parser = parse_file)]
    kubeconfig: Option<PathBuf>,
}

impl SubjectArgs {
    /// Returns the subject, with a claim resolved to the handle of its volume, and the layer of a raw volume to its disk.
    pub(super) fn resolve(&self) -> Result<Subject> {
        if let Subject::Device(name) = &self.subject
            && let Some(disk) = layer::disk_of(&Roots::default().sys, name)?
        {
            return Ok(Subject::Device(disk));
        }
        let Subject::Claim(namespace, name) = &self.subject else {
            return Ok(self.subject.clone());
        };
        let handle = match find_claim_in_pools(namespace, name)? {
            Some(handle) => handle,
            None => self
                .find_claim_in_cluster(namespace, name)
                .with_context(|| {
                    format!(
                        "the volume of claim {namespace}/{name} was not found: name the volume instead, as shown by \
                         kubectl get pvc -n {namespace} {name}"
                    )
                })?,
        };
        Ok(Subject::Handle(handle))
    }

    fn find_claim_in_cluster(&self, namespace: &str, name: &str) -> Result<String> {
        let exists = Path::new(KUBELET_KUBECONFIG).exists();
        let kubelet_kubeconfig = || exists.then(|| KUBELET_KUBECONFIG.into());
        let kubeconfig = self.kubeconfig.clone().or_else(kubelet_kubeconfig);
        let answer = async {
            let found = volume_of_claim(kubeconfig.as_deref(), namespace, name);
            tokio::time::timeout(TIMEOUT, found).await
        };
        let found = current_thread_runtime()?
            .block_on(answer)
            .context("the API server does not answer")??;
        found.ok_or_else(|| anyhow!("the claim is not bound to a volume of this driver"))
    }
}

/// Finds the volume of a claim on its storage host, where each zvol has a property that names its claim.
fn find_claim_in_pools(namespace: &str, name: &str) -> Result<Option<String>> {
    if !Path::new("/dev/zfs").exists() {
        return Ok(None);
    }
    let zvols = adopt::find_volume_datasets("", None, &[])?.into_iter();
    let mut volumes = zvols
        .filter(|zvol| !zvol.is_deleted() && zvol.copy.is_none())
        .filter_map(|zvol| zvol.volume.ok());
    let found = volumes.find(|volume| {
        let claim = volume.spec.claim.as_ref();
        claim.is_some_and(|claim| claim.namespace == namespace && claim.name == name)
    });
    Ok(found.map(|volume| volume.metadata.name))
}

/// What a command is about.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Subject {
    /// A volume, by its handle.
    Handle(String),
    /// A block device, by its kernel name.
    Device(String),
    /// The path where a volume is mounted, a path in the volume, or the directory of a pod.
    Path(PathBuf),
    /// A claim, by its namespace and name: [`SubjectArgs::resolve`] finds its volume.
    Claim(String, String),
}

impl Subject {
    /// The value parser for clap.
    pub(super) fn parse(text: &str) -> Result<Self, &'static str> {
        if names::is_handle(text) {
            return Ok(Self::Handle(text.to_owned()));
        }
        if let Some((namespace, name)) = split_namespaced(text) {
            return Ok(Self::Claim(namespace, name));
        }
        let path = parse_directory(text.trim_end_matches('/')).map_err(
            |_| "expected a volume handle, NAMESPACE/CLAIM, or an absolute path without '..'",
        )?;
        if !path.starts_with("/dev") {
            return Ok(Self::Path(path));
        }
        // Links below /dev/disk and /dev/zvol lead to the device's kernel name.
        let device = path.canonicalize().unwrap_or(path);
        let name = device.file_name().and_then(|name| name.to_str());
        name.map(|name| Self::Device(name.to_owned()))
            .ok_or("expected a block device")
    }

    /// Whether this subject names the volume with this handle, device and places.
    pub(super) fn matches(
        &self,
        handle: Option<&str>,
        device: Option<&str>,
        places: &[survey::VolumePath],
    ) -> bool {
        match self {
            Self::Handle(wanted) => handle == Some(wanted),
            Self::Device(wanted) => device == Some(wanted),
            Self::Claim(..) => false,
            Self::Path(wanted) => places.iter().any(|place| path_matches(wanted, place)),
        }
    }
}

/// A path names a volume when it lies in the volume, or when it is the directory of a pod that has the volume.
fn path_matches(wanted: &Path, place: &survey::VolumePath) -> bool {
    wanted.starts_with(&place.path)
        || place.role == Role::Target && place.path.starts_with(wanted) && is_in_pod_dir(wanted)
}

/// Whether the path is the directory of one pod, or below it. The directories above belong to all pods.
fn is_in_pod_dir(path: &Path) -> bool {
    path.iter()
        .skip_while(|part| *part != "pods")
        .nth(1)
        .is_some()
}

impl std::fmt::Display for Subject {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Handle(handle) => write!(f, "volume {handle}"),
            Self::Device(name) => write!(f, "/dev/{name}"),
            Self::Path(path) => write!(f, "{}", path.display()),
            Self::Claim(namespace, name) => write!(f, "claim {namespace}/{name}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::survey::{State, VolumePath};

    #[test]
    fn a_volume_is_named_by_its_handle_device_or_path() {
        let path = "/var/lib/kubelet/pods/1-2/volumes/kubernetes.io~csi/pvc-1/mount";
        let place = VolumePath {
            path: path.into(),
            role: Role::Target,
            pod: None,
            state: State::Mounted,
            fs_type: "ext4".into(),
            read_only: false,
        };
        let matches = |text: &str| {
            let subject = Subject::parse(text).unwrap();
            subject.matches(Some("pvc-1"), Some("nvme0n1"), std::slice::from_ref(&place))
        };
        for about in [
            "pvc-1",
            "/dev/nvme0n1",
            path,
            &format!("{path}/some/file"),
            "/var/lib/kubelet/pods/1-2/",
        ] {
            assert!(matches(about), "{about}");
        }
        for other in [
            "pvc-2",
            "/dev/nvme0n2",
            "/var/lib/kubelet/pods",
            "/var/lib/kubelet/pods/1",
            "/",
        ] {
            let subject = Subject::parse(other);
            assert!(subject.is_err() || !matches(other), "{other}");
        }
        for name in ["data-db.0", &"x".repeat(253)] {
            let claim = Subject::Claim("shop".into(), name.into());
            assert_eq!(Subject::parse(&format!("shop/{name}")), Ok(claim));
        }
        for bad in ["", "A", "a/b/c", "a/B", "a/..", "/a/../b", "/dev/.."] {
            assert!(Subject::parse(bad).is_err(), "{bad}");
        }
    }
}
