//! The Debian package and the one with its line tables, made by debhelper from `deploy/packages`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use zvolt_support::command::run;
use zvolt_support::folders::workspace;

use super::architecture::Architecture;
use super::source::Source;

/// The services, by the names of their modes.
const MODES: [&str; 3] = ["standalone", "agent", "node"];

/// What a package is made of, besides `deploy/packages`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Contents<'a> {
    /// The driver.
    pub(crate) program: &'a Path,
    /// The packages with the libraries that it needs.
    pub(crate) libraries: &'a str,
    pub(crate) architecture: Architecture,
    /// The folder with manual pages and completions.
    pub(crate) manuals: &'a Path,
    /// The file with the licences of all crates.
    pub(crate) licences: &'a Path,
}

/// Builds the packages in an empty folder, and gives their files.
pub(crate) fn build(
    contents: &Contents<'_>,
    version: &str,
    source: &Source,
    folder: &Path,
) -> Result<Vec<PathBuf>> {
    let tree = folder.join("zvolt");
    fill(&tree, contents)?;
    write_changelog(&tree, version, source)?;
    complete_control(&tree, contents.libraries, &source.maintainer)?;
    let mut dpkg = Command::new("dpkg-buildpackage");
    dpkg.current_dir(&tree);
    dpkg.args(["--build=binary", "--no-sign", "--no-check-builddeps"]);
    dpkg.args(["--host-arch", contents.architecture.name()]);
    dpkg.env("SOURCE_DATE_EPOCH", source.time.to_string());
    // Its own warnings about missing cross tools would hide errors, and it builds nothing.
    dpkg.env("DEB_BUILD_OPTIONS", "nocheck");
    run(&mut dpkg)?;
    let mut packages = Vec::new();
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "deb") {
            packages.push(path);
        }
    }
    packages.sort();
    Ok(packages)
}

/// Writes the manual pages and the completions of all shells into a folder. The program must run on this host.
pub(crate) fn write_manuals(program: &Path, folder: &Path) -> Result<()> {
    let completions = folder.join("completions");
    fs::create_dir_all(&completions)?;
    for (shell, file) in [("bash", "zvolt"), ("zsh", "_zvolt"), ("fish", "zvolt.fish")] {
        let script = run(Command::new(program).args(["completions", shell]))?;
        fs::write(completions.join(file), script)?;
    }
    run(Command::new(program).arg("man").arg(folder.join("man"))).map(drop)
}

/// Puts all files in the places where `debian/` looks for them.
fn fill(tree: &Path, contents: &Contents<'_>) -> Result<()> {
    let packages = workspace().join("deploy/packages");
    fs::create_dir_all(tree.join("modules-load.d"))?;
    copy_folder(&packages.join("debian"), &tree.join("debian"))?;
    copy_folder(&packages.join("settings"), &tree.join("settings"))?;
    copy_folder(&workspace().join("docs"), &tree.join("docs"))?;
    for folder in ["completions", "man"] {
        copy_folder(&contents.manuals.join(folder), &tree.join(folder))?;
    }
    for mode in MODES {
        let unit = packages.join(format!("systemd/zvolt-{mode}.service"));
        // By this name, debhelper installs it where this system's packages have their units.
        copy(
            &unit,
            &tree.join(format!("debian/zvolt.zvolt-{mode}.service")),
        )?;
    }
    for rules in ["60-nvme-zvolt.rules", "61-zvol-zvolt.rules"] {
        copy(&packages.join(rules), &tree.join(rules))?;
    }
    copy(
        &packages.join("modules.conf"),
        &tree.join("modules-load.d/zvolt.conf"),
    )?;
    copy(&packages.join("modprobe.conf"), &tree.join("50-zvolt.conf"))?;
    copy(contents.licences, &tree.join("licences.txt"))?;
    copy(contents.program, &tree.join("zvolt"))
}

/// Writes the changelog, from which debhelper takes the version.
fn write_changelog(tree: &Path, version: &str, source: &Source) -> Result<()> {
    let (version, maintainer) = (version.replace('-', "~"), &source.maintainer);
    let date = run(Command::new("date")
        .args(["--utc", "--rfc-email", "--date"])
        .arg(format!("@{}", source.time)))?;
    let text = format!(
        "zvolt ({version}) unstable; urgency=medium\n\n  * CHANGELOG.md in the source has all changes.\n\n -- {maintainer}  {date}"
    );
    fs::write(tree.join("debian/changelog"), text)?;
    Ok(())
}

/// Writes into the control file what is only known now.
fn complete_control(tree: &Path, libraries: &str, maintainer: &str) -> Result<()> {
    let control = tree.join("debian/control");
    let text = fs::read_to_string(&control)?;
    let text = text.replace("@LIBRARIES@", libraries);
    fs::write(&control, text.replace("@MAINTAINER@", maintainer)).context("write debian/control")
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    fs::copy(from, to).with_context(|| format!("copy {}", from.display()))?;
    Ok(())
}

/// Copies the files of a folder that has no folders.
fn copy_folder(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from).with_context(|| format!("read {}", from.display()))? {
        let entry = entry?;
        if entry.file_type()?.is_file() {
            copy(&entry.path(), &to.join(entry.file_name()))?;
        }
    }
    Ok(())
}
