//! The output of `zvolt adopt`.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use serde_json::{Value, json};

use super::super::output::format_size;
use super::{DatasetReport, State};
use crate::model::persistent_volume::{persistent_volume, set_node_secret};
use crate::model::volume::Volume;

/// Formats the reports as a table. It fits 80 columns if the handles are Kubernetes' usual `pvc-UUID`.
pub(super) fn table(datasets: &[DatasetReport], has_written: bool) -> String {
    let mut text = String::new();
    if datasets.is_empty() {
        return "no volumes of zvolt here\n".to_owned();
    }
    let _ = writeln!(
        text,
        "{:<42} {:>9} {:<4} {:<9} CLAIM",
        "VOLUME", "SIZE", "FS", "STATE"
    );
    for report in datasets {
        let state = match report.state {
            State::Known => "known",
            State::Adoptable => "adoptable",
            State::Adopted => "adopted",
            State::Refused => "refused",
            State::Deleted => "deleted",
            State::Copy => "copy",
        };
        let (name, size, fs, claim) = match &report.volume {
            None => (
                report.dataset.escape_debug().to_string(),
                "-".into(),
                "-",
                String::new(),
            ),
            Some(volume) => {
                let claim = volume.spec.claim.as_ref();
                (
                    volume.metadata.name.clone(),
                    format_size(volume.spec.capacity),
                    fs_type(volume),
                    claim.map_or(String::new(), |c| {
                        let claim = format!("{}/{}", c.namespace, c.name);
                        claim.escape_debug().to_string()
                    }),
                )
            }
        };
        let row = format!("{name:<42} {size:>9} {fs:<4} {state:<9} {claim}");
        let _ = writeln!(text, "{}", row.trim_end());
        for reason in report.reason.iter().chain(&report.notes) {
            let _ = writeln!(text, "  ! {reason}");
        }
    }
    text.push_str(&snapshot_summary(datasets));
    let is_adoptable = |report: &DatasetReport| {
        let mut states = report.snapshot_states.values().chain([&report.state]);
        states.any(|state| *state == State::Adoptable)
    };
    if !has_written && datasets.iter().any(is_adoptable) {
        text.push_str(
            "\nNothing was written. Run the same command with --yes to write the objects.\n",
        );
    }
    text
}

/// Returns a Kubernetes List with a PersistentVolume for each existing Volume, and warnings for the user. `secret` is the namespace and
/// name of the Secret with which nodes authenticate.
pub(super) fn persistent_volumes(
    datasets: &[DatasetReport],
    class: &str,
    secret: Option<&(String, String)>,
) -> (Value, Vec<String>) {
    let (mut items, mut warnings) = (Vec::new(), Vec::new());
    for report in datasets {
        let (State::Known | State::Adopted, Some(volume)) = (report.state, &report.volume) else {
            continue;
        };
        let handle = &volume.metadata.name;
        warnings.extend(report.notes.iter().map(|note| format!("{handle}: {note}")));
        let mut object = persistent_volume(volume, class);
        match (volume.needs_node_secret(), secret) {
            (false, _) => {}
            (true, Some((namespace, name))) => set_node_secret(&mut object, namespace, name),
            (true, None) => warnings.push(format!(
                "{handle}: nodes must authenticate: unless the storage host is closed, pass --node-secret"
            )),
        }
        items.push(object);
    }
    let list = json!({"apiVersion": "v1", "kind": "List", "items": items});
    (list, warnings)
}

/// Counts the snapshots by state.
fn snapshot_summary(datasets: &[DatasetReport]) -> String {
    let all: usize = datasets.iter().map(|report| report.snapshots).sum();
    // Collect by name, so that a group snapshot is counted once and not for each of its volumes.
    let states: BTreeMap<&String, State> = datasets
        .iter()
        .flat_map(|report| &report.snapshot_states)
        .map(|(name, state)| (name, *state))
        .collect();
    let count = |wanted: State| states.values().filter(|state| **state == wanted).count();
    let with_object: usize = datasets
        .iter()
        .map(|report| report.snapshot_states.len())
        .sum();
    let counts = [
        ("known", count(State::Known)),
        ("adoptable", count(State::Adoptable)),
        ("adopted", count(State::Adopted)),
        ("refused", count(State::Refused)),
        ("without a Snapshot object", all - with_object),
    ];
    let counts: Vec<String> = counts
        .iter()
        .filter(|(_, count)| *count > 0)
        .map(|(state, count)| format!("{count} {state}"))
        .collect();
    match counts.as_slice() {
        [] => String::new(),
        counts => format!("\nSnapshots: {}\n", counts.join(", ")),
    }
}

fn fs_type(volume: &Volume) -> &'static str {
    volume.filesystem_name().unwrap_or("raw")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::conformance;

    fn volume() -> Volume {
        let mut volume = conformance::volume("pvc-1");
        volume.status.was_ready = true;
        volume
    }

    #[test]
    fn the_table_fits_80_columns_and_says_that_nothing_was_written() {
        let mut volume = volume();
        volume.metadata.name = format!("pvc-{}", uuid::Uuid::from_u128(7));
        let report = |state, reason: Option<&str>, volume| DatasetReport {
            dataset: "tank/csi/block/x".into(),
            state,
            reason: reason.map(str::to_owned),
            notes: vec!["it has no record".into()],
            snapshots: 2,
            snapshot_states: [("snap-1".to_owned(), State::Adoptable)].into(),
            volume,
        };
        let datasets = [
            report(State::Adoptable, None, Some(volume)),
            report(State::Refused, Some("it has no handle property"), None),
        ];
        let text = table(&datasets, false);
        assert!(
            text.lines().all(|line| line.chars().count() <= 80),
            "{text}"
        );
        for words in [
            "1 GiB",
            "! it has no handle",
            "! it has no record",
            "Snapshots: 1 adoptable, 2 without a Snapshot object",
            "--yes",
        ] {
            assert!(text.contains(words), "{words}: {text}");
        }
    }

    #[test]
    fn the_persistent_volume_of_an_authenticated_volume_names_the_secret() {
        let mut volume = volume();
        volume.spec.authentication = Some(crate::model::authentication::Method::MutualChap);
        let datasets = [DatasetReport {
            dataset: volume.dataset(),
            state: State::Known,
            reason: None,
            notes: Vec::new(),
            snapshots: 0,
            snapshot_states: BTreeMap::new(),
            volume: Some(volume),
        }];
        let (_, warnings) = persistent_volumes(&datasets, "", None);
        assert!(warnings.concat().contains("--node-secret"), "{warnings:?}");
        let secret = ("zvolt-system".to_owned(), "nodes".to_owned());
        let (list, warnings) = persistent_volumes(&datasets, "", Some(&secret));
        assert!(warnings.is_empty(), "{warnings:?}");
        for field in ["nodeStageSecretRef", "nodePublishSecretRef"] {
            let wanted = json!({"namespace": "zvolt-system", "name": "nodes"});
            assert_eq!(list["items"][0]["spec"]["csi"][field], wanted);
        }
    }
}
