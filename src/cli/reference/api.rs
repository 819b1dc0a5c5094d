//! Generates the reference of the custom resources, with their fields and validation rules, from the CRDs.

use serde_json::Value;

use super::{code, format_table};
use crate::store::kube::definitions::{self, RULES, fields, schema_in};

/// Objects whose fields are not listed. Conditions are standard in Kubernetes, and `tuningBefore` repeats fields of the spec.
const NOT_EXPANDED: [&str; 2] = ["conditions[]", "tuningBefore."];

pub(super) fn sections() -> String {
    definitions::all().iter().map(section).collect()
}

fn section(definition: &Value) -> String {
    let (names, schema) = (&definition["spec"]["names"], schema_in(definition));
    let columns = list(&definition["spec"]["versions"][0]["additionalPrinterColumns"]);
    let columns: Vec<_> = columns.iter().map(|column| text(&column["name"])).collect();
    let mut section = format!(
        "## {}\n\n{}\n\n`kubectl get {}` shows the columns {}.\n\n",
        text(&names["kind"]),
        text(&schema["description"]),
        text(&names["shortNames"][0]),
        columns.join(", "),
    );
    for part in ["spec", "status"] {
        let part_schema = &schema["properties"][part];
        section += &format!(
            "### {} {part}\n\n{}\n\n{}\n",
            text(&names["kind"]),
            text(&part_schema["description"]),
            table(part_schema),
        );
        if part == "spec" {
            section += "The API server also enforces these rules:\n\n";
            for rule in [schema, part_schema].iter().flat_map(|s| list(&s[RULES])) {
                section += &format!("- {}.\n", text(&rule["message"]));
            }
            section += "\n";
        }
    }
    section
}

fn table(part: &Value) -> String {
    let mut rows = Vec::new();
    for (path, object) in fields(part, "") {
        for (name, field) in object["properties"].as_object().into_iter().flatten() {
            let path = format!("{path}.{name}");
            if NOT_EXPANDED.iter().any(|parent| path.contains(parent)) {
                continue;
            }
            let default = match list(&object["required"]).contains(&name.as_str().into()) {
                true => "required".to_owned(),
                false => code(text(&field["default"])),
            };
            let meaning = text(&field["description"]).to_owned();
            rows.push([
                code(&path[1..]),
                type_of(field),
                default,
                allowed(field),
                meaning,
            ]);
        }
    }
    rows.sort_by_key(|row| row[0].trim_matches('`').to_owned());
    format_table(["field", "type", "default", "allowed", "meaning"], rows)
}

fn type_of(field: &Value) -> String {
    if let Some(items) = field.get("items") {
        return format!("list of {}s", type_of(items));
    }
    if let Some(values) = field.get("additionalProperties") {
        return format!("map of {}s", type_of(values));
    }
    match text(&field["format"]) {
        "date-time" => "time",
        "uuid" => "UUID",
        "cidr" => "CIDR",
        _ => text(&field["type"]),
    }
    .to_owned()
}

fn allowed(field: &Value) -> String {
    let mut limits: Vec<_> = list(&field["enum"]).iter().map(|v| code(text(v))).collect();
    for (min, max, unit) in [
        ("minimum", "maximum", ""),
        ("minLength", "maxLength", " characters"),
        ("minItems", "maxItems", " items"),
        ("minProperties", "maxProperties", " entries"),
    ] {
        limits.extend(match (field.get(min), field.get(max)) {
            (Some(min), Some(max)) => Some(format!("{min} to {max}{unit}")),
            (Some(min), None) => Some(format!("{min} or more{unit}")),
            (None, Some(max)) => Some(format!("up to {max}{unit}")),
            (None, None) => None,
        });
    }
    limits.extend(field["pattern"].as_str().map(code));
    let of_items = field.get("items").map(allowed).filter(|l| !l.is_empty());
    limits.extend(of_items.map(|limits| format!("each {limits}")));
    limits.join(", ")
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}
