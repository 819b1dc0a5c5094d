//! Warns of settings that the driver accepts, but with which a volume can lose data.

use super::report::Findings;
use super::written::Written;
use crate::model::mount_options;

pub(super) fn check_parameters(written: &Written<'_>, findings: &mut Findings) {
    for (key, value) in written.pairs() {
        let value = value.trim().to_ascii_lowercase();
        let problem = match key.trim().to_ascii_lowercase().as_str() {
            "sync" if value == "disabled" => {
                "parameter sync: with disabled, a power cut loses writes that fsync has confirmed: write standard"
            }
            "mkfsoptions" if value.contains("^has_journal") => {
                "parameter mkfsOptions: without a journal, a crash can damage the filesystem: remove ^has_journal"
            }
            _ => continue,
        };
        findings.warn(written.line_of(key), problem);
    }
}

/// `line` is where the list of options begins.
pub(super) fn check_mount_options(entries: &[String], line: usize, findings: &mut Findings) {
    let (options, _) = mount_options::split(entries);
    for risk in mount_options::risks(&options) {
        findings.warn(line, risk.to_string());
    }
}
