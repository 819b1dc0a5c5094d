//! Judges a StorageClass or a VolumeAttributesClass as the API server, external-provisioner and the driver do, in that order.

use super::convert::{self, is_placeholder};
use super::file::TEMPLATE;
use super::report::{Findings, ObjectReport};
use super::risks;
use super::tree::{Node, Value};
use super::usage::Usage;
use super::written::{Written, report_repeated_keys};
use crate::model::names::is_object_name;
use crate::model::parameters::{closest, is_of_another_driver, is_secret_key, printable};
use crate::model::volume::{FsType, VolumeType};
use crate::model::{DRIVER_NAME, quote};

/// The prefix of the parameters that external-provisioner reserves for itself.
const RESERVED: &str = "csi.storage.k8s.io/";
pub(super) const FS_TYPE: &str = "csi.storage.k8s.io/fstype";
pub(super) const RECLAIM_POLICIES: [&str; 2] = ["Delete", "Retain"];
pub(super) const BINDING_MODES: [&str; 2] = ["Immediate", "WaitForFirstConsumer"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Storage,
    Attributes,
}

impl Kind {
    /// The kind that `text` names, even if it is misspelled. Otherwise a typo would make the check pass over the class.
    pub(super) fn resembling(text: &str) -> Option<Self> {
        let is_close = |kind: &Self| {
            text.len().abs_diff(kind.name().len()) <= 1 && closest(text, [kind.name()]).is_some()
        };
        [Self::Storage, Self::Attributes].into_iter().find(is_close)
    }

    fn name(self) -> &'static str {
        match self {
            Self::Storage => "StorageClass",
            Self::Attributes => "VolumeAttributesClass",
        }
    }

    fn driver_field(self) -> &'static str {
        match self {
            Self::Storage => "provisioner",
            Self::Attributes => "driverName",
        }
    }

    fn api_versions(self) -> &'static [&'static str] {
        match self {
            Self::Storage => &["storage.k8s.io/v1"],
            Self::Attributes => &[
                "storage.k8s.io/v1",
                "storage.k8s.io/v1beta1",
                "storage.k8s.io/v1alpha1",
            ],
        }
    }

    fn fields(self) -> Vec<&'static str> {
        let mut fields = vec!["apiVersion", "kind", "metadata", "parameters"];
        fields.push(self.driver_field());
        if self == Self::Storage {
            fields.extend([
                "reclaimPolicy",
                "volumeBindingMode",
                "allowVolumeExpansion",
                "allowedTopologies",
                "mountOptions",
            ]);
        }
        fields
    }
}

/// Checks a class. `is_implied` says that it is the item of a list that names its kind and version.
pub(super) fn check(class: &Node, kind: Kind, is_implied: bool) -> ObjectReport {
    let name = class.get("metadata").map_or("", |m| m.text_of("name"));
    let mut report = ObjectReport::new(kind.name(), name, class.line);
    let findings = &mut report.findings;
    if let Some(line) = find_template(class) {
        findings.error(line, TEMPLATE);
        return report;
    }
    report_repeated_keys(class.entries(), findings);
    let entries = class.get("parameters").map_or(&[][..], Node::entries);
    let driver = class.text_of(kind.driver_field());
    if !is_meant_for_zvolt(driver) {
        report.other_driver = Some(driver.to_owned());
        if kind == Kind::Storage {
            let written = Written::new(entries, class.line, &mut Findings::default());
            report.converted = convert::convert(class, name, &written);
        }
        return report;
    }
    if !is_implied {
        check_word(class, "kind", &[kind.name()], findings);
        check_word(class, "apiVersion", kind.api_versions(), findings);
    }
    check_word(class, kind.driver_field(), &[DRIVER_NAME], findings);
    check_name(class, findings);
    check_field_names(class, kind, findings);
    let mut written = Written::new(entries, class.line_of("parameters"), findings);
    for entry in &written.entries {
        let subject = format!("parameter {}", printable(&entry.key));
        require_quotes(&entry.node, entry.line, &subject, findings);
    }
    risks::check_parameters(&written, findings);
    if kind == Kind::Attributes {
        written.check_changes(findings);
        return report;
    }
    // zfs-csi has the same name as zvolt, so only its keys give it away.
    if written.pairs().any(|(key, _)| is_of_another_driver(key)) {
        report.converted = convert::convert(class, name, &written);
    }
    check_storage_fields(class, findings);
    let fs_type = check_as_provisioner(&mut written, findings);
    check_as_driver(class, &written, fs_type, findings);
    report
}

