//! Tests that the definitions accept and reject the same objects as at commit 911c8b5, because existing clusters hold objects that were
//! written with those definitions. Optional fields, enum values and alternatives of a pattern or a rule may be added;
//! nothing else may change.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::{RULES, fields, schema, schema_in};

/// The validation rules of each field, by the field's path.
type Checks = BTreeMap<String, Value>;

fn earlier() -> Checks {
    serde_saphyr::from_str(include_str!("911c8b5.yaml")).unwrap()
}

fn current() -> Checks {
    let mut all = Checks::new();
    for definition in super::all() {
        let kind = definition["spec"]["names"]["kind"].as_str().unwrap();
        for (path, field) in fields(schema_in(&definition), kind) {
            let mut checks = field.clone();
            let others = ["description", "properties", "items", "additionalProperties"];
            schema::remove(&mut checks, &others);
            all.insert(path, checks);
        }
    }
    all
}

/// The paths of the earlier fields that are gone, or are checked differently.
fn changed(earlier: &Checks, current: &Checks) -> Vec<String> {
    let is_kept = |path: &str, old: &Value| {
        let Some(mut new) = current.get(path).cloned() else {
            return false;
        };
        if let (Some(before), Some(now)) = (old["enum"].as_array(), new["enum"].as_array())
            && before.iter().all(|value| now.contains(value))
        {
            new["enum"] = old["enum"].clone();
        }
        if let (Some(before), Some(now)) = (old["pattern"].as_str(), new["pattern"].as_str())
            && now.starts_with(&format!("{before}|"))
        {
            new["pattern"] = old["pattern"].clone();
        }
        // A new field may bring rules of its own.
        if let Some(rules) = new.get_mut(RULES).and_then(Value::as_array_mut) {
            rules.retain(|rule| {
                let field = rule["fieldPath"].as_str().unwrap_or_default();
                // A part of the rule for `volumeMode` has moved up from `spec`, to where it sees the status. It rejects nothing new.
                let has_moved = path == "Volume" && field == ".spec.volumeMode";
                earlier.contains_key(&format!("{path}{field}")) && !has_moved
            });
            for (now, before) in rules
                .iter_mut()
                .zip(old[RULES].as_array().into_iter().flatten())
            {
                let widened = format!("{} || ", before["rule"].as_str().unwrap());
                if now["rule"].as_str().unwrap().starts_with(&widened) {
                    now.clone_from(before);
                }
            }
        }
        new == *old
    };
    let changed = earlier.iter().filter(|(path, old)| !is_kept(path, old));
    changed.map(|(path, _)| path.clone()).collect()
}

#[test]
fn the_validation_of_existing_fields_is_unchanged() {
    let changed = changed(&earlier(), &current());
    assert!(changed.is_empty(), "differ from 911c8b5.yaml: {changed:?}");
}

#[test]
fn only_additions_are_compatible() {
    let earlier = earlier();
    let with = |path: &str, keyword: &str, value: Value| {
        let mut current = earlier.clone();
        current.entry(path.into()).or_default()[keyword] = value;
        changed(&earlier, &current)
    };
    assert!(with("Volume.spec.new", "type", json!("string")).is_empty());
    assert!(with("Volume.spec.fsType", "enum", json!(["ext4", "xfs", "new"])).is_empty());
    for (path, keyword, value) in [
        ("Volume.spec.fsType", "enum", json!(["ext4"])),
        ("Volume.spec.fsType", "default", json!("xfs")),
        ("Volume.spec.compression", "pattern", json!("^(on|off)$")),
        ("Volume.spec.pool", "maxLength", json!(62)),
        ("Volume.spec.pool", "maxLength", json!(64)),
        ("Volume.status", "required", json!(["new"])),
        ("Volume.spec", RULES, json!([])),
    ] {
        assert_eq!(with(path, keyword, value), [path], "{keyword}");
    }
    assert_eq!(changed(&earlier, &Checks::new()).len(), earlier.len());
}
