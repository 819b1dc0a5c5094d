//! What the pods of tests need: a small image with busybox, and runc, which runs containers. Both are Debian's. Pods of
//! Kubernetes' own tests have a second image, which also has a program of those tests.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use zvolt_release::container::debian::{self, Package};
use zvolt_release::container::{self, REGISTRY, layout};
use zvolt_release::{Architecture, VERSION};
use zvolt_support::host;

const BUSYBOX: &str = "busybox-static";
const RUNC: &str = "runc";
/// A library that runc needs, and that a machine may not have.
const SECCOMP: &str = "libseccomp2";
const NAME: &str = "zvolt-lab-small";
const SUITE_NAME: &str = "zvolt-lab-suite";
/// The programs that pods of tests start. Each is a link to busybox, whose shell looks for them in `PATH`.
const TOOLS: [&str; 39] = [
    "blockdev",
    "cat",
    "chmod",
    "chown",
    "cmp",
    "cp",
    "cut",
    "date",
    "dd",
    "df",
    "dirname",
    "echo",
    "find",
    "grep",
    "head",
    "id",
    "kill",
    "ln",
    "ls",
    "mkdir",
    "mktemp",
    "mount",
    "mv",
    "od",
    "rm",
    "sed",
    "seq",
    "sh",
    "sha256sum",
    "sleep",
    "stat",
    "sync",
    "tail",
    "test",
    "touch",
    "tr",
    "true",
    "umount",
    "wc",
];
/// The entry point for the sandbox of a pod, which only waits.
const PAUSE: [&str; 3] = ["/usr/bin/busybox", "sleep", "2147483647"];
const AGNHOST: &str = "/usr/bin/agnhost";

/// The files for pods of tests.
#[derive(Debug)]
pub(crate) struct Small {
    /// The images, as OCI layouts.
    pub(crate) images: Vec<PathBuf>,
    /// runc.
    pub(crate) runc: PathBuf,
    /// The library that runc needs.
    pub(crate) seccomp: PathBuf,
}

/// The name of the small image.
pub fn reference() -> String {
    reference_of(NAME)
}

/// The name of the image for Kubernetes' own tests. It also has `agnhost`, which runs if a pod names no other program.
pub fn suite_reference() -> String {
    reference_of(SUITE_NAME)
}

pub(super) fn reference_of(name: &str) -> String {
    format!("{REGISTRY}/{name}:{VERSION}")
}

/// Makes the files in a folder. The image for Kubernetes' own tests is only made if its `agnhost` is given.
pub(crate) fn small(folder: &Path, agnhost: Option<&Path>) -> Result<Small> {
    host::require(container::TOOLS)?;
    let debs = debian::cached_as(
        "small-debs-",
        &[BUSYBOX, RUNC, SECCOMP].join(","),
        Architecture::of_host()?,
    )?;
    let scratch = folder.join(format!("{NAME}.partial"));
    let root = scratch.join("root");
    let bin = root.join("usr/bin");
    fs::create_dir_all(&bin).with_context(|| format!("create {}", bin.display()))?;
    Package::find(BUSYBOX, &debs)?.unpack(&root)?;
    for tool in TOOLS {
        symlink("busybox", bin.join(tool)).with_context(|| format!("link {tool}"))?;
    }
    // Many pods start /bin/sh, and some mount their node's /usr.
    for folder in ["bin", "lib", "lib64"] {
        symlink(format!("usr/{folder}"), root.join(folder))
            .with_context(|| format!("link {folder}"))?;
    }
    let mut images = vec![image(folder, &root, NAME, &PAUSE)?];
    if let Some(program) = agnhost {
        let place = root.join(AGNHOST.trim_start_matches('/'));
        fs::copy(program, &place).with_context(|| format!("copy {}", program.display()))?;
        images.push(image(folder, &root, SUITE_NAME, &[AGNHOST])?);
    }
    fs::remove_dir_all(&scratch)?;
    let runtime = folder.join("runtime");
    fs::create_dir_all(&runtime)?;
    for name in [RUNC, SECCOMP] {
        Package::find(name, &debs)?.unpack(&runtime)?;
    }
    Ok(Small {
        images,
        runc: find_runc(&runtime)?,
        seccomp: find_library(
            &runtime
                .join("usr/lib")
                .join(Architecture::of_host()?.toolchain()),
        )?,
    })
}

/// Makes an image with the files below `root`, and gives its file.
pub(super) fn image(
    folder: &Path,
    root: &Path,
    name: &str,
    entrypoint: &[&str],
) -> Result<PathBuf> {
    let scratch = folder.join(format!("{name}.layout"));
    fs::create_dir(&scratch)?;
    let file = folder.join(format!("{name}-{VERSION}.oci.tar"));
    let config = layout::Config {
        reference: &reference_of(name),
        title: name,
        user: 0,
        entrypoint,
        path: "/usr/bin",
    };
    let platform = layout::Platform {
        architecture: Architecture::of_host()?,
        root: root.to_owned(),
    };
    layout::write(&scratch, &[platform], &config, &file)?;
    fs::remove_dir_all(&scratch)?;
    Ok(file)
}

fn find_runc(root: &Path) -> Result<PathBuf> {
    let places = ["usr/sbin/runc", "usr/bin/runc"].map(|path| root.join(path));
    let runc = places.into_iter().find(|path| path.exists());
    runc.context("Debian's package has no runc in usr/sbin or usr/bin")
}

/// Finds the file behind the name by which runc asks for the library.
fn find_library(folder: &Path) -> Result<PathBuf> {
    let path = folder.join("libseccomp.so.2");
    fs::canonicalize(&path).with_context(|| format!("look for {}", path.display()))
}
