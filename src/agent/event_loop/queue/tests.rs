use super::*;
use crate::agent::export::nvme::namespaces::Namespaces;
use crate::agent::host::failure::Failure;
use crate::agent::tests::sim::store::MemoryStore;
use crate::agent::tests::sim::{SimHost, site};
use crate::model::names;
use crate::model::volume::Volume;
use crate::ops::Journal;
use crate::store::Objects;
use crate::store::conformance::volume;

/// A queue on a host without pools, and its store.
fn queue(host: &SimHost) -> (Queue<Volume, MemoryStore, SimHost>, Arc<MemoryStore>) {
    let store = Arc::new(MemoryStore::on(host.clone()));
    let (journal, namespaces) = (Journal::new(1), Namespaces::new(1));
    let reconciler = Reconciler::new(store.clone(), host.clone(), site(), journal, namespaces);
    let watch = store.volumes.watch(None);
    (Queue::new(&Arc::new(reconciler), watch, 1), store)
}

fn volume_in(pool: &str, uid: &str) -> Arc<Volume> {
    let mut volume = volume("v");
    volume.spec.pool = pool.into();
    volume.metadata.uid = uid.into();
    Arc::new(volume)
}

#[tokio::test]
async fn an_object_that_replaces_one_of_another_pool_is_reconciled_after_it() {
    let (mut queue, _store) = queue(&SimHost::default());
    queue.add_listed(&volume_in("old", "1"), Vec::new());
    for change in [
        Change::Removed("v".into()),
        Change::Stored(volume_in("new", "2")),
    ] {
        queue.handle(QueueEvent::Changed(Some(change))).unwrap();
    }
    for object in ["the old one", "the new one"] {
        let finished = queue.next_finished().await.unwrap();
        assert!(finished.is_some(), "{object}");
    }
}

#[tokio::test]
async fn an_existing_volume_does_not_wait_for_creations_or_deletions() {
    let (mut queue, _store) = queue(&SimHost::default());
    let named = |name: &str, was_ready, deletion: Option<&str>| {
        let mut volume = volume(name);
        volume.status.was_ready = was_ready;
        volume.metadata.deletion_timestamp = deletion.map(Into::into);
        Arc::new(volume)
    };
    for volume in [
        named("new", false, None),
        named("newer", false, None),
        named("deleted", true, Some("2026-01-01T00:00:00Z")),
        named("used", true, None),
    ] {
        queue.add_listed(&volume, Vec::new());
    }
    let mut running: Vec<&String> = queue.running.keys().collect();
    running.sort();
    assert_eq!(running, ["new", "used"]);
}

/// A queue in which three volumes wait for a lane that is taken for good. Only `v` has to be taken from another machine.
fn stalled(host: &SimHost) -> (Queue<Volume, MemoryStore, SimHost>, Arc<MemoryStore>) {
    let (mut queue, store) = queue(host);
    let (pool, exists) = ("tank".into(), true);
    let lane = queue.lanes.entry(Lane { pool, exists }).or_default();
    lane.running = 1;
    for (name, host) in [
        ("idle", None),
        ("local", Some("storage0")),
        ("v", Some("node0")),
    ] {
        let mut volume = volume(name);
        volume.status.was_ready = true;
        volume.status.published_initiators = Vec::from_iter(host.map(names::host_nqn));
        store.volumes.put(volume);
        queue.add_as_listed(store.volumes.find(name).unwrap());
    }
    (queue, store)
}

/// Waits for the next reconcile, which must be the fence of `v`.
async fn start_fence(queue: &mut Queue<Volume, MemoryStore, SimHost>) {
    let (_store, changes) = tokio::sync::mpsc::unbounded_channel();
    queue.watch = Watch(changes);
    while queue.running.is_empty() {
        let event = tokio::time::timeout(10 * STALL, queue.next_event()).await;
        queue.handle(event.unwrap()).unwrap();
    }
    assert_eq!(Vec::from_iter(queue.running.keys()), ["v"]);
    assert!(matches!(queue.running["v"].scope, Scope::Fence));
}

