//! The driver's container images, made of a few Debian packages and the driver, without a container engine or a registry.
//!
//! The same packages and program give the same images, bit by bit: packages are unpacked but not configured, all files belong
//! to root and have the same time, and names are sorted.

pub mod debian;
pub mod layout;
pub mod newer_zfs;
mod registry;
mod sbom;

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use serde::Serialize;
use zvolt_support::cache::{self, key_of};
use zvolt_support::command::run;
use zvolt_support::host::{Tool, tool};
use zvolt_support::{host, progress};

use crate::{Architecture, VERSION, program};
use debian::{Package, packages};
pub use registry::Registry;
pub(crate) use sbom::crates;

/// The registry in the images' names, as the chart has it. No container runtime looks for a server of that name.
pub const REGISTRY: &str = "localhost";
/// The driver's place in an image.
pub const PROGRAM: &str = "usr/bin/zvolt";
/// The user and group of an image's process, if the pod sets no other.
pub const USER: u32 = 65532;

/// For building the container images.
pub const TOOLS: &[Tool] = &[
    tool("mmdebstrap", "mmdebstrap"),
    tool("unshare", "util-linux"),
    tool("dpkg-deb", "dpkg"),
    tool("tar", "tar"),
    tool("gzip", "gzip"),
    tool("strip", "binutils"),
];

/// An image and its packages.
#[derive(Debug, Clone, Copy)]
pub struct Recipe {
    /// The image's name.
    pub name: &'static str,
    /// The file in `deploy/image` that lists its packages.
    pub list: &'static str,
    /// The chart's value that names it.
    chart_value: &'static str,
    /// Whether it also has [`newer_zfs`].
    has_zfs: bool,
}

impl Recipe {
    /// Writes all files of the image but the driver into a folder, and gives their packages.
    pub fn unpack(
        &self,
        debs: &Path,
        architecture: Architecture,
        root: &Path,
    ) -> Result<Vec<Package>> {
        fs::create_dir_all(root).with_context(|| format!("create {}", root.display()))?;
        let mut packages = packages(self.list, debs)?;
        for package in &packages {
            package.unpack(root)?;
        }
        if self.has_zfs {
            packages.extend(newer_zfs::unpack(debs, architecture, root)?);
        }
        write_users(root)?;
        Ok(packages)
    }
}

/// The image for storage hosts, and that for nodes.
pub const RECIPES: [Recipe; 2] = [
    Recipe {
        name: "zvolt",
        list: "full.txt",
        chart_value: "image",
        has_zfs: true,
    },
    Recipe {
        name: "zvolt-node",
        list: "node.txt",
        chart_value: "nodeImage",
        has_zfs: false,
    },
];

/// An image that was built.
#[derive(Debug, Serialize)]
pub struct Built {
    /// The name by which a pod asks for it.
    pub reference: String,
    /// The digest by which a registry has it: that of the list of its manifests, one for each architecture.
    pub digest: String,
    /// The image as an OCI layout, for `ctr images import` and `skopeo`.
    pub file: PathBuf,
    /// The size of that file.
    pub bytes: u64,
    /// Its bill of materials, SPDX 2.3.
    pub sbom: PathBuf,
    /// How many Debian packages are in it, of all architectures.
    pub packages: usize,
    /// How many crates are in the driver.
    pub crates: usize,
}

/// What the images have for one architecture.
#[derive(Debug)]
pub struct Input {
    /// The architecture.
    pub architecture: Architecture,
    /// The folder with Debian's packages.
    pub debs: PathBuf,
    /// The driver.
    pub program: PathBuf,
}

/// Builds the driver and both images for this host's architecture into a folder.
pub fn build(folder: &Path) -> Result<Vec<Built>> {
    build_for(&[Architecture::of_host()?], folder)
}

/// Builds the driver and both images into a folder. Each image has a variant for each architecture.
pub(crate) fn build_for(architectures: &[Architecture], folder: &Path) -> Result<Vec<Built>> {
    host::require(TOOLS)?;
    let inputs = architectures.iter().map(|&architecture| {
        Ok(Input {
            architecture,
            debs: debian::cached(architecture)?,
            program: program::release_for("zvolt", architecture)?,
        })
    });
    let inputs: Vec<Input> = inputs.collect::<Result<_>>()?;
    progress::part("making the container images", || {
        build_from(&inputs, folder)
    })
}

/// Builds both images for this host with this program as the driver.
pub fn build_with(program: &Path, folder: &Path) -> Result<Vec<Built>> {
    host::require(TOOLS)?;
    let architecture = Architecture::of_host()?;
    let input = Input {
        architecture,
        debs: debian::cached(architecture)?,
        program: program.to_owned(),
    };
    build_from(&[input], folder)
}

