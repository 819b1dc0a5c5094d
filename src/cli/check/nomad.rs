//! Judges a file for `nomad volume create` or `nomad volume register` as Nomad and the driver do.

use super::report::{Findings, ObjectReport};
use super::risks;
use super::tree::{Entry, Node, Value};
use super::usage::Usage;
use super::written::{Written, report_repeated_keys};
use crate::model::capacity::{self, Range};
use crate::model::parameters::{DEFAULT_BLOCK, Parameters, closest, printable};
use crate::model::quote;
use crate::model::volume::{FsType, VolumeMode, VolumeType};

const FIELDS: [&str; 16] = [
    "id",
    "name",
    "namespace",
    "type",
    "plugin_id",
    "external_id",
    "snapshot_id",
    "clone_id",
    "capacity_min",
    "capacity_max",
    "capability",
    "mount_options",
    "topology_request",
    "secrets",
    "parameters",
    "context",
];

/// Nomad's access modes, and their names in CSI.
const ACCESS_MODES: [(&str, &str); 5] = [
    ("single-node-writer", "SINGLE_NODE_WRITER"),
    ("single-node-reader-only", "SINGLE_NODE_READER_ONLY"),
    ("multi-node-reader-only", "MULTI_NODE_READER_ONLY"),
    ("multi-node-single-writer", "MULTI_NODE_SINGLE_WRITER"),
    ("multi-node-multi-writer", "MULTI_NODE_MULTI_WRITER"),
];

const ATTACHMENT_MODES: [(&str, VolumeMode); 2] = [
    ("file-system", VolumeMode::Filesystem),
    ("block-device", VolumeMode::Block),
];

/// Whether a document describes a CSI volume.
pub(super) fn is_volume(document: &Node) -> bool {
    let kind = document.text_of("type");
    kind.eq_ignore_ascii_case("csi")
        || (!kind.eq_ignore_ascii_case("host") && document.get("plugin_id").is_some())
}

pub(super) fn check(volume: &Node) -> ObjectReport {
    let mut report = ObjectReport::new("Nomad volume", volume.text_of("id"), volume.line);
    let findings = &mut report.findings;
    let is_new = volume.text_of("external_id").is_empty();
    check_fields(volume, findings);
    if is_new && volume.text_of("name").is_empty() {
        findings.error(volume.line, "name is missing: zvolt names the volume by it");
    }
    let entries: Vec<Entry> = blocks(volume, "parameters")
        .flat_map(|block| block.entries().iter().cloned())
        .collect();
    let written = Written::new(&entries, volume.line_of("parameters"), findings);
    report_misread_numbers(&written, findings);
    let mount = Mount::read(volume, findings);
    risks::check_parameters(&written, findings);
    risks::check_mount_options(&mount.flags, mount.line, findings);
    let asked = mount.fs_type.trim().to_ascii_lowercase();
    let default_type = match asked.as_str() {
        "nfs" | "nfs4" | "zfs" => VolumeType::Filesystem,
        _ => VolumeType::Block,
    };
    // A volume that is only registered needs no parameters. Its type is then known only to the driver.
    if !is_new && entries.is_empty() {
        let types = [default_type, VolumeType::Filesystem];
        check_capabilities(volume, &mount, &types, None, findings);
        return report;
    }
    let parameters = written.check_creation(default_type, findings).parameters;
    let types = [parameters.volume_type];
    let volume_mode = check_capabilities(volume, &mount, &types, Some(&parameters), findings);
    let mut on_zvol = None;
    if (parameters.volume_type, volume_mode) == (VolumeType::Block, VolumeMode::Filesystem) {
        let asked = FsType::parse(&asked);
        if asked.zip(parameters.fs_type).is_some_and(|(a, b)| a != b) {
            let problem = "fs_type differs from the parameter fsType: keep only one of them";
            findings.error(mount.line, problem);
        }
        on_zvol = Some(asked.or(parameters.fs_type).unwrap_or_default());
    }
    let range = read_range(volume, findings);
    // A copy takes its filesystem and its block size from its source.
    let is_copy = ["snapshot_id", "clone_id"].map(|field| !volume.text_of(field).is_empty());
    if is_copy == [true, true] {
        let problem = "a volume has only one source: remove snapshot_id or clone_id";
        findings.error(volume.line_of("clone_id"), problem);
    } else if is_new && is_copy == [false, false] {
        if let Some(fs_type) = on_zvol {
            written.check_mkfs(fs_type, &parameters.mkfs_options, findings);
        }
        check_size(volume, range, &parameters, on_zvol, findings);
    }
    report
}

