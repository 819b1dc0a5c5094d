//! Formats operations as text of at most 80 columns: a line for each operation, its steps below as a waterfall chart, and at the end the
//! total time of each kind of step.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::Write;

use super::output::wrap;
use crate::node::pod_wait::owner_of;
use crate::ops::Operation;

const WIDTH: usize = 80;
const BAR: usize = 24;
/// Columns before the name of a step.
const INDENT: usize = 2 + 9 + 1 + 9 + 2 + BAR + 2;

/// Formats the operations in the given order, and the total time by step.
pub(super) fn render(operations: &[Operation]) -> String {
    let mut out: String = operations.iter().map(render_operation).collect();
    let mut totals: BTreeMap<&str, (u64, u64)> = BTreeMap::new();
    // Leave pod waits out of the totals. They span the other operations, whose time would be counted twice.
    let own = operations
        .iter()
        .filter(|operation| operation.pod.is_none());
    for step in own.flat_map(|operation| &operation.steps) {
        let total = totals.entry(&step.name).or_default();
        *total = (total.0 + 1, total.1 + step.duration);
    }
    if totals.is_empty() {
        return out;
    }
    let mut totals: Vec<_> = totals.into_iter().collect();
    totals.sort_by_key(|(name, (_, time))| (std::cmp::Reverse(*time), *name));
    let _ = writeln!(
        out,
        "  {:>9} {:>9}  by step (times run, ms in all)",
        "n", "ms"
    );
    for (name, (count, time)) in totals {
        let _ = writeln!(
            out,
            "  {count:>9} {:>9}  {}",
            ms(time),
            fit(name, WIDTH - 23)
        );
    }
    out
}

/// Formats one operation, with an empty line after it.
pub(super) fn render_operation(operation: &Operation) -> String {
    let mut out = String::new();
    write_header(&mut out, operation);
    for step in &operation.steps {
        let _ = writeln!(
            out,
            "  {:>9} {:>9}  {:BAR$}  {}",
            ms(step.offset),
            ms(step.duration),
            bar(step.offset, step.duration, operation.total),
            fit(&step.name, WIDTH - INDENT),
        );
        if let Some(error) = &step.error {
            let _ = writeln!(out, "{:INDENT$}! {}", "", fit(error, WIDTH - INDENT - 2));
        }
    }
    if let Some(error) = &operation.error {
        let _ = writeln!(out, "  ! {}", fit(error, WIDTH - 4));
    }
    out.extend(describe_wait(operation).map(|text| wrap("  ", &text)));
    out.push('\n');
    out
}

/// Describes a pod's wait: how long it took, when it began, and how much of it each component accounts for, largest share first. `None` for
/// other operations.
pub(super) fn describe_wait(operation: &Operation) -> Option<String> {
    let pod = operation.pod.as_ref()?;
    let since = match operation.since.as_deref()? {
        "binding" => "its binding",
        _ => "its arrival at kubelet",
    };
    let mut owners: BTreeMap<&str, u64> = BTreeMap::new();
    for step in &operation.steps {
        *owners.entry(owner_of(&step.name)).or_default() += step.duration;
    }
    let mut owners = Vec::from_iter(owners);
    owners.sort_by_key(|(_, time)| std::cmp::Reverse(*time));
    let parts = owners
        .iter()
        .map(|(owner, time)| format!("{} ms for {owner}", time / 1_000_000));
    Some(format!(
        "{pod} waited {} ms from {since} to its mount: {}",
        operation.total / 1_000_000,
        Vec::from_iter(parts).join(", ")
    ))
}

fn write_header(out: &mut String, operation: &Operation) {
    let outcome = if operation.error.is_some() {
        "failed"
    } else {
        "ok"
    };
    let tail = format!("  {} ms  {outcome}", ms(operation.total));
    let name = fit(&operation.name, 32);
    let volume = fit(
        &operation.volume,
        WIDTH.saturating_sub(name.chars().count() + 2 + tail.len()),
    );
    let _ = writeln!(out, "{name}  {volume}{tail}");
}

