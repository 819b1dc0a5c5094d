//! `--publish`: makes one run the repository's current figures, so that the report, the table and the headline cannot disagree.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use zvolt_bench::sample::Side;

use crate::Report;

const BEGIN: &str = "<!-- cargo lab bench --publish writes from here -->\n";
const END: &str = "<!-- to here -->";

/// Replaces the report, the table and the headline in the repository at `root`.
pub fn publish(report: &Report, root: &Path) -> Result<()> {
    ensure!(
        report.failed.is_none(),
        "an incomplete run is not published"
    );
    let pages = [
        ("README.md", headline(report)?),
        ("bench/README.md", report.summary()),
    ];
    let mut changed = Vec::new();
    for (name, text) in pages {
        let page = fs::read_to_string(root.join(name)).with_context(|| format!("read {name}"))?;
        let page = with_text(&page, &text);
        changed.push((
            name,
            page.with_context(|| format!("{name} lacks {BEGIN:?} or {END:?}"))?,
        ));
    }
    let folder = root.join("bench/results/publish");
    if folder.exists() {
        fs::remove_dir_all(&folder).with_context(|| format!("remove {}", folder.display()))?;
    }
    crate::write_page(report, &folder)?;
    for (name, page) in changed {
        fs::write(root.join(name), page).with_context(|| format!("write {name}"))?;
    }
    Ok(())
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

fn with_text(page: &str, text: &str) -> Option<String> {
    let (before, rest) = page.split_once(BEGIN)?;
    let (_, after) = rest.split_once(END)?;
    Some(format!("{before}{BEGIN}\n{text}\n{END}{after}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_pages_have_a_place_for_the_figures_of_only_one_run() {
        for name in ["README.md", "bench/README.md"] {
            let page = fs::read_to_string(zvolt_support::folders::workspace().join(name)).unwrap();
            let earlier = with_text(&page, "earlier\n").unwrap();
            assert_eq!(with_text(&earlier, "later\n"), with_text(&page, "later\n"));
        }
    }
}
