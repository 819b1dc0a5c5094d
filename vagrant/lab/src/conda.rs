//! Programs from conda-forge. They take seconds to fetch, where a build takes minutes. That needs micromamba, which a host may not have.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use zvolt_support::cache::{self, key_of};
use zvolt_support::command::run_logged;
use zvolt_support::folders::remove_folder;
use zvolt_support::{host, progress};

const MICROMAMBA: &str = "micromamba";

/// Whether this host can fetch packages.
pub fn is_available() -> bool {
    host::find(MICROMAMBA).is_some()
}

/// A package whose programs need none of its dependencies.
#[derive(Debug)]
pub struct Package {
    /// Its name in conda-forge.
    pub name: &'static str,
    /// Its exact version.
    pub version: &'static str,
    /// The programs that are kept.
    pub programs: &'static [&'static str],
}

impl Package {
    /// Gives the folder with the programs, and fetches them if they are not in the cache.
    pub fn ensure(&self) -> Result<PathBuf> {
        let prefix = format!("conda-{}-", self.name);
        cache::folder(&prefix, &key_of(&[self.version]), |_, folder| {
            self.fetch(folder)
        })
    }

    /// Puts the programs into a folder.
    pub(crate) fn fetch(&self, folder: &Path) -> Result<()> {
        let Self { name, version, .. } = self;
        let micromamba = host::find(MICROMAMBA).with_context(|| {
            format!(
                "micromamba is not in PATH. The lab needs it to fetch {name} {version} from conda-forge: install it, then try again"
            )
        })?;
        let scratch = folder.join("scratch");
        let environment = scratch.join("environment");
        let mut create = Command::new(micromamba);
        create.args(["create", "--yes", "--no-deps"]);
        create.args(["--override-channels", "--channel=conda-forge"]);
        create.arg("--root-prefix").arg(&scratch);
        create.arg("--prefix").arg(&environment);
        create.arg(format!("{name}=={version}"));
        progress::part(&format!("fetching {name} {version} (once)"), || {
            run_logged(create, &folder.join("micromamba.log"), MICROMAMBA)
        })?;
        for program in self.programs {
            fs::copy(environment.join("bin").join(program), folder.join(program))
                .with_context(|| format!("copy {program}"))?;
        }
        remove_folder(&scratch)
    }
}
