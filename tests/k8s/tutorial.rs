//! `docs/tutorial.md`, followed to the letter: the commands of the page run in their order, on machines that know nothing of
//! zvolt, and must print what the page says.

mod page;
mod shell;

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use crate::lifecycle::fixture::Admin;
use crate::print_uncaptured;
use page::Step;
use shell::Shell;

/// The first of these in the page writes to the volume.
const COMMAND_IN_POD: &str = "kubectl exec";

#[test]
fn the_tutorial_leads_from_an_empty_disk_to_a_restored_snapshot() {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/tutorial.md");
    let steps = page::steps(&fs::read_to_string(page).unwrap());
    let admin = Admin::with_empty_disk();
    let shell = Shell::new();
    let mut times = Vec::new();
    let mut has_written = false;
    for step in &steps {
        let begin = Instant::now();
        let output = shell.run(&admin.cluster, &step.commands);
        times.push((begin.elapsed(), step));
        if let Some(line) = page::missing_line(&step.output, &output) {
            panic!(
                "{}\nprinted no line {line:?}, but:\n{output}",
                step.commands
            );
        }
        if !has_written && step.commands.contains(COMMAND_IN_POD) {
            has_written = true;
            print_times("from the first command to the first write of a pod", &times);
        }
    }
    assert!(has_written, "no command of the page runs in a pod");
    print_times("the whole tutorial", &times);
    admin.assert_no_volumes();
}

/// Prints the sum, and each step, the longest first.
fn print_times(what: &str, times: &[(Duration, &Step)]) {
    let sum: Duration = times.iter().map(|(time, _)| *time).sum();
    print_uncaptured(&format!("{what}: {:.0} s", sum.as_secs_f64()));
    let mut sorted = times.to_vec();
    sorted.sort_by_key(|(time, _)| std::cmp::Reverse(*time));
    for (time, step) in sorted {
        let title = step.commands.lines().next().unwrap_or_default();
        print_uncaptured(&format!("  {:4.0} s  {title}", time.as_secs_f64()));
    }
}
