//! Generates the table of Helm chart values. Defaults and comments come from values.yaml, and the allowed values from its schema.

use serde_json::Value;

use super::{code, format_table};

const VALUES: &str = include_str!("../../../deploy/chart/values.yaml");
const SCHEMA: &str = include_str!("../../../deploy/chart/values.schema.json");

/// A value of the chart.
#[derive(Debug, PartialEq)]
struct Entry {
    path: Vec<String>,
    /// As written in values.yaml; empty for a group of values.
    default: String,
    comment: String,
}

pub(super) fn table() -> String {
    let schema: Value = serde_json::from_str(SCHEMA).unwrap();
    let mut rows = Vec::new();
    let entries = entries(VALUES);
    for entry in &entries {
        let about = find(&schema, &entry.path);
        let name = entry.path.join(".").replace(".[]", "[]");
        let meaning = match entry.comment.as_str() {
            "" => description(about),
            comment => comment.replace("docs/", ""),
        };
        let is_in_explained_group = entries
            .iter()
            .any(|group| !group.comment.is_empty() && entry.path.starts_with(&group.path));
        assert!(
            !meaning.is_empty() || is_in_explained_group,
            "{name} has no comment in values.yaml, and no description in its schema"
        );
        rows.push([code(&name), code(&entry.default), allowed(about), meaning]);
        // An empty default does not show which fields the list's items have, so take them from the schema.
        if entry.default == "[]" {
            let items = about["items"]["properties"].as_object();
            let items = items.into_iter().flatten();
            for (key, about) in items.filter(|(_, about)| !description(about).is_empty()) {
                let name = format!("{name}[].{key}");
                rows.push([
                    code(&name),
                    String::new(),
                    allowed(about),
                    description(about),
                ]);
            }
        }
    }
    format_table(["value", "default", "allowed", "meaning"], rows)
}

/// Reads values.yaml line by line, because parsers of YAML drop comments. Assumes one value per line.
fn entries(text: &str) -> Vec<Entry> {
    let mut entries = Vec::new();
    let (mut parents, mut comment): (Vec<(usize, String)>, Vec<&str>) = Default::default();
    for line in text.lines() {
        let content = line.trim_start();
        if let Some(words) = content.strip_prefix('#') {
            comment.push(words.trim());
            continue;
        }
        let Some((key, default)) = content.split_once(':') else {
            // The comment above an empty line is about the whole file.
            comment.clear();
            continue;
        };
        let mut indent = line.len() - content.len();
        parents.retain(|(parent, _)| *parent < indent);
        let key = match key.strip_prefix("- ") {
            Some(key) => {
                parents.push((indent, "[]".into()));
                indent += 2;
                key
            }
            None => key,
        };
        parents.push((indent, key.to_owned()));
        entries.push(Entry {
            path: parents.iter().map(|(_, key)| key.clone()).collect(),
            default: default.trim().to_owned(),
            comment: comment.join(" "),
        });
        comment.clear();
    }
    entries
}

/// The part of the schema about a value.
fn find<'a>(schema: &'a Value, path: &[String]) -> &'a Value {
    path.iter().fold(schema, |schema, key| match key.as_str() {
        "[]" => &schema["items"],
        key => &schema["properties"][key],
    })
}

fn description(schema: &Value) -> String {
    schema["description"]
        .as_str()
        .unwrap_or_default()
        .to_owned()
}

/// The values or the range that the schema allows.
///
/// Of an `anyOf`, only the first list is used. The second repeats the same strings as numbers, because YAML parses an unquoted version as a
/// number, and Helm 4.2 rejects a schema that mixes both types in one list.
fn allowed(schema: &Value) -> String {
    let first = schema["anyOf"].get(0).unwrap_or(schema);
    let values = first["enum"].as_array().into_iter().flatten();
    let values = values.map(|value| match value {
        Value::String(text) if !text.is_empty() => code(text),
        other => code(&other.to_string()),
    });
    let values: Vec<_> = values.collect();
    let limit = |name: &str| schema[name].as_i64();
    match (limit("minimum"), limit("maximum")) {
        (Some(min), Some(max)) => format!("{min} to {max}"),
        (Some(min), None) => format!("{min} or more"),
        _ => values.join(", "),
    }
}

#[test]
fn values_have_the_comment_above_them_and_the_path_of_their_groups() {
    let text = "\
# About the file.

# A group.
a:
  # Its first
  # value.
  b: 1
  sets:
    - name: x
      c: \"\"
d: []
";
    let entry = |path: &str, default: &str, comment: &str| Entry {
        path: path.split('.').map(str::to_owned).collect(),
        default: default.into(),
        comment: comment.into(),
    };
    let expected = [
        entry("a", "", "A group."),
        entry("a.b", "1", "Its first value."),
        entry("a.sets", "", ""),
        entry("a.sets.[].name", "x", ""),
        entry("a.sets.[].c", "\"\"", ""),
        entry("d", "[]", ""),
    ];
    assert_eq!(entries(text), expected);
}
