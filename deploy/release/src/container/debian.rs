//! The images' packages: fetched and verified by apt, unpacked, and not configured.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use zvolt_support::cache::{self, key_of};
use zvolt_support::command::{quote, run};
use zvolt_support::debian::{NO_RECOMMENDS, SUITE, listed_packages, mmdebstrap};
use zvolt_support::folders::{remove_folder, workspace};
use zvolt_support::progress;

use super::{RECIPES, newer_zfs, write};
use crate::Architecture;

/// Raise this when the same inputs give another folder.
const FORMAT: &str = "2";
/// Where scanners look for the packages of an image without a package manager.
pub(super) const STATUS: &str = "var/lib/dpkg/status.d";

/// A package that was fetched.
#[derive(Debug)]
pub struct Package {
    /// Its name.
    pub name: String,
    /// Its version, as Debian writes it.
    pub version: String,
    pub(crate) architecture: String,
    /// All fields of its control file.
    fields: String,
    file: PathBuf,
}

/// The names of the packages in a list of `deploy/image`.
fn names(list: &str) -> Result<Vec<String>> {
    listed_packages(&workspace().join("deploy/image").join(list))
}

/// The names of all images' packages, each once.
fn all_names() -> Result<Vec<String>> {
    let mut all = Vec::new();
    for recipe in RECIPES {
        all.extend(names(recipe.list)?);
    }
    all.sort();
    all.dedup();
    Ok(all)
}

/// The folder with all images' packages for an architecture, from the cache.
pub fn cached(architecture: Architecture) -> Result<PathBuf> {
    let prefix = format!("{}-debs-", architecture.name());
    cached_by(&prefix, &all_names()?.join(","), |folder| {
        fetch(folder, architecture)
    })
}

/// A folder in the cache with packages and all that they depend on. `names` is separated by commas; the folder's name begins
/// with `prefix`.
pub fn cached_as(prefix: &str, names: &str, architecture: Architecture) -> Result<PathBuf> {
    cached_by(prefix, names, |folder| {
        fetch_packages(folder, names, &[], architecture)
    })
}

fn cached_by(
    prefix: &str,
    names: &str,
    fetch: impl FnOnce(&Path) -> Result<()>,
) -> Result<PathBuf> {
    cache::folder(prefix, &key_of(&[FORMAT, SUITE, names]), |_, folder| {
        progress::part("fetching Debian packages (once; half a minute)", || {
            fetch(folder)
        })
    })
}

/// Fetches all images' packages into an empty folder.
pub(super) fn fetch(folder: &Path, architecture: Architecture) -> Result<()> {
    let names = all_names()?.join(",");
    fetch_packages(folder, &names, &[], architecture)?;
    newer_zfs::fetch(folder, architecture)
}

/// Fetches packages and all that they depend on into a folder. `sources` are options of mmdebstrap that add sources.
pub(super) fn fetch_packages(
    folder: &Path,
    names: &str,
    sources: &[String],
    architecture: Architecture,
) -> Result<()> {
    let keep = format!(
        "--extract-hook=cp \"$1\"/var/cache/apt/archives/*.deb {}",
        quote(&folder.to_string_lossy())
    );
    // Packages are only unpacked, so that they may be for another architecture.
    let architecture = format!("--architectures={}", architecture.name());
    let mut options = vec![
        "--variant=extract",
        &architecture,
        "--format=null",
        "--components=main,contrib",
        NO_RECOMMENDS,
        &keep,
    ];
    options.extend(sources.iter().map(String::as_str));
    mmdebstrap(&options, names, "-", &folder.join("log"))
}

/// The packages that an image's list names, from a folder with their files.
pub fn packages(list: &str, debs: &Path) -> Result<Vec<Package>> {
    let names = names(list)?;
    names.iter().map(|name| Package::find(name, debs)).collect()
}

/// The file of a package, if a folder has it.
pub(super) fn file_of(name: &str, debs: &Path) -> Result<Option<PathBuf>> {
    let prefix = format!("{name}_");
    let files = fs::read_dir(debs).with_context(|| format!("read {}", debs.display()))?;
    let mut files = files.filter_map(|entry| Some(entry.ok()?.path()));
    Ok(files.find(|path| {
        path.file_name()
            .is_some_and(|file| file.to_string_lossy().starts_with(&prefix))
    }))
}

impl PartialEq for Package {
    /// Whether both are the same package, wherever their files are.
    fn eq(&self, other: &Self) -> bool {
        self.fields == other.fields
    }
}

impl Package {
    /// Finds a package in a folder.
    pub fn find(name: &str, debs: &Path) -> Result<Self> {
        let file =
            file_of(name, debs)?.with_context(|| format!("{SUITE} has no package {name}"))?;
        let fields = run(Command::new("dpkg-deb").arg("--field").arg(&file))?;
        let field = |key: &str| {
            let value = fields.lines().find_map(|line| line.strip_prefix(key));
            value
                .map(|value| value.trim().to_owned())
                .with_context(|| format!("{} has no field {key}", file.display()))
        };
        Ok(Self {
            name: name.to_owned(),
            version: field("Version:")?,
            architecture: field("Architecture:")?,
            fields,
            file,
        })
    }

    /// Unpacks its files, without documentation. The licence stays.
    pub fn unpack(&self, root: &Path) -> Result<()> {
        let mut extract = Command::new("dpkg-deb");
        run(extract.arg("--extract").args([&self.file, root]))?;
        for documentation in ["info", "lintian", "locale", "man"] {
            remove_folder(&root.join("usr/share").join(documentation))?;
        }
        let doc = root.join("usr/share/doc").join(&self.name);
        if doc.is_dir() && !doc.is_symlink() {
            for entry in fs::read_dir(&doc)? {
                let path = entry?.path();
                if path.is_dir() && !path.is_symlink() {
                    fs::remove_dir_all(path)?;
                } else if !path.ends_with("copyright") {
                    fs::remove_file(path)?;
                }
            }
        }
        let status = root.join(STATUS);
        fs::create_dir_all(&status)?;
        fs::set_permissions(&status, PermissionsExt::from_mode(0o755))?;
        write(&status.join(&self.name), &self.fields)
    }
}
