//! Tests of failovers that are interrupted, outdated, or not recorded.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};

use super::steps::PodStep;
use super::task::advance;
use super::*;
use crate::controller::drains;
use crate::controller::requests::fixtures::{Interrupted, observed, place, replicated};
use crate::controller::requests::{Destination, Setting};
use crate::model::volume::copies::{
    ArrivalKind, CopyState, MovePhase, MoveStatus, format_moment, gone_to,
};
use crate::model::volume::failover::Turn;
use crate::model::volume::{Condition, Provenance, Relocation, reason};
use crate::model::workload::Deletion;
use crate::store::full;

const LATER: &str = "2999-01-01T00:00:00Z";

fn volumes() -> Vec<Volume> {
    vec![
        replicated("a", "g", 1000),
        replicated("b", "g", 2000),
        replicated("c", "", 500),
    ]
}

fn all_of() -> Request {
    Request {
        all_of: Some("storage0".into()),
        host_is_off: vec!["storage0".into()],
        ..Request::default()
    }
}

async fn ask(store: &Interrupted, pods: &[PodRestart]) -> Requested {
    request(store, &Setting::default(), &all_of(), pods)
        .await
        .unwrap()
}

fn restart(name: &str, turn: Turn) -> PodRestart {
    PodRestart {
        pod: PodRef {
            name: name.into(),
            ..PodRef::default()
        },
        turn,
        volumes: vec!["a".into(), "b".into()],
    }
}

fn logging_deleter() -> (PodDeleter, Arc<Mutex<Vec<String>>>) {
    let deleted = Arc::new(Mutex::new(Vec::new()));
    let log = deleted.clone();
    let pods = PodDeleter(Box::new(move |pod, deletion| {
        log.lock()
            .unwrap()
            .push(format!("{} {deletion:?}", pod.name));
        Box::pin(async { Ok(()) })
    }));
    (pods, deleted)
}

async fn assert_failed_over_once(store: &Interrupted) {
    let mut moments = Vec::new();
    for volume in store.seen().await.volumes {
        assert_eq!(volume.place(), place(1));
        assert_eq!(volume.spec.failovers, []);
        let arrival = volume.spec.arrival.unwrap();
        assert_eq!(arrival.number, 1);
        assert_eq!(arrival.hosts_off, ["storage0"]);
        moments.push(arrival.as_of);
    }
    assert_eq!(
        moments,
        [Some(1000), Some(1000), None].map(|m| m.map(format_moment))
    );
}

#[tokio::test]
async fn two_controllers_finish_a_failover_that_was_interrupted_after_any_write() {
    for writes in 0..=4 {
        let store = Interrupted::with(volumes()).await;
        let requested = ask(&store, &[]).await;
        assert_eq!(
            store.seen().await.volumes[2].relocation(),
            Relocation::FailoverRequested(&place(1))
        );
        store.allow(writes);
        assert_eq!(requested.reassign(&store).await.is_ok(), writes == 4);
        store.allow(usize::MAX);
        tokio::try_join!(advance(&store, "c", None), advance(&store, "c", None)).unwrap();
        assert_failed_over_once(&store).await;
    }
}

#[tokio::test]
async fn an_interrupted_failover_creates_the_volumes_that_the_store_lacks() {
    for writes in 0..=3 {
        let store = Interrupted::with(Vec::new()).await;
        let mut seen = store.seen().await;
        seen.volumes = volumes();
        seen.volumes.iter_mut().for_each(|v| v.metadata.uid.clear());
        record(&store, &seen, &all_of(), &[]).await.unwrap();
        store.allow(writes);
        assert_eq!(advance(&store, "c", None).await.is_ok(), writes == 3);
        store.allow(usize::MAX);
        advance(&store, "c", None).await.unwrap();
        assert_failed_over_once(&store).await;
    }
}

#[tokio::test]
async fn the_command_fails_over_alone_if_the_definitions_refuse_the_intent() {
    let store = Interrupted::with(volumes()).await;
    store.is_old.store(true, Relaxed);
    let requested = ask(&store, &[]).await;
    assert!(!requested.is_recorded);
    assert!(requested.reassign(&store).await.unwrap().is_empty());
    assert_failed_over_once(&store).await;
}

