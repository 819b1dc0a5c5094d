//! Tests of pooled volumes with the whole agent. In these tests, a subsystem holds at most two namespaces.

use super::rig::Rig;
use super::*;
use crate::model::volume::NamespaceAdmission;

const MANY: usize = 5;

/// Creates volumes and publishes them to node0. Returns their admissions.
async fn publish_all(rig: &Rig) -> Vec<NamespaceAdmission> {
    let mut admissions = Vec::new();
    for n in 0..MANY {
        let published = rig.create_pooled(&format!("v{n}")).await;
        admissions.extend(published.status.namespaces());
    }
    assert_eq!(
        admissions.len(),
        MANY,
        "every publish returns with its admission in the status"
    );
    admissions
}

async fn admissions(rig: &Rig) -> Vec<NamespaceAdmission> {
    let mut admissions = Vec::new();
    for n in 0..MANY {
        admissions.extend(rig.get(&format!("v{n}")).await.status.namespaces());
    }
    admissions
}

fn subsystems(rig: &Rig) -> Vec<usize> {
    let world = rig.host.world.lock().unwrap();
    let subsystems = world.subsystems.values();
    subsystems.map(|s| s.namespaces.len()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_reboot_pooled_namespaces_are_restored_before_their_subsystem_is_linked() {
    let mut rig = Rig::new().await;
    let before = publish_all(&rig).await;
    assert_eq!(
        subsystems(&rig),
        [2, 2, 1],
        "a full subsystem is followed by another one"
    );
    assert_eq!(rig.host.world.lock().unwrap().controllers.len(), 3);
    rig.stop().await;
    rig.host.reboot();
    rig.host.done.lock().unwrap().clear();
    rig.start().await;
    let done = rig.host.done.lock().unwrap().clone();
    let links = done.iter().position(|a| a.starts_with("link")).unwrap();
    let (build, link) = done.split_at(links);
    let built = build.iter().filter(|act| *act == "namespace");
    assert_eq!(built.count(), MANY, "{done:?}");
    let (opened, link) = link.split_last().unwrap();
    assert!(link.iter().all(|a| a.starts_with("link")), "{link:?}");
    assert_eq!(opened, "ports.open");
    assert_eq!(admissions(&rig).await, before);
    assert_eq!(subsystems(&rig), [2, 2, 1]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_keeps_namespaces_and_removes_empty_subsystems() {
    let mut rig = Rig::new().await;
    let before = publish_all(&rig).await;
    rig.publish("v4", &[]).await;
    rig.settled().await;
    assert_eq!(
        subsystems(&rig),
        [2, 2, 0],
        "an empty subsystem stays for the next volume"
    );
    rig.stop().await;
    rig.host.done.lock().unwrap().clear();
    rig.start().await;
    let done = rig.host.done.lock().unwrap().clone();
    assert!(
        !done.iter().any(|act| act.contains("namespace")),
        "{done:?}"
    );
    assert_eq!(subsystems(&rig), [2, 2]);
    assert_eq!(admissions(&rig).await, before[..4]);
    let published = rig.publish("v4", &["node0"]).await;
    assert_ne!(
        published.status.namespaces(),
        before[4..],
        "a namespace ID is never used again"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn rule_04_a_fence_leaves_other_pooled_volumes_alone_and_frees_the_place() {
    let rig = Rig::new().await;
    let before = publish_all(&rig).await;
    rig.host.done.lock().unwrap().clear();
    let fenced = rig.publish("v0", &[]).await;
    assert_eq!(fenced.status.namespaces(), []);
    eventually(|| rig.host.done.lock().unwrap().len() >= 2).await;
    let done = rig.host.done.lock().unwrap().clone();
    assert_eq!(
        done,
        ["nvmet.make-inaccessible", "remove namespace"],
        "nothing else changes in the target"
    );
    ask_to_delete(rig.store.volumes(), "v1").await;
    rig.wait_until("v1", |v| v.is_none()).await;
    assert_eq!(subsystems(&rig), [0, 2, 1]);
    for name in ["w0", "w1"] {
        let published = rig.create_pooled(name).await;
        let admission = &published.status.namespaces()[0];
        assert_eq!(admission.target_nqn, before[0].target_nqn);
    }
    assert_eq!(subsystems(&rig), [2, 2, 1]);
}
