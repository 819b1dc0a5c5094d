//! Builds optimised programs: the same source gives the same program in every folder.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::{env, mem};

use anyhow::{Context, Result};
use zvolt_support::cargo::{command, executable};
use zvolt_support::command::run;
use zvolt_support::folders::workspace;
use zvolt_support::host::{self, Tool, tool};
use zvolt_support::progress;
use zvolt_support::threads::lock;

use crate::{Architecture, container};

/// For building the driver as one file.
const STATIC_TOOLS: &[Tool] = &[tool("musl-gcc", "musl-tools")];

/// Flags of rustc that keep the resident memory small without LTO.
const LESS_MEMORY: [&str; 3] = [
    // With full RELRO, rustc makes each call between crates through a table, which costs 2 MiB with its relocations. So we ask only the
    // linker for it.
    "-Crelro-level=partial",
    "-Clink-arg=-Wl,-z,now",
    // These names of generic functions include their types, by which `layout.ld` sorts them.
    "-Csymbol-mangling-version=v0",
];

static PROFILE: Mutex<Profile> = Mutex::new(Profile::Quick);

/// How much a program is optimised.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Profile {
    /// Without LTO: half the time to build, but a little slower and larger
    Quick,
    /// As it is released
    Release,
}

impl Profile {
    /// Does work for which all programs get this profile. Otherwise they get [`Self::Quick`].
    pub fn during<T>(self, work: impl FnOnce() -> T) -> T {
        let before = mem::replace(&mut *lock(&PROFILE), self);
        let outcome = work();
        *lock(&PROFILE) = before;
        outcome
    }
}

/// Cargo's option for the present profile.
fn profile_option() -> &'static str {
    match *lock(&PROFILE) {
        Profile::Quick => "--profile=quick",
        Profile::Release => "--release",
    }
}

/// Builds one of the workspace's programs in the present [`Profile`], with its line tables, and gives its file.
pub fn release(name: &str) -> Result<PathBuf> {
    progress::part(
        &format!("building {name} with {}", profile_option()),
        || build_release(command(), &workspace(), name),
    )
}

/// The same for another architecture.
pub fn release_for(name: &str, architecture: Architecture) -> Result<PathBuf> {
    if architecture == Architecture::of_host()? {
        return release(name);
    }
    host::require(architecture.cross_tools())?;
    let (processor, toolchain) = (architecture.processor(), architecture.toolchain());
    let target = format!("{processor}-unknown-linux-gnu");
    add_target(&target)?;
    let mut cargo = command();
    let linker = format!("CARGO_TARGET_{}_LINKER", target.replace('-', "_"));
    cargo.env(linker.to_uppercase(), format!("{toolchain}-gcc"));
    // The crate `udev` is linked to libudev, which the compiler's package does not have.
    let libraries = container::unpack_library("libudev1", architecture)?;
    let folder = libraries.join("usr/lib").join(&toolchain);
    let folder = format!("-Lnative={}", folder.display());
    // What that library itself needs is not there.
    let link = ["--", &folder, "-Clink-arg=-Wl,--allow-shlib-undefined"];
    let build = ["rustc", profile_option(), "-p", name, "--bin", name];
    let arguments = [&build, ["--target", &target].as_slice(), &link].concat();
    let part = format!("building {name} for {}", architecture.name());
    progress::part(&part, || {
        executable(set_flags(cargo, &workspace())?, &arguments, name)
    })
}

/// Builds the driver as one file that needs no library, for this host's architecture.
pub(crate) fn static_driver() -> Result<PathBuf> {
    host::require(STATIC_TOOLS)?;
    let processor = Architecture::of_host()?.processor();
    let target = format!("{processor}-unknown-linux-musl");
    add_target(&target)?;
    progress::part("building zvolt as one file", || {
        let build = ["build", profile_option(), "-p", "zvolt", "--bin", "zvolt"];
        let arguments = [build.as_slice(), &["--target", &target]].concat();
        executable(set_flags(command(), &workspace())?, &arguments, "zvolt")
    })
}

/// Builds the driver from a copy of the source, and gives its file, which is below that folder, too.
pub fn release_from(source: &Path) -> Result<PathBuf> {
    progress::part(&format!("building zvolt in {}", source.display()), || {
        let mut cargo = command();
        cargo.current_dir(source);
        cargo.env("CARGO_TARGET_DIR", source.join("target"));
        build_release(cargo, source, "zvolt")
    })
}

fn build_release(cargo: Command, source: &Path, name: &str) -> Result<PathBuf> {
    // Both packages are selected in every release build, for the same reason as the workspace in debug builds.
    let packages = [
        "build",
        profile_option(),
        "-p",
        "zvolt",
        "-p",
        "zvolt-bench",
    ];
    let arguments = [packages.as_slice(), &["--bin", name]].concat();
    executable(set_flags(cargo, source)?, &arguments, name)
}

/// Sets what all release builds have in common.
fn set_flags(mut cargo: Command, source: &Path) -> Result<Command> {
    // The program has the paths of its sources in it. The same source is to give the same program in every folder.
    let sources = [
        (source.canonicalize()?, "/zvolt"),
        (home()?.join("registry/src"), "/crates"),
    ];
    let layout = sources[0].0.join("deploy/release/layout.ld");
    let remapped = sources.map(|(from, to)| format!("--remap-path-prefix={}={to}", from.display()));
    let mut flags = remapped.to_vec();
    // Without a build ID, debhelper makes no package of debug symbols. Debian's GCC asks for one by default, but others do not.
    flags.push("-Clink-arg=-Wl,--build-id=sha1".to_owned());
    if *lock(&PROFILE) == Profile::Quick {
        flags.extend(LESS_MEMORY.map(str::to_owned));
        flags.push(format!("-Clink-arg=-T{}", layout.display()));
    }
    cargo.env("CARGO_ENCODED_RUSTFLAGS", flags.join("\x1f"));
    // The profile strips the program. Here it keeps its line tables: packages have them in a file of their own.
    cargo.env("CARGO_PROFILE_RELEASE_STRIP", "none");
    Ok(cargo)
}

/// Cargo's folder with the sources of crates.
fn home() -> Result<PathBuf> {
    if let Some(home) = env::var_os("CARGO_HOME") {
        return Ok(home.into());
    }
    let home = env::var_os("HOME").context("neither CARGO_HOME nor HOME is set")?;
    Ok(PathBuf::from(home).join(".cargo"))
}

/// Installs Rust's standard library for a target, if rustup manages this toolchain.
fn add_target(target: &str) -> Result<()> {
    if host::find("rustup").is_none() {
        return Ok(());
    }
    let mut rustup = Command::new("rustup");
    rustup
        .current_dir(workspace())
        .args(["target", "add", target]);
    run(&mut rustup).map(drop)
}
