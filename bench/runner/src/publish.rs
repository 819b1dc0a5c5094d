//! `--publish`: makes one run the repository's current figures, so that the report, the table and the headline cannot disagree.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use zvolt_bench::sample::Side;

use crate::{Report, pods, recorded};

const README: &str = "README.md";
const MANUAL: &str = "bench/README.md";
const INCOMPLETE: &str = "an incomplete run is not published";
const END: &str = "<!-- to here -->";

/// Replaces the report, the table and the headline of `cargo lab bench` in the repository at `root`.
pub fn latency(report: &Report, root: &Path) -> Result<()> {
    ensure!(report.failed.is_none(), INCOMPLETE);
    let pages = [(README, headline(report)?), (MANUAL, report.summary())];
    replace(root, "bench", &pages)?;
    crate::write_page(report, &emptied(root, "publish")?)
}

/// The same for `cargo lab bench pods`.
pub fn pods(report: &pods::Report, root: &Path) -> Result<()> {
    ensure!(report.failed.is_empty(), INCOMPLETE);
    let pages = [(README, report.headline()?), (MANUAL, report.summary())];
    replace(root, "bench pods", &pages)?;
    pods::write_page(report, &emptied(root, "pods")?)
}

/// Replaces the table of `cargo lab bench scale`, which is its whole report.
pub fn scale(report: &recorded::Report, root: &Path) -> Result<()> {
    ensure!(report.is_complete, INCOMPLETE);
    replace(root, "bench scale", &[(MANUAL, report.table())])
}

/// Puts each text in the place that its page has for this command.
fn replace(root: &Path, command: &str, pages: &[(&str, String)]) -> Result<()> {
    let mut changed = Vec::new();
    for (name, text) in pages {
        let page = fs::read_to_string(root.join(name)).with_context(|| format!("read {name}"))?;
        let page = with_text(&page, command, text).with_context(|| format!("change {name}"))?;
        changed.push((name, page));
    }
    for (name, page) in changed {
        fs::write(root.join(name), page).with_context(|| format!("write {name}"))?;
    }
    Ok(())
}

fn emptied(root: &Path, name: &str) -> Result<PathBuf> {
    let folder = root.join("bench/results").join(name);
    if folder.exists() {
        fs::remove_dir_all(&folder).with_context(|| format!("remove {}", folder.display()))?;
    }
    Ok(folder)
}

fn headline(report: &Report) -> Result<String> {
    let median = |what, side| {
        crate::figures::find(&report.distributions, ("ext4", what, side)).map(|found| found.p50)
    };
    let floor = median("attach", Side::Floor)?;
    Ok(format!(
        "When a node has to connect first, staging and publishing an ext4 volume takes {:.2} times as long as the bare system calls. The same job\n\
         with command-line tools, as common drivers do it, takes {:.1} times as long as those calls. Usually a node can reuse its connection, and\n\
         then needs only {:.2} of their time.\n",
        median("attach", Side::Driver)? / floor,
        median("attach", Side::Baseline)? / floor,
        median("warm attach", Side::Driver)? / floor,
    ))
}

fn with_text(page: &str, command: &str, text: &str) -> Result<String> {
    let begin = format!("<!-- cargo lab {command} --publish writes from here -->\n");
    let missing = || format!("it lacks {begin:?} or {END:?}");
    let (before, rest) = page.split_once(&begin).with_context(missing)?;
    let (_, after) = rest.split_once(END).with_context(missing)?;
    Ok(format!("{before}{begin}\n{text}\n{END}{after}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_benchmark_has_a_place_for_the_figures_of_only_one_run() {
        let commands = ["bench", "bench pods", "bench scale"];
        for (name, commands) in [(README, &commands[..2]), (MANUAL, &commands)] {
            let page = fs::read_to_string(zvolt_support::folders::workspace().join(name)).unwrap();
            for command in commands {
                let put = |page: &str, text| with_text(page, command, text).unwrap();
                assert_eq!(
                    put(&put(&page, "earlier\n"), "later\n"),
                    put(&page, "later\n")
                );
            }
        }
    }
}
