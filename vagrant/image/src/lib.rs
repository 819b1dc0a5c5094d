//! The machines' disk image: a [`System`] with its kernel and ZFS.
//!
//! It is built in two stages, and each is kept in the cache under a key of its inputs. The *tree* has the packages, with ZFS
//! built by DKMS, and takes 5 to 15 minutes. The *image* adds the provisioning scripts, a key for SSH and the emulator, and
//! takes a minute or two.

#![allow(
    clippy::disallowed_methods,
    reason = "it runs the host's tools; the driver's rules are not its own"
)]

mod emulator;
mod kernel;
mod system;

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;

use anyhow::{Context, Result, anyhow, ensure};
use zvolt_support::cache::{self, key_of};
use zvolt_support::command::{
    check_root, is_root, isolated_root_command, quote, root_command, run, run_logged,
};
use zvolt_support::debian::{NO_RECOMMENDS, listed_packages, mmdebstrap_of};
use zvolt_support::folders::workspace;
use zvolt_support::host::{Tool, tool};
use zvolt_support::threads::in_parallel;
use zvolt_support::{host, progress};

pub use emulator::Emulator;
pub use system::System;

/// Raise this when the same inputs give another image.
const FORMAT: &str = "1";
/// The script that only Vagrant runs.
const VAGRANT_ONLY: &str = "packages.sh";
/// The files that shorten the build of ZFS. They are in the tree's root folder while it is built.
const SHORTCUTS: [&str; 2] = [MAKEFILE, "precompile.sh"];
const MAKEFILE: &str = "dkms.mk";

/// How long a command takes that has to build the image, as the end of a sentence.
pub const FIRST_RUN: &str = "some 15 minutes on two cores, because the machines' disk image with ZFS has to be built.\n\
                             That is done once, so later runs take a few minutes.";

/// For building the machine image.
pub const TOOLS: &[Tool] = &[
    tool("mmdebstrap", "mmdebstrap"),
    tool("mke2fs", "e2fsprogs"),
    tool("tar", "tar"),
    tool("unshare", "util-linux"),
    tool("ssh-keygen", "openssh-client"),
];

/// An image in the cache.
#[derive(Debug, Clone)]
pub struct Image {
    dir: PathBuf,
}

impl Image {
    /// The image in this folder.
    pub fn at(dir: PathBuf) -> Self {
        Self { dir }
    }

    /// Its folder.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Keeps the cache from removing the image as an old one, until the file is closed.
    pub fn lock(&self) -> Result<File> {
        let path = self.kernel();
        let kernel = File::open(&path).with_context(|| format!("open {}", path.display()))?;
        kernel.lock_shared().context("lock the image")?;
        Ok(kernel)
    }

    /// The root disk. Machines write to copies of it.
    pub fn disk(&self) -> PathBuf {
        self.dir.join("root.img")
    }

    /// The kernel.
    pub fn kernel(&self) -> PathBuf {
        self.dir.join("kernel")
    }

    /// The initial RAM disk.
    pub fn initrd(&self) -> PathBuf {
        self.dir.join("initrd")
    }

    /// The emulator that runs it.
    pub fn emulator(&self) -> Emulator {
        Emulator::at(self.dir.join("emulator"))
    }

    /// The private SSH key for root on every machine.
    pub fn key(&self) -> PathBuf {
        self.dir.join("key")
    }

    /// The host key of all machines, under the name `zvolt-lab`.
    pub fn known_hosts(&self) -> PathBuf {
        self.dir.join("known_hosts")
    }
}

/// The inputs of a system's present image, and its keys.
struct Recipe {
    system: System,
    scripts: PathBuf,
    packages: String,
    tree_key: String,
    image_key: String,
}

impl Recipe {
    fn read(system: System) -> Result<Self> {
        let scripts = workspace().join("vagrant/provision");
        let packages = system.packages(listed_packages(&scripts.join("packages.txt"))?);
        let packages = packages.join(",");
        let mut shortcuts = String::new();
        for name in SHORTCUTS {
            shortcuts +=
                &fs::read_to_string(scripts.join(name)).with_context(|| format!("read {name}"))?;
        }
        let mut inputs = vec![FORMAT, system.suite(), &packages, &shortcuts];
        let sources = system.sources();
        inputs.extend(sources.iter().map(String::as_str));
        let tree_key = key_of(&inputs);
        let image_key = image_key(&tree_key, &scripts)?;
        Ok(Self {
            system,
            scripts,
            packages,
            tree_key,
            image_key,
        })
    }
}

/// Whether the image of the requested system for the present scripts is in the cache.
pub fn is_built() -> Result<bool> {
    Ok(folder()?.exists())
}

/// Where the image of the requested system for the present scripts is, once it is built.
pub fn folder() -> Result<PathBuf> {
    let recipe = Recipe::read(System::requested()?)?;
    cache::path(&recipe.system.cache_prefix("image"), &recipe.image_key)
}

