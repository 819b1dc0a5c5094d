//! Watches objects in the Kubernetes API. A watch starts at the resource version of a list. When it breaks, it resumes from the last
//! version that it saw. We list the objects again if the server no longer has that version (410 Gone), or if etcd may have been restored
//! from a backup: the server seems to be behind that version, or was away. Subscribers then receive the differences.

use std::time::Duration;

use kube::core::WatchEvent;
use tokio::time::{Instant, timeout};
use tokio_stream::StreamExt as _;
use uuid::Uuid;

use super::super::Error;
use super::api::Events;
use crate::ops::backoff::Backoff;

/// Maximum time without an event. The server sends a bookmark every minute. After a longer silence, it may be waiting for a version
/// that it has not reached, or be stuck although our pings are answered.
const IDLE_TIMEOUT: Duration = Duration::from_secs(150);
/// How many times the idle timeout is doubled while nothing arrives. By default, etcd reports its progress only every
/// ten minutes, and until then a server without changes has no bookmark to send.
const MAX_DOUBLINGS: u32 = 3;
/// The first and the longest pause between retries. The first retry happens at once.
const PAUSE: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));
/// The same between lists after which no watch has lasted. They cost the server much more.
const LIST_PAUSE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));
/// HTTP status if the server no longer has the version from which the watch should resume.
const GONE: u16 = 410;
/// HTTP status if the server asks us to come back later.
const BUSY: u16 = 429;
const QUIET_RETRIES: u32 = 8;

/// Defines which objects a watch covers, and handles its events.
pub(super) trait Follower: Send + Sync {
    type Item: Send;
    /// The kind of the objects, for the log.
    const KIND: &'static str;

    /// Lists all objects, and returns the version of the list. `before` is the newest version that was seen so far.
    fn list(&mut self, before: &str) -> impl Future<Output = Result<String, Error>> + Send;
    fn watch(
        &self,
        version: &str,
    ) -> impl Future<Output = Result<Events<Self::Item>, Error>> + Send;
    fn version_of(item: &Self::Item) -> &str;
    fn stored(&mut self, item: Self::Item);
    fn removed(&mut self, item: Self::Item);
}

/// Keeps a watch running. We do not use the watcher of kube-runtime, because it would not notice a restore of etcd.
pub(super) struct WatchTask<F> {
    follower: F,
    /// The newest version that the server has sent; empty before the first list.
    position: String,
    next: Next,
    /// The idle timeout before it is doubled.
    idle_timeout: Duration,
    /// How many watches in a row have timed out without an event.
    timeouts: u32,
    /// When the server began to answer the current watch.
    opened_at: Option<Instant>,
    /// How many lists there have been since a watch has lasted.
    lists: u32,
}

/// How to continue a watch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Next {
    /// With the changes since the last version.
    Resume,
    /// With a new list.
    List,
}

impl<F: Follower> WatchTask<F> {
    pub(super) fn new(follower: F) -> Self {
        Self {
            follower,
            position: String::new(),
            next: Next::List,
            idle_timeout: IDLE_TIMEOUT,
            timeouts: 0,
            opened_at: None,
            lists: 0,
        }
    }

    /// Runs for ever.
    pub(super) async fn run(&mut self) {
        let mut failures = 0_u32;
        loop {
            let outcome = self.run_once().await;
            let has_lasted = self
                .opened_at
                .take()
                .is_some_and(|at| at.elapsed() > PAUSE.1);
            if has_lasted {
                (failures, self.lists) = (0, 0);
            } else if !matches!(outcome, Err(Error::Refused { code: 400..500, .. })) {
                // The server was away, and etcd may have been restored. If that has passed our version, a watch would resume as if nothing
                // had been undone.
                self.next = Next::List;
            }
            match outcome {
                Err(Error::Refused { code: GONE, .. }) => self.next = Next::List,
                // That is normal while the server fills its cache.
                Err(Error::Refused { code: BUSY, .. }) if failures < QUIET_RETRIES => {}
                Err(error) if failures == 0 => {
                    tracing::info!(kind = F::KIND, %error, "the watch is started again");
                }
                Err(error) if failures.is_power_of_two() => {
                    tracing::warn!(kind = F::KIND, failures, %error, "the watch has failed and is retried");
                }
                _ => {}
            }
            pause(PAUSE, failures).await;
            if self.next == Next::List {
                pause(LIST_PAUSE, self.lists.saturating_sub(1)).await;
            }
            failures += 1;
        }
    }