#[tokio::test]
async fn an_intent_holds_only_for_the_state_that_it_was_made_for() {
    let store = Interrupted::with(volumes()).await;
    let intent = &ask(&store, &[]).await.intent;
    let stored = store.seen().await.volumes;
    let due = |volumes: &[Volume], now: &str| {
        Situation {
            intent,
            volumes,
            hosts: &[],
            now,
        }
        .reassignments()
    };
    let first = due(&stored, &intent.requested_at);
    assert_eq!(first.len(), 3);
    let changes: [fn(&mut Volume); 4] = [
        |v| v.metadata.uid = "restored".into(),
        |v| v.spec.owner_node = "storage2".into(),
        |v| v.status.copies[0].state = CopyState::Discarded,
        |v| {
            v.relocate(&place(1), ArrivalKind::Failover);
            v.relocate(&place(0), ArrivalKind::Failover);
        },
    ];
    for change in changes {
        let mut changed = stored.clone();
        changed.iter_mut().for_each(change);
        assert_eq!(due(&changed, &intent.requested_at), []);
    }
    assert_eq!(due(&stored, LATER), [], "nothing begins late");
    let mut half = stored;
    half[0] = first[0].clone();
    assert_eq!(due(&half, LATER), first[1..], "what has begun is finished");
    half[2].status.copies[0].as_of = Some(format_moment(9000));
    assert_eq!(due(&half, LATER), first[1..2], "c was in use since");
}

#[tokio::test]
async fn rule_16_a_host_that_has_reported_since_the_request_is_not_off() {
    let store = Interrupted::with(volumes()).await;
    let intent = &ask(&store, &[]).await.intent;
    let mut seen = store.seen().await;
    // It has booted with its clock behind.
    seen.hosts[0].status.observed_at = "2000-01-01T00:00:00Z".into();
    let before = Situation {
        intent,
        volumes: &seen.volumes,
        hosts: &seen.hosts,
        now: &intent.requested_at,
    };
    let volumes = &before.reassignments();
    assert!(volumes[0].pending_arrival().unwrap().hosts_off.is_empty());
    let pod = restart("local", Turn::Forced);
    assert_eq!(before.pod_step(&pod), PodStep::Forget);
    assert_eq!(
        Situation { volumes, ..before }.pod_step(&pod),
        PodStep::Delete(Deletion::Graceful)
    );
}

#[tokio::test]
async fn a_volume_that_an_agent_has_created_orders_no_failover() {
    let store = Interrupted::with(volumes()).await;
    let mut import = replicated("import", "", 0);
    import.spec.failovers = vec![ask(&store, &[]).await.intent];
    let mut from_peer = import.clone();
    from_peer.relocate(&place(1), ArrivalKind::Move);
    assert_eq!(from_peer.spec.failovers, []);
    import.spec.provenance = Provenance::Imported;
    store.volumes().create(import).await.unwrap();
    advance(&store, "import", None).await.unwrap();
    assert!(
        store
            .seen()
            .await
            .volumes
            .iter()
            .all(|v| v.place() == place(0))
    );
}

#[tokio::test]
async fn the_controller_deletes_each_pod_once_and_in_its_turn() {
    let store = Interrupted::with(volumes()).await;
    let turns = [
        restart("off", Turn::Forced),
        restart("local", Turn::First),
        restart("far", Turn::Afterwards),
    ];
    ask(&store, &turns).await;
    let (pods, deleted) = logging_deleter();
    for name in ["a", "b"] {
        advance(&store, "c", Some(&pods)).await.unwrap();
        assert_eq!(*deleted.lock().unwrap(), ["off Forced", "local Graceful"]);
        store.report(name, |v| v.status.arrival.number = 1).await;
    }
    advance(&store, "c", Some(&pods)).await.unwrap();
    assert_eq!(deleted.lock().unwrap()[2..], ["far Graceful"]);
    assert_failed_over_once(&store).await;
}

