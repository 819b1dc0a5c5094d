//! Generates the table of metrics from the `/metrics` output of a made-up process that has every collector.

use std::collections::BTreeMap;

use tokio::sync::watch;

use super::{code, format_table};
use crate::agent::Pools;
use crate::controller::{AgentMetrics, Failover};
use crate::model::storage_node::PoolStatus;
use crate::node::io::VolumeMetrics;
use crate::node::link::admissions::NodeChannel;
use crate::node::trim::TrimMetrics;
use crate::node::{Controllers, FaultMetrics};
use crate::ops::{Journal, Timeline};
use crate::serve::metrics::metrics;

pub(super) fn table() -> String {
    let text = report();
    let rows = text.lines().filter_map(|line| {
        let (name, help) = line.strip_prefix("# HELP ")?.split_once(' ')?;
        let kind = kind_of(&text, name);
        let name = match kind {
            "counter" => format!("{name}_total"),
            "info" => format!("{name}_info"),
            _ => name.to_owned(),
        };
        let labels = labels_of(&text, &name);
        assert!(
            text.lines().any(|line| line.starts_with(&name)),
            "{name} has no sample: add one to report()"
        );
        let help = help.strip_suffix('.').unwrap_or(help);
        Some((name, [labels, kind.to_owned(), help.to_owned()]))
    });
    let rows: BTreeMap<_, _> = rows.collect();
    let rows = rows.into_iter().map(|(name, rest)| {
        let [labels, kind, help] = rest;
        [code(&name), labels, kind, help]
    });
    format_table(["metric", "labels", "type", "meaning"], rows)
}

/// What GET /metrics answers, with a sample of each metric.
fn report() -> String {
    let journal = Journal::new(1);
    let mut timeline = Timeline::start("operation", "volume", Some(&journal));
    let _ = timeline.step("step", || Ok::<_, String>(()));
    timeline.finish(Ok(()));
    let pool = PoolStatus {
        name: "tank".into(),
        since: "2026-01-01T00:00:00Z".into(),
        ..PoolStatus::default()
    };
    let pools = Pools::from(watch::Sender::new(vec![pool]).subscribe());
    let sys = "/nowhere".into();
    let agents = Some(AgentMetrics::example());
    let metrics = metrics(&journal, Some(Controllers { sys }), Some(pools), agents);
    let channel = NodeChannel::new("/nowhere".into(), journal);
    let metrics = metrics
        .with_collector(channel)
        .with_collector(FaultMetrics::Example)
        .with_collector(TrimMetrics::Example)
        .with_collector(VolumeMetrics::Example);
    let failover = Failover::after(std::time::Duration::MAX).metrics();
    metrics.with_collector(failover).encode().unwrap()
}

fn kind_of<'a>(text: &'a str, name: &str) -> &'a str {
    let start = format!("# TYPE {name} ");
    let kind = text.lines().find_map(|line| line.strip_prefix(&start));
    kind.unwrap()
}

/// The labels of the first sample of a metric.
fn labels_of(text: &str, name: &str) -> String {
    let mut samples = text.lines().filter_map(|line| line.strip_prefix(name));
    let labels = samples.find_map(|rest| rest.split_once('{')?.1.split_once('}'));
    let labels = labels.map_or("", |(labels, _)| labels);
    let names = labels
        .split(',')
        .filter_map(|label| label.split('=').next());
    let names: Vec<String> = names
        .filter(|name| !["", "le"].contains(name))
        .map(code)
        .collect();
    names.join(", ")
}
