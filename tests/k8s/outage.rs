//! The store while the API server is killed and started again, or is dead behind a load balancer.

use std::time::Duration;

use zvolt::model::volume::Volume;
use zvolt::store::conformance::volume;
use zvolt::store::kube::KubeStore;
use zvolt::store::{Change, Error, Objects, Store, Watch};
use zvolt_lab::wait::Wait;

use crate::fixture::relay::Relay;
use crate::plane::{namespace, open, plane};

async fn next(watch: &mut Watch<Volume>) -> Change<Volume> {
    tokio::time::timeout(Duration::from_secs(30), watch.next())
        .await
        .expect("a change within 30 s")
        .expect("the store is open")
}

/// Writes a new state, which is told from others by its number.
async fn write_state(store: &KubeStore, name: &str, count: i64) {
    let mut volume = store.volumes().get(name).await.unwrap().unwrap();
    volume.status.observed_generation = count;
    store.volumes().update_status(volume).await.unwrap();
}

/// Runs blocking work on another thread.
fn blocking(work: impl FnOnce() + Send + 'static) -> impl Future<Output = ()> {
    let task = tokio::task::spawn_blocking(work);
    async { task.await.unwrap() }
}

/// Reads the states of all volumes up to state `last` of `name`, and returns them. Each must come once, in order.
async fn states_until(watch: &mut Watch<Volume>, name: &str, last: i64) -> Vec<(String, i64)> {
    let mut seen = Vec::new();
    loop {
        let Change::Stored(volume) = next(watch).await else {
            panic!("no volume was deleted")
        };
        let state = (
            volume.metadata.name.clone(),
            volume.status.observed_generation,
        );
        assert!(!seen.contains(&state), "{state:?} came twice: {seen:?}");
        let newer = |(other, count): &(String, i64)| *other != state.0 || *count < state.1;
        assert!(seen.iter().all(newer), "{state:?} came after {seen:?}");
        let is_last = state == (name.to_owned(), last);
        seen.push(state);
        if is_last {
            return seen;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn fault_a_watch_outlives_the_api_server_and_reports_each_state_once() {
    namespace("outage").await;
    let store = open("outage").await;
    for name in ["changed", "quiet"] {
        store.volumes().create(volume(name)).await.unwrap();
    }
    let mut all = store.volumes().watch(None);
    let mut one = store.volumes().watch(Some("changed"));
    for _ in 0..2 {
        assert!(
            matches!(next(&mut all).await, Change::Stored(_)),
            "the volumes that already exist come first"
        );
    }
    for count in 1..=3 {
        write_state(&store, "changed", count).await;
    }
    states_until(&mut all, "changed", 3).await;
    states_until(&mut one, "changed", 3).await;

    blocking(|| plane().kill_api_server().unwrap()).await;
    let error = store.volumes().get("changed").await.unwrap_err();
    assert!(matches!(&error, Error::Failed { .. }), "{error:?}");
    assert!(
        error.to_string().contains("refused") || error.to_string().contains("closed"),
        "{error}"
    );
    blocking(|| plane().start_api_server().unwrap()).await;
    // These may be written before the watches are connected again.
    for count in 4..=6 {
        write_state(&store, "changed", count).await;
    }
    for watch in [&mut all, &mut one] {
        let seen = states_until(watch, "changed", 6).await;
        assert!(
            seen.iter()
                .all(|(name, count)| name == "changed" && *count > 3),
            "{seen:?}"
        );
    }

    // The same again, with changes that the watches may miss: the restarted API server has only the last state.
    blocking(|| plane().kill_api_server().unwrap()).await;
    blocking(|| plane().start_api_server().unwrap()).await;
    let mut gone = store.volumes().get("quiet").await.unwrap().unwrap();
    gone.metadata.finalizers.clear();
    let gone = store.volumes().update_spec(gone).await.unwrap();
    store.volumes().delete(&gone).await.unwrap();
    let mut changes = Vec::new();
    while !matches!(changes.last(), Some(Change::Removed(_))) {
        changes.push(next(&mut all).await);
    }
    assert!(
        changes.len() <= 2,
        "at most the last state and the deletion: {changes:?}"
    );
    write_state(&store, "changed", 7).await;
    assert_eq!(states_until(&mut one, "changed", 7).await.len(), 1);
    assert_eq!(states_until(&mut all, "changed", 7).await.len(), 1);
}

async fn open_behind(balancer: &Relay, namespace: &str) -> KubeStore {
    let port = plane().port();
    balancer.lead_to(port);
    let direct = std::fs::read_to_string(plane().kubeconfig("tests")).unwrap();
    let file = tempfile::NamedTempFile::new().unwrap();
    let relayed = direct.replace(&format!(":{port}"), &format!(":{}", balancer.port()));
    std::fs::write(&file, relayed).unwrap();
    KubeStore::open(namespace, Some(file.path())).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn outage_api_server_dies_behind_a_load_balancer() {
    namespace("hung").await;
    let direct = open("hung").await;
    direct.volumes().create(volume("v")).await.unwrap();
    let _healthy = direct.volumes().watch(Some("quiet"));
    let balancer = Relay::start();
    let store = open_behind(&balancer, "hung").await;
    // A burst of claims has more watches than the server allows streams on one connection.
    let mut watches = Vec::new();
    for _ in 0..110 {
        let mut watch = store.volumes().watch(Some("v"));
        next(&mut watch).await;
        watches.push(watch);
    }
    write_state(&direct, "v", 1).await;
    for watch in &mut watches {
        states_until(watch, "v", 1).await;
    }
    let others = balancer.connections() - watches.len();
    watches.truncate(1);
    Wait::seconds(10).until("dropped watches close their connections", || {
        balancer.connections() <= others + 1
    });

    // The watch of a whole kind has a connection that others could share.
    let mut all = store.volumes().watch(None);
    next(&mut all).await;
    write_state(&direct, "v", 2).await;
    states_until(&mut all, "v", 2).await;
    states_until(&mut watches[0], "v", 2).await;

    balancer.silence_connections();
    write_state(&direct, "v", 3).await;
    let early = tokio::time::timeout(Duration::from_secs(25), watches[0].next()).await;
    assert!(early.is_err(), "the connection is not silent: {early:?}");
    // Without pings, this would take 150 s.
    states_until(&mut watches[0], "v", 3).await;
    states_until(&mut all, "v", 3).await;

    let mut audited = plane().audited("store").unwrap();
    audited.retain(|event| event["verb"] == "watch" && event["objectRef"]["namespace"] == "hung");
    assert_eq!(audited.len(), 1, "the healthy watch has ended: {audited:?}");
}
