//! Tests of the streams, with an agent whose answers are given.

use std::collections::VecDeque;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;
use tokio_stream::StreamExt as _;
use tonic::Code;

use super::super::tests::{Agent, BLOCK, Cluster, GIB};
use super::{AgentRoute, MetadataService, Wanted};
use crate::channel::peers::Handler;
use crate::channel::{PublicKey, ServerKey};
use crate::model::changed_blocks::{Page, Query, Refusal};
use crate::store::dir::DirStore;
use crate::store::{Objects as _, Store as _};

const SIZE: u64 = GIB + BLOCK;
const TARGET: &str = "pvc-1@target";

/// The offset that a query must have, and its answer.
type Step = (u64, Result<Page, Refusal>);

struct Script(Mutex<VecDeque<Step>>);

impl Handler for Script {
    fn key_of(&self, _: &str) -> Option<PublicKey> {
        None
    }

    fn answer(&self, _: &str, request: &[u8], _: Option<OwnedFd>) -> Vec<u8> {
        let query = Query::parse(request).unwrap();
        let (offset, answer) = self.0.lock().unwrap().pop_front().unwrap();
        assert_eq!(query.offset, offset);
        if let Some(base) = query.base {
            assert_eq!(base.live.is_some(), base.id == "pvc-1@base");
        }
        serde_json::to_vec(&answer).unwrap()
    }
}

fn script(steps: Vec<Step>) -> AgentRoute {
    let agent: Arc<dyn Handler> = Arc::new(Script(Mutex::new(steps.into())));
    AgentRoute::Local(Arc::new(OnceLock::from(agent)))
}

fn page(offset: u64, extents: &[(u64, u64)], next: u64) -> Step {
    let extents = extents.to_vec();
    (offset, Ok(Page { extents, next }))
}

fn wanted(base: Option<&str>, target: &str, offset: i64, max_results: i32) -> Wanted {
    Wanted {
        base: base.map(str::to_owned),
        target: target.to_owned(),
        offset,
        max_results,
    }
}

struct Fixture {
    cluster: Cluster,
    stop: watch::Sender<bool>,
}

impl Fixture {
    async fn new() -> Self {
        let cluster = Cluster::new(Agent::Succeeds);
        cluster.create_default().await;
        for name in ["base", "target"] {
            cluster.snapshot(name, "pvc-1").await.unwrap();
        }
        Self {
            cluster,
            stop: watch::channel(false).0,
        }
    }

    fn service(&self, route: AgentRoute) -> MetadataService<DirStore> {
        MetadataService {
            store: self.cluster.controller.store.clone(),
            route,
            queues: Arc::default(),
            stop: self.stop.subscribe(),
        }
    }

    /// Returns the offsets and lengths in each message, and the code with which the stream ends.
    async fn list(&self, route: AgentRoute, wanted: Wanted) -> (Vec<Vec<(i64, i64)>>, Code) {
        let mut stream = self.service(route).stream(wanted, |message| message);
        let mut messages = Vec::new();
        while let Some(item) = stream.next().await {
            let message = match item {
                Ok(message) => message,
                Err(status) => return (messages, status.code()),
            };
            assert_eq!(message.volume_capacity_bytes, SIZE.cast_signed());
            let ranges = message.block_metadata.iter();
            messages.push(
                ranges
                    .map(|range| (range.byte_offset, range.size_bytes))
                    .collect(),
            );
        }
        (messages, Code::Ok)
    }
}

#[tokio::test]
async fn changed_blocks_are_streamed_page_by_page() {
    let fixture = Fixture::new().await;
    for base in [None, Some("pvc-1@base"), Some("pvc-1@deleted")] {
        let agent = script(vec![
            page(5, &[(5, 6), (10, 12), (20, 23)], 30),
            (30, Err(Refusal::Busy("later".into()))),
            page(30, &[], 40),
            page(40, &[(50, 54)], SIZE),
        ]);
        let expected = vec![vec![(5, 1), (10, 2)], vec![(20, 3)], vec![(50, 4)]];
        assert_eq!(
            fixture.list(agent, wanted(base, TARGET, 5, 2)).await,
            (expected, Code::Ok)
        );
    }
    for (base, offset, steps) in [
        (None, 0, vec![page(0, &[], SIZE)]),
        (None, SIZE.cast_signed(), vec![]),
        (Some(TARGET), 0, vec![]),
    ] {
        let listed = fixture
            .list(script(steps), wanted(base, TARGET, offset, 0))
            .await;
        assert_eq!(listed, (vec![vec![]], Code::Ok));
    }
}

