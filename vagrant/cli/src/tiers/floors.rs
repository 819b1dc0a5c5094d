//! Checks that imports run one way: a module may import only from the floors below its own. Tests may import anything.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, anyhow, ensure};
use proc_macro2::{Delimiter, TokenStream, TokenTree};
use walkdir::WalkDir;
use zvolt_support::folders::workspace;

/// The floors of some modules, from the top. Modules on one floor do not import each other, nor does any import from their parent.
const FLOORS: [(&[&str], &[&[&str]]); 3] = [
    (
        &[],
        &[
            &["fuzz"],
            &["cli"],
            &["serve"],
            &["csi"],
            &["agent", "controller", "node"],
            &["channel", "store", "telemetry", "zvols"],
            &["model", "ops"],
        ],
    ),
    (
        &["agent"],
        &[
            &["event_loop", "fuzz"],
            &[
                "access",
                "adopt",
                "by_hand",
                "changed_blocks",
                "copies",
                "inventory",
                "usage",
            ],
            &["pools", "imports", "snapshots"],
            &["volumes"],
            &["reconcile"],
            &["export", "keys"],
            &["host"],
        ],
    ),
    (
        &["controller"],
        &[
            &["intents", "server"],
            &["drains", "failovers", "forget"],
            &["attach", "changed_blocks", "moves", "snapshots"],
            &["channel", "healing", "volumes"],
            &["metrics", "owners", "placement"],
            &["context", "deletions", "requests"],
            &[
                "attach_limit",
                "errors",
                "facts",
                "holders",
                "pending",
                "wait",
            ],
        ],
    ),
];

/// The modules that may name the types of CSI. All others get plain values.
const SPEAKS_CSI: [&str; 3] = ["cli", "serve", "csi"];

const PROTO: &str = "zvolt_proto";

/// A path from the root of the crate, without `crate`, or one that begins with [`PROTO`].
type ModulePath = Vec<String>;

/// Checks all files of the driver.
pub(super) fn check() -> Result<()> {
    let root = workspace().join("src");
    let mut faults = Vec::new();
    for entry in WalkDir::new(&root).sort_by_file_name() {
        let path = entry?.into_path();
        let file = path.strip_prefix(&root)?;
        if path.extension().is_some_and(|extension| extension == "rs") {
            let text = fs::read_to_string(&path)?;
            let found = check_file(file, &text).with_context(|| file.display().to_string())?;
            faults.extend(
                found
                    .iter()
                    .map(|fault| format!("src/{}: {fault}", file.display())),
            );
        }
    }
    faults.dedup();
    ensure!(
        faults.is_empty(),
        "move what is shared to a lower floor (see {}):\n{}",
        file!(),
        faults.join("\n")
    );
    Ok(())
}

fn check_file(file: &Path, text: &str) -> Result<Vec<String>> {
    let file = file.with_extension("");
    let names = file.iter().map(|name| name.to_string_lossy().into_owned());
    let module: ModulePath = names
        .filter(|name| !["mod", "lib", "main"].contains(&name.as_str()))
        .collect();
    if module.iter().any(|name| name == "tests") {
        return Ok(Vec::new());
    }
    let mut imports = Vec::new();
    find_imports(
        text.parse().map_err(|error| anyhow!("{error}"))?,
        &module,
        &mut imports,
    );
    let mut faults = Vec::new();
    if let Some(own) = module.first()
        && !SPEAKS_CSI.contains(&own.as_str())
        && imports
            .iter()
            .any(|path| begins_with(path, &[PROTO, "csi"]))
    {
        faults.push(format!("{own} must not import {PROTO}::csi"));
    }
    imports.retain(|path| !begins_with(path, &[PROTO]));
    for (parent, floors) in FLOORS {
        let is_below = |path: &[String]| path.len() > parent.len() && begins_with(path, parent);
        let floor_of = |name: &str| floors.iter().position(|floor| floor.contains(&name));
        if !is_below(&module) {
            continue;
        }
        let own = &module[parent.len()];
        let floor = floor_of(own)
            .with_context(|| format!("give the module {own} a floor in {}", file!()))?;
        for import in imports.iter().filter(|import| is_below(import)) {
            let other = &import[parent.len()];
            if other != own && floor_of(other).is_none_or(|other| other <= floor) {
                faults.push(format!(
                    "{own} must not import {}",
                    import[..=parent.len()].join("::")
                ));
            }
        }
    }
    Ok(faults)
}

fn begins_with(path: &[String], start: &[&str]) -> bool {
    path.get(..start.len()).is_some_and(|found| found == start)
}

