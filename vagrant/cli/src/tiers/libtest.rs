//! Runs Rust's test programs, and shows every test with its outcome.
//!
//! nextest cannot replace this parser. It always runs each test in a process of its own, but the tests of tier `k8s` share a control
//! plane and the programs that they have installed on the machines. Nor can a test tell it that it was skipped, so such a test
//! would count as passed. Using it only for the other tiers would add a long build to the first run, and remove no code.

use std::io::{BufRead, BufReader};
use std::process::{Command, ExitStatus, Stdio};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use zvolt_support::{cleanup, progress};

use super::{Counts, Selection, failures};

/// What a test writes on standard output, with the reason behind it, when the machine's system lacks what it tests. It does not
/// use `println!`, which shows nothing if a test passes.
const SKIPPED: &str = "skipped: ";

/// Reads the output of test programs.
#[derive(Debug, Default)]
struct Reader {
    /// What stands before the names that are shown.
    prefix: String,
    counts: Counts,
    /// How many tests of the present program have no outcome yet.
    without_outcome: usize,
    /// The test that is running, if the program runs one at a time.
    current: Option<String>,
    /// Why the running test is skipped, if it is.
    skipped: Option<String>,
    in_failures: bool,
}

impl Reader {
    /// Reads a line, and gives the text to show for it.
    fn line(&mut self, line: &str) -> Option<String> {
        if let Some(count) = number_of_tests(line) {
            let ended = self.program_ended();
            self.without_outcome = count;
            self.in_failures = false;
            return ended;
        }
        if line.starts_with("test result:") {
            self.in_failures = false;
            self.current = None;
            return None;
        }
        if line == "failures:" {
            self.in_failures = true;
        }
        if self.in_failures {
            return Some(format!("    {line}"));
        }
        if let Some(name) = self.current.take() {
            // If the test has printed something itself, its outcome is on another line than its name.
            if let Some(shown) = self.outcome(&name, line) {
                return Some(shown);
            }
            self.current = Some(name);
        }
        let (name, rest) = line.strip_prefix("test ")?.split_once(" ... ")?;
        let shown = self.outcome(name, rest);
        if shown.is_none() {
            self.current = Some(name.to_owned());
        }
        shown
    }

    fn outcome(&mut self, name: &str, word: &str) -> Option<String> {
        if let Some(reason) = word.strip_prefix(SKIPPED) {
            self.skipped = Some(reason.to_owned());
            return None;
        }
        let has_failed = word == "FAILED" || word.starts_with("FAILED ");
        if word != "ok" && !has_failed && !word.starts_with("ignored") {
            return None;
        }
        let prefix = &self.prefix;
        let (count, shown) = match self.skipped.take() {
            _ if has_failed => (&mut self.counts.failed, format!("FAILED  {prefix}{name}")),
            Some(reason) => (
                &mut self.counts.skipped,
                format!("skipped {prefix}{name}: {reason}"),
            ),
            None if word == "ok" => (&mut self.counts.passed, format!("ok      {prefix}{name}")),
            None => (&mut self.counts.not_run, format!("{word} {prefix}{name}")),
        };
        *count += 1;
        self.without_outcome = self.without_outcome.saturating_sub(1);
        Some(shown)
    }

    /// Counts the tests without an outcome: the one that was running has failed, the others have not run.
    fn program_ended(&mut self) -> Option<String> {
        let current = self.current.take();
        if current.is_some() {
            self.counts.failed += 1;
            self.without_outcome = self.without_outcome.saturating_sub(1);
        }
        self.counts.not_run += std::mem::take(&mut self.without_outcome);
        let prefix = &self.prefix;
        current.map(|name| format!("FAILED  {prefix}{name} (its program ended in it)"))
    }
}

/// Reads `running 3 tests`.
fn number_of_tests(line: &str) -> Option<usize> {
    let rest = line.strip_prefix("running ")?;
    let (count, word) = rest.split_once(' ')?;
    matches!(word, "test" | "tests").then(|| count.parse().ok())?
}

/// Runs a command that runs test programs.
pub(super) fn run(command: Command, counts: &mut Counts) -> Result<()> {
    run_with(command, "", counts, failures::show)
}

/// Runs a program that runs one test at a time ([`zvolt_lab::test_programs::ONE_BY_ONE`]), and shows how long each took. The output of failed tests
/// comes at the end and in one piece, because programs on other labs print at the same time.
pub(super) fn run_one_by_one(command: Command, counts: &mut Counts) -> Result<()> {
    let all = Selection {
        prefix: "",
        has: &|_| true,
        on_pass: &|_| (),
    };
    run_selected(command, &all, counts)
}