#[tokio::test]
async fn changed_blocks_that_are_incomplete_end_with_an_error() {
    let fixture = Fixture::new().await;
    for (second, code) in [
        ((9, Err(Refusal::NotFound("gone".into()))), Code::NotFound),
        (
            (9, Err(Refusal::Invalid("newer".into()))),
            Code::InvalidArgument,
        ),
        ((9, Err(Refusal::Failed("disk".into()))), Code::Internal),
        (page(9, &[(8, 10)], SIZE), Code::Internal),
    ] {
        let agent = script(vec![page(0, &[(0, 1)], 9), second]);
        assert_eq!(
            fixture.list(agent, wanted(None, TARGET, 0, 0)).await,
            (vec![vec![(0, 1)]], code)
        );
    }

    // The task of this stream dies with its runtime.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .build()
        .unwrap();
    let mut stream = {
        let _entered = runtime.enter();
        fixture
            .service(script(vec![]))
            .stream(wanted(None, TARGET, 0, 0), |message| message)
    };
    runtime.shutdown_background();
    assert_eq!(
        stream.next().await.unwrap().unwrap_err().code(),
        Code::Internal
    );

    fixture.stop.send_replace(true);
    let agent = script(vec![(0, Err(Refusal::Busy("later".into())))]);
    assert_eq!(
        fixture.list(agent, wanted(None, TARGET, 0, 0)).await,
        (vec![], Code::Unavailable)
    );
}

#[tokio::test]
async fn changed_blocks_requests_that_are_wrong_get_their_codes() {
    let fixture = Fixture::new().await;
    let route = AgentRoute::Cluster(watch::channel(ServerKey::generate().ok()).1);
    for (base, target, offset, max, code) in [
        (None, "", 0, 0, Code::InvalidArgument),
        (Some(""), TARGET, 0, 0, Code::InvalidArgument),
        (Some("pvc-2@base"), TARGET, 0, 0, Code::InvalidArgument),
        (None, TARGET, 0, -1, Code::InvalidArgument),
        (None, TARGET, -1, 0, Code::OutOfRange),
        (None, TARGET, SIZE.cast_signed() + 1, 0, Code::OutOfRange),
        (None, "pvc-1@other", 0, 0, Code::NotFound),
        (None, "pvc-2@target", 0, 0, Code::NotFound),
        (Some("base"), TARGET, 0, 0, Code::NotFound),
        // This request is right, but the storage host has published no address.
        (None, TARGET, 0, 0, Code::FailedPrecondition),
    ] {
        let listed = fixture
            .list(route.clone(), wanted(base, target, offset, max))
            .await;
        assert_eq!(listed, (vec![], code), "{base:?} {target} {offset} {max}");
    }
}

#[tokio::test]
async fn changed_blocks_wait_for_their_turn() {
    let fixture = Fixture::new().await;
    let service = fixture.service(script(vec![
        (0, Err(Refusal::Queued)),
        page(0, &[(0, 1)], SIZE),
    ]));
    let target = service
        .store
        .snapshots()
        .get("target")
        .await
        .unwrap()
        .unwrap();
    let queue = service.queues.of(&target.spec.pool_guid);
    let others = queue.try_acquire_many(2).unwrap();
    let mut stream = service.stream(wanted(None, TARGET, 0, 0), |message| message);
    assert!(
        timeout(Duration::from_millis(300), stream.next())
            .await
            .is_err()
    );
    drop(others);
    assert_eq!(
        stream.next().await.unwrap().unwrap().block_metadata.len(),
        1
    );
    assert_eq!(queue.available_permits(), 2);
}
