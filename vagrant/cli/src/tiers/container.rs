//! Tier `image`: checks of the driver's container images.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use zvolt_release::container::{self, Built, Input, PROGRAM, RECIPES, USER};
use zvolt_release::program;
use zvolt_release::{ALL, Architecture, VERSION};
use zvolt_support::command::{root_command, run as run_command};
use zvolt_support::folders::TemporaryFolder;
use zvolt_support::host;
use zvolt_support::host::{Tool, tool};

use super::{Check, Counts, registry, run_checks};

/// The programs with which the checks read the images.
const TOOLS: &[Tool] = &[
    tool("skopeo", "skopeo"),
    tool("chroot", "coreutils"),
    tool("qemu-aarch64-static", "qemu-user-static"),
];

const CHECKS: [Check<Images>; 7] = [
    (
        "packages that are fetched again give the same digests",
        same_digests,
    ),
    (
        "another program reads them, and finds the same digest",
        skopeo_reads_them,
    ),
    ("the driver starts in each", driver_starts),
    (
        "the driver starts on the other architecture, emulated",
        driver_starts_on_others,
    ),
    (
        "the agent's programs and libraries find all that they need",
        agent_has_its_libraries,
    ),
    (
        "there is no ZFS for nodes, and no shell and no setuid program at all",
        nothing_unneeded,
    ),
    (
        "every package has its licence and its line in the bill of materials",
        packages_are_documented,
    ),
];

/// The images that are checked, in the order of [`RECIPES`].
struct Images {
    dir: TemporaryFolder,
    inputs: Vec<Input>,
    built: Vec<Built>,
}

/// The names of the checks.
pub(super) fn names() -> Vec<String> {
    let of_registry = registry::CHECKS.map(|(name, _)| name);
    let all = CHECKS.map(|(name, _)| name).into_iter().chain(of_registry);
    all.map(str::to_owned).collect()
}

/// Runs the checks whose names have `filter` in them.
pub(super) fn run(filter: Option<&str>, counts: &mut Counts) -> Result<()> {
    run_checks(&CHECKS, filter, counts, || {
        host::require(TOOLS)?;
        let dir = TemporaryFolder::new("image")?;
        let (inputs, built) = build(&dir.path().join("first"))?;
        Ok(Images { dir, inputs, built })
    })?;
    run_checks(&registry::CHECKS, filter, counts, registry::Server::start)
}

/// Builds the images in a new folder, from packages that are fetched anew.
fn build(folder: &Path) -> Result<(Vec<Input>, Vec<Built>)> {
    let inputs = ALL.into_iter().map(|architecture| {
        let debs = folder.join("debs").join(architecture.name());
        fs::create_dir_all(&debs)?;
        container::fetch(&debs, architecture)?;
        Ok(Input {
            architecture,
            debs,
            program: program::release_for("zvolt", architecture)?,
        })
    });
    let inputs: Vec<Input> = inputs.collect::<Result<_>>()?;
    let built = container::build_from(&inputs, folder)?;
    Ok((inputs, built))
}

impl Images {
    /// A folder for each image with its files for this host, unpacked as a container runtime does.
    fn roots(&self) -> Result<Vec<PathBuf>> {
        self.roots_for(Architecture::of_host()?)
    }

    fn roots_for(&self, architecture: Architecture) -> Result<Vec<PathBuf>> {
        let images = RECIPES.iter().zip(&self.built);
        images
            .map(|(recipe, built)| {
                let name = format!("{}-{}", recipe.name, architecture.name());
                let root = self.dir.path().join("roots").join(&name);
                if !root.exists() {
                    let layout = self.dir.path().join("layouts").join(&name);
                    unpack(&built.file, architecture, &layout, &root)?;
                }
                Ok(root)
            })
            .collect()
    }
}

fn unpack(file: &Path, architecture: Architecture, layout: &Path, root: &Path) -> Result<()> {
    for dir in [layout, root] {
        fs::create_dir_all(dir)?;
    }
    let mut tar = Command::new("tar");
    run_command(tar.arg("-xf").arg(file).arg("-C").arg(layout))?;
    let blob = |digest: &Value| -> Result<PathBuf> {
        let digest = digest.as_str().context("the image has no such digest")?;
        Ok(layout.join("blobs").join(digest.replace(':', "/")))
    };
    let read = |path: PathBuf| -> Result<Value> { Ok(serde_json::from_slice(&fs::read(path)?)?) };
    let index = read(layout.join("index.json"))?;
    let list = read(blob(&index["manifests"][0]["digest"])?)?;
    let manifests = list["manifests"].as_array();
    let manifests = manifests.context("the image has no list of manifests")?;
    let wanted = manifests
        .iter()
        .find(|entry| entry["platform"]["architecture"] == architecture.name());
    let wanted = wanted.with_context(|| format!("the image is not for {}", architecture.name()))?;
    let manifest = read(blob(&wanted["digest"])?)?;
    let layer = blob(&manifest["layers"][0]["digest"])?;
    let mut tar = root_command("tar");
    run_command(tar.arg("-xzpf").arg(layer).arg("-C").arg(root)).map(drop)
}

/// A command in an image's files, as the image's user.
fn in_root(root: &Path, program: &str) -> Command {
    let mut command = root_command("chroot");
    command.arg(format!("--userspec={USER}:{USER}")).arg(root);
    command.arg(program);
    command
}

fn same_digests(images: &Images) -> Result<()> {
    let (_, again) = build(&images.dir.path().join("second"))?;
    for (first, second) in images.built.iter().zip(&again) {
        let name = &first.reference;
        ensure!(
            first.digest == second.digest,
            "{name}: {} and {}",
            first.digest,
            second.digest
        );
        ensure!(
            fs::read(&first.file)? == fs::read(&second.file)?,
            "{name}: the files differ"
        );
        ensure!(
            fs::read(&first.sbom)? == fs::read(&second.sbom)?,
            "{name}: the bills of materials differ"
        );
    }
    Ok(())
}

