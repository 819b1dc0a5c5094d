//! Resolves paths from CSI calls, which must lie below the kubelet directory (rule 12).

mod mount_point;

use std::ffi::{OsStr, OsString};
use std::fmt;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Component, Path, PathBuf};
use std::sync::{Arc, OnceLock};

use zvolt_kernel::error::Errno;
use zvolt_kernel::mount;
use zvolt_kernel::preflight::KUBELET_DIR;

use super::error::not_found_at;
use super::{Error, Node};

pub(super) use mount_point::MountPoint;

/// The kubelet directory, with every path by which it is known. If a symbolic link points to it, kubelet may use either path. Symbolic
/// links inside the directory are never followed.
#[derive(Debug)]
pub struct KubeletDir {
    /// The configured path, the canonical path, and kubelet's default path if that resolves to the same directory.
    names: Vec<PathBuf>,
    /// The path that kubelet itself uses, if it is not in `names`. A driver in a pod cannot see the host's symbolic links.
    kubelet_name: OnceLock<PathBuf>,
}

impl KubeletDir {
    /// The kubelet directory at `path`. If it does not exist, `path` is its only name.
    pub fn at(path: &Path) -> Self {
        let mut names = vec![path.to_owned()];
        if let Ok(own) = path.canonicalize() {
            let usual = PathBuf::from(KUBELET_DIR);
            let is_same_directory = usual.canonicalize().is_ok_and(|usual| usual == own);
            for name in [Some(own), is_same_directory.then_some(usual)]
                .into_iter()
                .flatten()
            {
                if !names.contains(&name) {
                    names.push(name);
                }
            }
        }
        Self {
            names,
            kubelet_name: OnceLock::new(),
        }
    }

    /// The configured name.
    pub fn path(&self) -> &Path {
        &self.names[0]
    }

    /// `path` relative to the directory, by whichever of its names; `None` if `path` lies elsewhere.
    pub fn below<'a>(&self, path: &'a Path) -> Option<&'a Path> {
        let mut names = self.names.iter().chain(self.kubelet_name.get());
        names.find_map(|name| path.strip_prefix(name).ok())
    }

    /// Learns kubelet's name for the directory from two paths of the same file: `ours` as we see it, and `theirs` as kubelet opened it.
    pub fn learn(&self, ours: &Path, theirs: &Path) {
        let name = self.below(ours).and_then(|below| strip_end(theirs, below));
        let Some(name) = name.filter(|name| self.below(name).is_none()) else {
            return;
        };
        if self.kubelet_name.set(name.to_owned()).is_ok() {
            tracing::info!(
                kubelet_dir = %self.path().display(),
                kubelets = %name.display(),
                "kubelet has another name for its directory: paths below either name are accepted"
            );
        }
    }
}

/// Shows all names.
impl fmt::Display for KubeletDir {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.path().display())?;
        let mut others = self.names.iter().skip(1).chain(self.kubelet_name.get());
        others.try_for_each(|name| write!(f, " or {}", name.display()))
    }
}

/// Removes the suffix `below` from `path`. Returns `None` unless the result is an absolute path, other than `/`, without `..`.
fn strip_end<'a>(path: &'a Path, below: &Path) -> Option<&'a Path> {
    let is_plain = |path: &Path| {
        let mut parts = path.components();
        parts.next() == Some(Component::RootDir)
            && parts.all(|part| matches!(part, Component::Normal(_)))
    };
    let start = path.ancestors().nth(below.components().count())?;
    (path.ends_with(below) && is_plain(start) && start != Path::new("/")).then_some(start)
}

/// Resolves paths below the kubelet directory, which it holds open.
#[derive(Debug)]
pub(super) struct PathResolver {
    pub(super) kubelet_dir: Arc<KubeletDir>,
    dir: OwnedFd,
}

impl PathResolver {
    pub(super) fn open(path: &Path) -> Result<Self, Error> {
        Ok(Self {
            dir: mount::open_base(path)?,
            kubelet_dir: Arc::new(KubeletDir::at(path)),
        })
    }

    /// Resolves `path`, whose parent directory must exist.
    pub(super) fn resolve(&self, path: &Path) -> Result<MountPoint, Error> {
        self.resolve_if_present(path)?.ok_or_else(|| {
            Error::not_found(format!(
                "the directory above {} does not exist: the caller must create it",
                path.display()
            ))
        })
    }

    /// Resolves a path on which the volume is expected to be mounted. `NotFound` when the path does not exist or lies outside
    /// the kubelet directory.
    pub(super) fn resolve_existing(&self, volume: &str, path: &Path) -> Result<MountPoint, Error> {
        let found = match self.kubelet_dir.below(path) {
            Some(_) => self.resolve_if_present(path)?,
            None => None,
        };
        found.ok_or_else(|| not_found_at(volume, path))
    }

