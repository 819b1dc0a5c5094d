//! What a release says of its source. It comes from the last commit, so that the same source gives the same files.

use std::env;
use std::process::Command;

use anyhow::{Context, Result};
use zvolt_support::command::run;
use zvolt_support::folders::workspace;

/// The source of a release.
#[derive(Debug, Clone)]
pub(crate) struct Source {
    /// Seconds since 1970: the time of all files in packages. `SOURCE_DATE_EPOCH`, else that of the last commit.
    pub(crate) time: u64,
    /// Name and mail address: `DEBFULLNAME` and `DEBEMAIL`, which Debian's tools use too, else the author of the last commit.
    pub(crate) maintainer: String,
}

impl Source {
    /// Reads the variables, and asks Git for what they do not say.
    pub(crate) fn find() -> Result<Self> {
        let set = |name| env::var(name).ok().filter(|value| !value.is_empty());
        let time = match set("SOURCE_DATE_EPOCH") {
            Some(time) => time,
            None => of_last_commit("%ct").context("or set SOURCE_DATE_EPOCH")?,
        };
        let maintainer = match (set("DEBFULLNAME"), set("DEBEMAIL")) {
            (Some(name), Some(mail)) => format!("{name} <{mail}>"),
            _ => of_last_commit("%an <%ae>").context("or set DEBFULLNAME and DEBEMAIL")?,
        };
        let time = time.trim().parse();
        Ok(Self {
            time: time.context("SOURCE_DATE_EPOCH: expected seconds since 1970")?,
            maintainer,
        })
    }
}

fn of_last_commit(format: &str) -> Result<String> {
    let mut git = Command::new("git");
    git.current_dir(workspace());
    let text = run(git.args(["log", "-1"]).arg(format!("--format={format}")))?;
    Ok(text.trim().to_owned())
}
