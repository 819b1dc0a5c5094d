//! Finds the classes and volumes in a file, and explains a file that has none or cannot be read.

use std::collections::BTreeSet;

use super::class::{self, Kind};
use super::report::FileReport;
use super::tree::{Node, SyntaxError, Value};
use super::written::report_repeated_keys;
use super::{hcl, nomad, text, yaml};
use crate::model::parameters::printable;

/// The message for a file that still has the placeholders of a template.
pub(super) const TEMPLATE: &str =
    "{{ … }} belongs to a template: check what it renders, as in `helm template … | zvolt check -`";

/// Checks the content of a file. `name` is used for the report, and its extension as a hint at the format.
pub(super) fn check(name: &str, bytes: &[u8]) -> FileReport {
    let mut report = FileReport::new(name);
    let text::Decoded { text, oddity } = match text::decode(bytes) {
        Ok(decoded) => decoded,
        Err(problem) => {
            report.findings.error(None, problem);
            return report;
        }
    };
    let is_json = text.trim_start().starts_with(['{', '[']);
    let is_hcl = !is_json && (name.ends_with(".hcl") || hcl::is_hcl(&text));
    let (documents, error) = match is_hcl.then(|| hcl::parse(&text)) {
        Some(Ok(document)) => (vec![document], None),
        Some(Err(error)) => (Vec::new(), Some(error)),
        None => yaml::parse(&text),
    };
    let mut others = BTreeSet::new();
    for document in &documents {
        if (is_hcl || is_json) && nomad::is_volume(document) {
            let mut volume = nomad::check(document);
            if let Some(oddity) = oddity {
                let problem =
                    format!("the file {oddity}, which Nomad cannot read: save it as plain UTF-8");
                volume.findings.error(1, problem);
            }
            report.objects.push(volume);
        } else if !is_hcl {
            find_classes(document, None, &mut report, &mut others);
        }
    }
    if let Some(error) = error {
        let format = match (is_hcl, is_json) {
            (true, _) => "HCL",
            (_, true) => "JSON",
            _ => "YAML",
        };
        let (line, problem) = explain(&error, &text, format);
        let problem = format!("{problem}; the file was not checked beyond the last whole document");
        report.findings.error(line, problem);
    } else if report.objects.is_empty() {
        let problem = explain_nothing_found(&documents, &others);
        report.findings.error(None, problem);
    }
    report
}

/// Checks an object of Kubernetes or the items of a list, and adds the kinds that are not classes to `others`. The items of a
/// StorageClassList need not name their kind, so `implied` has it.
fn find_classes(
    node: &Node,
    implied: Option<Kind>,
    report: &mut FileReport,
    others: &mut BTreeSet<String>,
) {
    if let Value::List(items) = &node.value {
        let before = report.objects.len();
        for item in items {
            find_classes(item, None, report, others);
        }
        if report.objects.len() > before {
            let problem = "kubectl does not read a bare list: separate the objects with ---, or make them the items of kind: List";
            report.findings.error(node.line, problem);
        }
        return;
    }
    let kind = node.text_of("kind");
    let named = Kind::resembling(kind);
    let implied = implied.filter(|_| kind.is_empty());
    if let Some(class) = named.or(implied).or_else(|| kind_by_fields(node)) {
        let class = class::check(node, class, implied.is_some());
        return report.objects.push(class);
    }
    // Without a `---` between two objects, the second one hides the first.
    report_repeated_keys(node.entries(), &mut report.findings);
    // kubectl takes any object with items for a list, whatever its kind.
    if let Some(items) = node.get("items") {
        let of = kind.strip_suffix("List").and_then(Kind::resembling);
        for item in items.items() {
            find_classes(item, of, report, others);
        }
    } else if !kind.is_empty() {
        others.insert(printable(kind));
    }
}

