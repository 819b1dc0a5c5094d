//! Publishes Events (`events.k8s.io/v1`) in the background. They are put into a bounded queue, and one task writes them
//! to the API server. Nobody waits for an Event; if the queue is full or the API server rejects it, it is dropped with
//! a warning.
//!
//! An Event that is repeated soon is not written again. Instead its `series` is updated at the second occurrence, and
//! then each time the count has doubled. So an operation that fails for ever causes fewer and fewer writes.
//!
//! We cannot use the `Recorder` of kube-runtime, which calls the same API. It makes its caller wait for the API server, so we would
//! still need the queue. It also writes every repetition, starts a new series whenever the uid changes, remembers an unlimited number
//! of series, and does not truncate texts to the lengths that the API accepts.

use std::collections::HashMap;
use std::time::{Duration, SystemTime};

use http::Method;
use kube::Client;
use serde_json::{Value, json};
use tokio::sync::mpsc::{self, Receiver, Sender};
use tokio::time::Instant;
use uuid::Uuid;

use super::super::{Error, check_name, time};
use super::api::{self, JSON, MERGE_PATCH};
use super::{Resource, VERSION};
use crate::model::event::{Event, Kind, Severity, Subject};
use crate::model::pool::Pool;
use crate::model::snapshot::Snapshot;
use crate::model::storage_node::StorageNode;
use crate::model::volume::Volume;
use crate::model::volume_import::VolumeImport;
use crate::model::{DRIVER_NAME, truncate};

/// Maximum number of Events that wait for the API server.
const QUEUE_MAX: usize = 256;
/// A repetition after a longer gap than this starts a new Event. The retries of the Kubernetes sidecars come sooner than this.
const SERIES_GAP: Duration = Duration::from_secs(15 * 60);
/// Maximum number of Events whose repetitions are counted.
const SERIES_MAX: usize = 1024;
/// Longest note, in bytes (Kubernetes, validation of Events).
const NOTE_MAX: usize = 1024;
/// Maximum length of `reportingInstance`, in characters (Kubernetes, validation of Events). Node and pod names may be longer. The
/// chart's ValidatingAdmissionPolicy expects them to be truncated to this length.
const INSTANCE_MAX: usize = 128;

const AGENT: &str = "agent";

/// The component in whose name Events are published.
#[derive(Debug, Clone)]
pub struct Reporter {
    component: &'static str,
    instance: String,
}

impl Reporter {
    /// The agent on a node. The ValidatingAdmissionPolicy only lets it use the name of its own node.
    pub fn agent(node: String) -> Self {
        Self {
            component: AGENT,
            instance: node,
        }
    }

    /// The controller in a pod.
    pub fn controller(pod: String) -> Self {
        Self {
            component: "controller",
            instance: pod,
        }
    }
}

/// An Event, and when it happened.
type QueuedEvent = (Event, SystemTime);

/// Queues Events for the task that writes them. When the last clone is dropped, the task writes what is queued and
/// ends.
#[derive(Debug, Clone)]
pub(super) struct EventQueue {
    sender: Sender<QueuedEvent>,
    reporter: Reporter,
}

impl EventQueue {
    pub(super) fn start(client: Client, namespace: String, reporter: Reporter) -> Self {
        let (sender, receiver) = mpsc::channel(QUEUE_MAX);
        let writer = EventWriter {
            client,
            namespace,
            reporter: reporter.clone(),
            series: Series::default(),
        };
        tokio::spawn(writer.run(receiver));
        Self { sender, reporter }
    }

    /// Whether this component should report a problem that every component sees. Only the controller and the agent on the object's own
    /// storage host report it.
    pub(super) fn is_responsible_for(&self, owner: Option<&str>) -> bool {
        self.reporter.component != AGENT || owner == Some(&self.reporter.instance)
    }

    pub(super) fn push(&self, event: Event) {
        if let Err(error) = self.sender.try_send((event, SystemTime::now())) {
            let (event, _) = error.into_inner();
            tracing::warn!(
                reason = event.reason,
                about = event.subject.name,
                "dropped an event: the queue is full, because the API server is slow"
            );
        }
    }
}

/// The task that writes Events.
struct EventWriter {
    client: Client,
    namespace: String,
    reporter: Reporter,
    series: Series,
}

impl EventWriter {
    async fn run(mut self, mut receiver: Receiver<QueuedEvent>) {
        while let Some((event, when)) = receiver.recv().await {
            if let Err(error) = self.write(&event, when).await {
                tracing::warn!(
                    reason = event.reason,
                    about = event.subject.name,
                    %error,
                    "dropped an event"
                );
            }
        }
    }