/// Fails if an image cannot be built here.
pub fn check_host() -> Result<()> {
    ensure!(
        cfg!(target_arch = "x86_64"),
        "the lab needs an x86_64 host: its machines are x86_64, and too slow on any other"
    );
    check_root()
}

/// Builds the image beside other work. That build often waits for a mirror, or uses only one core.
pub fn ensure_beside<T>(work: impl FnOnce() -> Result<T>) -> Result<T> {
    thread::scope(|scope| {
        let image = scope.spawn(ensure);
        let outcome = work();
        if outcome.is_err() && !image.is_finished() {
            progress::note("the image is still being built, for the next try: Ctrl-C stops that");
        }
        let image = image.join();
        image.map_err(|_| anyhow!("the build of the image panicked"))??;
        outcome
    })
}

/// Gives the image of the requested system for the present scripts, and builds it if it is not in the cache.
pub fn ensure() -> Result<Image> {
    let system = System::requested()?;
    let recipe = Recipe::read(system)?;
    let dir = cache::folder(
        &system.cache_prefix("image"),
        &recipe.image_key,
        |cache, dir| {
            check_host()?;
            host::require(TOOLS)?;
            let tree = cache.folder(&system.cache_prefix("tree"), &recipe.tree_key, |dir| {
                progress::part(
                    &format!("building {system} with ZFS for the machines (once; 5 to 15 minutes)"),
                    || build_tree(dir, &recipe),
                )
            })?;
            progress::part("making the machines' disk image (a minute or two)", || {
                assemble(dir, &tree, &recipe.scripts)
            })
        },
    )?;
    Ok(Image::at(dir))
}

fn image_key(tree_key: &str, scripts: &Path) -> Result<String> {
    let mut files: Vec<PathBuf> = fs::read_dir(scripts)
        .with_context(|| format!("read {}", scripts.display()))?
        .filter_map(|entry| Some(entry.ok()?.path()))
        .filter(|path| path.extension().is_some_and(|e| e == "sh") && !path.ends_with(VAGRANT_ONLY))
        .collect();
    files.sort();
    let mut inputs = vec![tree_key.to_owned(), emulator::packages()];
    for file in files {
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        inputs.push(name.into_owned());
        inputs.push(fs::read_to_string(&file).with_context(|| format!("read {}", file.display()))?);
    }
    Ok(key_of(&inputs))
}

fn build_tree(dir: &Path, recipe: &Recipe) -> Result<()> {
    let mut hooks = Vec::new();
    for name in SHORTCUTS {
        let file = quote(&recipe.scripts.join(name).to_string_lossy());
        hooks.push(format!("--setup-hook=upload {file} /{name}"));
        hooks.push(format!("--customize-hook=rm \"$1\"/{name}"));
    }
    let mut options = vec![
        "--variant=minbase",
        "--components=main,contrib",
        NO_RECOMMENDS,
        "--dpkgopt=path-exclude=/usr/share/doc/*",
        "--dpkgopt=path-exclude=/usr/share/man/*",
        "--dpkgopt=path-exclude=/usr/share/locale/*",
    ];
    let sources = recipe.system.sources();
    options.extend(hooks.iter().chain(&sources).map(String::as_str));
    let (suite, tree) = (recipe.system.suite(), dir.join("tree.tar"));
    let variables = [format!("MAKEFILES=/{MAKEFILE}")];
    mmdebstrap_of(
        suite,
        &variables,
        &options,
        &recipe.packages,
        tree,
        &dir.join("log"),
    )
}

fn assemble(dir: &Path, tree: &Path, scripts: &Path) -> Result<()> {
    let image = Image::at(dir.to_owned());
    let key = image.key();
    let mut keygen = Command::new("ssh-keygen");
    keygen.args(["-q", "-t", "ed25519", "-N", "", "-C", "zvolt-lab", "-f"]);
    run(keygen.arg(&key))?;
    let make_disk = || {
        let mut script = isolated_root_command("sh");
        script
            .arg(scripts.join("assemble.sh"))
            .arg(tree.join("tree.tar"))
            .arg(dir)
            .arg(dir.join("key.pub"));
        run_logged(script, &dir.join("log"), "assemble.sh")
    };
    let emulator = image.emulator();
    let fetch_emulator = || emulator.unpack(&dir.join("emulator.log"));
    let both: [&(dyn Fn() -> Result<()> + Sync); 2] = [&make_disk, &fetch_emulator];
    in_parallel(&both, |work| work())?;
    if !is_root() {
        let me = fs::metadata(&key)?;
        let owner = format!("{}:{}", me.uid(), me.gid());
        run(root_command("chown").args(["-R", &owner]).arg(dir))?;
    }
    emulator.name_programs()?;
    kernel::unpack(&image)
}
