//! The connection report that an agent with `--report-connections` writes into the annotations of its Lease. This module does no I/O.
//!
//! The report lists only silent nodes, that is, nodes from which the storage host receives no data. So it is nearly always empty. A
//! node that is not listed is considered connected.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::{oneshot, watch};

use crate::model::names;

/// The annotation with the report.
const REPORT: &str = "zfs.csi.randomvariable.co.uk/connections";
/// The annotation that preserves [`Findings::seen`] across restarts of the agent.
const SEEN: &str = "zfs.csi.randomvariable.co.uk/seen-nodes";

/// How often an agent samples the connections.
pub const SAMPLE_PERIOD: Duration = Duration::from_secs(2);
/// A sample that is older than this is stale, and is not reported.
pub const SAMPLE_LIFETIME: Duration = Duration::from_secs(6);
/// These two limits keep the annotations below the 256 KiB that Kubernetes allows. With larger annotations, the Lease could not be renewed.
const MOST_SILENT: usize = 2000;
const MOST_SEEN: usize = 5000;

/// For each silent node that a storage host has admitted: for how many seconds the host has received nothing from it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Silences(BTreeMap<String, u64>);

impl Silences {
    /// How long this node has been silent; `None` if it is considered connected.
    pub fn of(&self, node: &str) -> Option<Duration> {
        let seconds = self.0.get(&names::node_label(node))?;
        Some(Duration::from_secs(*seconds))
    }

    /// Whether both list the same nodes.
    pub fn has_same_nodes(&self, other: &Self) -> bool {
        self.0.keys().eq(other.0.keys())
    }
}

impl<'a> FromIterator<(&'a str, Duration)> for Silences {
    fn from_iter<I: IntoIterator<Item = (&'a str, Duration)>>(nodes: I) -> Self {
        let each = nodes.into_iter();
        let each = each.map(|(node, silence)| (names::node_label(node), silence.as_secs()));
        Self(each.collect())
    }
}

/// One sample of the connections, taken by an agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Findings {
    /// When the sample was taken.
    pub at: Instant,
    /// The nodes from which the host receives no data.
    pub silences: Silences,
    /// A digest of each pair of node and address from which this host has ever seen a connection.
    pub seen: BTreeSet<String>,
}

/// The agent's end of the channel to the task that renews its Lease.
#[derive(Debug)]
pub struct Reporter {
    /// Sends the agent's findings. If the receiver is notified, it renews the Lease immediately.
    pub findings: watch::Sender<Option<Findings>>,
    /// Receives the [`Findings::seen`] of the previous agent on this host.
    pub inherited: oneshot::Receiver<BTreeSet<String>>,
}

/// The other end, for the task that renews the Lease.
#[derive(Debug)]
pub struct Reports {
    pub(super) findings: watch::Receiver<Option<Findings>>,
    pub(super) inherited: Option<oneshot::Sender<BTreeSet<String>>>,
}

/// Creates the channel between an agent and the task that renews its Lease.
pub fn channel() -> (Reporter, Reports) {
    let (sender, findings) = watch::channel(None);
    let (inherit, inherited) = oneshot::channel();
    let reporter = Reporter {
        findings: sender,
        inherited,
    };
    let inherited = Some(inherit);
    (
        reporter,
        Reports {
            findings,
            inherited,
        },
    )
}

/// The last renewal of an agent's Lease.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Renewal {
    /// The renewal time by the agent's clock. It is used only to distinguish one renewal from the next.
    pub time: String,
    /// The report that came with this renewal.
    pub silences: Option<Silences>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Report {
    /// Ties the report to one renewal. An agent that does not report still renews the Lease, and leaves the previous agent's stale
    /// report in it.
    renew_time: String,
    silent_seconds: Silences,
}

/// The annotations for a merge patch that renews a Lease with this time.
pub(crate) fn annotations(findings: Option<&Findings>, renew_time: &str, now: Instant) -> Value {
    let mut annotations = json!({REPORT: null});
    let Some(findings) = findings else {
        return annotations;
    };
    let seen = findings.seen.iter().take(MOST_SEEN).map(String::as_str);
    annotations[SEEN] = seen.collect::<Vec<_>>().join(",").into();
    // If the list is too long, omit the report. A truncated list would hide from the controller how many nodes are affected.
    let fits = findings.silences.0.len() <= MOST_SILENT;
    if fits && now.duration_since(findings.at) <= SAMPLE_LIFETIME {
        let report = Report {
            renew_time: renew_time.to_owned(),
            silent_seconds: findings.silences.clone(),
        };
        annotations[REPORT] = json!(report).to_string().into();
    }
    annotations
}

/// The report in a Lease, if it was written with the Lease's latest renewal.
pub(crate) fn silences_in(lease: &Value) -> Option<Silences> {
    let text = lease["metadata"]["annotations"][REPORT].as_str()?;
    let report: Report = serde_json::from_str(text).ok()?;
    (lease["spec"]["renewTime"] == report.renew_time).then_some(report.silent_seconds)
}

/// [`Findings::seen`] in a Lease.
pub(crate) fn seen_in(lease: &Value) -> BTreeSet<String> {
    let text = lease["metadata"]["annotations"][SEEN].as_str();
    let digests = text.unwrap_or_default().split_terminator(',');
    digests.map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn findings(nodes: usize, at: Instant) -> Findings {
        let names: Vec<String> = (0..nodes).map(|n| format!("{n:0253}")).collect();
        let year = Duration::from_secs(365 * 24 * 3600);
        Findings {
            at,
            silences: names.iter().map(|name| (name.as_str(), year)).collect(),
            seen: (0..nodes * 4).map(|n| format!("{n:08x}")).collect(),
        }
    }

    fn lease(annotations: &Value, renew_time: &str) -> Value {
        json!({"metadata": {"annotations": annotations}, "spec": {"renewTime": renew_time}})
    }

    #[test]
    fn a_report_is_valid_only_for_the_renewal_that_it_came_with() {
        let now = Instant::now();
        let found = findings(2, now);
        let written = annotations(Some(&found), "1", now);
        let read = silences_in(&lease(&written, "1")).unwrap();
        assert_eq!(read, found.silences);
        assert!(read.of(&format!("{:0253}", 1)).is_some() && read.of("other").is_none());
        assert_eq!(silences_in(&lease(&written, "2")), None);
        assert_eq!(seen_in(&lease(&written, "2")), found.seen);
    }

    #[test]
    fn stale_findings_are_not_reported_and_missing_findings_keep_the_seen_nodes() {
        let now = Instant::now();
        let late = annotations(Some(&findings(1, now)), "1", now + 2 * SAMPLE_LIFETIME);
        assert_eq!(late.get(REPORT), Some(&Value::Null));
        assert_eq!(annotations(None, "1", now), json!({REPORT: null}));
    }

    #[test]
    fn the_annotations_fit_into_an_object_whatever_the_number_of_nodes() {
        let now = Instant::now();
        for (nodes, is_reported) in [(MOST_SILENT, true), (5 * MOST_SILENT, false)] {
            let written = annotations(Some(&findings(nodes, now)), "1", now);
            assert!(written.to_string().len() < 256 << 10);
            assert_eq!(silences_in(&lease(&written, "1")).is_some(), is_reported);
        }
    }
}