    /// Resolves `path`; `None` if its parent directory does not exist.
    pub(super) fn resolve_if_present(&self, path: &Path) -> Result<Option<MountPoint>, Error> {
        let (parent, name) = split_path(&self.kubelet_dir, path)?;
        match mount::open_dir_beneath(self.dir.as_fd(), &parent) {
            Ok(parent) => Ok(Some(MountPoint {
                path: path.to_owned(),
                parent,
                name,
            })),
            Err(e) => match e.errno {
                Errno::ENOENT => Ok(None),
                Errno::ELOOP | Errno::EXDEV | Errno::ENOTDIR | Errno::ENAMETOOLONG => {
                    Err(Error::invalid(format!(
                        "{} leads out of {}, by a symbolic link or otherwise: {e}",
                        path.display(),
                        self.kubelet_dir
                    )))
                }
                _ => Err(e.into()), // This machine has a problem, such as too many open files.
            },
        }
    }
}

impl Node {
    /// The directory below which all paths of CSI calls must lie.
    pub fn kubelet_dir(&self) -> &Arc<KubeletDir> {
        &self.paths.kubelet_dir
    }
}

/// Splits a path below `base` into its parent directory, relative to `base`, and its last component.
fn split_path(base: &KubeletDir, path: &Path) -> Result<(PathBuf, OsString), Error> {
    let refuse = |why: &str| {
        Err(Error::invalid(format!(
            "{path:?} {why}: paths must lie below {base}"
        )))
    };
    let Some(below) = base.below(path) else {
        return refuse("is not below the kubelet directory");
    };
    if !below
        .components()
        .all(|c| matches!(c, Component::Normal(_)))
    {
        return refuse("has a component that is not a plain name");
    }
    let Some(name) = below.file_name() else {
        return refuse("is the kubelet directory itself");
    };
    let parent = match below.parent() {
        Some(parent) if parent != Path::new("") => parent.to_owned(),
        _ => PathBuf::from("."),
    };
    Ok((parent, OsStr::to_owned(name)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::error::ErrorKind;

    #[test]
    fn rule_12_paths_stay_below_the_kubelet_directory() {
        let base = &KubeletDir::at(Path::new("/nowhere/kubelet"));
        for bad in [
            "/etc/passwd",
            "/nowhere/kubelet",
            "/nowhere/kubelet/..",
            "/nowhere/kubelet/pods/../../x",
            "/nowhere/kubelet2/x",
            "relative",
            "",
        ] {
            let error = split_path(base, Path::new(bad)).expect_err(bad);
            assert_eq!(error.kind, ErrorKind::InvalidArgument, "{bad}");
        }
        let (parent, name) =
            split_path(base, Path::new("/nowhere/kubelet/pods/1/mount")).expect("fine");
        assert_eq!(
            (parent.as_path(), name.as_os_str()),
            (Path::new("pods/1"), OsStr::new("mount"))
        );
        let (parent, _) = split_path(base, Path::new("/nowhere/kubelet/x")).expect("fine");
        assert_eq!(parent, Path::new("."));
    }

    #[test]
    fn a_directory_behind_a_link_is_known_by_either_name() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path().canonicalize().unwrap();
        let (own, link) = (root.join("data/kubelet"), root.join("link"));
        std::fs::create_dir_all(own.join("pods/1")).unwrap();
        std::os::unix::fs::symlink(&own, &link).unwrap();
        let base = PathResolver::open(&link).unwrap();
        for name in [&link, &own] {
            let mount_point = base.resolve(&name.join("pods/1/mount")).unwrap();
            assert_eq!(mount_point.name, "mount");
        }
        // Below the directory every link is refused, even one that leads back into it.
        std::os::unix::fs::symlink(&own, own.join("pods/back")).unwrap();
        let error = base.resolve(&own.join("pods/back/pods/1/mount"));
        assert_eq!(error.unwrap_err().kind, ErrorKind::InvalidArgument);
        let error = base.resolve(&root.join("data/mount")).unwrap_err();
        for name in [&link, &own] {
            let name = name.to_str().unwrap();
            assert!(error.to_string().contains(name), "{error}");
        }
    }

    #[test]
    fn kubelets_own_path_to_its_directory_is_learned() {
        let ours = Path::new("/nowhere/kubelet/plugins_registry/x.sock");
        let dir = || KubeletDir::at(Path::new("/nowhere/kubelet"));
        for theirs in [
            "/plugins_registry/x.sock",
            "plugins_registry/x.sock",
            "/a/../b/plugins_registry/x.sock",
            "/snap/kubelet/plugins_registry/other.sock",
            "/snap/kubelet/registry/x.sock",
            "x.sock",
            "",
        ] {
            let dir = dir();
            dir.learn(ours, Path::new(theirs));
            assert_eq!(dir.to_string(), "/nowhere/kubelet", "{theirs}");
        }
        let dir = dir();
        dir.learn(Path::new("/run/x.sock"), Path::new("/snap/x.sock"));
        dir.learn(ours, ours);
        assert_eq!(dir.to_string(), "/nowhere/kubelet");
        dir.learn(ours, Path::new("/snap/kubelet/plugins_registry/x.sock"));
        assert_eq!(dir.to_string(), "/nowhere/kubelet or /snap/kubelet");
        let below = dir.below(Path::new("/snap/kubelet/pods/1"));
        assert_eq!(below, Some(Path::new("pods/1")));
    }
}
