//! The licences of all crates in the driver, with the texts that the crates themselves bring.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use zvolt_support::cargo;
use zvolt_support::command::{quote, run};
use zvolt_support::folders::workspace;

use crate::container::crates;

const HEAD: &str = "\
zvolt is made of the crates below, besides its own code, which is licensed under Apache-2.0, and Rust's standard library, which is
licensed under Apache-2.0 or MIT. Each text is preceded by the crates that it belongs to.
";
/// The beginnings of the names of files with licences.
const NAMES: [&str; 4] = ["LICENSE", "LICENCE", "COPYING", "NOTICE"];

/// Writes them into a file.
pub(super) fn write(file: &Path) -> Result<()> {
    let mut metadata = cargo::command();
    metadata.args(["metadata", "--locked", "--format-version=1"]);
    let metadata: Value = serde_json::from_str(&run(&mut metadata)?)?;
    let packages = metadata["packages"].as_array().context("packages")?;
    let mut by_text: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for one in crates()? {
        let found = packages
            .iter()
            .find(|package| package["name"] == *one.name && package["version"] == *one.version);
        let package = found.with_context(|| format!("cargo metadata has no {}", one.name))?;
        // The workspace's own crates have no source.
        if !package["source"].is_null() {
            let line = format!("{} {} ({})", one.name, one.version, one.licence);
            for text in texts_of(package, packages)? {
                by_text.entry(text).or_default().push(line.clone());
            }
        }
    }
    let mut parts: Vec<(Vec<String>, String)> =
        by_text.into_iter().map(|(text, of)| (of, text)).collect();
    parts.sort();
    let mut all = HEAD.to_owned();
    let line = "=".repeat(80);
    for (crates, text) in parts {
        all += &format!("\n{line}\n{}\n{line}\n\n{text}", crates.join("\n"));
    }
    fs::write(file, all).with_context(|| format!("write {}", file.display()))
}

/// The texts of a crate. A few crates bring none: they have those of another crate from their repository, or the common text of
/// Apache-2.0.
fn texts_of(package: &Value, all: &[Value]) -> Result<Vec<String>> {
    let own = read_texts(package)?;
    if !own.is_empty() {
        return Ok(own);
    }
    let repository = &package["repository"];
    let siblings = all.iter().filter(|other| {
        !repository.is_null()
            && other["repository"] == *repository
            && other["license"] == package["license"]
    });
    for sibling in siblings {
        let texts = read_texts(sibling)?;
        if !texts.is_empty() {
            return Ok(texts);
        }
    }
    let licence = package["license"].as_str().unwrap_or_default();
    ensure!(
        licence.contains("Apache-2.0"),
        "{} is licensed under {}, and neither it nor its repository brings the text",
        package["name"],
        quote(licence)
    );
    Ok(vec![fs::read_to_string(workspace().join("LICENSE"))?])
}

/// The texts in a crate's folder, in the order of their names.
fn read_texts(package: &Value) -> Result<Vec<String>> {
    let manifest = package["manifest_path"].as_str().context("manifest_path")?;
    let folder = Path::new(manifest)
        .parent()
        .context("a manifest is in a folder")?;
    let mut files = Vec::new();
    for entry in fs::read_dir(folder).with_context(|| format!("read {}", folder.display()))? {
        let path = entry?.path();
        let name = path
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .to_uppercase();
        if path.is_file() && NAMES.iter().any(|begin| name.starts_with(begin)) {
            files.push(path);
        }
    }
    files.sort();
    let read = |file| {
        let text = fs::read(file)?;
        // Many crates have the same text, but for the ends of its lines.
        let lines = String::from_utf8_lossy(&text).replace("\r\n", "\n");
        Ok(format!("{}\n", lines.trim_matches('\n')))
    };
    files.iter().map(read).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_crate_without_a_text_has_that_of_its_repository_or_apache() {
        let folder = tempfile::tempdir().unwrap();
        let package = |name: &str, licence: &str| {
            fs::create_dir(folder.path().join(name)).unwrap();
            let manifest = folder.path().join(name).join("Cargo.toml");
            json!({"name": name, "license": licence, "repository": "https://host.example/one", "manifest_path": manifest})
        };
        let all = [
            package("a", "MIT"),
            package("b", "MIT"),
            package("c", "Apache-2.0"),
            package("d", "ISC"),
        ];
        fs::write(folder.path().join("b/LICENSE"), "Copyright b\r\n").unwrap();
        assert_eq!(texts_of(&all[0], &all).unwrap(), ["Copyright b\n"]);
        assert!(texts_of(&all[2], &all).unwrap()[0].contains("Apache License"));
        let error = texts_of(&all[3], &all).unwrap_err().to_string();
        assert!(error.contains("ISC"), "{error}");
    }
}