#[tokio::test]
async fn a_drain_leaves_the_replicas_that_a_failover_is_about_to_use() {
    let store = Interrupted::with(volumes()).await;
    ask(&store, &[]).await;
    drains::request(&store, "storage1", &Destination::default())
        .await
        .unwrap();
    drains::advance(&store, &Setting::default(), "storage1")
        .await
        .unwrap();
    advance(&store, "c", None).await.unwrap();
    assert_failed_over_once(&store).await;
    assert!(store.seen().await.hosts[1].drain().is_some());
}

#[tokio::test]
async fn rule_16_a_host_that_is_back_must_confirm_for_a_rebuilt_volume() {
    let store = Interrupted::with(Vec::new()).await;
    let mut seen = store.seen().await;
    seen.volumes = volumes();
    seen.volumes.iter_mut().for_each(|v| v.metadata.uid.clear());
    record(&store, &seen, &all_of(), &[]).await.unwrap();
    let mut host = seen.hosts[0].clone();
    host.status.observed_at = LATER.into();
    store.storage_nodes().update_status(host).await.unwrap();
    advance(&store, "c", None).await.unwrap();
    let seen = store.seen().await;
    for name in ["a", "b"] {
        let arrival = seen.find(name).unwrap().pending_arrival().unwrap();
        assert!(arrival.hosts_off.is_empty(), "{name}");
    }
}

#[tokio::test]
async fn an_earlier_failover_keeps_a_late_intent_alive_only_if_it_split_a_group() {
    for (earlier, due) in [(1, 2), (2, 0)] {
        let store = Interrupted::with(volumes()).await;
        let first = ask(&store, &[]).await;
        store.allow(earlier);
        assert!(first.reassign(&store).await.is_err());
        store.allow(usize::MAX);
        let second = ask(&store, &[]).await;
        assert_eq!(second.intent.members.len(), 3);
        let seen = store.seen().await;
        let late = Situation {
            intent: &second.intent,
            volumes: &seen.volumes,
            hosts: &[],
            now: LATER,
        };
        assert_eq!(late.reassignments().len(), due, "after {earlier}");
    }
}

#[tokio::test]
async fn the_pods_that_are_due_are_deleted_even_if_the_holder_is() {
    let mut all = volumes();
    all[2].metadata.finalizers = vec!["example.com/other".into()];
    let store = Interrupted::with(all).await;
    ask(
        &store,
        &[
            restart("local", Turn::First),
            restart("far", Turn::Afterwards),
        ],
    )
    .await;
    store
        .volumes()
        .delete(&store.seen().await.volumes[2])
        .await
        .unwrap();
    let (pods, deleted) = logging_deleter();
    advance(&store, "c", Some(&pods)).await.unwrap();
    assert_eq!(*deleted.lock().unwrap(), ["local Graceful"]);
    assert_eq!(store.seen().await.volumes[2].spec.failovers, []);
}

#[test]
fn rule_16_a_volume_that_a_restored_store_has_lost_goes_where_it_is_served_and_alone() {
    let fail_over = |served: u64, destination: Destination| {
        let mut seen = observed(volumes());
        seen.volumes[0].status.conditions = vec![Condition {
            reason: reason::NOT_SERVED.into(),
            message: gone_to(place(served)),
            ..full::volume("a").condition("Ready").unwrap().clone()
        }];
        let request = Request {
            volume: Some("a".into()),
            destination,
            ..Request::default()
        };
        let failovers = plan::plan(&seen, &request).ok()?.failovers;
        Some(Vec::from_iter(failovers.iter().map(|f| f.volume.place())))
    };
    assert_eq!(fail_over(2, Destination::default()), None);
    assert_eq!(fail_over(1, Destination::default()).unwrap()[0], place(1));
    for host in [1, 2] {
        let named = Destination {
            to: Some("tank".into()),
            host: Some(place(host).node),
        };
        assert_eq!(fail_over(host, named), Some(vec![place(host)]));
    }
}

#[test]
fn rule_16_only_the_refused_place_gets_a_number_that_no_copy_knows() {
    let mut volume = replicated("a", "", 0);
    volume.relocate(&place(1), ArrivalKind::Failover);
    volume.skip_arrivals(1);
    assert!(
        volume
            .clone()
            .relocate(&place(1), ArrivalKind::Failover)
            .number
            > 2
    );
    volume.relocate(&place(2), ArrivalKind::Failover);
    assert_eq!(volume.pending_arrival().unwrap().number, 2);
}