async fn run_fence(queue: &mut Queue<Volume, MemoryStore, SimHost>) {
    start_fence(queue).await;
    queue.next_finished().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn only_a_fence_overtakes_a_lane_that_has_stalled() {
    let begin = Instant::now();
    let (mut queue, store) = stalled(&SimHost::default());
    run_fence(&mut queue).await;
    assert!(begin.elapsed() >= STALL);
    let fenced = store.volumes.find("v").unwrap();
    assert!(fenced.status.published_initiators.is_empty());
    assert!(queue.running.is_empty());
    assert!(queue.is_running("v"), "the rest waits for its turn");
}

#[tokio::test(start_paused = true)]
async fn a_fence_overtakes_again_after_an_outage_of_the_store() {
    let host = SimHost::default();
    let (mut queue, store) = stalled(&host);
    let failure = Failure::kernel("connection refused");
    *host.failing_act.lock().unwrap() = Some(("store", usize::MAX, failure));
    run_fence(&mut queue).await;
    *host.failing_act.lock().unwrap() = None;
    run_fence(&mut queue).await;
    let fenced = store.volumes.find("v").unwrap();
    assert!(fenced.status.published_initiators.is_empty());
}

/// While the watch lags, the tracker keeps only the version of an event. The state that it has read last needs no fence then.
#[tokio::test(start_paused = true)]
async fn a_fence_overtakes_again_after_its_volume_could_not_be_read() {
    let (mut queue, store) = stalled(&SimHost::default());
    let detached = store.volumes.find("v").unwrap();
    let mut attached = detached.clone();
    attached.status.published_initiators.clear();
    attached.metadata.resource_version = "older".into();
    queue.forget("v");
    queue.add_as_listed(attached);
    queue.handle_change(Arc::new(detached));

    start_fence(&mut queue).await;
    queue.tasks.join_next().await.unwrap().unwrap();
    queue.handle_finished(unread(true));
    start_fence(&mut queue).await;
}

/// The outcome of a reconcile of `v` whose read failed (`retry`) or found nothing.
fn unread(retry: bool) -> Outcome<Volume> {
    Outcome {
        name: "v".into(),
        object: None,
        outdated: None,
        versions: Vec::new(),
        retry,
        effects: Effects::default(),
    }
}

#[tokio::test]
async fn an_object_that_was_deleted_before_the_watch_began_is_settled() {
    let (mut queue, _store) = queue(&SimHost::default());
    queue.add_as_listed(volume("v"));
    assert!(queue.has_unsettled(|_| true));
    queue.handle_finished(unread(false));
    assert!(!queue.has_unsettled(|_| true));
    queue.next_finished().await.unwrap();
}

/// While the store is unreachable, the ports must stay held for volumes whose pool was missing.
#[tokio::test]
async fn an_object_that_could_not_be_written_may_match_anything() {
    let host = SimHost::default();
    let (mut queue, store) = queue(&host);
    store.volumes.put(volume("v"));
    let failure = Failure::kernel("connection refused");
    *host.failing_act.lock().unwrap() = Some(("store", usize::MAX, failure));
    let listed = Arc::new(store.volumes.find("v").unwrap());
    queue.add_listed(&listed, Vec::new());
    assert!(!queue.may_match("v", |_| false));
    queue.next_finished().await.unwrap();
    assert!(queue.may_match("v", |_| false));
    assert!(!queue.may_match("w", |_| true), "there is no such object");
}

#[tokio::test]
async fn a_closed_queue_starts_no_further_reconcile() {
    let (mut queue, store) = queue(&SimHost::default());
    store.volumes.put(volume("v"));
    let listed = Arc::new(store.volumes.find("v").unwrap());
    queue.add_listed(&listed, Vec::new());
    queue.reconcile_where(|_| true);
    queue.close();
    assert!(queue.next_finished().await.unwrap().is_some());
    assert!(queue.next_finished().await.unwrap().is_none());
}
