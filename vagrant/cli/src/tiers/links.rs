//! Checks that what the manual points to exists: files, headings and tests. Links to other sites are not followed.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};
use walkdir::WalkDir;
use zvolt_support::folders::workspace;

/// The page that names a test for each promise, as `TIER NAME`.
const GUARANTEES: &str = "docs/guarantees.md";
/// Folders with what builds and tools have made.
const GENERATED: [&str; 4] = [".git", ".vagrant", "dist", "target"];

pub(super) fn check() -> Result<()> {
    let faults = find_faults(&workspace())?;
    ensure!(faults.is_empty(), "\n{}", faults.join("\n"));
    Ok(())
}

fn find_faults(root: &Path) -> Result<Vec<String>> {
    let mut faults = Vec::new();
    for (path, text) in read_texts(root)? {
        let name = path.strip_prefix(root)?;
        let mut missing = Vec::new();
        if path.extension().is_some_and(|ending| ending == "md") {
            missing.extend(links(&text).filter(|link| !leads_somewhere(&path, link)));
        } else if name.starts_with("src") || name.starts_with("deploy") {
            missing.extend(named_pages(&text).filter(|page| !root.join(page).exists()));
        }
        if name == Path::new(GUARANTEES) {
            missing.extend(missing_tests(root, &text)?);
        }
        let fault = |what| format!("{}: there is no {what}", name.display());
        faults.extend(missing.into_iter().map(fault));
    }
    Ok(faults)
}

/// Reads all files below a folder that are text.
fn read_texts(folder: &Path) -> Result<Vec<(PathBuf, String)>> {
    let mut texts = Vec::new();
    let entries = WalkDir::new(folder).min_depth(1).sort_by_file_name();
    for entry in entries
        .into_iter()
        .filter_entry(|entry| !GENERATED.iter().any(|name| entry.file_name() == *name))
    {
        let entry = entry?;
        if entry.file_type().is_file() {
            let path = entry.into_path();
            let bytes = fs::read(&path).with_context(|| format!("read {}", path.display()))?;
            texts.extend(String::from_utf8(bytes).map(|text| (path, text)));
        }
    }
    Ok(texts)
}

fn parse(page: &str) -> Parser<'_> {
    Parser::new_ext(page, Options::ENABLE_TABLES)
}

/// The targets of a page's links and images within the repository.
fn links(page: &str) -> impl Iterator<Item = String> {
    parse(page).filter_map(|event| match event {
        Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) => {
            (!dest_url.contains(':')).then(|| dest_url.into_string())
        }
        _ => None,
    })
}

fn leads_somewhere(page: &Path, link: &str) -> bool {
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = match file {
        "" => page.to_owned(),
        file => page.with_file_name(file),
    };
    match anchor {
        "" => target.exists(),
        anchor => fs::read_to_string(target).is_ok_and(|text| anchors(&text).contains(anchor)),
    }
}

/// The anchors that GitHub gives to a page's headings, without the numbered ones of repeated headings.
fn anchors(page: &str) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    let mut heading = String::new();
    for event in parse(page) {
        match event {
            Event::Start(Tag::Heading { .. }) => heading.clear(),
            Event::Text(text) | Event::Code(text) => heading.push_str(&text),
            Event::End(TagEnd::Heading(_)) => {
                heading.retain(|letter| letter.is_alphanumeric() || " -_".contains(letter));
                anchors.insert(heading.to_lowercase().replace(' ', "-"));
            }
            _ => {}
        }
    }
    anchors
}

/// The pages of the manual that a message or a comment names.
fn named_pages(text: &str) -> impl Iterator<Item = String> {
    text.split(|letter: char| !letter.is_ascii_alphanumeric() && !"/-.".contains(letter))
        .map(|word| word.trim_end_matches('.'))
        .filter(|word| word.starts_with("docs/") && Path::new(word).extension().is_some())
        .map(str::to_owned)
}

/// The tests that a page names, and that are no part of a function's name in their tier.
fn missing_tests(root: &Path, page: &str) -> Result<Vec<String>> {
    let mut missing = Vec::new();
    for event in parse(page) {
        let Event::Code(code) = event else { continue };
        let Some((tier @ ("vm" | "k8s"), name)) = code.split_once(' ') else {
            continue;
        };
        let sources = read_texts(&root.join("tests").join(tier))?;
        let mut lines = sources.iter().flat_map(|(_, text)| text.lines());
        if !lines.any(|line| line.starts_with("fn ") && line.contains(name)) {
            missing.push(format!("test {code}"));
        }
    }
    Ok(missing)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_missing_is_reported() {
        let root = tempfile::tempdir().unwrap();
        for (name, text) in [
            (
                "README.md",
                "# Top\n[a](#top) [b](docs/guarantees.md#io-with---force) [c](https://example.com) `[d](code.md)`\n\
                 [over two\nlines](docs/guarantees.md#prompt) ![e](plot.svg)",
            ),
            (
                GUARANTEES,
                "## I/O with `--force`\n\n    # prompt\n\n[up](../README.md) `vm holds` `vm renamed`",
            ),
            ("src/main.rs", "// docs/guarantees.md, and docs/old.md."),
            ("target/report.md", "[a](nothing.md)"),
            ("tests/vm/main.rs", "// renamed\nfn it_holds() {}"),
        ] {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        assert_eq!(
            find_faults(root.path()).unwrap(),
            [
                "README.md: there is no docs/guarantees.md#prompt",
                "README.md: there is no plot.svg",
                "docs/guarantees.md: there is no test vm renamed",
                "src/main.rs: there is no docs/old.md",
            ]
        );
    }
}
