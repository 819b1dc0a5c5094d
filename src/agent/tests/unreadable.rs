//! Tests with a Volume that this version cannot parse. Its export must stay, and the other volumes must still be served.

use std::fs;

use super::*;
use crate::model::volume::Admission;
use crate::store::conformance::unreadable_status;

const ZVOL: &str = "tank/csi/block/odd";

/// Makes the Volume `odd` unreadable. Returns a function that corrects it.
fn damage(rig: &Rig) -> impl FnOnce() + use<> {
    let [file, corrected] = ["volumes/odd.json", "corrected"].map(|path| rig.dir.path().join(path));
    let mut object: serde_json::Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
    object["metadata"]["resourceVersion"] = "1000".into();
    fs::write(&corrected, object.to_string()).unwrap();
    object["status"] = unreadable_status();
    fs::write(&file, object.to_string()).unwrap();
    || fs::rename(corrected, file).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_start_with_an_unreadable_volume_removes_no_namespace() {
    let mut rig = Rig::new().await;
    for name in ["odd", "good"] {
        rig.create_pooled(name).await;
    }
    rig.stop().await;
    // Disable the namespace, as if an agent was killed before enabling it. Without a readable Volume, the namespace then looks unused.
    for subsystem in rig.host.world.lock().unwrap().subsystems.values_mut() {
        for namespace in &mut subsystem.namespaces {
            let is_odd = names::nguid_tag(&namespace.nguid) == names::tag("odd");
            namespace.enabled &= !is_odd;
        }
    }
    let _ = damage(&rig);

    rig.host.done.lock().unwrap().clear();
    rig.start().await;
    let done = rig.host.done.lock().unwrap().clone();
    assert!(!done.iter().any(|act| act.contains("remove")), "{done:?}");
    rig.publish("good", &[]).await;
    rig.stop().await;
}

/// Rolls back the zvol of `odd`, and then corrects its Volume. The old mount must end.
async fn assert_rollback_is_answered(mut rig: Rig, old: &[Admission], correct: impl FnOnce()) {
    rig.send_event(HostEvent::RolledBack(ZVOL.into()));
    rig.settled().await;
    correct();
    let is_renewed = |v: &Volume| !v.admissions().is_empty() && v.admissions() != old;
    rig.wait_until("odd", |v| v.is_some_and(is_renewed)).await;
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rule_14_a_rollback_waits_for_a_volume_that_was_never_read() {
    let mut rig = Rig::new().await;
    let old = rig.create_pooled("odd").await.admissions();
    rig.stop().await;
    let correct = damage(&rig);
    rig.start().await;
    assert_rollback_is_answered(rig, &old, correct).await;
}

/// The same happens if the store does not answer.
#[tokio::test(flavor = "multi_thread")]
async fn rule_14_a_rollback_is_noticed_after_a_reconcile_has_failed_to_write() {
    let rig = Rig::new().await;
    let old = rig.create_pooled("odd").await.admissions();
    rig.settled().await;
    let (correct, pool) = (damage(&rig), rig.export_pool());
    rig.send_event(HostEvent::SyncRelaxed(ZVOL.into()));
    rig.operations("odd", 3).await;
    rig.import_pool("tank", pool);
    rig.settled().await;
    assert_rollback_is_answered(rig, &old, correct).await;
}
