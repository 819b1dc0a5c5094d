//! Serves Prometheus metrics on `GET /metrics`, in the OpenMetrics text format.

use std::fmt;
use std::io;
use std::sync::Arc;

use axum::Router;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::routing::get;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::text::encode;
use prometheus_client::encoding::{DescriptorEncoder, EncodeLabelSet, MetricEncoder};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::{Registry, Unit};
use tokio::net::TcpListener;
use tokio::task::spawn_blocking;

use crate::ops::Totals;

/// The media type of the OpenMetrics text format (its specification, section "Text Format").
const OPENMETRICS_TEXT: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// All metrics of the process. Their names begin with `zvolt_`.
#[derive(Debug)]
pub struct Metrics(Registry);

impl Metrics {
    /// Creates the metrics that every process has: the program's version, and the durations of operations and their steps.
    pub fn new(totals: &Totals) -> Self {
        let mut registry = Registry::with_prefix("zvolt");
        let version = Info::new([("version", env!("CARGO_PKG_VERSION"))]);
        registry.register("build", "1, with the version of the driver", version);
        totals.register(&mut registry);
        Self(registry)
    }

    /// Adds metrics that are collected anew for each request. The collector may block.
    pub fn with_collector(mut self, collector: impl Collector) -> Self {
        self.0.register_collector(Box::new(collector));
        self
    }

    /// Collects all metrics and encodes them.
    pub fn encode(&self) -> Result<String, fmt::Error> {
        let mut text = String::new();
        encode(&mut text, &self.0)?;
        Ok(text)
    }
}

/// Answers requests on `listener`. Runs until it is dropped.
pub async fn serve(listener: TcpListener, metrics: Metrics) -> io::Result<()> {
    let metrics = Arc::new(metrics);
    let answer = get(async move || {
        let text = spawn_blocking(move || metrics.encode()).await;
        match text.map_err(io::Error::from) {
            Ok(Ok(text)) => Ok(([(CONTENT_TYPE, OPENMETRICS_TEXT)], text)),
            Ok(Err(error)) => Err(internal_error(&error)),
            Err(error) => Err(internal_error(&error)),
        }
    });
    axum::serve(listener, Router::new().route("/metrics", answer)).await
}

fn internal_error(error: &dyn fmt::Display) -> (StatusCode, String) {
    (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n"))
}

/// Encodes a gauge metric for a [`Collector`], with a value for each set of labels.
pub fn encode_gauges<const N: usize>(
    encoder: &mut DescriptorEncoder<'_>,
    (name, help, unit): (&str, &str, Option<&Unit>),
    values: impl IntoIterator<Item = ([(&'static str, String); N], i64)>,
) -> fmt::Result
where
    [(&'static str, String); N]: EncodeLabelSet,
{
    let mut family: MetricEncoder<'_> =
        encoder.encode_descriptor(name, help, unit, MetricType::Gauge)?;
    for (labels, value) in values {
        family.encode_family(&labels)?.encode_gauge(&value)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::fs;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpStream;
    use tokio::sync::watch;

    use super::*;
    use crate::agent::Pools;
    use crate::model::storage_node::PoolStatus;
    use crate::node::Controllers;
    use crate::ops::{Journal, Timeline};

    /// All metrics that a process can have, after two operations.
    fn metrics() -> Metrics {
        let journal = Journal::new(1);
        let mut timeline = Timeline::start("NodeStageVolume", "v", Some(&journal));
        let _ = timeline.step("mount.attach", || Err::<(), _>("no"));
        timeline.finish(Err("no".into()));
        Timeline::start("NodeStageVolume", "w", Some(&journal)).finish(Ok(()));
        let pool = PoolStatus {
            name: "tank".into(),
            health: "ONLINE".into(),
            available: 3,
            used: 1,
            since: "2026-12-24T00:00:00Z".into(),
            ..PoolStatus::default()
        };
        let sys = "/nowhere".into();
        Metrics::new(journal.totals())
            .with_collector(Controllers { sys })
            .with_collector(crate::node::io::VolumeMetrics::Example)
            .with_collector(crate::node::link::admissions::NodeChannel::new(
                "/nowhere".into(),
                journal,
            ))
            .with_collector(crate::node::FaultMetrics::Example)
            .with_collector(crate::controller::AgentMetrics::example())
            .with_collector(crate::controller::Failover::after(std::time::Duration::MAX).metrics())
            .with_collector(Pools::from(watch::Sender::new(vec![pool]).subscribe()))
    }

    #[test]
    fn operations_that_the_journal_has_dropped_are_still_counted() {
        let text = metrics().encode().unwrap();
        for sample in [
            "zvolt_operation_duration_seconds_count{operation=\"NodeStageVolume\",outcome=\"failed\"} 1",
            "zvolt_operation_duration_seconds_count{operation=\"NodeStageVolume\",outcome=\"ok\"} 1",
            "zvolt_step_duration_seconds_count{operation=\"NodeStageVolume\",step=\"mount.attach\",outcome=\"failed\"} 1",
            "zvolt_controllers{state=\"live\"} 0",
            "zvolt_pool_available_bytes{pool=\"tank\"} 3",
            "zvolt_pool_health{pool=\"tank\",health=\"ONLINE\"} 1",
        ] {
            assert!(text.lines().any(|l| l == sample), "{sample}\n{text}");
        }
        assert!(text.ends_with("# EOF\n"));
    }

    #[test]
    fn a_call_is_reported_before_it_has_run() {
        let journal = Journal::new(1);
        journal.totals().start_at_zero(&["NodeStageVolume"]);
        let text = Metrics::new(journal.totals()).encode().unwrap();
        for outcome in ["ok", "failed"] {
            let sample = format!(
                "zvolt_operation_duration_seconds_count{{operation=\"NodeStageVolume\",outcome=\"{outcome}\"}} 0"
            );
            assert!(text.lines().any(|l| l == sample), "{sample}\n{text}");
        }
    }

    #[test]
    fn alerts_and_dashboard_use_only_metrics_that_exist() {
        let text = metrics().encode().unwrap();
        let exported: BTreeSet<&str> = text
            .lines()
            .filter_map(|line| line.split(['{', ' ']).next())
            .collect();
        let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/deploy/chart/monitoring/");
        for file in ["alerts.yaml", "dashboard.json"] {
            let queries = fs::read_to_string(format!("{folder}{file}")).unwrap();
            let words = queries.split(|c: char| !(c.is_ascii_alphanumeric() || c == '_'));
            let used: BTreeSet<&str> = words.filter(|w| w.starts_with("zvolt_")).collect();
            assert!(used.len() > 3, "{file}: {used:?}");
            assert!(
                used.is_subset(&exported),
                "{file}: {used:?} of {exported:?}"
            );
        }
    }

    #[tokio::test]
    async fn a_request_is_answered_in_the_format_that_its_content_type_names() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(serve(listener, metrics()));
        let mut stream = TcpStream::connect(address).await.unwrap();
        let request = b"GET /metrics HTTP/1.0\r\n\r\n";
        stream.write_all(request).await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        assert!(answer.starts_with("HTTP/1.0 200"), "{answer}");
        assert!(answer.contains(OPENMETRICS_TEXT) && answer.contains("zvolt_build_info{version="));
    }
}