#[tokio::test]
async fn an_agent_that_knows_no_checks_is_not_asked() {
    let store = Interrupted::with(volumes()).await;
    let planned = plan::plan(&store.seen().await, &all_of()).unwrap();
    store.allow(0);
    let found = check::check(&store, &planned.failovers, &[], check::Purpose::Failover)
        .await
        .unwrap();
    assert!(found.obstacles.is_empty());
    assert_eq!(found.unchecked, ["storage1"]);
}

#[tokio::test]
async fn a_failover_cannot_be_cancelled_once_a_volume_has_its_new_owner() {
    let store = Interrupted::with(volumes()).await;
    let requested = ask(&store, &[]).await;
    store.allow(1);
    requested.reassign(&store).await.unwrap_err();
    store.allow(usize::MAX);
    let refusal = cancel(&store, &Setting::default(), &all_of())
        .await
        .unwrap_err();
    assert!(refusal.to_string().contains("too late"), "{refusal}");
    advance(&store, "c", None).await.unwrap();
    assert_failed_over_once(&store).await;
}

#[tokio::test]
async fn a_command_that_was_slow_does_not_begin_a_cancelled_failover() {
    let store = Interrupted::with(volumes()).await;
    let requested = ask(&store, &[]).await;
    assert!(
        cancel(&store, &Setting::default(), &all_of())
            .await
            .unwrap()
    );
    assert_eq!(requested.reassign(&store).await.unwrap(), ["a", "b", "c"]);
    for volume in store.seen().await.volumes {
        assert_eq!(volume.place(), place(0));
    }
}

/// The volume after a failover to storage1, once storage0 has its new replica.
fn failed_over(mut volume: Volume) -> Volume {
    let number = volume.relocate(&place(1), ArrivalKind::Failover).number;
    volume.status.arrival.number = number;
    volume.end_arrival();
    volume.status.copies[0].place = place(0);
    volume
}

fn only(handle: &str) -> Request {
    Request {
        volume: Some(handle.into()),
        ..Request::default()
    }
}

#[test]
fn a_resync_before_a_failover_does_not_let_a_repeated_command_fail_back() {
    let mut volume = replicated("a", "", 0);
    volume.spec.resyncs = 1;
    volume.status.resyncs = 1;
    let planned = plan::plan(&observed(vec![failed_over(volume)]), &only("a")).unwrap();
    assert_eq!(planned.failovers[0].volume.place(), place(1));
}

#[test]
fn a_group_fails_back_whole_or_not_at_all() {
    let mut members = ["a", "b"].map(|name| failed_over(replicated(name, "g", 0)));
    members[0].spec.resyncs = 1;
    let seen = observed(members.into());
    let mut request = only("a");
    let refusal = plan::plan(&seen, &request).unwrap_err();
    assert!(refusal.to_string().contains("--host"), "{refusal}");
    request.destination = Destination {
        to: Some("tank".into()),
        host: Some(place(0).node),
    };
    assert_eq!(plan::plan(&seen, &request).unwrap().failovers.len(), 2);
}

#[test]
fn a_move_that_ends_during_the_check_does_not_send_the_volume_to_its_replica() {
    let mut seen = observed(vec![replicated("a", "", 0)]);
    seen.volumes[0].request_move(place(2));
    seen.volumes[0].status.moving = Some(MoveStatus {
        to: place(2),
        phase: MovePhase::Released,
        ..MoveStatus::default()
    });
    let shown = plan::plan(&seen, &only("a")).unwrap();
    assert_eq!(shown.failovers[0].volume.place(), place(2));
    shown.check_within(&shown).unwrap();

    let volume = &mut seen.volumes[0];
    let number = volume.relocate(&place(2), ArrivalKind::Move).number;
    volume.status.arrival.number = number;
    volume.status.moving = None;
    let later = plan::plan(&seen, &only("a")).unwrap();
    assert_eq!(later.failovers[0].volume.place(), place(1));
    later.check_within(&shown).unwrap_err();
}
