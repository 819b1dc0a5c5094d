//! Turns the JSON Schema that schemars derives into the structural schema that Kubernetes requires.

use schemars::JsonSchema;
use schemars::generate::SchemaSettings;
use serde_json::{Value, json};

/// The schema of an object with `metadata`, `spec` and `status`.
pub(super) fn of<T: JsonSchema>() -> Value {
    let settings = SchemaSettings::default().with(|settings| settings.inline_subschemas = true);
    let generator = settings.into_generator();
    let mut schema = generator.into_root_schema_for::<T>().to_value();
    remove(&mut schema, &["$schema", "title"]);
    convert(&mut schema, &[]);
    // The API server checks these three itself.
    schema["properties"]["apiVersion"] = json!({"type": "string"});
    schema["properties"]["kind"] = json!({"type": "string"});
    schema["properties"]["metadata"] = json!({"type": "object"});
    schema["required"] = json!(["spec"]);
    schema
}

/// The schema in a definition.
pub(crate) fn schema_in(definition: &Value) -> &Value {
    &definition["spec"]["versions"][0]["schema"]["openAPIV3Schema"]
}

/// A schema and all that it contains, each with its path: `PATH.members`, `PATH.members[]`, `PATH.members[].size`. The
/// values of a map are `PATH.*`.
pub(crate) fn fields<'a>(schema: &'a Value, path: &str) -> Vec<(String, &'a Value)> {
    let mut all = vec![(path.to_owned(), schema)];
    for (name, field) in schema["properties"].as_object().into_iter().flatten() {
        all.extend(fields(field, &format!("{path}.{name}")));
    }
    for (keyword, suffix) in [("items", "[]"), ("additionalProperties", ".*")] {
        if let Some(inner) = schema.get(keyword) {
            all.extend(fields(inner, &format!("{path}{suffix}")));
        }
    }
    all
}

/// Removes keywords from a schema.
pub(super) fn remove(schema: &mut Value, keywords: &[&str]) {
    let schema = schema.as_object_mut().unwrap();
    schema.retain(|keyword, _| !keywords.contains(&keyword.as_str()));
}

fn convert(schema: &mut Value, path: &[&str]) {
    remove_null(schema);
    if let Some(comment) = schema["description"].as_str() {
        schema["description"] = first_paragraph(comment).into();
    }
    if path == ["status", "state"] {
        explain_variants(schema);
    }
    if let Some(variants) = schema["oneOf"].as_array() {
        schema["enum"] = variants.iter().map(|v| v["const"].clone()).collect();
        schema["type"] = "string".into();
        remove(schema, &["oneOf"]);
    }
    // Kubernetes has only signed integers.
    match schema["format"].as_str() {
        Some("uint16") => schema["format"] = "int32".into(),
        Some("uint32" | "uint64") => schema["format"] = "int64".into(),
        _ => {}
    }
    // Keep defaults only for the spec's top-level fields, where the CEL rules and kubectl need them. The API server writes every
    // default into the stored objects.
    if !matches!(path, ["spec", _]) {
        remove(schema, &["default"]);
    }
    let properties = schema.get_mut("properties").and_then(Value::as_object_mut);
    for (name, field) in properties.into_iter().flatten() {
        convert(field, &[path, &[name.as_str()]].concat());
    }
    for keyword in ["items", "additionalProperties"] {
        if let Some(inner) = schema.get_mut(keyword) {
            convert(inner, &[path, &[keyword]].concat());
        }
    }
}

/// Removes the null that schemars allows for an `Option`. The model omits such a field instead.
fn remove_null(schema: &mut Value) {
    if schema["type"][1] == "null" {
        schema["type"] = schema["type"][0].take();
    }
    if schema["anyOf"][1]["type"] == "null" {
        schema["oneOf"] = schema["anyOf"][0]["oneOf"].take();
        remove(schema, &["anyOf"]);
    }
}

/// Adds the doc comments of an enum's variants to the description.
fn explain_variants(schema: &mut Value) {
    let text = |value: &Value| first_paragraph(value.as_str().unwrap());
    let mut description = text(&schema["description"]);
    for variant in schema["oneOf"].as_array().unwrap() {
        let (name, meaning) = (text(&variant["const"]), text(&variant["description"]));
        description += &format!(" `{name}`: {meaning}");
    }
    schema["description"] = description.into();
}

/// The first paragraph of a doc comment, on one line. The other paragraphs are only for readers of the code.
fn first_paragraph(comment: &str) -> String {
    let lines = comment.lines().take_while(|line| !line.is_empty());
    lines.collect::<Vec<_>>().join(" ")
}

#[test]
fn every_field_has_a_type_and_no_description_has_rust_in_it() {
    for definition in super::all() {
        let kind = definition["spec"]["names"]["kind"].as_str().unwrap();
        for (path, field) in fields(schema_in(&definition), kind) {
            assert!(field["type"].is_string(), "{path} has no type");
            let description = field["description"].as_str().unwrap_or_default();
            for rust in ["[`", "::", "`None`", "_"] {
                assert!(!description.contains(rust), "{path}: {description}");
            }
        }
    }
}