    async fn write(&mut self, event: &Event, when: SystemTime) -> Result<(), Error> {
        let (key, now) = (SeriesKey::of(event), Instant::now());
        let namespace = match &event.subject.kind {
            Kind::Claim { namespace } | Kind::Pod { namespace } => namespace,
            // The API server accepts Events about cluster-scoped objects only in the namespace `default`.
            Kind::Node => "default",
            _ => &self.namespace,
        };
        check_name(namespace)?;
        let path = format!("/apis/events.k8s.io/v1/namespaces/{namespace}/events");
        match self.series.repeat(&key, now) {
            NextWrite::Nothing => return Ok(()),
            NextWrite::Count { name, count } => {
                let body =
                    json!({"series": {"count": count, "lastObservedTime": time::micros(when)}});
                let path = format!("{path}/{name}");
                let body = (MERGE_PATCH, &body);
                match api::write(&self.client, Method::PATCH, &path, body).await {
                    // The API server has deleted the Event, as it does after an hour: create a new one.
                    Err(Error::Refused { code: 404, .. }) => {}
                    counted => return counted,
                }
            }
            NextWrite::New => {}
        }
        let name = format!("zvolt-{}", Uuid::new_v4());
        let body = body(event, &self.reporter, (namespace, &name), when);
        api::write(&self.client, Method::POST, &path, (JSON, &body)).await?;
        self.series.insert(key, name, now);
        Ok(())
    }
}

/// Formats an Event for the API.
fn body(
    event: &Event,
    reporter: &Reporter,
    (namespace, name): (&str, &str),
    when: SystemTime,
) -> Value {
    let component = reporter.component;
    let instance: String = reporter.instance.chars().take(INSTANCE_MAX).collect();
    let mut body = json!({
        "apiVersion": "events.k8s.io/v1",
        "kind": "Event",
        "metadata": {"name": name, "namespace": namespace},
        "eventTime": time::micros(when),
        "reportingController": format!("{DRIVER_NAME}/{component}"),
        "reportingInstance": instance,
        "type": match event.severity {
            Severity::Normal => "Normal",
            Severity::Warning => "Warning",
        },
        "reason": event.reason,
        "action": event.action,
        "note": truncate(&event.note, NOTE_MAX),
        "regarding": regarding(&event.subject, namespace),
    });
    if let Some(node) = &event.node {
        body["related"] = json!({"apiVersion": "v1", "kind": "Node", "name": node});
    }
    body
}

fn regarding(Subject { kind, name, uid }: &Subject, namespace: &str) -> Value {
    let group_version = format!("{DRIVER_NAME}/{VERSION}");
    let (version, kind) = match kind {
        Kind::Volume => (group_version.as_str(), Volume::API_KIND),
        Kind::Snapshot => (group_version.as_str(), Snapshot::API_KIND),
        Kind::StorageNode => (group_version.as_str(), StorageNode::API_KIND),
        Kind::Pool => (group_version.as_str(), Pool::API_KIND),
        Kind::VolumeImport => (group_version.as_str(), VolumeImport::API_KIND),
        Kind::Node => return json!({"apiVersion": "v1", "kind": "Node", "name": name, "uid": uid}),
        Kind::Claim { .. } => ("v1", "PersistentVolumeClaim"),
        Kind::Pod { .. } => ("v1", "Pod"),
    };
    json!({"apiVersion": version, "kind": kind, "namespace": namespace, "name": name, "uid": uid})
}

/// Identifies repetitions of an Event. The key omits the note, which may contain changing numbers. It also omits the uid, because a
/// volume that cannot be created gets a new uid at each attempt. A pod's uid is included, though: `kubectl describe` would not show an
/// Event that belongs to an earlier pod with the same name.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct SeriesKey {
    kind: Kind,
    name: String,
    reason: String,
    node: Option<String>,
    pod: Option<String>,
}

impl SeriesKey {
    fn of(event: &Event) -> Self {
        Self {
            kind: event.subject.kind.clone(),
            name: event.subject.name.clone(),
            reason: event.reason.clone(),
            node: event.node.clone(),
            pod: matches!(event.subject.kind, Kind::Pod { .. }).then(|| event.subject.uid.clone()),
        }
    }
}

/// An Event that exists in the API.
#[derive(Debug)]
struct Occurrences {
    name: String,
    count: u32,
    last: Instant,
}

/// The Events whose repetitions are counted.
#[derive(Debug, Default)]
struct Series(HashMap<SeriesKey, Occurrences>);

/// What to write for an occurrence.
#[derive(Debug, PartialEq, Eq)]
enum NextWrite {
    /// A new Event.
    New,
    /// The new count of the existing Event `name`.
    Count {
        name: String,
        count: u32,
    },
    Nothing,
}

impl Series {
    fn repeat(&mut self, key: &SeriesKey, now: Instant) -> NextWrite {
        let Some(known) = self.0.get_mut(key) else {
            return NextWrite::New;
        };
        if now.duration_since(known.last) > SERIES_GAP {
            return NextWrite::New;
        }
        known.last = now;
        known.count = known.count.saturating_add(1);
        match known.count.is_power_of_two() {
            true => NextWrite::Count {
                name: known.name.clone(),
                count: known.count,
            },
            false => NextWrite::Nothing,
        }
    }

