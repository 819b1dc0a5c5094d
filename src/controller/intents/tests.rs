//! Tests of requests that only a running controller carries out.

use std::time::Duration;

use super::*;
use crate::controller::failovers::plan::Request;
use crate::controller::requests::fixtures::{Interrupted, place, replicated, volume};
use crate::model::volume::copies::{MovePhase, MoveStatus};
use crate::store::Objects;

async fn wait_until(store: &Interrupted, is_so: fn(&Observed) -> bool) {
    let mut volumes = store.volumes().watch(None);
    let mut hosts = store.storage_nodes().watch(None);
    let wait = async {
        while !is_so(&store.seen().await) {
            tokio::select! {
                _ = volumes.next() => {}
                _ = hosts.next() => {}
            }
        }
    };
    tokio::time::timeout(Duration::from_secs(60), wait)
        .await
        .unwrap();
}

#[tokio::test]
async fn a_controller_carries_out_the_intents_from_before_and_after_its_start() {
    let volumes = vec![
        replicated("a", "g", 0),
        replicated("b", "g", 0),
        volume("c"),
    ];
    let store = Arc::new(Interrupted::with(volumes).await);
    let request = Request {
        volume: Some("a".into()),
        ..Request::default()
    };
    request_failover(&*store, &Setting::default(), &request, &[])
        .await
        .unwrap();
    tokio::spawn(carry_out(store.clone(), Mode::Cluster(None)));
    wait_until(&store, |seen| {
        seen.volumes[..2]
            .iter()
            .all(|v| v.place() == place(1) && v.spec.failovers.is_empty())
    })
    .await;

    request_drain(&*store, "storage0", &Destination::default())
        .await
        .unwrap();
    wait_until(&store, |seen| seen.volumes[2].spec.move_to.is_some()).await;
    let release = |v: &mut Volume| {
        v.status.moving = Some(MoveStatus {
            to: v.spec.move_to.clone().unwrap(),
            phase: MovePhase::Released,
            ..MoveStatus::default()
        });
    };
    store.report("c", release).await;
    wait_until(&store, |seen| seen.hosts[0].spec.drain.is_none()).await;
    let seen = store.seen().await;
    assert!(seen.hosts[0].spec.unschedulable);
    assert_ne!(seen.volumes[2].place(), place(0));
}

#[tokio::test]
async fn a_drain_does_not_begin_a_cancelled_move_again() {
    let store = Interrupted::with(vec![volume("a")]).await;
    let setting = Setting::default();
    request_drain(&store, "storage0", &Destination::default())
        .await
        .unwrap();
    drains::advance(&store, &setting, "storage0").await.unwrap();
    let (_, to) = cancel_move(&store, &setting, "a").await.unwrap();
    assert_eq!(to, Some(place(2)));
    drains::advance(&store, &setting, "storage0").await.unwrap();
    assert_eq!(store.seen().await.volumes[0].spec.move_to, None);
}