/// Whether a class names zvolt, no driver at all, or something that was probably meant to be zvolt.
fn is_meant_for_zvolt(driver: &str) -> bool {
    driver.is_empty()
        || driver.to_ascii_lowercase().contains("zvolt")
        || closest(driver, [DRIVER_NAME]).is_some()
}

/// The line of the first value with an action of a template. The annotations are left out, because they may hold anything.
fn find_template(node: &Node) -> Option<usize> {
    let entries = node.entries().iter().filter(|e| e.key != "annotations");
    // democratic-csi has templates of its own in this parameter.
    let entries = entries.filter(|entry| !entry.key.ends_with("datasetProperties"));
    let mut children = entries.map(|entry| &entry.node).chain(node.items());
    match node.text() {
        Some(text) => text.contains("{{").then_some(node.line),
        None => children.find_map(find_template),
    }
}

/// Checks that a field has exactly one of these values.
fn check_word(class: &Node, field: &str, allowed: &[&str], findings: &mut Findings) {
    let found = match class.text_of(field) {
        text if allowed.contains(&text) => return,
        "" => "missing".to_owned(),
        text => quote(text),
    };
    let problem = format!("{field} is {found}: write {}", allowed.join(" or "));
    findings.error(class.line_of(field), problem);
}

fn check_name(class: &Node, findings: &mut Findings) {
    let metadata = class.get("metadata").unwrap_or(class);
    if class.get("metadata").is_some() {
        report_repeated_keys(metadata.entries(), findings);
    }
    let line = metadata.line_of("name");
    match class.get("metadata").and_then(|m| m.get("name")) {
        Some(name) if name.text().is_some_and(is_object_name) => {
            require_quotes(name, line, "metadata.name", findings);
        }
        Some(_) => findings.error(
            line,
            "metadata.name is invalid: use only lower-case letters, digits, '-' and '.'",
        ),
        None if metadata.get("generateName").is_some() => {}
        None => findings.error(line, "metadata.name is missing"),
    }
}

fn check_field_names(class: &Node, kind: Kind, findings: &mut Findings) {
    let fields = kind.fields();
    let unknown = class.entries().iter();
    for entry in unknown.filter(|entry| !fields.contains(&entry.key.as_str())) {
        let advice = match closest(&entry.key, fields.iter().copied()) {
            _ if entry.key.starts_with('\u{a0}') => {
                "indent it with plain spaces instead of no-break spaces".to_owned()
            }
            _ if entry.key == "spec" => "move its fields to the top level".to_owned(),
            Some(meant) => format!("did you mean {meant}?"),
            None => "remove it, or indent it below parameters or metadata".to_owned(),
        };
        let (key, kind) = (printable(&entry.key), kind.name());
        findings.error(
            entry.line,
            format!("{key} is not a field of a {kind}: {advice}"),
        );
    }
    if class
        .get("parameters")
        .is_some_and(|node| !matches!(node.value, Value::Map(_)))
    {
        findings.error(
            class.line_of("parameters"),
            "parameters must be a map: write each as `key: value`, with a space after the colon and no dash",
        );
    }
}

/// Reports a scalar that the API server refuses where it needs a string.
fn require_quotes(node: &Node, line: usize, subject: &str, findings: &mut Findings) {
    let (text, read_as) = match &node.value {
        Value::Number(text) => (text, "a number"),
        Value::Truth(text) => (text, "true or false"),
        _ => return,
    };
    findings.error(
        line,
        format!(
            "{subject}: needs quotes, because Kubernetes reads it as {read_as} and refuses the class: write {}",
            quote(text)
        ),
    );
}

fn check_storage_fields(class: &Node, findings: &mut Findings) {
    for (field, allowed) in [
        ("reclaimPolicy", RECLAIM_POLICIES),
        ("volumeBindingMode", BINDING_MODES),
    ] {
        if class.get(field).is_some() {
            check_word(class, field, &allowed, findings);
        }
    }
    if let Some(node) = class.get("allowVolumeExpansion")
        && !matches!(node.value, Value::Truth(_))
    {
        let problem = "allowVolumeExpansion must be true or false, without quotes";
        findings.error(node.line, problem);
    }
    let Some(options) = class.get("mountOptions") else {
        return;
    };
    if !matches!(options.value, Value::List(_))
        || options.items().iter().any(|item| item.text().is_none())
    {
        let problem = "mountOptions must be a list of texts, such as [noatime, commit=30]";
        findings.error(class.line_of("mountOptions"), problem);
    }
    for item in options.items() {
        require_quotes(item, item.line, "mountOptions", findings);
    }
}