    /// Runs one watch until it ends.
    async fn run_once(&mut self) -> Result<(), Error> {
        if self.next == Next::List {
            self.position = self.follower.list(&self.position).await?;
            self.next = Next::Resume;
            self.lists += 1;
        }
        let mut events = self.follower.watch(&self.position).await?;
        self.opened_at = Some(Instant::now());
        // Watches that share a connection fall silent together. If they all connected again at once, they would share the fastest of those
        // connections, which can lead to the same stuck server every time.
        let stagger = jittered(LIST_PAUSE.0);
        while self.next == Next::Resume {
            let limit = self.idle_timeout * 2_u32.pow(self.timeouts.min(MAX_DOUBLINGS));
            let Ok(event) = timeout(limit + stagger, events.next()).await else {
                tracing::info!(
                    kind = F::KIND,
                    "the watch has been silent for too long: listing the objects again"
                );
                self.next = Next::List;
                self.timeouts += 1;
                return Ok(());
            };
            match event.transpose()? {
                None | Some(WatchEvent::Error(_)) => return Ok(()),
                Some(WatchEvent::Added(item) | WatchEvent::Modified(item)) => {
                    self.advance_to(F::version_of(&item));
                    self.follower.stored(item);
                }
                Some(WatchEvent::Deleted(item)) => {
                    self.advance_to(F::version_of(&item));
                    self.follower.removed(item);
                }
                Some(WatchEvent::Bookmark(mark)) => {
                    self.advance_to(&mark.metadata.resource_version)
                }
            }
        }
        Ok(())
    }

    /// Records the version that the server has reached. If it is older than the last one, a new list is necessary.
    fn advance_to(&mut self, version: &str) {
        self.timeouts = 0;
        match is_before(version, &self.position) {
            true => self.next = Next::List,
            false => version.clone_into(&mut self.position),
        }
    }
}

/// Waits before a retry. The random part keeps many clients from returning to an API server at the same moment.
#[expect(
    clippy::disallowed_methods,
    reason = "nothing notifies a client when an unreachable server is back"
)]
async fn pause((first, last): (Duration, Duration), failures: u32) {
    let Some(doublings) = failures.checked_sub(1) else {
        return;
    };
    let longest = Backoff::new(first, last).pause_after(doublings);
    tokio::time::sleep(jittered(longest)).await;
}

/// A random time between half of `longest` and all of it.
fn jittered(longest: Duration) -> Duration {
    let share = f64::from(Uuid::new_v4().as_bytes()[0]) / 255.0;
    longest.mul_f64(0.5 + share / 2.0)
}

/// Whether a resource version is older than another. Versions are numbers that increase across all objects of a kind.
pub(super) fn is_before(version: &str, other: &str) -> bool {
    let number = |version: &str| version.parse::<u128>().ok();
    matches!((number(version), number(other)), (Some(one), Some(other)) if one < other)
}

#[cfg(test)]
pub(super) mod tests {
    use std::sync::{Arc, Mutex};

    use axum::body::Body;
    use http::{Request, Response};
    use kube::Client;
    use serde_json::{Value, json};

    use super::super::scope::Scope;
    use super::*;
    use crate::model::volume::Volume;
    use crate::store::conformance::volume;
    use crate::store::kube::cache::Cache;
    use crate::store::kube::objects::{Endpoint, KubeObjects};
    use crate::store::{Change, Objects as _};

    pub(crate) fn object(name: &str, uid: &str, version: &str) -> Value {
        let mut volume = volume(name);
        volume.metadata.uid = uid.into();
        volume.metadata.resource_version = version.into();
        serde_json::to_value(volume).unwrap()
    }

    pub(crate) fn describe(change: Change<Volume>) -> String {
        match change {
            Change::Stored(v) => format!("{} {}", v.metadata.name, v.metadata.resource_version),
            Change::Removed(name) => format!("{name} gone"),
        }
    }

    #[test]
    fn only_numeric_versions_are_compared() {
        assert!(is_before("99", "100") && !is_before("100", "99"));
        assert!(!is_before("7", "7") && !is_before("7", "") && !is_before("a", "b"));
    }

