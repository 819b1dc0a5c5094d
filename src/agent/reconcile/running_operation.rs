//! The operation that a reconcile is carrying out, with its timeline.

use std::borrow::Cow;

use crate::ops::{Journal, Timeline};
use crate::telemetry;

/// A running operation. It gets a name only when a plan has something to do, and is not written to the journal without one.
#[derive(Debug)]
pub(crate) struct RunningOperation {
    /// The object's name.
    object: String,
    pub(crate) timeline: Timeline,
    name: Option<&'static str>,
}

impl RunningOperation {
    pub(crate) fn start(object: &str) -> Self {
        Self {
            object: object.to_owned(),
            timeline: Timeline::start("agent.reconcile", object, None),
            name: None,
        }
    }

    /// Names the operation. If it already has a different name, finishes it and starts a new one.
    pub(crate) fn switch_to(&mut self, name: &'static str, journal: &Journal) {
        if self.name.is_some_and(|running| running != name) {
            self.finish_and_restart(Ok(()), journal);
        }
        self.name = Some(name);
    }

    /// Names the operation if it has no name yet.
    pub(crate) fn name_if_unnamed(&mut self, name: &'static str) {
        self.name.get_or_insert(name);
    }

    /// Ends the operation, and starts one without a name for the same object.
    pub(crate) fn finish_and_restart(&mut self, outcome: Result<(), String>, journal: &Journal) {
        let next = Self::start(&self.object);
        std::mem::replace(self, next).finish(outcome, journal);
    }

    /// Ends the operation and writes it to the journal, if it has a name.
    pub(crate) fn finish(self, outcome: Result<(), String>, journal: &Journal) {
        let Some(name) = self.name else { return };
        let mut operation = self.timeline.end(outcome);
        operation.name = Cow::Borrowed(name);
        // Drop the final observations, which found nothing left to do. The operation ended with its last change.
        while operation
            .steps
            .pop_if(|s| s.error.is_none() && s.name.ends_with(".observe"))
            .is_some()
        {}
        if let Some(last) = operation.steps.last() {
            operation.total = last.offset + last.duration;
        }
        let (volume, micros) = (&operation.volume, operation.total / 1_000);
        let trace_id = telemetry::trace_id(volume);
        match &operation.error {
            None => tracing::info!(operation = name, volume, trace_id, micros, "done"),
            Some(error) => {
                tracing::warn!(operation = name, volume, trace_id, micros, error, "failed");
            }
        }
        journal.push(operation);
    }
}