fn skopeo_reads_them(images: &Images) -> Result<()> {
    for built in &images.built {
        let place = format!("oci-archive:{}:{VERSION}", built.file.display());
        let inspect = |options: &[&str]| -> Result<Value> {
            let mut skopeo = Command::new("skopeo");
            let text = run_command(skopeo.arg("inspect").args(options).arg(&place))?;
            Ok(serde_json::from_str(&text)?)
        };
        let image = inspect(&[])?;
        ensure!(image["Digest"] == built.digest, "{image:#}");
        let config = inspect(&["--config"])?;
        ensure!(
            config["config"]["User"] == format!("{USER}:{USER}"),
            "{config:#}"
        );
        ensure!(
            config["config"]["Entrypoint"][0] == format!("/{PROGRAM}"),
            "{config:#}"
        );
    }
    Ok(())
}

fn driver_starts(images: &Images) -> Result<()> {
    for root in images.roots()? {
        let version = run_command(in_root(&root, &format!("/{PROGRAM}")).arg("--version"))?;
        ensure!(version.trim() == format!("zvolt {VERSION}"), "{version}");
    }
    Ok(())
}

fn driver_starts_on_others(images: &Images) -> Result<()> {
    let host = Architecture::of_host()?;
    for architecture in ALL.into_iter().filter(|other| *other != host) {
        for root in images.roots_for(architecture)? {
            // It looks for the dynamic linker and the libraries below the root, as the image's own kernel would.
            let mut emulator = Command::new(format!("qemu-{}-static", architecture.processor()));
            emulator.arg("-L").args([&root, &root.join(PROGRAM)]);
            let version = run_command(emulator.arg("--version"))?;
            ensure!(version.trim() == format!("zvolt {VERSION}"), "{version}");
        }
    }
    Ok(())
}

fn agent_has_its_libraries(images: &Images) -> Result<()> {
    let root = &images.roots()?[0];
    for program in ["/usr/sbin/mkfs.xfs", "/usr/sbin/e2fsck"] {
        run_command(in_root(root, program).arg("-V"))?;
    }
    for library in [
        "libzfs.so.6",
        "libzfs_core.so.3",
        "libnvpair.so.3",
        "libext2fs.so.2",
        "libcom_err.so.2",
    ] {
        let host = Architecture::of_host()?;
        let mut loader = in_root(root, host.loader());
        loader.arg("--list");
        let path = format!("/lib/{}/{library}", host.toolchain());
        let needed = run_command(loader.arg(path))?;
        ensure!(!needed.contains("not found"), "{library}: {needed}");
    }
    let folder = format!("/{}", container::newer_zfs::FOLDER);
    let mut loader = in_root(root, Architecture::of_host()?.loader());
    loader.args(["--library-path", &folder, "--list"]);
    let needed = run_command(loader.arg(format!("{folder}/libzfs.so.7")))?;
    ensure!(!needed.contains("not found"), "ZFS 2.4: {needed}");
    Ok(())
}

fn nothing_unneeded(images: &Images) -> Result<()> {
    let roots = images.roots()?;
    let is_zfs = |path: &Path, _: u32| {
        let name = path.file_name().unwrap_or_default();
        name.to_string_lossy().starts_with("libzfs")
    };
    ensure!(
        find(&roots[0], &is_zfs)?.is_some(),
        "the agent's image has no ZFS"
    );
    ensure!(
        find(&roots[1], &is_zfs)?.is_none(),
        "the nodes' image has ZFS"
    );
    for root in &roots {
        for shell in ["sh", "bash", "dash"] {
            let shell = root.join("usr/bin").join(shell);
            ensure!(!shell.exists(), "there is {}", shell.display());
        }
        let privileged = find(root, &|_, mode| mode & 0o6000 != 0)?;
        ensure!(privileged.is_none(), "setuid or setgid: {privileged:?}");
    }
    Ok(())
}

fn packages_are_documented(images: &Images) -> Result<()> {
    for ((recipe, built), root) in RECIPES.iter().zip(&images.built).zip(images.roots()?) {
        let bill: Value = serde_json::from_str(&fs::read_to_string(&built.sbom)?)?;
        let listed = bill["packages"].as_array().context("packages")?;
        ensure!(
            listed.len() == 1 + built.packages + built.crates,
            "{} packages are listed",
            listed.len()
        );
        let host = Architecture::of_host()?;
        let input = images.inputs.iter().find(|one| one.architecture == host);
        let input = input.context("no image is for this host")?;
        for package in container::debian::packages(recipe.list, &input.debs)? {
            let name = &package.name;
            let is_listed = listed
                .iter()
                .any(|p| p["name"] == **name && p["versionInfo"] == *package.version);
            ensure!(is_listed, "{name} is not listed");
            let licence = root.join("usr/share/doc").join(name).join("copyright");
            ensure!(licence.exists(), "{} is missing", licence.display());
        }
    }
    Ok(())
}

/// The first file below a folder whose path and mode fit.
fn find(folder: &Path, fits: &dyn Fn(&Path, u32) -> bool) -> Result<Option<PathBuf>> {
    for entry in fs::read_dir(folder).with_context(|| format!("read {}", folder.display()))? {
        let path = entry?.path();
        let metadata = fs::symlink_metadata(&path)?;
        if metadata.is_dir() {
            if let Some(path) = find(&path, fits)? {
                return Ok(Some(path));
            }
        } else if fits(&path, metadata.mode()) {
            return Ok(Some(path));
        }
    }
    Ok(None)
}
