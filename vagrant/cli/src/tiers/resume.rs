//! What has passed so far in `cargo lab test --all`, so that a run that was stopped or has failed can go on.

use std::collections::BTreeSet;
use std::env;
use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use zvolt_support::cache::key_of;
use zvolt_support::command::run;
use zvolt_support::folders::workspace;

/// A file with the key of the sources in its first line, and a tier or a test that has passed in each further one.
#[derive(Debug)]
pub(super) struct Passed {
    path: PathBuf,
    file: File,
    key: String,
    /// Finds the key as it is now.
    find_key: fn() -> Result<String>,
    earlier: BTreeSet<String>,
}

impl Passed {
    /// What has passed with the workspace's files as they are now.
    pub(super) fn open() -> Result<Self> {
        Self::at(&workspace().join("target/lab-passed"), key_of_sources)
    }

    fn at(path: &Path, find_key: fn() -> Result<String>) -> Result<Self> {
        let key = find_key()?;
        let text = fs::read_to_string(path).unwrap_or_default();
        let earlier = text.strip_prefix(&format!("{key}\n"));
        let open = || {
            if earlier.is_none() {
                fs::create_dir_all(path.parent().unwrap_or(path))?;
                fs::write(path, format!("{key}\n"))?;
            }
            File::options().append(true).open(path)
        };
        Ok(Self {
            file: open().with_context(|| format!("write {}", path.display()))?,
            path: path.to_owned(),
            earlier: earlier
                .unwrap_or_default()
                .lines()
                .map(str::to_owned)
                .collect(),
            key,
            find_key,
        })
    }

    /// Whether this had passed before the present run.
    pub(super) fn has(&self, name: &str) -> bool {
        self.earlier.contains(name)
    }

    /// Does nothing if the sources have changed during the run. If this cannot be written, the next run only repeats more.
    pub(super) fn add(&self, name: &str) {
        if (self.find_key)().is_ok_and(|key| key == self.key) {
            let _ = (&self.file).write_all(format!("{name}\n").as_bytes());
        }
    }

    /// Lets the next run begin anew.
    pub(super) fn forget(self) -> Result<()> {
        fs::remove_file(&self.path).with_context(|| format!("remove {}", self.path.display()))
    }
}

/// Changes with every file that Git does not ignore, and with the variables that change what tests do.
fn key_of_sources() -> Result<String> {
    let git =
        |arguments: &[&str]| run(Command::new("git").current_dir(workspace()).args(arguments));
    let listed = git(&[
        "ls-files",
        "-z",
        "--cached",
        "--others",
        "--exclude-standard",
    ])?;
    let mut files: Vec<&str> = listed.split('\0').collect();
    files.retain(|file| workspace().join(file).is_file());
    files.sort_unstable();
    let hashes = git(&[&["hash-object", "--"], &files[..]].concat())?;
    let variables =
        env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"ZVOLT_"));
    let variables = format!("{:?}", BTreeSet::from_iter(variables));
    Ok(key_of(&[&files.join("\n"), &hashes, &variables]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_has_passed_counts_until_the_sources_change_or_a_run_is_complete() {
        let folder = tempfile::tempdir().unwrap();
        let [a, b]: [fn() -> Result<String>; 2] = [|| Ok("a".into()), || Ok("b".into())];
        let open = |key| Passed::at(&folder.path().join("target/passed"), key).unwrap();
        open(a).add("vm one");
        open(a).add("unit");
        assert!(open(a).has("vm one") && open(a).has("unit") && !open(a).has("vm"));
        let mut edited = open(a);
        edited.find_key = b;
        edited.add("vm");
        assert!(!open(a).has("vm"));
        assert!(!open(b).has("unit"));
        open(b).add("unit");
        open(b).forget().unwrap();
        assert!(!open(b).has("unit"));
    }
}
