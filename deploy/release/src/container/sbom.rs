//! Bills of materials, in SPDX 2.3: the Debian packages in an image, and the crates in the driver.

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use zvolt_support::{cargo, command};

use super::Package;
use crate::VERSION;

/// A crate in the driver.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Crate {
    pub(crate) name: String,
    pub(crate) version: String,
    pub(crate) licence: String,
}

/// The crates in the driver, without those that only build or test it.
pub(crate) fn crates() -> Result<Vec<Crate>> {
    let mut tree = cargo::command();
    tree.args(["tree", "--locked", "--package", "zvolt"]);
    tree.args(["--edges", "normal", "--no-dedupe", "--prefix", "none"]);
    let text = command::run(tree.args(["--format", "{p}|{l}"]))?;
    let mut all: Vec<Crate> = text.lines().filter_map(parse).collect();
    all.sort();
    all.dedup();
    ensure!(!all.is_empty(), "cargo tree names no crate");
    Ok(all)
}

/// Parses `name v1.2.3 (source)|licence`.
fn parse(line: &str) -> Option<Crate> {
    let (package, licence) = line.split_once('|')?;
    let mut words = package.split(' ');
    Some(Crate {
        name: words.next()?.to_owned(),
        version: words.next()?.strip_prefix('v')?.to_owned(),
        licence: licence.replace('/', " OR "),
    })
}

/// What a document describes.
#[derive(Debug, Clone, Copy)]
pub(super) enum Purpose {
    Application,
    Container,
}

impl Purpose {
    /// The word that SPDX has for it.
    fn word(self) -> &'static str {
        match self {
            Self::Application => "APPLICATION",
            Self::Container => "CONTAINER",
        }
    }
}

/// The document, as text.
pub(super) fn document(
    image: &str,
    purpose: Purpose,
    debs: &[Package],
    crates: &[Crate],
) -> Result<String> {
    let debian = debs.iter().map(|package| {
        let Package {
            name,
            version,
            architecture,
            ..
        } = package;
        let locator = format!(
            "pkg:deb/debian/{name}@{}?arch={architecture}",
            escaped(version)
        );
        // The image has its licence in usr/share/doc/NAME/copyright.
        let kind = format!("deb-{architecture}");
        entry(&kind, name, version, "NOASSERTION", &locator)
    });
    let rust = crates.iter().map(|one| {
        let locator = format!("pkg:cargo/{}@{}", one.name, escaped(&one.version));
        entry("crate", &one.name, &one.version, &one.licence, &locator)
    });
    let contents: Vec<Value> = debian.chain(rust).collect();
    let whole = json!({
        "SPDXID": "SPDXRef-image", "name": image, "versionInfo": VERSION, "downloadLocation": "NOASSERTION",
        "licenseConcluded": "NOASSERTION", "licenseDeclared": "Apache-2.0", "copyrightText": "NOASSERTION",
        "filesAnalyzed": false, "primaryPackagePurpose": purpose.word(),
    });
    let mut relations = vec![relation("SPDXRef-DOCUMENT", "DESCRIBES", "SPDXRef-image")];
    for one in &contents {
        let id = one["SPDXID"].as_str().unwrap_or_default();
        relations.push(relation("SPDXRef-image", "CONTAINS", id));
    }
    let packages = [vec![whole], contents].concat();
    let document = json!({
        "spdxVersion": "SPDX-2.3", "dataLicense": "CC0-1.0", "SPDXID": "SPDXRef-DOCUMENT",
        "name": format!("{image}-{VERSION}"),
        "documentNamespace": format!("urn:zvolt:image:{image}:{VERSION}"),
        "creationInfo": {"created": "1970-01-01T00:00:00Z", "creators": ["Tool: zvolt-lab"]},
        "packages": packages,
        "relationships": relations,
    });
    Ok(serde_json::to_string_pretty(&document)? + "\n")
}

fn entry(kind: &str, name: &str, version: &str, licence: &str, locator: &str) -> Value {
    json!({
        "SPDXID": format!("SPDXRef-{kind}-{}", id(&format!("{name}-{version}"))),
        "name": name, "versionInfo": version, "downloadLocation": "NOASSERTION", "filesAnalyzed": false,
        "licenseConcluded": "NOASSERTION", "licenseDeclared": licence, "copyrightText": "NOASSERTION",
        "externalRefs": [{
            "referenceCategory": "PACKAGE-MANAGER", "referenceType": "purl", "referenceLocator": locator,
        }],
    })
}

fn relation(from: &str, kind: &str, to: &str) -> Value {
    json!({"spdxElementId": from, "relationshipType": kind, "relatedSpdxElement": to})
}

/// Replaces what an SPDX identifier cannot have: it consists of letters, digits, '.' and '-'.
fn id(text: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || c == '.' || c == '-';
    text.chars()
        .map(|c| if plain(c) { c } else { '-' })
        .collect()
}

/// Escapes the characters that have a meaning in a package URL.
fn escaped(version: &str) -> String {
    version
        .replace('%', "%25")
        .replace('+', "%2B")
        .replace(':', "%3A")
        .replace('~', "%7E")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_of_cargo_tree_is_parsed() {
        let caps = parse("caps v0.5.6|MIT/Apache-2.0").unwrap();
        assert_eq!(
            (caps.name.as_str(), caps.version.as_str()),
            ("caps", "0.5.6")
        );
        assert_eq!(caps.licence, "MIT OR Apache-2.0");
        assert!(parse("zvolt v0.1.0 (/somewhere)|Apache-2.0").is_some());
        assert!(parse("").is_none());
    }

    #[test]
    fn crates_that_only_build_or_test_the_driver_are_not_listed() {
        let all = crates().unwrap();
        let has = |name: &str| all.iter().any(|one| one.name == name);
        assert!(has("zvolt") && has("tokio") && has("kube"));
        assert!(!has("protox") && !has("tempfile") && !has("clippy"));
    }

    #[test]
    fn identifiers_and_package_urls_have_only_characters_that_they_may_have() {
        assert_eq!(id("libstdc++6-1:2~3"), "libstdc--6-1-2-3");
        assert_eq!(
            escaped("1:1.3+really-1~deb13u1"),
            "1%3A1.3%2Breally-1%7Edeb13u1"
        );
    }
}