/// Recognizes a class whose kind is missing or garbled, so that it is not skipped like an object of another kind.
fn kind_by_fields(node: &Node) -> Option<Kind> {
    let version = node.text_of("apiVersion");
    let is_of_storage = version.is_empty() || version.starts_with("storage.k8s.io/");
    let fields = [
        ("provisioner", Kind::Storage),
        ("driverName", Kind::Attributes),
    ];
    let mut found = fields.into_iter().filter(|_| is_of_storage);
    found.find_map(|(field, kind)| node.get(field).map(|_| kind))
}

/// The line and the cause of a syntax error. The parser's own words rarely name the usual causes.
fn explain(error: &SyntaxError, text: &str, format: &str) -> (usize, String) {
    let lines = || std::iter::zip(1.., text.lines());
    // A template is usually found out on the line of its first action, or a little later. Actions further up are in the texts of
    // objects that were read, such as the messages of alerts.
    let is_near = |number: usize| (error.line.saturating_sub(3)..=error.line).contains(&number);
    let action = lines().find(|(number, line)| is_near(*number) && line.contains("{{"));
    let action = action.or_else(|| lines().find(|(_, line)| line.trim_start().starts_with("{{")));
    if let Some((number, _)) = action {
        return (number, TEMPLATE.to_owned());
    }
    // The parser may also blame the value before a line that is wrongly indented.
    let suspects = lines().filter(|(number, _)| is_near(*number) || *number == error.line + 1);
    let mut causes =
        suspects.filter_map(|(number, line)| Some((number, usual_cause(line, format)?)));
    let (line, cause) = causes.next().unwrap_or((error.line, &error.message));
    (line, format!("invalid {format}: {cause}"))
}

/// What is wrong with a line, if it is one of the things that editors and copying do to a file.
fn usual_cause(line: &str, format: &str) -> Option<&'static str> {
    let content = line.trim_start();
    let indentation = &line[..line.len() - content.len()];
    if indentation.contains('\u{a0}') || content.contains(":\u{a0}") {
        Some("the line has no-break spaces, as copied from a web page: use plain spaces")
    } else if format == "YAML" && indentation.contains('\t') {
        Some("the line is indented with a tab: use spaces")
    } else if content.starts_with("```") {
        Some("the line is a code fence of Markdown: remove it")
    } else if format != "HCL" && content.starts_with("//") {
        Some("a comment with // is not allowed: remove it")
    } else if content.contains('\u{1b}') {
        Some("the line has the colour codes of a terminal: save the output without colours")
    } else {
        None
    }
}

fn explain_nothing_found(documents: &[Node], others: &BTreeSet<String>) -> String {
    let has = |key: &str| documents.iter().any(|document| document.get(key).is_some());
    let is_empty = |document: &Node| match &document.value {
        Value::Map(entries) => entries.is_empty(),
        value => matches!(value, Value::Null),
    };
    let reason = if documents.iter().all(is_empty) {
        "the file is empty, or has only comments".to_owned()
    } else if has("pool") || has("storageClasses") || has("attributesClasses") {
        "these are the values of a chart: check what it renders, as in `helm template … | zvolt check -`".to_owned()
    } else if others.contains("HelmRelease") {
        "a HelmRelease has only the values of a chart: check what it renders, as in \
         `yq .spec.values FILE | helm template CHART --values - | zvolt check -`"
            .to_owned()
    } else if others.contains("Application") {
        "an Application only names a chart: check what it renders, as in `argocd app manifests NAME | zvolt check -`".to_owned()
    } else if has("job") {
        "this is a Nomad job: check the file for `nomad volume create` instead".to_owned()
    } else {
        let mut reason =
            "the file has no StorageClass, VolumeAttributesClass or CSI volume of Nomad".to_owned();
        if !others.is_empty() {
            let kinds: Vec<&str> = others.iter().take(8).map(String::as_str).collect();
            reason += &format!(", only {}", kinds.join(", "));
        }
        reason
    };
    format!("nothing to check: {reason}")
}
