//! Go for the programs that the tests need: the user's own if it is new enough, else Debian's, unpacked in the cache. Go's
//! own variables (`GOPROXY`, `GOFLAGS`, `GOSUMDB`, …) say where modules come from.

use std::env;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Result, ensure};
use zvolt_support::cache::{self, key_of};
use zvolt_support::debian::{NO_RECOMMENDS, SUITE, mmdebstrap};
use zvolt_support::{host, progress};

use crate::image;

/// Debian 13's own Go is older than the modules require.
const BACKPORTS: &str = "trixie-backports";
/// Raise this when the same inputs give another folder.
const FORMAT: &str = "2";

/// The Go that builds a module.
#[derive(Debug)]
pub(crate) enum Toolchain {
    /// The user's, with the user's caches.
    Installed(PathBuf),
    /// Debian's, in the lab's cache.
    Unpacked(PathBuf),
}

impl Toolchain {
    /// Finds a Go for the module in a folder, and fetches Debian's if this host has none that will do.
    pub(crate) fn find(cache: &cache::Locked, module: &Path) -> Result<Self> {
        if let Some(go) = installed().into_iter().find(|go| accepts(go, module)) {
            return Ok(Self::Installed(go));
        }
        let tree = cache.folder("go-", &key_of(&[FORMAT, BACKPORTS]), |dir| {
            host::require(image::TOOLS)?;
            progress::part("fetching Go (once; half a minute)", || fetch(dir))
        })?;
        let go = tree.join("root/usr/lib/go/bin/go");
        ensure!(
            accepts(&go, module),
            "neither this host's Go nor that of {BACKPORTS} can build {}; install the version that its go.mod names",
            module.display()
        );
        Ok(Self::Unpacked(go))
    }

    /// The command, in the module's folder. An unpacked Go keeps its caches in `scratch`, not in the user's home.
    pub(crate) fn command(&self, module: &Path, scratch: &Path) -> Command {
        let (Self::Installed(program) | Self::Unpacked(program)) = self;
        let mut command = Command::new(program);
        command.current_dir(module).stdin(Stdio::null());
        command.env("CGO_ENABLED", "0");
        // The compiler then spends less of its time on collecting garbage.
        command.env("GOGC", env::var_os("GOGC").unwrap_or_else(|| "400".into()));
        if matches!(self, Self::Unpacked(_)) {
            for (key, folder) in [("GOPATH", "path"), ("GOCACHE", "cache")] {
                if env::var_os(key).is_none() {
                    command.env(key, scratch.join(folder));
                }
            }
            // Else the folder could not be removed.
            let flags = env::var("GOFLAGS").unwrap_or_default();
            command.env("GOFLAGS", format!("{flags} -modcacherw").trim());
        }
        command
    }
}

/// Every Go on this host: in PATH, and at the usual places.
fn installed() -> Vec<PathBuf> {
    let mut programs: Vec<PathBuf> = host::find("go").into_iter().collect();
    programs.push("/usr/local/go/bin/go".into());
    let libraries = fs::read_dir("/usr/lib").into_iter().flatten().flatten();
    programs.extend(
        libraries
            .filter(|entry| entry.file_name().to_string_lossy().starts_with("go-"))
            .map(|entry| entry.path().join("bin/go")),
    );
    programs.retain(|go| go.is_file());
    programs
}

/// Whether a Go accepts a module. It refuses one that needs a newer Go, unless it may fetch that.
fn accepts(go: &Path, module: &Path) -> bool {
    Command::new(go)
        .args(["list", "-m"])
        .current_dir(module)
        .stdin(Stdio::null())
        .output()
        .is_ok_and(|output| output.status.success())
}

fn fetch(dir: &Path) -> Result<()> {
    let release = format!("--aptopt=APT::Default-Release \"{BACKPORTS}\"");
    // Each mirror has the backports beside the suite.
    let backports = format!(
        "--setup-hook=sed 's/ {SUITE} / {BACKPORTS} /;t;d' \"$1\"/etc/apt/sources.list | grep . > \"$1\"/etc/apt/sources.list.d/backports.list"
    );
    let options = [
        "--variant=extract",
        "--components=main",
        NO_RECOMMENDS,
        &release,
        "--dpkgopt=path-exclude=/usr/share/doc/*",
        &backports,
    ];
    mmdebstrap(&options, "golang-go", dir.join("root"), &dir.join("log"))
}
