use std::sync::Arc;

use tokio::sync::mpsc::Receiver;

use super::super::State;
use super::super::sessions::Session;
use super::*;
use crate::agent::host::access::record::{AccessRecord, Hello};
use crate::model::host_access::AccessLevel;
use crate::store::conformance;

const POOL: u64 = 7;

/// A volume that node `a` writes to, and the session of that node.
struct Scene {
    state: State,
    volume: Volume,
    notices: Receiver<Notice>,
}

impl Scene {
    fn new(driver: Flushes) -> Self {
        let (mut volume, host) = (conformance::volume("v"), names::host_nqn("a"));
        let admission = NamespaceAdmission::new(&host, "nqn.test".into(), "v", POOL, 5);
        volume.status.admissions = vec![admission.into()];
        volume.status.published_initiators = vec![host];
        volume.status.pool_guid = Some(POOL.to_string());
        let hello = Hello {
            highest: AccessLevel::Open,
            addresses: [].into(),
        };
        let (session, notices) = Session::new("a".into(), "first".into(), Some(hello), driver);
        let mut state = State::default();
        state.sessions.insert(1, session);
        state.note_volume(&volume, Flushes::MayBeSkipped);
        Self {
            state,
            volume,
            notices,
        }
    }

    fn next_check(&mut self) -> Option<Check> {
        self.state
            .tell_due(Instant::now() + Duration::from_secs(60));
        self.state.begin_checks(&mut HashSet::new()).pop()
    }

    fn record_node(&mut self) -> Check {
        let record = AccessRecord {
            skipping: ["a".to_owned()].into(),
            ..AccessRecord::default()
        };
        self.state.io.note_recorded(POOL, &record.skipping);
        self.state.pools.entry(POOL).or_default().record = Some(Arc::new(record));
        self.next_check().unwrap()
    }

    /// The last message since the previous call.
    fn told(&mut self) -> VolumeIo {
        match std::iter::from_fn(|| self.notices.try_recv().ok()).last() {
            Some(Notice::VolumeIo(message)) => *message,
            other => panic!("the node was told {other:?}"),
        }
    }
}

#[test]
fn rule_14_a_node_skips_flushes_only_with_the_record_and_the_proof() {
    for driver in [Flushes::MayBeSkipped, Flushes::Kept] {
        let mut scene = Scene::new(driver);
        assert!(scene.next_check().is_none());
        assert!(!scene.told().skip_flushes);
        let failed = scene.record_node();
        scene.state.finish_check(&failed, None);
        let check = scene.next_check().unwrap();
        assert!(!scene.told().skip_flushes);
        scene
            .state
            .finish_check(&check, Some(Flushes::MayBeSkipped));
        assert_eq!(scene.told().skip_flushes, driver == Flushes::MayBeSkipped);
        assert!(!scene.state.bar_dataset("tank/other"));
        assert!(scene.state.bar_dataset(&check.dataset));
        assert!(!scene.told().skip_flushes);
    }
}

#[test]
fn rule_14_a_late_proof_does_not_count_for_a_volume_that_was_barred() {
    let mut scene = Scene::new(Flushes::MayBeSkipped);
    let check = scene.record_node();
    scene.state.note_volume(&scene.volume, Flushes::Kept);
    scene.volume.spec.tuning.io_limits.read_iops = 50;
    scene
        .state
        .note_volume(&scene.volume, Flushes::MayBeSkipped);
    scene
        .state
        .finish_check(&check, Some(Flushes::MayBeSkipped));
    assert!(scene.next_check().is_none());
    let told = scene.told();
    assert_eq!(
        (told.limits.as_str(), told.skip_flushes),
        ("50,0,0,0", false)
    );
    scene.volume.status.published_initiators.clear();
    scene
        .state
        .note_volume(&scene.volume, Flushes::MayBeSkipped);
    assert!(scene.told().is_gone);
}

#[test]
fn a_question_about_flushes_is_remembered_until_the_change_is_taken_back() {
    let mut scene = Scene::new(Flushes::Kept);
    scene.record_node();
    scene.state.note_asked("v");
    let first = Instant::now();
    scene.state.note_volume(&scene.volume, Flushes::Kept);
    scene.state.note_asked("v");
    assert!(scene.state.has_just_asked("v", first));
    assert!(
        !scene
            .state
            .has_just_asked("v", first + Duration::from_secs(10))
    );

    scene.state.tell_volumes("a");
    let last = std::iter::from_fn(|| scene.notices.try_recv().ok()).last();
    assert!(matches!(last, Some(Notice::KeepFlushes(_))), "{last:?}");
    scene
        .state
        .note_volume(&scene.volume, Flushes::MayBeSkipped);
    assert!(!scene.state.has_just_asked("v", first));
}
