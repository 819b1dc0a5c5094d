//! Tests of what follows from a node's report about its mount.

use super::super::plan::{self, Change, FenceReason};
use super::*;
use crate::channel::notice::{MountReport, Notice};
use crate::controller::healing::plan::{Situation, Step, mark, next};
use crate::model::healing::{Cause, MountState, OWNERS, Owners};
use crate::model::object::{Verdict, set_condition};
use crate::model::volume::Provisioning;
use crate::store::time;

/// A volume that node `a` has mounted for its pods, and reports as dead.
struct Scene {
    volume: Volume,
    facts: Facts,
    node: &'static str,
    report: MountReport,
    owners: Option<Owners>,
    pool: Option<PoolStatus>,
    is_confirmed: bool,
    allowance: usize,
    now: i64,
}

impl Scene {
    fn new(names: &[&str]) -> Self {
        let pods: Vec<_> = names.iter().map(|name| pod(name, "a")).collect();
        let state = MountState {
            cause: Some(Cause::FilesystemShutDown),
            pods: pods.iter().map(|pod| pod.id.uid.clone()).collect(),
        };
        let mut scene = Self {
            volume: ready_volume(),
            facts: facts(&pods),
            node: "a",
            report: MountReport {
                id: "1".into(),
                state,
                question: 0,
            },
            owners: Some(Owners::Kinds(OWNERS.split(',').map(Into::into).collect())),
            pool: Some(roomy_pool()),
            is_confirmed: true,
            allowance: 8,
            now: 1_800_000_000,
        };
        scene.admit_anew();
        scene
    }

    fn admit_anew(&mut self) {
        self.volume.status.mapped_initiators.clear();
        run_agent(&mut self.volume);
        self.settle();
        let now = std::time::UNIX_EPOCH + std::time::Duration::from_secs(self.now.unsigned_abs());
        self.volume.status.mapped_initiators[0].attached_at = time::rfc3339(now);
    }

    fn settle(&mut self) {
        while let Some(change) = plan::changes(&self.volume, &self.facts).first() {
            change.apply(&mut self.volume, "1".into());
            run_agent(&mut self.volume);
        }
    }

    /// Carries out the writes, and returns the step that follows them.
    fn act(&mut self) -> Option<Step> {
        let seen = Situation {
            node: self.node,
            report: &self.report,
            is_confirmed: self.is_confirmed,
            owners: self.owners.as_ref(),
            pool: self.pool.as_ref(),
            allowance: self.allowance,
            now: self.now,
        };
        for _ in 0..3 {
            match next(&self.volume, &self.facts, &seen) {
                Some(Step::Mark(fault)) => mark(&mut self.volume, self.node, fault),
                Some(Step::Count(count)) => self.volume.status.restarts = Some(Box::new(count)),
                other => return other,
            }
        }
        panic!("the plan keeps writing");
    }

    fn deleted(&mut self) -> Vec<String> {
        match self.act() {
            Some(Step::Delete(pods, _)) => pods.into_iter().map(|pod| pod.name).collect(),
            _ => Vec::new(),
        }
    }

    fn assert_withheld(&mut self, words: &str) {
        let step = self.act();
        assert!(
            matches!(&step, Some(Step::Withhold(why)) if why.contains(words)),
            "{words}: {step:?}"
        );
        assert!(self.is_marked() && self.count() == 0);
    }

    fn is_marked(&self) -> bool {
        plan::fault_of(&self.volume, "a").is_some()
    }

    fn count(&self) -> u32 {
        self.volume.status.restarts.as_ref().map_or(0, |r| r.count)
    }
}

#[test]
fn pods_are_deleted_only_after_a_second_look_and_a_few_at_a_time() {
    let mut scene = Scene::new(&["p", "q", "r"]);
    scene.is_confirmed = false;
    assert_eq!(scene.act(), Some(Step::Ask));
    assert!(scene.is_marked() && scene.count() == 0);
    scene.is_confirmed = true;
    scene.allowance = 0;
    assert_eq!(scene.act(), None);
    scene.allowance = 2;
    assert_eq!(scene.deleted(), ["p", "q"]);
    scene.facts.users.remove(0);
    scene.facts.users[0].pod.is_terminating = true;
    scene.now += 600;
    assert_eq!(scene.deleted(), ["r"]);
    assert_eq!(scene.count(), 1);
}

#[test]
fn a_report_counts_only_for_its_own_admission_and_the_pods_of_its_node() {
    let mut scene = Scene::new(&["p", "elsewhere"]);
    scene.facts = facts(&[pod("p", "a"), pod("elsewhere", "b"), pod("new", "a")]);
    scene.report.id = "0".into();
    assert!(scene.act().is_none() && !scene.is_marked());
    scene.report.id = "1".into();
    scene.node = "b";
    assert_eq!(scene.act(), None);
    scene.node = "a";
    assert_eq!(scene.deleted(), ["p"]);
}

#[test]
fn one_pod_that_would_be_harmed_keeps_all_until_it_opts_in() {
    let changes: [fn(&mut Pod); 5] = [
        |pod| pod.owner_kind = None,
        |pod| pod.owner_kind = Some("Job.batch".into()),
        |pod| pod.owner_kind = Some("Cluster.other.example".into()),
        |pod| pod.claims[0].is_ephemeral = true,
        |pod| pod.allows_healing = Some(false),
    ];
    for change in changes {
        let mut scene = Scene::new(&["p", "q"]);
        change(&mut scene.facts.users[1].pod);
        scene.assert_withheld("pod shop/q");
        scene.facts.users[1].pod.allows_healing = Some(true);
        assert_eq!(scene.deleted(), ["p", "q"]);
    }
}

