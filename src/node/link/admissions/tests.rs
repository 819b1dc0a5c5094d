//! Tests the ordering of CSI calls and releases. A flag stands in for the kernel here; `tests/k8s/claims/` uses a real kernel.

use std::sync::atomic::{AtomicBool, Ordering};

use tokio::task::{JoinHandle, yield_now};
use zvolt_proto::channel::Released;

use super::*;
use crate::model::error::ErrorKind;

const VOLUME: &str = "pvc-1";

fn connected() -> Arc<Admissions> {
    let admissions = Admissions::new(Journal::new(8));
    admissions.link.send_replace(Link::Up(HashMap::new()));
    Arc::new(admissions)
}

fn context(text: &str) -> HashMap<String, String> {
    HashMap::from([("of".to_owned(), text.to_owned())])
}

fn admitted(id: &str) -> Option<Notice> {
    Some(Notice::Admitted {
        id: id.into(),
        context: context(id),
        only_for: None,
    })
}

async fn permit_within(admissions: &Admissions, millis: u64) -> Result<Permit, Error> {
    let deadline = Instant::now() + Duration::from_millis(millis);
    admissions
        .permit(VOLUME, None, &HashMap::new(), deadline)
        .await
}

/// Ends the admission, and starts its release.
fn end(
    admissions: &Arc<Admissions>,
    id: &str,
    is_mounted: &Arc<AtomicBool>,
) -> JoinHandle<Option<Released>> {
    admissions.update(VOLUME, Some(Notice::Ending(id.into())));
    let (admissions, id, is_mounted) = (admissions.clone(), id.to_owned(), is_mounted.clone());
    let try_release = move |_, _| match is_mounted.load(Ordering::SeqCst) {
        true => Err(Error::new(ErrorKind::FailedPrecondition, "mounted")),
        false => Ok(()),
    };
    tokio::spawn(
        async move { release::run(&admissions, VOLUME.into(), id, try_release, drop).await },
    )
}

#[tokio::test]
async fn a_call_waits_for_its_admission_and_says_why_at_its_deadline() {
    let admissions = connected();
    admissions.update(VOLUME, Some(Notice::Waiting("node b has it".into())));
    let refusal = permit_within(&admissions, 20).await.unwrap_err();
    assert_eq!(refusal.kind, ErrorKind::Unavailable);
    assert!(refusal.message.ends_with("node b has it"), "{refusal}");

    let admit = async {
        yield_now().await;
        admissions.update(VOLUME, admitted("1"));
    };
    let (permit, ()) = tokio::join!(permit_within(&admissions, 10_000), admit);
    assert_eq!(permit.unwrap().context, context("1"));
    drop(permit_within(&admissions, 20).await.unwrap());
    let waits = admissions.journal.operations(None);
    assert_eq!(waits.len(), 2, "a call that did not wait is not recorded");
}

#[tokio::test]
async fn rule_04_a_release_waits_for_a_running_stage_and_no_stage_follows_it() {
    let (admissions, is_mounted) = (connected(), Arc::new(AtomicBool::new(false)));
    admissions.update(VOLUME, admitted("1"));
    let mut staging = permit_within(&admissions, 20).await.unwrap();
    let mut release = end(&admissions, "1", &is_mounted);
    let is_pending = async |release: &mut JoinHandle<_>| {
        let soon = Instant::now() + Duration::from_millis(50);
        timeout_at(soon.into(), release).await.is_err()
    };
    assert!(
        is_pending(&mut release).await,
        "the release waits for the running stage"
    );
    is_mounted.store(true, Ordering::SeqCst);
    staging.set_staged();
    drop(staging);
    assert!(
        is_pending(&mut release).await,
        "the release waits while the volume is mounted"
    );

    is_mounted.store(false, Ordering::SeqCst);
    admissions.look_again(VOLUME);
    assert_eq!(release.await.unwrap().unwrap().id, "1");
    assert!(permit_within(&admissions, 20).await.is_err());
    admissions.update(VOLUME, admitted("2"));
    assert!(!permit_within(&admissions, 20).await.unwrap().is_staged());
}

#[tokio::test]
async fn rule_04_an_admission_that_is_active_again_is_not_released() {
    let admissions = connected();
    let release = end(&admissions, "1", &Arc::default());
    admissions.update(VOLUME, admitted("2"));
    assert_eq!(release.await.unwrap(), None);
}

