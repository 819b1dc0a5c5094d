//! Generates the tables of the reasons that conditions and Events can have.

use super::{code, format_table};
use crate::model::reason::Reason;
use crate::model::storage_node::PoolStatus;
use crate::model::{event, volume, volume_import};

pub(super) fn of_events() -> String {
    let reasons = volume::reason::ALL.iter().chain(event::reason::ALL);
    let rows = reasons.map(|reason| {
        let Reason {
            name,
            on,
            meaning,
            remedy,
        } = reason;
        [
            code(name),
            (*on).into(),
            sentence(meaning),
            (*remedy).into(),
        ]
    });
    format_table(["reason", "on", "what has happened", "what to do"], rows)
}

pub(super) fn of_imports() -> String {
    let rows = volume_import::reason::ALL.iter();
    let rows = rows.map(|r| [code(r.name), sentence(r.meaning), r.remedy.into()]);
    format_table(["reason", "what is wrong", "remedy"], rows)
}

/// Formats a table cell: drops the final full stop if the text is a single sentence.
fn sentence(text: &str) -> String {
    let text = text.trim();
    match text.strip_suffix('.') {
        Some(one) if !one.contains(". ") => one.to_owned(),
        _ => text.to_owned(),
    }
}

#[test]
fn each_state_of_a_pool_has_a_documented_reason() {
    // The states in which zpool(8) reports an imported pool.
    for health in ["ONLINE", "DEGRADED", "SUSPENDED", "FAULTED", "UNAVAIL"] {
        let pool = PoolStatus {
            health: health.into(),
            ..PoolStatus::default()
        };
        let reason = pool.health_reason();
        assert!(
            event::reason::ALL.iter().any(|r| r.name == reason),
            "{reason}"
        );
    }
}
