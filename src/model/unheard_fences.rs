//! The condition of a volume whose next admission waits until the pool has recorded a fence (rule 4).
//!
//! Older agents and definitions keep a condition, but would not keep a new field. So its message lists the entries of that record.

use super::event::reason;
use super::object::{Verdict, set_condition};
use super::volume::{Volume, VolumeStatus};

/// The type of the condition.
pub const CONDITION: &str = "FencedUnheard";
const PREFIX: &str = "the next admission waits until the pool has recorded these fences: ";

/// The words of the list, newest first.
pub fn carried(volume: &Volume) -> impl Iterator<Item = &str> {
    let list = volume
        .condition(CONDITION)
        .and_then(|c| c.message.strip_prefix(PREFIX));
    list.unwrap_or_default().split_whitespace()
}

/// Sets the condition. Without entries, it asks the agent to add those of the fence that is due.
pub fn carry(status: &mut VolumeStatus, entries: &[String], generation: i64, now: &str) {
    let verdict = Verdict {
        kind: CONDITION,
        status: "True",
        reason: reason::NODE_FENCED,
        message: &format!("{PREFIX}{}", entries.join(" ")),
    };
    set_condition(&mut status.conditions, verdict, generation, now);
}