/// The same for a command that runs tests of this selection.
pub(super) fn run_selected(
    command: Command,
    selection: &Selection<'_>,
    counts: &mut Counts,
) -> Result<()> {
    let mut begin = Instant::now();
    let (mut details, mut passed) = (String::new(), Vec::new());
    let outcome = run_with(command, selection.prefix, counts, |line| {
        if let Some(name) = line.strip_prefix("ok ") {
            passed.push(name.trim_start().to_owned());
        }
        if line.starts_with(' ') {
            details.push_str(line);
            details.push('\n');
        } else {
            failures::show(&format!("{line} ({})", progress::duration(begin.elapsed())));
            begin = Instant::now();
        }
    });
    print!("{details}");
    // Only now, because a program may fail after its last test.
    outcome?;
    passed.iter().for_each(|name| (selection.on_pass)(name));
    Ok(())
}

fn run_with(
    command: Command,
    prefix: &str,
    counts: &mut Counts,
    mut show: impl FnMut(&str),
) -> Result<()> {
    let program = command.get_program().to_string_lossy().into_owned();
    let mut reader = Reader {
        prefix: prefix.to_owned(),
        ..Reader::default()
    };
    let status = for_each_line(command, |line| {
        if let Some(shown) = reader.line(line) {
            show(&shown);
        }
    })?;
    if let Some(shown) = reader.program_ended() {
        show(&shown);
    }
    counts.add(reader.counts);
    ensure!(
        status.success() || reader.counts.bad() > 0,
        "{program} ended with {status}, but no test has failed"
    );
    Ok(())
}

/// Runs a command, and passes each line of its standard output on at once. If this program is stopped first, the command
/// gets SIGTERM.
pub(super) fn for_each_line(
    mut command: Command,
    mut each: impl FnMut(&str),
) -> Result<ExitStatus> {
    let mut child = command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .with_context(|| format!("start {}", command.get_program().to_string_lossy()))?;
    let pid = nix::unistd::Pid::from_raw(i32::try_from(child.id())?);
    let guard = cleanup::at_end(move || {
        let _ = nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGTERM);
    });
    let output = child.stdout.take().context("standard output is piped")?;
    for line in BufReader::new(output).split(b'\n') {
        each(String::from_utf8_lossy(&line?).trim_end());
    }
    let status = child.wait()?;
    guard.disarm();
    Ok(status)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> (Counts, Vec<String>) {
        let mut reader = Reader::default();
        let mut shown: Vec<String> = text.lines().filter_map(|line| reader.line(line)).collect();
        shown.extend(reader.program_ended());
        (reader.counts, shown)
    }

    #[test]
    fn every_outcome_is_counted() {
        let (counts, shown) = read(
            "\nrunning 3 tests\ntest a::one ... ok\ntest two ... FAILED\ntest three ... ignored, needs x\n\n\
             failures:\n\n---- two stdout ----\ntest fake ... ok\n\ntest result: FAILED. 1 passed; 1 failed\n",
        );
        assert_eq!((counts.passed, counts.failed, counts.not_run), (1, 1, 1));
        assert!(
            shown.contains(&"ok      a::one".to_owned())
                && shown.contains(&"FAILED  two".to_owned())
        );
    }

    #[test]
    fn when_a_program_dies_its_test_has_failed_and_the_rest_has_not_run() {
        let (counts, shown) = read("running 4 tests\ntest one ... ok\ntest two ... ");
        assert_eq!((counts.passed, counts.failed, counts.not_run), (1, 1, 2));
        assert!(shown.last().unwrap().contains("two"));
    }

    #[test]
    fn several_programs_add_up() {
        let (counts, _) = read(
            "running 1 test\ntest a ... ok\n\ntest result: ok. 1 passed\nrunning 2 tests\ntest b ... ok\n\
             test c ... ok\ntest result: ok. 2 passed",
        );
        assert_eq!((counts.passed, counts.failed, counts.not_run), (3, 0, 0));
    }

    #[test]
    fn a_skipped_test_has_not_passed_and_says_why() {
        let (counts, shown) = read(
            "running 3 tests\ntest a ... skipped: needs Linux 6.7\nok\ntest b ... ok\n\
             test c ... skipped: needs ZFS 2.2\nFAILED\n",
        );
        assert_eq!((counts.passed, counts.failed, counts.skipped), (1, 1, 1));
        assert_eq!(shown[0], "skipped a: needs Linux 6.7");
    }

    #[test]
    fn an_outcome_after_the_output_of_a_test_is_found() {
        let (counts, _) = read("running 1 test\ntest a ... noise of a child\nok\ntest result: ok.");
        assert_eq!(counts.passed, 1);
    }
}