/// Finds all paths that begin with `crate`, `super` or [`PROTO`], in `use` declarations and elsewhere. It reads tokens and not a syntax tree,
/// so that it also sees into macros.
fn find_imports(code: TokenStream, module: &[String], found: &mut Vec<ModulePath>) {
    let tokens: Vec<TokenTree> = code.into_iter().collect();
    let mut rest = tokens.as_slice();
    while let [first, others @ ..] = rest {
        rest = match (first, others) {
            (TokenTree::Group(group), _) if group.to_string().replace(' ', "") == "[cfg(test)]" => {
                skip_item(others)
            }
            // `pub(super)` names no import.
            (TokenTree::Ident(word), [TokenTree::Group(_), after @ ..]) if word == "pub" => after,
            (TokenTree::Ident(word), [name, TokenTree::Group(body), after @ ..])
                if word == "mod" =>
            {
                find_imports(
                    body.stream(),
                    &[module, &[name.to_string()]].concat(),
                    found,
                );
                after
            }
            (TokenTree::Ident(word), _) if word == "crate" || word == "super" => {
                read_path(rest, module.to_vec(), found)
            }
            (TokenTree::Ident(word), _) if word == PROTO => read_path(rest, Vec::new(), found),
            (TokenTree::Group(group), _) => {
                find_imports(group.stream(), module, found);
                others
            }
            _ => others,
        };
    }
}

fn is_punctuation(token: &TokenTree, wanted: char) -> bool {
    matches!(token, TokenTree::Punct(found) if found.as_char() == wanted)
}

fn skip_item(tokens: &[TokenTree]) -> &[TokenTree] {
    let is_body = |token: &TokenTree| matches!(token, TokenTree::Group(group) if group.delimiter() == Delimiter::Brace);
    let end = tokens
        .iter()
        .position(|token| is_body(token) || is_punctuation(token, ';'));
    end.map_or(&[], |end| &tokens[end + 1..])
}

/// Reads a path such as `super::a::{b, c::d}` that continues `path`. Returns the tokens after it.
fn read_path<'a>(
    tokens: &'a [TokenTree],
    mut path: ModulePath,
    found: &mut Vec<ModulePath>,
) -> &'a [TokenTree] {
    let [first, rest @ ..] = tokens else {
        return tokens;
    };
    match first {
        TokenTree::Group(group) => {
            let branches: Vec<TokenTree> = group.stream().into_iter().collect();
            for branch in branches.split(|token| is_punctuation(token, ',')) {
                read_path(branch, path.clone(), found);
            }
            return rest;
        }
        TokenTree::Ident(word) if word == "crate" => path.clear(),
        TokenTree::Ident(word) if word == "super" => drop(path.pop()),
        TokenTree::Ident(word) if word == "self" => {}
        name => path.push(name.to_string()),
    }
    match rest {
        [one, two, rest @ ..] if is_punctuation(one, ':') && is_punctuation(two, ':') => {
            read_path(rest, path, found)
        }
        _ => {
            found.push(path);
            rest
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn faults(file: &str, text: &str) -> Vec<String> {
        check_file(Path::new(file), text).unwrap()
    }

    #[test]
    fn an_import_from_above_or_beside_is_found_however_it_is_written() {
        for text in [
            "use crate::agent::volumes::plan;",
            "use crate::{model::names, agent::{host::Host, volumes}};",
            "use super::super::volumes as v;",
            "fn f() { assert!(crate::agent::volumes::is_ready()); }",
            "mod inner { use super::super::super::volumes; }",
            "#[cfg(test)] mod tests; use crate::agent::volumes;",
        ] {
            assert_eq!(
                faults("agent/host/zfs.rs", text),
                ["host must not import agent::volumes"],
                "{text}"
            );
        }
        assert_eq!(
            faults("node/mod.rs", "use super::agent;"),
            ["node must not import agent"]
        );
        // What the parent exports again may come from any floor.
        assert_eq!(
            faults("agent/keys/mod.rs", "use super::Agent;"),
            ["keys must not import agent::Agent"]
        );
    }

    #[test]
    fn imports_from_below_and_those_of_tests_are_allowed() {
        let text = "use super::{host, volumes::status}; use crate::model; pub(crate) struct A; // crate::cli
                    #[cfg(test)] mod tests { use crate::cli; }";
        assert_eq!(faults("agent/pools/mod.rs", text), [""; 0]);
        assert_eq!(
            faults("agent/host/tests/mod.rs", "use crate::cli;"),
            [""; 0]
        );
    }

    #[test]
    fn only_the_front_ends_name_the_types_of_csi() {
        let text = "use zvolt_proto::{channel, csi::Volume};";
        assert_eq!(
            faults("controller/volumes/create.rs", text),
            ["controller must not import zvolt_proto::csi"]
        );
        assert_eq!(faults("csi/node.rs", text), [""; 0]);
        assert_eq!(faults("node/mod.rs", "use zvolt_proto::channel;"), [""; 0]);
    }

    #[test]
    fn a_new_module_needs_a_floor() {
        let error = check_file(Path::new("agent/replicas/mod.rs"), "").unwrap_err();
        assert!(
            error
                .to_string()
                .contains("give the module replicas a floor"),
            "{error}"
        );
    }
}