#[test]
fn a_restart_that_a_person_has_asked_for_spares_an_ephemeral_claim_too() {
    let mut pod = Scene::new(&["p"]).facts.users.remove(0).pod;
    pod.owner_kind = Some("Job.batch".into());
    assert_eq!(Owners::Any.obstacle(&pod), None);
    pod.claims[0].is_ephemeral = true;
    assert!(Owners::Any.obstacle(&pod).is_some());
}

#[test]
fn no_pod_is_deleted_while_healing_is_off_or_the_volume_cannot_be_served() {
    let with = |change: fn(&mut Scene)| {
        let mut scene = Scene::new(&["p"]);
        change(&mut scene);
        scene
    };
    with(|s| s.owners = None).assert_withheld("healing is off");
    with(|s| s.pool = None).assert_withheld("is down");
    with(|s| s.pool.as_mut().unwrap().health = "SUSPENDED".into()).assert_withheld("SUSPENDED");
    let mut without_key = with(|s| {
        let verdict = Verdict {
            kind: "Ready",
            status: "False",
            reason: "KeyNotLoaded",
            message: "no key",
        };
        set_condition(&mut s.volume.status.conditions, verdict, 1, "");
    });
    without_key.assert_withheld("no key");
    let mut full = with(|s| s.pool.as_mut().unwrap().available = 4096);
    full.assert_withheld("is full");
    full.volume.spec.tuning.provisioning = Provisioning::Thick;
    assert_eq!(full.deleted(), ["p"]);
}

#[test]
fn a_successor_on_the_same_node_gets_a_new_admission_after_an_ext4_error() {
    let mut scene = Scene::new(&["old"]);
    scene.report.state.cause = Some(Cause::FilesystemErrors);
    assert!(scene.act().is_none() && scene.is_marked());
    scene.facts = facts(&[pod("old", "a"), pod("successor", "a")]);
    scene.settle();
    let notice = |s: &Scene| plan::notice(Some(&s.volume), &s.facts, "a").unwrap();
    assert!(
        matches!(notice(&scene), Notice::Admitted { only_for: Some(pods), .. } if pods == ["uid-old"])
    );
    let wait = plan::wait(Some(&scene.volume), &scene.facts, &scene.facts.users[1]);
    assert!(wait.unwrap().message.contains("shop/old"));

    scene.facts.users.remove(0);
    scene.settle();
    assert_eq!(notice(&scene), Notice::Ending("1".into()));
    scene.facts.nodes.get_mut("a").unwrap().released = Some("1".into());
    let fence = Change::Fence("a".into(), FenceReason::Released);
    assert_eq!(plan::changes(&scene.volume, &scene.facts), [fence]);
    scene.settle();
    assert!(matches!(
        notice(&scene),
        Notice::Admitted { only_for: None, .. }
    ));
}

#[test]
fn a_mount_that_works_again_loses_its_mark() {
    let mut scene = Scene::new(&["p"]);
    scene.is_confirmed = false;
    assert_eq!(scene.act(), Some(Step::Ask));
    scene.is_confirmed = true;
    scene.report.state.cause = None;
    assert!(scene.act().is_none() && !scene.is_marked());
}

#[test]
fn a_filesystem_beyond_repair_is_tried_ever_more_rarely() {
    for does_pod_start in [true, false] {
        let mut scene = Scene::new(&["p"]);
        scene.report.state.pods.retain(|_| does_pod_start);
        let mut times = Vec::new();
        for _ in 0..2 * 8640 {
            let is_replaced = !scene.deleted().is_empty() || (!does_pod_start && scene.is_marked());
            scene.now += 10;
            if is_replaced {
                times.push(scene.now);
                scene.admit_anew();
            }
        }
        let pauses: Vec<_> = times.windows(2).map(|pair| pair[1] - pair[0]).collect();
        assert_eq!(pauses[..4], [30, 60, 120, 240]);
        assert!(
            pauses.is_sorted() && pauses.last() == Some(&(6 * 3600)),
            "{pauses:?}"
        );
        scene.now += 24 * 3600;
        scene.act();
        assert_eq!(scene.count(), 1);
    }
}

#[test]
fn the_nodes_of_one_outage_do_not_wait_for_each_other() {
    let mut scene = Scene::new(&["p", "q"]);
    scene.facts.users[1].pod.node = "b".into();
    let mut second = scene.volume.status.mapped_initiators[0].clone();
    second.node_name = "b".into();
    scene.volume.status.mapped_initiators.push(second);
    assert_eq!(scene.deleted(), ["p"]);
    scene.now += 10;
    scene.node = "b";
    assert!(scene.deleted() == ["q"] && scene.count() == 1);
}

#[test]
fn the_dead_mount_of_a_pod_that_is_gone_does_not_end_the_admission_of_a_healthy_one() {
    let mut scene = Scene::new(&["healthy"]);
    scene.report.state = MountState {
        cause: Some(Cause::DeviceGone),
        pods: vec!["uid-gone".into()],
    };
    assert_eq!(scene.act(), None);
    assert_eq!(plan::changes(&scene.volume, &scene.facts), []);
}
