//! Tests with a Volume that this version cannot parse. Its export must stay, and the other volumes must still be served.

use std::fs;

use super::*;
use crate::store::conformance::unreadable_status;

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
    let file = rig.dir.path().join("volumes/odd.json");
    let text = fs::read(&file).unwrap();
    let mut object: serde_json::Value = serde_json::from_slice(&text).unwrap();
    object["status"] = unreadable_status();
    fs::write(&file, object.to_string()).unwrap();

    rig.host.done.lock().unwrap().clear();
    rig.start().await;
    let done = rig.host.done.lock().unwrap().clone();
    assert!(!done.iter().any(|act| act.contains("remove")), "{done:?}");
    rig.publish("good", &[]).await;
    rig.stop().await;
}
