//! Debian's packages, fetched by mmdebstrap: for the machines, the emulator, Go and the container images.

use std::env;
use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::command::{check_root, isolated_root_command, run_logged};

/// Debian 13, whose packages are used wherever no other release is asked for.
pub const SUITE: &str = "trixie";
/// An option of mmdebstrap: it fetches dependencies, but no recommended packages.
pub const NO_RECOMMENDS: &str = "--aptopt=APT::Install-Recommends \"false\"";

/// Runs mmdebstrap as root. `packages` is separated by commas; `target` is what mmdebstrap calls so.
pub fn mmdebstrap(
    options: &[&str],
    packages: &str,
    target: impl AsRef<OsStr>,
    log: &Path,
) -> Result<()> {
    mmdebstrap_of(SUITE, &[], options, packages, target, log)
}

/// The same with the packages of another release of Debian. The scripts of the packages get `variables`, each as `NAME=VALUE`.
pub fn mmdebstrap_of(
    suite: &str,
    variables: &[String],
    options: &[&str],
    packages: &str,
    target: impl AsRef<OsStr>,
    log: &Path,
) -> Result<()> {
    check_root()?;
    let mut command = isolated_root_command("env");
    command.args(variables).arg("mmdebstrap");
    command.arg("--mode=root").args(options);
    command.arg(format!("--include={packages}"));
    command.arg(suite).arg(target).args(mirror());
    run_logged(command, log, "mmdebstrap")
        .context("fetch Debian packages (ZVOLT_LAB_MIRROR can name another mirror)")
}

/// Options of mmdebstrap that take Linux and ZFS from the backports, as on hosts where somebody has chosen newer ones.
pub fn backports() -> Vec<String> {
    let sources = format!(
        "sed 's/ {SUITE} / {SUITE}-backports /;t;d' \"$1\"/etc/apt/sources.list | grep . \
         > \"$1\"/etc/apt/sources.list.d/backports.list"
    );
    let preferences = format!(
        "printf '%s\\n' 'Package: src:linux src:linux-signed-amd64 src:linux-base src:zfs-linux' \
         'Pin: release n={SUITE}-backports' 'Pin-Priority: 990' > \"$1\"/etc/apt/preferences.d/backports"
    );
    [sources, preferences]
        .map(|script| format!("--setup-hook={script}"))
        .to_vec()
}

/// The packages that a file lists, one a line, with comments.
pub fn listed_packages(file: &Path) -> Result<Vec<String>> {
    let text = fs::read_to_string(file).with_context(|| format!("read {}", file.display()))?;
    let lines = text.lines().map(str::trim);
    let lines = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
    Ok(lines.map(str::to_owned).collect())
}

/// The mirror for packages: `ZVOLT_LAB_MIRROR`, else the one that a Debian host itself uses. Without either, mmdebstrap uses
/// its own default.
fn mirror() -> Option<String> {
    if let Ok(mirror) = env::var("ZVOLT_LAB_MIRROR")
        && !mirror.is_empty()
    {
        return Some(mirror);
    }
    let os_release = fs::read_to_string("/etc/os-release").unwrap_or_default();
    if !os_release.lines().any(|line| line == "ID=debian") {
        return None;
    }
    let mut files: Vec<PathBuf> = fs::read_dir("/etc/apt/sources.list.d")
        .into_iter()
        .flatten()
        .filter_map(|entry| Some(entry.ok()?.path()))
        .collect();
    files.sort();
    files.insert(0, PathBuf::from("/etc/apt/sources.list"));
    files
        .iter()
        .filter_map(|file| fs::read_to_string(file).ok())
        .find_map(|text| mirror_in(&text))
}

/// The first mirror of Debian itself in a sources file of either format. Archives of security updates are none.
fn mirror_in(sources: &str) -> Option<String> {
    sources.lines().find_map(|line| {
        let line = line.trim();
        let rest = line
            .strip_prefix("URIs:")
            .or_else(|| line.strip_prefix("deb "))?;
        rest.split_whitespace()
            .find(|word| word.contains("://"))
            .filter(|uri| uri.trim_end_matches('/').ends_with("/debian"))
            .map(str::to_owned)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mirror_is_found_in_both_formats() {
        let deb822 = "Types: deb\nURIs: http://m.example/debian/\nSuites: trixie\n";
        assert_eq!(
            mirror_in(deb822).as_deref(),
            Some("http://m.example/debian/")
        );
        let one_line = "# deb http://old.example/debian x\ndeb [signed-by=/k] https://m.example/debian trixie main\n";
        assert_eq!(
            mirror_in(one_line).as_deref(),
            Some("https://m.example/debian")
        );
    }

    #[test]
    fn other_archives_are_not_taken_for_a_mirror_of_debian() {
        assert_eq!(
            mirror_in("deb http://security.example/debian-security trixie-security main\n"),
            None
        );
        assert_eq!(mirror_in("URIs: http://m.example/ubuntu/\n"), None);
    }

    #[test]
    fn comments_and_empty_lines_are_no_packages() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("packages.txt");
        fs::write(&file, "# tools\n\nudev\n  xfsprogs \n").unwrap();
        assert_eq!(listed_packages(&file).unwrap(), ["udev", "xfsprogs"]);
    }
}