    /// An API server that answers with the given lists in turn. Each watch gets the next given event and then nothing
    /// more.
    pub(crate) fn server(
        lists: Vec<Value>,
        watches: Vec<Value>,
    ) -> (Client, Arc<Mutex<Vec<String>>>) {
        let received = Arc::new(Mutex::new(Vec::new()));
        let (queries, answers) = (received.clone(), Arc::new(Mutex::new((lists, watches))));
        let service = tower::service_fn(move |request: Request<kube::client::Body>| {
            let query = request.uri().query().unwrap_or_default().to_owned();
            let mut answers = answers.lock().unwrap();
            let body = if query.contains("watch=true") {
                let line = match answers.1.is_empty() {
                    true => String::new(),
                    false => format!("{}\n", answers.1.remove(0)),
                };
                let silence = tokio_stream::pending::<Result<String, !>>();
                Body::from_stream(tokio_stream::once(Ok(line)).chain(silence))
            } else {
                Body::from(answers.0.remove(0).to_string())
            };
            queries.lock().unwrap().push(query);
            async { Ok::<_, !>(Response::new(body)) }
        });
        (Client::new(service, "ns"), received)
    }

    pub(crate) fn list(version: &str, items: &[Value]) -> Value {
        json!({"metadata": {"resourceVersion": version}, "items": items})
    }

    /// Runs a watch until its receiver has got `count` changes.
    async fn changes_from(client: Client, idle_timeout: Duration, count: usize) -> Vec<String> {
        let cache = Cache::<Volume>::new(Arc::new(Endpoint::new(client, "ns")), Scope::All);
        let (mut watch, _) = cache.subscribe();
        let mut task = WatchTask::new(cache);
        task.idle_timeout = idle_timeout;
        let receive = async {
            let mut changes = Vec::new();
            while changes.len() < count {
                changes.push(describe(watch.next().await.unwrap()));
            }
            changes
        };
        tokio::select! {
            () = task.run() => unreachable!("it runs for ever"),
            changes = timeout(Duration::from_secs(10), receive) => changes.expect("within 10 s"),
        }
    }

    #[tokio::test]
    async fn after_a_restore_of_etcd_a_silent_watch_lists_and_reports_all_objects_again() {
        // The server was restored at version 50 and has been written to since, so version 100 of `v` is now a different state.
        let before = list("100", &[object("v", "1", "100"), object("lost", "1", "90")]);
        let after = list("100", &[object("v", "1", "100")]);
        let older = list("99", &[object("v", "1", "99")]);
        for (restored, expected) in [
            (older, vec!["lost gone", "v 99"]),
            (after, vec!["lost gone"]),
        ] {
            let (client, received) = server(vec![before.clone(), restored], vec![]);
            let changes = changes_from(client, Duration::from_millis(50), 2 + expected.len()).await;
            assert_eq!(changes[2..], expected);
            let received = received.lock().unwrap();
            assert!(received[1].contains("resourceVersion=100"), "{received:?}");
            assert!(!received[2].contains("watch=true"), "{received:?}");
        }
    }

