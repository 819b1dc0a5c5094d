//! Generates the custom resource definitions. Fields, limits and descriptions come from the types of the model. This file
//! adds what only Kubernetes has: short names, printer columns and CEL rules. `cli::reference` writes them to `deploy/crds/`.
//!
//! We do not use kube's `CustomResource` derive, because it declares the object's type itself, with Kubernetes metadata. The directory
//! store uses the same model types.

mod compatibility;
mod schema;

use serde_json::{Value, json};

pub(crate) use self::schema::{fields, schema_in};
use super::scope::{HOST_FIELD, POOL_FIELD};
use super::{Resource, VERSION};
use crate::model::DRIVER_NAME;
use crate::model::pool::Pool;
use crate::model::snapshot::Snapshot;
use crate::model::storage_node::StorageNode;
use crate::model::volume::Volume;
use crate::model::volume_import::VolumeImport;

/// A column of `kubectl get`: name, type and JSON path.
type Column = [&'static str; 3];

const AGE: Column = ["Age", "date", ".metadata.creationTimestamp"];
const STATE: Column = ["State", "string", ".status.state"];

/// The key of the CEL rules in a schema.
pub(crate) const RULES: &str = "x-kubernetes-validations";

/// The definitions of all kinds.
pub(crate) fn all() -> [Value; 5] {
    [
        volume(),
        snapshot(),
        volume_import(),
        pool(),
        storage_node(),
    ]
}

fn volume() -> Value {
    let mut schema = schema::of::<Volume>();
    // The controller reverts an expansion that ZFS has rejected, so the capacity may go down to the actual size.
    schema[RULES] = json!([{
        "rule": "self.spec.capacity >= oldSelf.spec.capacity || (has(oldSelf.status) && \
                 has(oldSelf.status.actualCapacity) && self.spec.capacity >= oldSelf.status.actualCapacity)",
        "message": "spec.capacity never shrinks",
        "fieldPath": ".spec.capacity",
    }, {
        "rule": format!(
            "!has(oldSelf.status) || !has(oldSelf.status.move) || !(oldSelf.status.move.phase in ['Switching', 'Released']) || ({}) || ({})",
            same_optional("spec.moveTo"),
            has_risen("spec.arrival"),
        ),
        "message": "spec.moveTo cannot change once the move is Switching or Released",
        "fieldPath": ".spec.moveTo",
    }, {
        // The rule of `spec` leaves the change to Block to this one, because it cannot see the status.
        "rule": "self.spec.volumeMode == oldSelf.spec.volumeMode || self.spec.volumeMode == 'Filesystem' || \
                 (has(oldSelf.status) && has(oldSelf.status.probe) && has(oldSelf.status.probe.mountStamp))",
        "message": "spec.volumeMode is immutable, except that a converted volume can become Block again until it was mounted",
        "fieldPath": ".spec.volumeMode",
    }]);
    let spec = &mut schema["properties"]["spec"];
    spec[RULES] = json!([
        movable("provenance", "self.provenance == oldSelf.provenance"),
        immutable_optional("backendPath"),
        rule(
            "backendPath",
            "is required when provenance is Imported, and empty otherwise",
            "(self.provenance == 'Imported') == (has(self.backendPath) && self.backendPath != '')",
        ),
        movable("pool", "self.pool == oldSelf.pool"),
        movable("baseDataset", &same_optional("baseDataset")),
        rule(
            "baseDataset",
            "is required when provenance is Nested, and absent when it is Dynamic",
            "self.provenance == 'Imported' || (self.provenance == 'Nested') == has(self.baseDataset)",
        ),
        immutable("type"),
        rule(
            "volumeMode",
            "is immutable, except that it can become Filesystem after wantsFilesystem was set",
            "self.volumeMode == oldSelf.volumeMode || self.volumeMode == 'Block' || \
             (has(oldSelf.wantsFilesystem) && oldSelf.wantsFilesystem)",
        ),
        immutable("attach"),
        immutable_optional("authentication"),
        rule(
            "volBlockSize",
            "is immutable once it is set",
            "!has(oldSelf.volBlockSize) || oldSelf.volBlockSize == '' || \
             (has(self.volBlockSize) && self.volBlockSize == oldSelf.volBlockSize)",
        ),
        immutable_optional("encryptionKeyRef"),
        immutable("volName"),
        immutable("volumeID"),
        immutable_optional("sourceSnapshotID"),
        immutable_optional("sourceVolumeID"),
        rule(
            "nfsExportCIDRs",
            "is required when type is filesystem",
            "self.type != 'filesystem' || (has(self.nfsExportCIDRs) && size(self.nfsExportCIDRs) > 0)",
        ),
    ]);
    // `tuningBefore` is a copy of values that were already validated, so it does not need the pattern.
    let before = &mut spec["properties"]["tuningBefore"]["properties"];
    schema::remove(&mut before["keyRetention"], &["pattern"]);
    let columns = [
        ["Pool", "string", ".spec.pool"],
        ["Type", "string", ".spec.type"],
        ["Capacity", "integer", ".spec.capacity"],
        STATE,
        AGE,
        ["Host", "string", ".spec.ownerNode"],
        ["Replica", "date", ".status.replicatedAt"],
        ["Move", "string", ".status.move.phase"],
    ];
    // zfs-localpv also has the short name `zv`, and kubectl may pick either.
    let definition = definition::<Volume>(&["zvoltvol", "zv"], &columns, schema);
    with_selectable(definition, &[HOST_FIELD, POOL_FIELD])
}

fn snapshot() -> Value {
    let mut schema = schema::of::<Snapshot>();
    let required = [
        "volumeID",
        "volumeUID",
        "volumeMode",
        "fsType",
        "volBlockSize",
    ];
    let required = required.map(|f| format!("self.members[0].{f} == oldSelf.members[0].{f}"));
    let optional = ["filesystemUUID", "encryptionKeyRef", "nfsRootUser"];
    let optional = optional.map(|f| same_optional(&format!("members[0].{f}")));
    // A pool can move to another host, and can get another GUID. A single snapshot also follows its volume to another pool.
    schema["properties"]["spec"][RULES] = json!([{
        "rule": format!(
            "self.snapName == oldSelf.snapName && self.kind == oldSelf.kind && self.pool == oldSelf.pool && \
             self.members == oldSelf.members || (self.poolGUID != oldSelf.poolGUID && self.snapName == oldSelf.snapName && \
             self.kind == 'Single' && oldSelf.kind == 'Single' && size(self.members) == 1 && {} && {})",
            required.join(" && "),
            optional.join(" && "),
        ),
        "message": "spec is immutable, but for ownerNode and poolGUID, and for the pool and datasetPath of a single snapshot that gets another poolGUID",
    }]);
    let columns = [
        ["Pool", "string", ".spec.pool"],
        ["Kind", "string", ".spec.kind"],
        STATE,
        AGE,
    ];
    with_selectable(
        definition::<Snapshot>(&["zs"], &columns, schema),
        &[HOST_FIELD],
    )
}

fn volume_import() -> Value {
    let mut schema = schema::of::<VolumeImport>();
    schema["properties"]["spec"][RULES] = json!([
        {"rule": "self == oldSelf", "message": "spec is immutable"},
        rule("deletionPolicy", "must be Retain", "self.deletionPolicy == 'Retain'"),
    ]);
    // This status was first released with different limits than the same types have elsewhere. Keep those limits, so that stored
    // objects stay valid.
    let status = &mut schema["properties"]["status"]["properties"];
    schema::remove(&mut status["actualCapacity"], &["minimum"]);
    let condition = &mut status["conditions"]["items"]["properties"];
    condition["type"]["maxLength"] = 64.into();
    condition["reason"]["maxLength"] = 256.into();
    schema::remove(&mut condition["reason"], &["minLength", "pattern"]);
    schema::remove(&mut condition["observedGeneration"], &["minimum"]);
    let columns = [
        ["Path", "string", ".spec.backendPath"],
        STATE,
        ["Handle", "string", ".status.volumeHandle"],
        AGE,
    ];
    definition::<VolumeImport>(&["zvi"], &columns, schema)
}

fn pool() -> Value {
    let mut schema = schema::of::<Pool>();
    schema["properties"]["spec"][RULES] = json!([immutable("poolGUID")]);
    let columns = [
        ["Pool", "string", ".status.name"],
        ["Host", "string", ".status.node"],
        ["Since", "date", ".status.since"],
        ["Health", "string", ".status.health"],
        ["Address", "string", ".status.address"],
    ];
    definition::<Pool>(&["zp"], &columns, schema)
}

fn storage_node() -> Value {
    let mut schema = schema::of::<StorageNode>();
    schema["properties"]["spec"][RULES] = json!([immutable("nodeName")]);
    let columns = [
        ["Node", "string", ".spec.nodeName"],
        ["Domain", "string", ".status.networkDomain"],
        ["Observed", "date", ".status.observedAt"],
        AGE,
        ["Access", "string", ".status.access.mode"],
        ["Gap", "string", ".status.access.gaps[0].reason"],
    ];
    definition::<StorageNode>(&["zn"], &columns, schema)
}

/// A CEL rule for a field of the spec. Its message begins with the field.
fn rule(field: &str, message: &str, rule: &str) -> Value {
    json!({"rule": rule, "message": format!("spec.{field} {message}"), "fieldPath": format!(".{field}")})
}

/// The immutability rule for a field that is required or has a default.
fn immutable(field: &str) -> Value {
    let same = format!("self.{field} == oldSelf.{field}");
    rule(field, "is immutable", &same)
}

/// The immutability rule for a field that may be absent. The field can be neither added nor removed.
fn immutable_optional(field: &str) -> Value {
    rule(field, "is immutable", &same_optional(field))
}

/// The rule for a field that says where a volume is. `same` is the expression for an unchanged field.
fn movable(field: &str, same: &str) -> Value {
    let is_ours = "self.provenance != 'Imported' && oldSelf.provenance != 'Imported'";
    let allowed = format!("{same} || ({is_ours} && {})", has_risen("arrival"));
    rule(
        field,
        "is immutable, except in a move or a failover",
        &allowed,
    )
}

/// The expression for a write that raises the number of the arrival at this path.
fn has_risen(path: &str) -> String {
    format!(
        "has(self.{path}) && self.{path}.number > (has(oldSelf.{path}) ? oldSelf.{path}.number : 0)"
    )
}

/// The expression for an unchanged field that may be absent.
fn same_optional(field: &str) -> String {
    let (new, old) = (format!("self.{field}"), format!("oldSelf.{field}"));
    format!("has({new}) == has({old}) && (!has({new}) || {new} == {old})")
}

fn with_selectable(mut definition: Value, fields: &[&str]) -> Value {
    let fields = fields
        .iter()
        .map(|field| json!({"jsonPath": format!(".{field}")}));
    definition["spec"]["versions"][0]["selectableFields"] = fields.collect();
    definition
}

fn definition<T: Resource>(short_names: &[&str], columns: &[Column], schema: Value) -> Value {
    let columns: Vec<_> = columns
        .iter()
        .map(|[name, kind, path]| json!({"name": name, "type": kind, "jsonPath": path}))
        .collect();
    json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{}.{DRIVER_NAME}", T::PLURAL)},
        "spec": {
            "group": DRIVER_NAME,
            "scope": "Namespaced",
            "names": {
                "kind": T::API_KIND,
                "listKind": format!("{}List", T::API_KIND),
                "plural": T::PLURAL,
                "singular": T::API_KIND.to_lowercase(),
                "shortNames": short_names,
            },
            "versions": [{
                "name": VERSION,
                "served": true,
                "storage": true,
                "subresources": {"status": {}},
                "additionalPrinterColumns": columns,
                "schema": {"openAPIV3Schema": schema},
            }],
        },
    })
}
