//! Reads the output of `tests/sanity`: a line of JSON when a check begins, one when it ends, and one after the last check.

use serde::Deserialize;

use super::optional;
use crate::tiers::{Counts, indented};

#[derive(Debug, Deserialize)]
#[serde(tag = "event", rename_all = "lowercase")]
enum Line {
    Begin {
        check: String,
    },
    End {
        check: String,
        state: String,
        #[serde(default)]
        seconds: f64,
        #[serde(default)]
        detail: String,
    },
    Done,
}

/// One run of one variant.
#[derive(Debug)]
pub(super) struct Reader {
    name: String,
    run: usize,
    counts: Counts,
    /// The check that is running.
    current: Option<String>,
    is_done: bool,
}

impl Reader {
    pub(super) fn new(variant: &str, run: usize) -> Self {
        Self {
            name: variant.to_owned(),
            run,
            counts: Counts::default(),
            current: None,
            is_done: false,
        }
    }

    /// Reads a line, and gives the text to show for it.
    pub(super) fn line(&mut self, text: &str) -> Option<String> {
        match serde_json::from_str(text) {
            Ok(Line::Begin { check }) => {
                self.current = Some(check);
                None
            }
            Ok(Line::End {
                check,
                state,
                seconds,
                detail,
            }) => {
                self.current = None;
                Some(self.ended(&check, &state, seconds, &detail))
            }
            Ok(Line::Done) => {
                self.is_done = true;
                None
            }
            Err(_) => Some(format!("    {text}")),
        }
    }

    fn ended(&mut self, check: &str, state: &str, seconds: f64, detail: &str) -> String {
        let name = format!("{} {check} (run {}, {seconds:.1} s)", self.name, self.run);
        let was_skipped = matches!(state, "skipped" | "pending");
        match optional::reason(check) {
            _ if state == "passed" => {
                self.counts.passed += 1;
                format!("ok      {name}")
            }
            Some(reason) if was_skipped => {
                self.counts.skipped += 1;
                let details = [detail, reason].join("; ");
                format!("skipped {name}: {}", details.trim_start_matches("; "))
            }
            _ if was_skipped => {
                self.counts.failed += 1;
                format!(
                    "FAILED  {name}\n    skipped, but CSI or this project requires it: {detail}"
                )
            }
            _ => {
                self.counts.failed += 1;
                format!("FAILED  {name}: {state}\n    {}", indented(detail))
            }
        }
    }

    /// Counts the checks without an outcome after the program's end: the one that was running has failed, the others have
    /// not run. `expected` is the number of checks. Gives a line to be shown if the program ended too early.
    pub(super) fn finish(mut self, expected: usize) -> (Counts, Option<String>) {
        let current = self.current.take();
        self.counts.failed += usize::from(current.is_some());
        self.counts.not_run += expected.saturating_sub(self.counts.total());
        let failure = match current {
            Some(check) => Some(format!(
                "FAILED  {} {check} (run {}): the program ended in it",
                self.name, self.run
            )),
            None if !self.is_done => Some(format!(
                "FAILED  {} (run {}): the program ended too early",
                self.name, self.run
            )),
            None => None,
        };
        (self.counts, failure)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(lines: &[String], expected: usize) -> (Counts, Vec<String>) {
        let mut reader = Reader::new("ext4", 1);
        let mut shown: Vec<String> = lines.iter().filter_map(|line| reader.line(line)).collect();
        let (counts, failure) = reader.finish(expected);
        shown.extend(failure);
        (counts, shown)
    }

    fn end(check: &str, state: &str) -> String {
        format!(r#"{{"event":"end","check":"{check}","state":"{state}","detail":"a\nb"}}"#)
    }

    fn done() -> String {
        r#"{"event":"done"}"#.to_owned()
    }

    #[test]
    fn every_outcome_is_counted() {
        let lines = [
            r#"{"event":"begin","check":"one"}"#.to_owned(),
            end("one", "passed"),
            end("two", "failed"),
            end("three", "panicked"),
            done(),
        ];
        let (counts, shown) = read(&lines, 3);
        assert_eq!((counts.passed, counts.failed, counts.not_run), (1, 2, 0));
        assert!(shown[0].starts_with("ok      ext4 one (run 1"));
        assert!(shown[1].ends_with("failed\n    a\n    b"), "{}", shown[1]);
    }

    #[test]
    fn skipping_a_check_that_is_not_optional_is_a_failure() {
        for check in optional::all() {
            for state in ["skipped", "pending"] {
                let (counts, shown) = read(&[end(check, state), done()], 1);
                assert_eq!((counts.skipped, counts.failed), (1, 0), "{shown:?}");
            }
            let (counts, _) = read(&[end(check, "failed"), done()], 1);
            assert_eq!((counts.skipped, counts.failed), (0, 1), "{check}");
        }
        let (counts, shown) = read(&[end("another", "skipped"), done()], 1);
        assert_eq!((counts.skipped, counts.failed), (0, 1), "{shown:?}");
    }

    #[test]
    fn when_the_program_dies_its_check_has_failed_and_the_rest_has_not_run() {
        let lines = [
            end("one", "passed"),
            r#"{"event":"begin","check":"two"}"#.to_owned(),
        ];
        let (counts, shown) = read(&lines, 5);
        assert_eq!((counts.passed, counts.failed, counts.not_run), (1, 1, 3));
        assert!(shown.last().unwrap().contains("two"));
    }

    #[test]
    fn a_program_that_ends_between_two_checks_has_failed() {
        let (counts, shown) = read(&[end("one", "passed")], 2);
        assert_eq!((counts.passed, counts.not_run), (1, 1));
        assert!(shown.last().unwrap().starts_with("FAILED"));
    }

    #[test]
    fn lines_without_json_are_shown() {
        let (_, shown) = read(&["panic: no".to_owned(), done()], 0);
        assert_eq!(shown, ["    panic: no"]);
    }
}
