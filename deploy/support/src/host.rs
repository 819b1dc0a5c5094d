//! What is needed of this host: programs, which apt installs on Debian and Ubuntu if they are missing, and free ports.

use std::env;
use std::net::TcpListener;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{self, Command};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{LazyLock, Mutex};

use anyhow::{Context, Result, ensure};

use crate::command::{check_root, root_command, run};
use crate::progress;
use crate::threads::lock;

/// A program and the package that has it.
#[derive(Debug, Clone, Copy)]
pub struct Tool {
    program: &'static str,
    package: &'static str,
}

/// A [`Tool`].
pub const fn tool(program: &'static str, package: &'static str) -> Tool {
    Tool { program, package }
}

const DEBIAN_KEYRING: &str = "/usr/share/keyrings/debian-archive-keyring.gpg";

/// Installs the packages of those tools that are missing.
pub fn require(tools: &[Tool]) -> Result<()> {
    /// Two apt-get cannot run at the same time.
    static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
    let _turn = lock(&ONE_AT_A_TIME);
    let mut missing: Vec<&str> = tools
        .iter()
        .filter(|tool| find(tool.program).is_none())
        .map(|tool| tool.package)
        .collect();
    let uses_debian = tools.iter().any(|tool| tool.program == "mmdebstrap");
    if uses_debian && !Path::new(DEBIAN_KEYRING).exists() {
        // Ubuntu comes without the keys that Debian signs with.
        missing.push("debian-archive-keyring");
    }
    missing.sort_unstable();
    missing.dedup();
    if missing.is_empty() {
        return Ok(());
    }
    let names = missing.join(" ");
    ensure!(
        find("apt-get").is_some(),
        "these packages are missing: {names}. The lab can install them only on Debian and Ubuntu; install them yourself, \
         then try again"
    );
    progress::part(&format!("installing packages: {names}"), || {
        check_root()?;
        apt_get(&["update", "-q"])?;
        let options = ["install", "-y", "-q", "--no-install-recommends"];
        apt_get(&[options.as_slice(), missing.as_slice()].concat())
    })
    .with_context(|| format!("install these packages as root, then try again: {names}"))
}

/// Unpacks a package of this host's distribution into a new folder, without installing it.
pub fn unpack_package(package: &str, folder: &Path) -> Result<()> {
    let work = folder.with_extension("download");
    let _ = std::fs::remove_dir_all(&work);
    std::fs::create_dir_all(&work)?;
    let download = || {
        run(Command::new("apt-get")
            .args(["download", package])
            .current_dir(&work))
    };
    if download().is_err() {
        check_root()?;
        apt_get(&["update", "-q"])?;
        download()?;
    }
    let unpack = ["-c", "dpkg-deb --extract ./*.deb files"];
    run(Command::new("sh").args(unpack).current_dir(&work))?;
    std::fs::rename(work.join("files"), folder)?;
    Ok(std::fs::remove_dir_all(&work)?)
}

fn apt_get(arguments: &[&str]) -> Result<()> {
    let mut command = root_command("env");
    command.args(["DEBIAN_FRONTEND=noninteractive", "apt-get"]);
    // A machine that has just booted often installs its updates.
    command.args(["-o", "DPkg::Lock::Timeout=600"]);
    run(command.args(arguments)).map(drop)
}

/// The file of a program, also where the PATH of a plain user does not lead.
pub fn find(program: &str) -> Option<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    env::split_paths(&path)
        .chain(["/usr/sbin", "/sbin", "/usr/bin"].map(PathBuf::from))
        .map(|dir| dir.join(program))
        .find(|file| file.is_file())
}

/// A port on loopback that is free at this moment, and that this process has not returned lately. It is below the range from which Linux
/// picks ports, so that no connection takes it before its server has started.
pub fn free_port() -> Result<u16> {
    const PORTS: Range<u32> = 12_000..30_000;
    // Processes start at different places.
    static NEXT: LazyLock<AtomicU32> = LazyLock::new(|| AtomicU32::new(process::id() * 997));
    let next = |_| PORTS.start + NEXT.fetch_add(1, Ordering::Relaxed) % (PORTS.end - PORTS.start);
    let mut ports = PORTS.map(next).flat_map(u16::try_from);
    let found = ports.find(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok());
    found.context("find a free port")
}