    /// Records a newly created Event. If the table is full, first removes the expired series. If it is still full, removes the oldest one.
    fn insert(&mut self, key: SeriesKey, name: String, now: Instant) {
        if self.0.len() >= SERIES_MAX {
            self.0
                .retain(|_, known| now.duration_since(known.last) <= SERIES_GAP);
        }
        if self.0.len() >= SERIES_MAX {
            let oldest = self.0.iter().min_by_key(|(_, known)| known.last);
            if let Some(oldest) = oldest.map(|(key, _)| key.clone()) {
                self.0.remove(&oldest);
            }
        }
        let known = Occurrences {
            name,
            count: 1,
            last: now,
        };
        self.0.insert(key, known);
    }
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;
    use crate::model::event;
    use crate::store::conformance::volume;

    fn held(node: &str) -> Event {
        let mut volume = volume("v");
        volume.metadata.uid = "u".into();
        event::access_denied(&volume, node, "node0 has it")
    }

    #[test]
    fn an_event_has_the_format_of_the_api() {
        let reporter = Reporter::agent("storage0".into());
        let when = UNIX_EPOCH + Duration::from_micros(1_000_001);
        let body = body(&held("node1"), &reporter, ("ns", "n"), when);
        let expected = json!({
            "apiVersion": "events.k8s.io/v1",
            "kind": "Event",
            "metadata": {"name": "n", "namespace": "ns"},
            "eventTime": "1970-01-01T00:00:01.000001Z",
            "reportingController": "zfs.csi.randomvariable.co.uk/agent",
            "reportingInstance": "storage0",
            "type": "Warning",
            "reason": "HeldByAnotherNode",
            "action": "Publish",
            "note": "node node1 is refused: node0 has it",
            "regarding": {
                "apiVersion": "zfs.csi.randomvariable.co.uk/v1alpha1", "kind": "Volume", "namespace": "ns",
                "name": "v", "uid": "u",
            },
            "related": {"apiVersion": "v1", "kind": "Node", "name": "node1"},
        });
        assert_eq!(body, expected);
    }

    #[test]
    fn a_long_note_and_the_name_of_a_pod_are_cut_to_the_limits_of_the_api() {
        let event = Event {
            note: "é".repeat(600),
            ..held("node1")
        };
        let reporter = Reporter::controller("x".repeat(253));
        let body = body(&event, &reporter, ("ns", "n"), UNIX_EPOCH);
        assert!(body["note"].as_str().unwrap().len() <= NOTE_MAX);
        assert_eq!(body["reportingInstance"], "x".repeat(INSTANCE_MAX));
    }

    #[test]
    fn repetitions_are_written_when_their_count_doubles() {
        let (mut series, begin) = (Series::default(), Instant::now());
        let key = SeriesKey::of(&held("node1"));
        assert_eq!(series.repeat(&key, begin), NextWrite::New);
        series.insert(key.clone(), "e".into(), begin);
        let mut counts = Vec::new();
        let mut now = begin;
        for _ in 0..20 {
            now += Duration::from_secs(300);
            match series.repeat(&key, now) {
                NextWrite::Count { name, count } => {
                    assert_eq!(name, "e");
                    counts.push(count);
                }
                NextWrite::Nothing => {}
                NextWrite::New => panic!("it is recorded"),
            }
        }
        assert_eq!(counts, [2, 4, 8, 16]);
        assert_eq!(
            series.repeat(&SeriesKey::of(&held("node2")), now),
            NextWrite::New
        );
        let later = now + SERIES_GAP + Duration::from_secs(1);
        assert_eq!(series.repeat(&key, later), NextWrite::New);
    }

    #[test]
    fn the_oldest_series_is_dropped_when_there_are_too_many() {
        let (mut series, mut now) = (Series::default(), Instant::now());
        for number in 0..=SERIES_MAX {
            now += Duration::from_millis(1);
            let key = SeriesKey::of(&held(&format!("node{number}")));
            series.insert(key, String::new(), now);
        }
        assert_eq!(series.0.len(), SERIES_MAX);
        let first = SeriesKey::of(&held("node0"));
        assert_eq!(
            series.repeat(&first, now),
            NextWrite::New,
            "the oldest was dropped"
        );
    }

    #[tokio::test]
    async fn a_full_queue_drops_events_without_blocking() {
        let (sender, mut receiver) = mpsc::channel(1);
        let reporter = Reporter::controller("pod".into());
        let events = EventQueue { sender, reporter };
        events.push(held("node1"));
        events.push(held("node2"));
        let (kept, _) = receiver.recv().await.unwrap();
        assert_eq!(kept, held("node1"));
        assert!(receiver.try_recv().is_err());
    }
}