/// Fetches the packages of both images into an empty folder, although the cache may have them.
pub fn fetch(folder: &Path, architecture: Architecture) -> Result<()> {
    host::require(TOOLS)?;
    debian::fetch(folder, architecture)
}

/// Unpacks a package of the images, for programs that are linked to its library. The folder is in the cache, because Cargo
/// takes minutes to link the driver again whenever its path changes.
pub(crate) fn unpack_library(name: &str, architecture: Architecture) -> Result<PathBuf> {
    let package = Package::find(name, &debian::cached(architecture)?)?;
    let prefix = format!("{}-{name}-", architecture.name());
    cache::folder(&prefix, &key_of(&[&package.version]), |_, folder| {
        package.unpack(folder)
    })
}

/// Builds both images.
pub fn build_from(inputs: &[Input], folder: &Path) -> Result<Vec<Built>> {
    let crates = sbom::crates()?;
    let images = RECIPES.iter();
    images
        .map(|recipe| build_one(recipe, inputs, &crates, folder))
        .collect()
}

fn build_one(
    recipe: &Recipe,
    inputs: &[Input],
    crates: &[sbom::Crate],
    folder: &Path,
) -> Result<Built> {
    let reference = format!("{REGISTRY}/{}:{VERSION}", recipe.name);
    let scratch = folder.join(format!("{}.partial", recipe.name));
    if scratch.exists() {
        fs::remove_dir_all(&scratch)?;
    }
    let (mut platforms, mut all_packages) = (Vec::new(), Vec::new());
    for input in inputs {
        let architecture = input.architecture;
        let root = scratch.join(architecture.name());
        let packages = recipe.unpack(&input.debs, architecture, &root)?;
        install(input, &root)?;
        for package in packages {
            // Those that fit all architectures are in each image, and are listed once.
            if !all_packages.contains(&package) {
                all_packages.push(package);
            }
        }
        platforms.push(layout::Platform { architecture, root });
    }
    let sbom = folder.join(format!("{}-{VERSION}.spdx.json", recipe.name));
    let document = sbom::document(recipe.name, sbom::Purpose::Container, &all_packages, crates)?;
    write(&sbom, &document)?;
    let file = folder.join(format!("{}-{VERSION}.oci.tar", recipe.name));
    let entrypoint = format!("/{PROGRAM}");
    let config = layout::Config {
        reference: &reference,
        title: "zvolt",
        user: USER,
        entrypoint: &[&entrypoint],
        // The driver looks there for mkfs.xfs and e2fsck.
        path: "/usr/sbin:/usr/bin",
    };
    let digest = layout::write(&scratch, &platforms, &config, &file)?;
    fs::remove_dir_all(&scratch)?;
    Ok(Built {
        reference,
        digest,
        bytes: fs::metadata(&file)?.len(),
        file,
        sbom,
        packages: all_packages.len(),
        crates: crates.len(),
    })
}

/// Writes the bill of materials of the driver alone into a folder, and gives its file.
pub(crate) fn write_program_sbom(folder: &Path) -> Result<PathBuf> {
    let file = folder.join(format!("zvolt-program-{VERSION}.spdx.json"));
    let crates = sbom::crates()?;
    let document = sbom::document("zvolt-program", sbom::Purpose::Application, &[], &crates)?;
    write(&file, &document)?;
    Ok(file)
}

/// Copies the driver to its place, without what only a debugger needs.
fn install(input: &Input, root: &Path) -> Result<()> {
    let place = root.join(PROGRAM);
    let mut strip = Command::new(format!("{}-strip", input.architecture.toolchain()));
    run(strip.arg("-o").args([&place, &input.program]))?;
    fs::set_permissions(&place, PermissionsExt::from_mode(0o755))?;
    Ok(())
}

/// Writes the names of the two users, which some tools look up.
fn write_users(root: &Path) -> Result<()> {
    let passwd = format!(
        "root:x:0:0:root:/root:/usr/sbin/nologin\nzvolt:x:{USER}:{USER}::/nonexistent:/usr/sbin/nologin\n"
    );
    write(&root.join("etc/passwd"), &passwd)?;
    let group = format!("root:x:0:\nzvolt:x:{USER}:\n");
    write(&root.join("etc/group"), &group)
}

/// Writes a file that everybody may read, whatever this user's umask is.
fn write(path: &Path, text: &str) -> Result<()> {
    fs::write(path, text).with_context(|| format!("write {}", path.display()))?;
    fs::set_permissions(path, PermissionsExt::from_mode(0o644))?;
    Ok(())
}
