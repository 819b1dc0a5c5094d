//! Runs plans and records how long each step took.
//!
//! Every operation observes, plans, and runs the plan's steps in order. A plan is a list of idempotent steps with stable
//! names, each of which uses one kernel interface. An operation may be interrupted after any step: the next call observes
//! again and plans what is left.

pub mod backoff;
pub mod bounded;
pub mod clock;
pub mod fault;
pub mod folder_changes;
pub mod locks;
mod mutex;
pub mod threads;
pub mod timeline;
mod totals;
pub mod turns;

use std::time::Instant;

pub(crate) use mutex::Locked;
pub use timeline::{Journal, Operation, Timeline};
pub use totals::Totals;

/// A step of a plan.
pub trait Step {
    /// The step's stable name. It appears in `zvolt explain` and `zvolt trace`, is a metrics label, and is where the crash tests
    /// kill the process.
    fn name(&self) -> &'static str;
}

/// Why a plan did not run to its end.
#[derive(Debug, thiserror::Error)]
pub enum RunError<E> {
    /// The call's deadline passed before this step began.
    #[error("the deadline passed before {step}")]
    Deadline {
        /// The step that did not begin.
        step: &'static str,
    },
    /// A step failed.
    #[error("{step}: {error}")]
    Failed {
        /// The step.
        step: &'static str,
        /// The step's error.
        error: E,
    },
}

/// Runs a plan's steps in order, and records each. Stops when one fails or when the deadline has passed.
pub fn run<S: Step, E: std::fmt::Display>(
    timeline: &mut Timeline,
    deadline: Instant,
    plan: &[S],
    mut act: impl FnMut(&S) -> Result<(), E>,
) -> Result<(), RunError<E>> {
    for step in plan {
        if clock::now() >= deadline {
            return Err(RunError::Deadline { step: step.name() });
        }
        timeline
            .step(step.name(), || act(step))
            .map_err(|error| RunError::Failed {
                step: step.name(),
                error,
            })?;
    }
    Ok(())
}

/// Tracks the running calls: each holds a clone. Nothing is ever sent. The channel closes when all calls have ended.
pub type Running = tokio::sync::mpsc::Sender<!>;

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    struct Named(&'static str);

    impl Step for Named {
        fn name(&self) -> &'static str {
            self.0
        }
    }

    #[test]
    fn stops_at_the_first_failure_and_names_it() {
        let mut timeline = Timeline::start("test", "v", None);
        let plan = [Named("a"), Named("b"), Named("c")];
        let stopped = run(
            &mut timeline,
            Instant::now() + Duration::from_secs(1),
            &plan,
            |s| if s.0 == "b" { Err("no") } else { Ok(()) },
        );
        assert_eq!(stopped.unwrap_err().to_string(), "b: no");
        let operation = timeline.end(Err("no".into()));
        let names: Vec<_> = operation.steps.iter().map(|s| s.name.as_ref()).collect();
        assert_eq!(names, ["a", "b"]);
        assert_eq!(operation.steps[1].error.as_deref(), Some("no"));
    }

    #[test]
    fn begins_no_step_past_the_deadline() {
        let mut timeline = Timeline::start("test", "v", None);
        let ran = std::cell::Cell::new(false);
        let stopped: Result<(), RunError<String>> =
            run(&mut timeline, Instant::now(), &[Named("a")], |_| {
                ran.set(true);
                Ok(())
            });
        assert!(matches!(stopped, Err(RunError::Deadline { step: "a" })));
        assert!(!ran.get());
    }
}
