use std::cell::RefCell;
use std::collections::BTreeMap;

use serde_json::json;

use super::claim::CLASSES;
use super::*;
use crate::agent::adopt::trash::{Aside, State};
use crate::model::DRIVER_NAME;
use crate::model::volume::DeletionPolicy;
use crate::store::conformance;

fn entry(suffix: &str, cause: Cause) -> Entry {
    let mut spec = conformance::volume("v").spec;
    spec.deletion_policy = DeletionPolicy::Trash;
    Entry {
        dataset: format!("tank/csi/block/v.{suffix}"),
        guid: "1".into(),
        pool_guid: "2".into(),
        claim: Some("shop/db".into()),
        record: Aside::new(cause, "v", &[], "2026-01-01T00:00:00Z"),
        state: State::Kept,
        message: String::new(),
        used_bytes: 0,
        foreign_snapshots: Vec::new(),
        spec: cause.is_restorable().then_some(spec),
    }
}

fn host() -> StorageNode {
    serde_json::from_value(
        json!({"metadata": {"name": "storage0"}, "spec": {"nodeName": "storage0"}}),
    )
    .unwrap()
}

/// An API server on which all that is created is at once bound and ready.
struct FakeApi(RefCell<BTreeMap<String, Value>>);

impl Api for FakeApi {
    fn get(&self, path: &str) -> Result<Option<Value>> {
        Ok(self.0.borrow().get(path).cloned())
    }

    fn create(&self, list: &str, object: &Value) -> Result<()> {
        let path = format!("{list}/{}", object["metadata"]["name"].as_str().unwrap());
        let mut object = object.clone();
        object["status"] = json!({"phase": "Bound", "state": "Ready"});
        assert_eq!(self.0.borrow_mut().insert(path, object), None);
        Ok(())
    }
}

#[test]
fn a_restore_takes_no_claim_over_finds_its_class_and_can_be_repeated() {
    let class = |name: &str, time: &str| {
        json!({
            "metadata": {"name": name}, "provisioner": DRIVER_NAME, "reclaimPolicy": "Delete", "mountOptions": ["noatime"],
            "parameters": {"pool": "tank", "keepDeleted": time},
        })
    };
    let api = FakeApi(RefCell::new(BTreeMap::from([
        (
            CLASSES.to_owned(),
            json!({"items": [class("plain", "off"), class("safe", "7d")]}),
        ),
        (
            "/api/v1/namespaces/shop/persistentvolumeclaims/db".to_owned(),
            json!({}),
        ),
    ])));
    let entry = entry("a", Cause::Deleted);
    let restore = |name: Option<&str>| {
        let options = Restore {
            new_name: name.map(str::to_owned),
            ..Restore::default()
        };
        claim::restore(&api, "zvolt", &entry, &host(), &options).map_err(|error| error.to_string())
    };
    assert!(restore(None).unwrap_err().contains("shop/db exists"));
    assert!(
        restore(Some("../x"))
            .unwrap_err()
            .contains("NAMESPACE/CLAIM")
    );
    assert_eq!(api.0.borrow().len(), 2);
    let volume = restore(Some("old")).unwrap();
    assert_eq!(restore(Some("shop/old")).unwrap(), volume);
    assert!(
        restore(Some("other"))
            .unwrap_err()
            .contains("earlier restore")
    );
    let objects = api.0.borrow();
    let of = |kind: &str| {
        objects
            .values()
            .find(|object| object["kind"] == kind)
            .unwrap()
    };
    assert!(
        serde_json::from_value::<Volume>(of("Volume").clone())
            .unwrap()
            .is_restored()
    );
    assert_eq!(
        of("PersistentVolumeClaim")["spec"]["storageClassName"],
        "safe"
    );
    assert_eq!(of("PersistentVolume")["spec"]["mountOptions"][0], "noatime");
    assert_eq!(
        of("PersistentVolume")["spec"]["persistentVolumeReclaimPolicy"],
        "Delete"
    );
}

#[test]
fn a_name_must_mean_exactly_one_entry() {
    let find = |second: Cause, gaps: usize, name: &str| {
        // The plugin gets its rows as JSON.
        let rows = serde_json::from_value(json!([entry("a", Cause::Deleted), entry("b", second)]))
            .unwrap();
        let listing = Listing::new(rows, vec![String::new(); gaps]);
        listing
            .find_restorable(name)
            .ok()
            .map(|row| row.entry.name().to_owned())
    };
    for name in ["shop/db", "db", "v"] {
        assert_eq!(find(Cause::Copy, 0, name).unwrap(), "v.a");
        assert_eq!(find(Cause::Copy, 1, name), None);
        assert_eq!(find(Cause::Diverged, 0, name), None);
    }
    assert_eq!(find(Cause::Diverged, 1, "v.b").unwrap(), "v.b");
    assert_eq!(find(Cause::Copy, 0, "v.b"), None);
}

#[test]
fn rule_16_a_diverged_copy_is_not_restored_under_the_name_of_its_volume() {
    let restore = |cause| standalone_volume(&entry("a", cause), &host(), &Restore::default());
    assert_eq!(restore(Cause::Deleted).unwrap().metadata.name, "v");
    assert!(restore(Cause::Diverged).is_err());
}