    #[tokio::test]
    async fn a_restore_of_etcd_is_noticed_even_if_it_has_passed_the_version_of_the_watch() {
        let failure = |code: u16| json!({"type": "ERROR", "object": {"status": "Failure", "message": "", "reason": "", "code": code}});
        let added = json!({"type": "ADDED", "object": object("new", "1", "121")});
        for (code, expected) in [(503, "v 30"), (429, "new 121")] {
            let lists = vec![
                list("100", &[object("v", "1", "90")]),
                list("120", &[object("v", "1", "30")]),
            ];
            let (client, _) = server(lists, vec![failure(code), added.clone()]);
            let changes = changes_from(client, IDLE_TIMEOUT, 2).await;
            assert_eq!(changes, ["v 90", expected]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn lists_become_rare_while_every_watch_fails() {
        let failure = json!({"type": "ERROR", "object": {"status": "Failure", "code": 500}});
        let (client, received) = server(vec![list("100", &[]); 400], vec![failure; 400]);
        let cache = Cache::<Volume>::new(Arc::new(Endpoint::new(client, "ns")), Scope::All);
        let _ = timeout(Duration::from_secs(600), WatchTask::new(cache).run()).await;
        let received = received.lock().unwrap();
        let lists = received
            .iter()
            .filter(|query| !query.contains("watch=true"))
            .count();
        assert!((15..45).contains(&lists), "{lists}");
    }

    #[tokio::test(start_paused = true)]
    async fn watches_that_fall_silent_together_begin_again_one_after_the_other() {
        let start = Instant::now();
        let begins_again = || async move {
            let (client, _) = server(
                vec![list("1", &[]), list("2", &[object("v", "1", "2")])],
                vec![],
            );
            let cache = Cache::<Volume>::new(Arc::new(Endpoint::new(client, "ns")), Scope::All);
            let (mut watch, _) = cache.subscribe();
            tokio::spawn(async { WatchTask::new(cache).run().await });
            watch.next().await.unwrap();
            start.elapsed() - IDLE_TIMEOUT
        };
        let watches = tokio::task::JoinSet::from_iter((0..8).map(|_| begins_again()));
        let delays = watches.join_all().await;
        assert!(delays.iter().any(|delay| *delay != delays[0]), "{delays:?}");
        assert!(
            delays.iter().all(|delay| *delay <= LIST_PAUSE.0),
            "{delays:?}"
        );
    }

    /// A watch of a quiet server is silent too, and a publish must not wait for it.
    #[tokio::test(start_paused = true)]
    async fn a_silent_watch_listens_until_it_begins_again() {
        let due = Instant::now() + IDLE_TIMEOUT + Duration::from_millis(100);
        let service = tower::service_fn(move |request: Request<kube::client::Body>| {
            let added = json!({"type": "ADDED", "object": object("v", "1", "2")});
            let body = match request.uri().to_string().contains("watch=true") {
                true => {
                    Body::from_stream(tokio_stream::once(added).then(move |event| async move {
                        let _ = tokio::time::timeout_at(due, std::future::pending::<()>()).await;
                        Ok::<_, !>(format!("{event}\n"))
                    }))
                }
                false => Body::from(list("1", &[]).to_string()),
            };
            async { Ok::<_, !>(Response::new(body)) }
        });
        let endpoint = Endpoint::new(Client::new(service, "ns"), "ns");
        let cache = Cache::<Volume>::new(Arc::new(endpoint), Scope::All);
        let (mut watch, _) = cache.subscribe();
        tokio::spawn(async { WatchTask::new(cache).run().await });
        watch.next().await.unwrap();
        assert_eq!(due.elapsed(), Duration::ZERO);
    }

    /// An overloaded server queues a request before it refuses it.
    #[tokio::test(start_paused = true)]
    async fn a_slow_refusal_is_followed_by_a_pause() {
        const QUEUED: Duration = Duration::from_secs(6);
        let times = Arc::new(Mutex::new(Vec::new()));
        let received = times.clone();
        let service = tower::service_fn(move |_: Request<kube::client::Body>| {
            received.lock().unwrap().push(Instant::now());
            async {
                let _ = timeout(QUEUED, std::future::pending::<()>()).await;
                Response::builder().status(BUSY).body(Body::empty())
            }
        });
        let endpoint = Endpoint::new(Client::new(service, "ns"), "ns");
        let cache = Cache::<Volume>::new(Arc::new(endpoint), Scope::All);
        let _ = timeout(Duration::from_secs(120), WatchTask::new(cache).run()).await;
        let [.., before, last] = times.lock().unwrap()[..] else {
            panic!("it was not retried");
        };
        assert!(last - before >= QUEUED + PAUSE.1 / 2, "{:?}", last - before);
    }

    #[tokio::test]
    async fn a_removal_before_the_first_list_is_reported() {
        let (client, _) = server(vec![object("v", "1", "30"), list("40", &[])], vec![]);
        let volumes = KubeObjects::<Volume>::new(&client, "ns");
        let (found, mut watch) = volumes.get_and_watch("v").await.unwrap();
        assert!(found.is_some());
        let change = timeout(Duration::from_secs(10), watch.next()).await;
        assert_eq!(describe(change.unwrap().unwrap()), "v gone");
    }

    #[tokio::test]
    async fn a_bookmark_with_an_older_version_causes_a_new_list_at_once() {
        let bookmark = json!({"type": "BOOKMARK", "object": {
            "kind": "Volume", "apiVersion": "v1", "metadata": {"resourceVersion": "40"},
        }});
        // The version is the same, but the state may differ.
        let lists = vec![
            list("100", &[object("v", "1", "30")]),
            list("40", &[object("v", "1", "30")]),
        ];
        let (client, _) = server(lists, vec![bookmark]);
        let changes = changes_from(client, IDLE_TIMEOUT, 2).await;
        assert_eq!(changes, ["v 30", "v 30"]);
    }
}