/// Draws when in its operation a step ran: at least one mark, and none after the end of the operation.
fn bar(offset: u64, duration: u64, total: u64) -> String {
    let scale = |time: u64| {
        let column = u128::from(time) * (BAR as u128) / u128::from(total.max(1));
        usize::try_from(column).unwrap_or(BAR).min(BAR)
    };
    let begin = scale(offset).min(BAR - 1);
    let end = scale(offset.saturating_add(duration)).clamp(begin + 1, BAR);
    format!("{}{}", ".".repeat(begin), "#".repeat(end - begin))
}

fn ms(nanos: u64) -> String {
    format!("{}.{:02}", nanos / 1_000_000, nanos % 1_000_000 / 10_000)
}

/// Cuts a text to `columns`, and replaces its control characters, so that it stays on its line.
fn fit(text: &str, columns: usize) -> Cow<'_, str> {
    if text.chars().count() <= columns && !text.contains(char::is_control) {
        return Cow::Borrowed(text);
    }
    let plain = text.chars().map(|c| if c.is_control() { ' ' } else { c });
    let mut short: String = plain.clone().take(columns).collect();
    if plain.count() > columns {
        short.pop();
        short.push('…');
    }
    Cow::Owned(short)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ops::timeline::StepRecord;

    fn step(name: &'static str, offset: u64, duration: u64) -> StepRecord {
        StepRecord {
            name: name.into(),
            offset: offset * 10_000,
            duration: duration * 10_000,
            error: None,
        }
    }

    fn stage() -> Operation {
        Operation {
            name: "NodeStageVolume".into(),
            volume: "pvc-1".into(),
            total: 120_000_000,
            steps: vec![
                step("observe", 0, 12),
                step("fabrics.connect", 12, 6000),
                step("mount.attach", 6012, 5988),
            ],
            ..Operation::default()
        }
    }

    #[test]
    fn steps_are_drawn_as_a_waterfall_with_totals_below() {
        let expected = "\
NodeStageVolume  pvc-1  120.00 ms  ok
       0.00      0.12  #                         observe
       0.12     60.00  ############              fabrics.connect
      60.12     59.88  ............############  mount.attach

          n        ms  by step (times run, ms in all)
          1     60.00  fabrics.connect
          1     59.88  mount.attach
          1      0.12  observe
";
        assert_eq!(render(&[stage()]), expected);
    }

    #[test]
    fn a_pod_wait_is_summed_by_component_and_left_out_of_the_step_totals() {
        let wait = Operation {
            name: "pod.wait".into(),
            pod: Some("shop/db-0".into()),
            since: Some("binding".into()),
            steps: vec![
                step("kubelet.first-call", 0, 3000),
                step("node.stage", 3000, 5000),
                step("kubelet.next-call", 8000, 4000),
            ],
            ..stage()
        };
        let expected = "\
pod.wait  pvc-1  120.00 ms  ok
       0.00     30.00  ######                    kubelet.first-call
      30.00     50.00  ......##########          node.stage
      80.00     40.00  ................########  kubelet.next-call
  shop/db-0 waited 120 ms from its binding to its mount: 70 ms for kubelet, 50
  ms for zvolt's node driver

";
        assert_eq!(render(&[wait]), expected);
    }

    #[test]
    fn lines_fit_80_columns_and_have_no_control_characters() {
        let mut wide = stage();
        wide.volume = "v".repeat(200);
        wide.total = 0;
        wide.error = Some("x\ny\u{1b}[31m ".repeat(40));
        wide.steps[1].error = Some("é".repeat(200));
        wide.steps[2].offset = u64::MAX;
        let text = render(&[wide]);
        assert!(
            text.lines().all(|line| line.chars().count() <= WIDTH),
            "{text}"
        );
        assert!(!text.contains('\u{1b}'));
        assert!(text.contains("failed"));
    }

    #[test]
    fn no_operations_make_no_text() {
        assert_eq!(render(&[]), "");
    }
}
