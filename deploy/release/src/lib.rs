//! Builds the files of a release: packages, the driver as one file, container images and bills of materials. The same source
//! gives the same files.
//!
//! `cargo lab release` and `cargo lab image` call this crate. It does not depend on the lab, so no test code has a part in what is
//! shipped.

#![allow(
    clippy::disallowed_methods,
    reason = "it runs the host's tools; the driver's rules are not its own"
)]

mod architecture;
pub mod container;
mod libc;
mod licences;
mod package;
pub mod program;
mod source;

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use zvolt_support::command::run;
use zvolt_support::folders::TemporaryFolder;
use zvolt_support::host::{Tool, tool};
use zvolt_support::{host, progress};

pub use crate::architecture::{ALL, Architecture};
use crate::package::Contents;
use crate::source::Source;

/// The version of the release.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The file with the checksums of all others.
const CHECKSUMS: &str = "SHA256SUMS";

/// For building Debian packages.
const PACKAGE_TOOLS: &[Tool] = &[
    tool("dpkg-buildpackage", "dpkg-dev"),
    tool("dh", "debhelper"),
    tool("readelf", "binutils"),
];

/// Builds all files of a release into a folder, and gives them.
pub fn build(folder: &Path) -> Result<Vec<PathBuf>> {
    program::Profile::Release.during(|| build_files(folder))
}

fn build_files(folder: &Path) -> Result<Vec<PathBuf>> {
    fs::create_dir_all(folder).with_context(|| format!("create {}", folder.display()))?;
    let licences = folder.join("licences.txt");
    licences::write(&licences)?;
    let mut files = packages(&licences, VERSION, folder)?;
    let driver = static_driver(folder)?;
    files.extend([kubectl_plugin(&driver, folder)?, driver]);
    for image in container::build_for(&ALL, folder)? {
        files.extend([image.file, image.sbom]);
    }
    files.push(container::write_program_sbom(folder)?);
    files.push(licences);
    files.sort();
    files.push(write_checksums(&files, folder)?);
    Ok(files)
}

/// Builds the packages for all architectures into a folder, and gives their files.
pub fn packages(licences: &Path, version: &str, folder: &Path) -> Result<Vec<PathBuf>> {
    host::require(PACKAGE_TOOLS)?;
    let source = Source::find()?;
    let scratch = TemporaryFolder::new("packages")?;
    let manuals = scratch.path().join("manuals");
    package::write_manuals(&program::release("zvolt")?, &manuals)?;
    let mut files = Vec::new();
    for architecture in ALL {
        let program = program::release_for("zvolt", architecture)?;
        let contents = Contents {
            libraries: &libc::packages(&program)?,
            program: &program,
            architecture,
            manuals: &manuals,
            licences,
        };
        let name = architecture.name();
        let packages = progress::part(&format!("making the packages for {name}"), || {
            package::build(&contents, version, &source, &scratch.path().join(name))
        })?;
        for package in packages {
            files.push(copy_into(folder, &package)?);
        }
    }
    Ok(files)
}

/// Builds the driver as one file, for machines without packages. It keeps the names of functions, for backtraces.
fn static_driver(folder: &Path) -> Result<PathBuf> {
    let architecture = Architecture::of_host()?.name();
    let file = folder.join(format!("zvolt-{VERSION}-static-{architecture}"));
    let mut strip = Command::new("strip");
    strip.args(["--strip-debug", "-o"]).arg(&file);
    run(strip.arg(program::static_driver()?))?;
    fs::set_permissions(&file, PermissionsExt::from_mode(0o755))?;
    Ok(file)
}

/// Copies that file under the name that makes it the plugin of kubectl. The files of a release cannot be links.
fn kubectl_plugin(driver: &Path, folder: &Path) -> Result<PathBuf> {
    let name = driver.file_name().unwrap_or_default().to_string_lossy();
    let file = folder.join(format!("kubectl-{name}"));
    fs::copy(driver, &file).with_context(|| format!("write {}", file.display()))?;
    Ok(file)
}

fn copy_into(folder: &Path, file: &Path) -> Result<PathBuf> {
    let copy = folder.join(file.file_name().unwrap_or_default());
    fs::copy(file, &copy).with_context(|| format!("write {}", copy.display()))?;
    Ok(copy)
}

/// Writes what `sha256sum --check` reads.
fn write_checksums(files: &[PathBuf], folder: &Path) -> Result<PathBuf> {
    let mut sums = Command::new("sha256sum");
    let names = files.iter().filter_map(|file| file.file_name());
    let text = run(sums.current_dir(folder).arg("--").args(names))?;
    let file = folder.join(CHECKSUMS);
    fs::write(&file, text).with_context(|| format!("write {}", file.display()))?;
    Ok(file)
}