#[test]
fn the_publish_context_of_a_call_is_used_only_if_there_is_no_notice() {
    let given = context("attachment");
    let with = |notice: Option<Notice>| {
        let notices = notice.map(|notice| (VOLUME.to_owned(), notice));
        usable_admission(
            &Link::Up(notices.into_iter().collect()),
            VOLUME,
            None,
            &given,
        )
    };
    assert_eq!(with(None), Ok((None, given.clone())));
    assert_eq!(with(admitted("1")), Ok((Some("1".into()), context("1"))));
    assert!(with(Some(Notice::Ending("1".into()))).is_err());
}

#[tokio::test]
async fn a_node_without_a_connection_forgets_its_admissions() {
    let admissions = connected();
    admissions.update(VOLUME, admitted("1"));
    admissions.disconnected("connection refused".into());
    let refusal = permit_within(&admissions, 20).await.unwrap_err();
    assert!(refusal.message.ends_with("connection refused"), "{refusal}");
}

#[tokio::test]
async fn a_driver_that_stops_waits_only_for_the_release_of_what_was_just_unmounted() {
    let stops_soon = async |admissions: &Admissions| {
        let soon = Instant::now() + Duration::from_millis(50);
        timeout_at(soon.into(), admissions.stop()).await.is_ok()
    };
    let admissions = connected();
    admissions.update(VOLUME, admitted("1"));
    drop(permit_within(&admissions, 20).await.unwrap());
    assert!(
        stops_soon(&admissions).await,
        "shutdown does not wait for a volume that a pod uses"
    );
    let unpublishing = admissions.begin_unpublish(VOLUME);
    assert!(
        !stops_soon(&admissions).await,
        "shutdown waits for a running unpublish"
    );
    drop(unpublishing);
    admissions.look_again(VOLUME);
    assert!(
        !stops_soon(&admissions).await,
        "shutdown waits for the release after the pod has ended"
    );
    admissions.update(VOLUME, None);
    assert!(
        stops_soon(&admissions).await,
        "shutdown proceeds once the volume is released"
    );
    let refusal = permit_within(&admissions, 60_000).await.unwrap_err();
    assert!(refusal.message.contains("stops"), "{refusal}");
}

#[test]
fn a_failed_mount_is_published_again_to_its_pods_but_to_no_new_one() {
    let notice = Notice::Admitted {
        id: "1".into(),
        context: context("1"),
        only_for: Some(vec!["old".into()]),
    };
    let link = Link::Up([(VOLUME.to_owned(), notice)].into());
    let may_go = |pod| usable_admission(&link, VOLUME, pod, &context("attacher")).is_ok();
    assert!(may_go(None) && may_go(Some("old")) && !may_go(Some("new")));
}

#[tokio::test]
async fn a_driver_serves_until_its_last_release_only_if_its_node_is_not_ready() {
    let admissions = connected();
    let may_stop_within = async |seconds| {
        let end = Instant::now() + Duration::from_secs(seconds);
        timeout_at(end.into(), admissions.outlast_shutdown())
            .await
            .is_ok()
    };
    admissions.update(VOLUME, admitted("1"));
    assert!(may_stop_within(0).await);
    admissions.is_node_not_ready.store(true, Ordering::Relaxed);
    assert!(!may_stop_within(3).await);
    admissions.update(VOLUME, None);
    assert!(may_stop_within(60).await);
}

#[tokio::test]
async fn no_call_waits_for_the_unpublish_of_another_pod() {
    let admissions = connected();
    let marked = Notice::Admitted {
        id: "1".into(),
        context: context("1"),
        only_for: Some(vec!["old".into()]),
    };
    let mounted = Err(crate::node::AWAITS_UNPUBLISH.to_owned());
    let given = HashMap::new();
    for notice in [marked, Notice::Ending("1".into())] {
        admissions
            .progress
            .take_note(VOLUME, Some(&notice), Default::default());
        admissions.progress.take_note_of_release(VOLUME, &mounted);
        admissions.update(VOLUME, Some(notice));
        let deadline = Instant::now() + Duration::from_secs(60);
        let outcome = admissions
            .permit(VOLUME, Some("new"), &given, deadline)
            .await;
        assert!(outcome.is_err() && Instant::now() < deadline);
    }
}