/// The blocks with this name. JSON has them as one object, or as a list of objects.
fn blocks<'a>(volume: &'a Node, name: &'a str) -> impl Iterator<Item = &'a Node> {
    let entries = volume.entries().iter().filter(move |e| e.key == name);
    entries.flat_map(|entry| match &entry.node.value {
        Value::List(items) => items.as_slice(),
        _ => std::slice::from_ref(&entry.node),
    })
}

fn check_fields(volume: &Node, findings: &mut Findings) {
    let scalars = volume.entries().iter().filter(|e| e.node.text().is_some());
    report_repeated_keys(scalars, findings);
    if !volume.text_of("type").eq_ignore_ascii_case("csi") {
        findings.error(volume.line_of("type"), "type must be \"csi\"");
    }
    for field in ["id", "plugin_id"] {
        if volume.text_of(field).is_empty() {
            findings.error(volume.line_of(field), format!("{field} is missing"));
        }
    }
    let plugin = volume.text_of("plugin_id");
    if !plugin.is_empty() && !plugin.contains("zvolt") {
        let problem = format!(
            "plugin_id is {}, and the volume was checked as if that were zvolt",
            quote(plugin)
        );
        findings.warn(volume.line_of("plugin_id"), problem);
    }
    for entry in volume.entries() {
        if let Some(meant) = closest(&entry.key, FIELDS).filter(|meant| *meant != entry.key) {
            let key = printable(&entry.key);
            let problem = format!("{key} is not a field of a volume: did you mean {meant}?");
            findings.warn(entry.line, problem);
        }
    }
}

/// Nomad turns a number into text again, but in decimal: `mode = 0770` reaches the driver as 504, which is another valid mode.
fn report_misread_numbers(written: &Written<'_>, findings: &mut Findings) {
    for entry in &written.entries {
        if let Value::Number(text) = &entry.node.value
            && !text.parse::<i64>().is_ok_and(|n| n.to_string() == *text)
        {
            let problem = format!(
                "parameter {}: needs quotes, because Nomad would pass it on with other digits: write {}",
                printable(&entry.key),
                quote(text)
            );
            findings.error(entry.line, problem);
        }
    }
}

/// Reports the keys of a block that Nomad refuses.
fn check_keys(block: &Node, name: &str, allowed: [&str; 2], findings: &mut Findings) {
    report_repeated_keys(block.entries(), findings);
    let entries = block.entries().iter();
    for entry in entries.filter(|entry| !allowed.contains(&entry.key.as_str())) {
        let (key, allowed) = (printable(&entry.key), allowed.join(" and "));
        findings.error(entry.line, format!("{name} has no {key}, only {allowed}"));
    }
}

/// The block `mount_options`.
#[derive(Default)]
struct Mount<'a> {
    line: usize,
    fs_type: &'a str,
    flags: Vec<String>,
    lines_of_flags: Vec<usize>,
}

impl<'a> Mount<'a> {
    fn read(volume: &'a Node, findings: &mut Findings) -> Self {
        let mut all = blocks(volume, "mount_options");
        let Some(block) = all.next() else {
            return Self::default();
        };
        if let Some(second) = all.next() {
            let problem = "Nomad reads only the first block mount_options: join them";
            findings.warn(second.line, problem);
        }
        check_keys(block, "mount_options", ["fs_type", "mount_flags"], findings);
        let flags = block.get("mount_flags");
        if flags.is_some_and(|flags| !matches!(flags.value, Value::List(_))) {
            let problem = "mount_flags must be a list, such as [\"noatime\"]";
            findings.error(block.line_of("mount_flags"), problem);
        }
        let flags = flags.map_or(&[][..], Node::items).iter();
        let (lines_of_flags, flags) = flags
            .map(|flag| (flag.line, flag.text().unwrap_or_default().to_owned()))
            .unzip();
        Self {
            line: block.line,
            fs_type: block.text_of("fs_type"),
            flags,
            lines_of_flags,
        }
    }
}

/// Looks up the value of a key of a capability.
fn choose<T: Copy>(
    block: &Node,
    key: &str,
    choices: &[(&str, T)],
    findings: &mut Findings,
) -> Option<T> {
    let text = block.text_of(key);
    let found = choices.iter().find(|(name, _)| *name == text);
    if found.is_none() {
        let names: Vec<&str> = choices.iter().map(|(name, _)| *name).collect();
        let problem = format!(
            "{key} is {}: write one of {}",
            quote(text),
            names.join(", ")
        );
        findings.error(block.line_of(key), problem);
    }
    found.map(|(_, choice)| *choice)
}