/// Checks the keys that external-provisioner reads, and removes those that it refuses. Returns the filesystem that it puts into the
/// volume's capability.
fn check_as_provisioner<'a>(written: &mut Written<'a>, findings: &mut Findings) -> Option<&'a str> {
    written.entries.retain(|entry| {
        let key = entry.key.as_str();
        let is_allowed = !key.starts_with(RESERVED) || key == FS_TYPE || is_secret_key(key);
        if !is_allowed {
            let advice = match closest(key, [FS_TYPE]) {
                Some(meant) => format!("write {meant}"),
                None => "remove it, or correct its spelling".to_owned(),
            };
            let key = printable(key);
            let problem =
                format!("parameter {key}: Kubernetes does not allow this key in a class: {advice}");
            findings.error(entry.line, problem);
        }
        is_allowed
    });
    for entry in written.entries.iter().filter(|e| is_secret_key(&e.key)) {
        let partner = match entry.key.strip_suffix("space") {
            Some(name) => name.to_owned(),
            None => format!("{}space", entry.key),
        };
        let mut pairs = written.pairs();
        if !pairs.any(|(key, value)| key == partner && !value.is_empty()) {
            let problem = format!("parameter {}: also needs {partner}", entry.key);
            findings.error(entry.line, problem);
        }
    }
    let all = written.entries.iter().copied();
    let mut fs_types = all.filter(|e| e.key == FS_TYPE || e.key.eq_ignore_ascii_case("fstype"));
    let first = fs_types.next()?;
    if let Some(second) = fs_types.find(|entry| entry.key != first.key) {
        let problem = format!(
            "parameter {}: Kubernetes refuses it together with {}: keep only {FS_TYPE}",
            second.key, first.key
        );
        findings.error(second.line, problem);
    }
    first.node.text()
}

fn check_as_driver(
    class: &Node,
    written: &Written<'_>,
    fs_type: Option<&str>,
    findings: &mut Findings,
) {
    let verdict = written.check_creation(VolumeType::Block, findings);
    let parameters = &verdict.parameters;
    let on_zvol = parameters.fs_type.unwrap_or_default();
    if parameters.volume_type == VolumeType::Block && !verdict.is_fs_type_refused {
        written.check_mkfs(on_zvol, &parameters.mkfs_options, findings);
    }
    if fs_type.is_none() && on_zvol != FsType::default() {
        let problem = format!(
            "Kubernetes does not recognize this key, and asks for its default filesystem: write {FS_TYPE}"
        );
        findings.error(written.line_of("fsType"), problem);
    }
    let (lines, options): (Vec<usize>, Vec<String>) = mount_options(class).unzip();
    let fs_type = fs_type.filter(|_| !verdict.is_fs_type_refused);
    let usage = Usage {
        parameters: Some(parameters),
        ..Usage::of_class(
            parameters.volume_type,
            fs_type.unwrap_or_default(),
            &options,
        )
    };
    let refusals = usage.refusals();
    if refusals.is_empty() {
        risks::check_mount_options(&options, class.line_of("mountOptions"), findings);
    }
    for refusal in refusals {
        let line = match refusal.option {
            Some(index) => lines[index],
            None if refusal.message.contains("fs_type") => written.line_of("fsType"),
            None => class.line_of("mountOptions"),
        };
        findings.error(line, refusal.message);
    }
    let has_secret = |call: &str| {
        let names = [
            format!("{RESERVED}{call}-secret-name"),
            format!("{RESERVED}secret-name"),
        ];
        written
            .pairs()
            .any(|(key, _)| names.iter().any(|name| name == key))
    };
    if parameters.authentication.is_some()
        && !(has_secret("node-stage") && has_secret("node-publish"))
    {
        findings.warn(
            written.line_of("authentication"),
            format!(
                "without a Secret, nodes can authenticate only to storage hosts with --access closed or tls: for other hosts, name one in \
                 {RESERVED}node-stage-secret-name and {RESERVED}node-publish-secret-name, each with its namespace"
            ),
        );
    }
    for entry in &written.entries {
        if entry.node.text().is_some_and(is_placeholder) {
            let key = printable(&entry.key);
            let problem = format!("parameter {key}: is a placeholder: write your own value");
            findings.warn(entry.line, problem);
        }
    }
}

/// The mount options of a StorageClass, with their lines.
pub(super) fn mount_options(class: &Node) -> impl Iterator<Item = (usize, String)> {
    let items = class.get("mountOptions").map_or(&[][..], Node::items);
    items
        .iter()
        .filter_map(|item| Some((item.line, item.text()?.to_owned())))
}
