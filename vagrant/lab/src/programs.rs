//! Programs in Go that the tests need, built from modules of the workspace and kept in the cache.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde::Deserialize;
use zvolt_support::cache::{self, key_of};
use zvolt_support::command::{run, run_logged};
use zvolt_support::folders::{remove_folder, workspace};
use zvolt_support::progress;

use crate::conda;
use crate::golang::Toolchain;

/// Raise this when the same inputs give other programs.
const FORMAT: &str = "2";

/// The linker drops the debug information, so the compiler need not make it.
const COMPILER_FLAGS: [&str; 2] = ["-trimpath", "-gcflags=all=-dwarf=false"];

/// The programs of one module.
#[derive(Debug)]
pub struct Programs {
    /// The module's folder in the workspace.
    pub module: &'static str,
    /// The beginning of the name of their folder in the cache.
    pub prefix: &'static str,
    /// The name of their build, with the time that it takes.
    pub message: &'static str,
    /// Their names and packages.
    pub programs: &'static [(&'static str, &'static str)],
    /// Programs that are fetched instead of built.
    pub package: Option<conda::Package>,
    /// The release that the programs shall name as theirs.
    pub release: Option<Release>,
    /// Folders of other modules that are copied beside the programs.
    pub folders: &'static [Folder],
    /// Whether the module has code of this project.
    pub code: Code,
}

/// A program's variable that gets the version of a module: without it, programs of Kubernetes have no version.
#[derive(Debug, Clone, Copy)]
pub struct Release {
    pub(crate) variable: &'static str,
    pub(crate) module: &'static str,
}

/// A folder of a module.
#[derive(Debug)]
pub struct Folder {
    /// The name of the copy.
    pub(crate) name: &'static str,
    pub(crate) module: &'static str,
    pub(crate) path: &'static str,
}

/// Whose code a module has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Code {
    /// This project's, which `go vet` checks first.
    Own,
    /// Only that of other modules.
    Foreign,
}

impl Programs {
    /// No programs yet, and nothing but programs.
    pub const NONE: Self = Self {
        module: "",
        prefix: "",
        message: "",
        programs: &[],
        package: None,
        release: None,
        folders: &[],
        code: Code::Foreign,
    };

    /// Gives the folder with the programs, and builds them if they are not in the cache.
    pub fn ensure(&self) -> Result<PathBuf> {
        cache::folder(self.prefix, &self.key()?, |cache, dir| {
            let module = workspace().join(self.module);
            let go = Toolchain::find(cache, &module)?;
            progress::part(self.message, || self.build(&go, &module, dir))
        })
    }

    fn key(&self) -> Result<String> {
        let mut key = key_of_module(&workspace().join(self.module))?;
        if let Some(package) = &self.package {
            key = key_of(&[&key, package.version]);
        }
        Ok(match self.release {
            Some(release) => key_of(&[&key, release.variable]),
            None => key,
        })
    }

    fn build(&self, go: &Toolchain, module: &Path, dir: &Path) -> Result<()> {
        if let Some(package) = &self.package {
            package.fetch(dir)?;
        }
        let scratch = dir.join("scratch");
        if self.code == Code::Own {
            let mut vet = go.command(module, &scratch);
            // With the same flags as the build, so that both use the same compiled packages.
            vet.arg("vet").args(COMPILER_FLAGS).arg("./...");
            run_logged(vet, &dir.join("vet.log"), "go vet")?;
        }
        let mut linker_flags = "-ldflags=-s -w".to_owned();
        if let Some(release) = self.release {
            let version = download(go, module, &scratch, release.module)?.version;
            linker_flags.push_str(&format!(" -X {}={version}", release.variable));
        }
        for (name, package) in self.programs {
            let mut build = go.command(module, &scratch);
            build.args(["build", "-buildvcs=false", &linker_flags]);
            build.args(COMPILER_FLAGS);
            build.arg("-o").arg(dir.join(name)).arg(package);
            let log = dir.join(format!("{name}.log"));
            run_logged(build, &log, &format!("go build {package}"))?;
        }
        for folder in self.folders {
            let source = download(go, module, &scratch, folder.module)?.dir;
            copy_files(&source.join(folder.path), &dir.join(folder.name))?;
        }
        remove_folder(&scratch)
    }
}

/// A module in Go's cache.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Download {
    version: String,
    dir: PathBuf,
}

/// Finds a module that another one requires. Go fetches it if necessary.
fn download(go: &Toolchain, module: &Path, scratch: &Path, required: &str) -> Result<Download> {
    let mut command = go.command(module, scratch);
    let answer = run(command.args(["mod", "download", "-json", required]))?;
    serde_json::from_str(&answer).with_context(|| format!("read what Go says of {required}"))
}

/// Copies the files of a folder. The copies can be written to, unlike the files in Go's cache.
fn copy_files(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir(to)?;
    for entry in fs::read_dir(from).with_context(|| format!("read {}", from.display()))? {
        let entry = entry?;
        fs::write(to.join(entry.file_name()), fs::read(entry.path())?)?;
    }
    Ok(())
}

/// A key of every file in a module that can change a program.
fn key_of_module(module: &Path) -> Result<String> {
    let mut inputs = vec![FORMAT.to_owned()];
    let mut folders = vec![module.to_owned()];
    while let Some(folder) = folders.pop() {
        let entries =
            fs::read_dir(&folder).with_context(|| format!("read {}", folder.display()))?;
        let mut paths = entries
            .map(|entry| Ok(entry?.path()))
            .collect::<Result<Vec<_>>>()?;
        paths.sort();
        for path in paths {
            if path.is_dir() {
                let is_another_module = path.join("go.mod").exists();
                if !is_another_module {
                    folders.push(path);
                }
            } else if path.extension().is_some_and(|e| e != "md" && e != "rs") {
                inputs.push(path.strip_prefix(module)?.to_string_lossy().into_owned());
                inputs.push(
                    fs::read_to_string(&path)
                        .with_context(|| format!("read {}", path.display()))?,
                );
            }
        }
    }
    Ok(key_of(&inputs))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_key_changes_only_with_files_that_go_reads() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("go.mod"), "module x").unwrap();
        let first = key_of_module(dir.path()).unwrap();
        fs::write(dir.path().join("main.rs"), "fn main() {}").unwrap();
        fs::write(dir.path().join("README.md"), "x").unwrap();
        let other = dir.path().join("other");
        fs::create_dir(&other).unwrap();
        fs::write(other.join("go.mod"), "module y").unwrap();
        assert_eq!(key_of_module(dir.path()).unwrap(), first);
        fs::write(dir.path().join("go.sum"), "x").unwrap();
        assert_ne!(key_of_module(dir.path()).unwrap(), first);
    }
}