/// Checks that each capability works for one of the `types` that the volume may have. Returns how the volume is attached.
fn check_capabilities(
    volume: &Node,
    mount: &Mount<'_>,
    types: &[VolumeType],
    parameters: Option<&Parameters>,
    findings: &mut Findings,
) -> VolumeMode {
    if blocks(volume, "capability").next().is_none() {
        let problem = "a block capability is missing: add one with access_mode and attachment_mode";
        findings.error(volume.line, problem);
    }
    let mut first_mode = None;
    let mut reported = Vec::new();
    for block in blocks(volume, "capability") {
        let keys = ["access_mode", "attachment_mode"];
        check_keys(block, "capability", keys, findings);
        let access_mode = choose(block, "access_mode", &ACCESS_MODES, findings);
        let volume_mode = choose(block, "attachment_mode", &ATTACHMENT_MODES, findings);
        let Some((access_mode, volume_mode)) = access_mode.zip(volume_mode) else {
            continue;
        };
        if *first_mode.get_or_insert(volume_mode) != volume_mode {
            let problem = "a volume is either a file-system or a block-device: give all capabilities the same attachment_mode";
            findings.error(block.line, problem);
        }
        let refusals = types.iter().map(|&volume_type| {
            let usage = Usage {
                parameters,
                volume_type,
                access_mode,
                volume_mode,
                fs_type: mount.fs_type,
                mount_options: &mount.flags,
            };
            usage.refusals()
        });
        for refusal in refusals.min_by_key(Vec::len).unwrap_or_default() {
            // All capabilities have the same mount options, and would repeat their faults.
            if !reported.contains(&refusal.message) {
                let line = match refusal.option {
                    Some(index) => mount.lines_of_flags[index],
                    None if refusal.message.contains("fs_type") => mount.line,
                    None => block.line,
                };
                findings.error(line, &refusal.message);
                reported.push(refusal.message);
            }
        }
    }
    first_mode.unwrap_or_default()
}

fn read_range(volume: &Node, findings: &mut Findings) -> Range {
    let [min, max] = ["capacity_min", "capacity_max"].map(|field| {
        let text = volume.text_of(field);
        parse_bytes(text).unwrap_or_else(|| {
            let problem = format!("{field} is {}: write a size such as \"10GiB\"", quote(text));
            findings.error(volume.line_of(field), problem);
            0
        })
    });
    Range::new(min, max).unwrap_or_else(|_| {
        let problem = "capacity_max is less than capacity_min: raise it, or remove it";
        findings.error(volume.line_of("capacity_max"), problem);
        Range::default()
    })
}

fn check_size(
    volume: &Node,
    range: Range,
    parameters: &Parameters,
    on_zvol: Option<FsType>,
    findings: &mut Findings,
) {
    let block = match parameters.volume_type {
        VolumeType::Block => parameters.block.unwrap_or(DEFAULT_BLOCK),
        VolumeType::Filesystem => 1,
    };
    if let Err(error) = capacity::new_volume_size(range, block, on_zvol) {
        let (field, advice) = match range.limit {
            0 => ("capacity_min", "lower capacity_min"),
            _ => ("capacity_max", "raise capacity_max, or remove it"),
        };
        findings.error(volume.line_of(field), format!("{error}; {advice}"));
    }
}

/// Parses a size as Nomad does. Unlike in ZFS, `G` and `GB` are powers of 1000. An empty size is 0.
fn parse_bytes(text: &str) -> Option<i64> {
    if text.is_empty() {
        return Some(0);
    }
    let unit = text.trim_start_matches(|c: char| c.is_ascii_digit() || matches!(c, '.' | ','));
    let number = text[..text.len() - unit.len()].replace(',', "");
    let unit = unit.trim().to_ascii_lowercase();
    let unit = unit.strip_suffix('b').unwrap_or(&unit);
    let (prefix, base) = match unit.strip_suffix('i') {
        Some(prefix) if !prefix.is_empty() => (prefix, 1024_f64),
        _ => (unit, 1000_f64),
    };
    let mut powers = std::iter::zip(0.., ["", "k", "m", "g", "t", "p", "e"]);
    let (power, _) = powers.find(|(_, name)| *name == prefix)?;
    let bytes = number.parse::<f64>().ok()? * base.powi(power);
    (bytes < i64::MAX as f64).then_some(bytes as i64)
}
