//! Other tools delete a Volume, and restore it without its status.

use serde_json::{Value, json};
use zvolt_lab::orchestrator::Wanted;

use super::fixture::{Cluster, driver_objects};
use crate::fixture::objects::Objects;

const POLICY_BINDING: &str =
    "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicybindings/zvolt-data";

/// What a backup tool creates from a saved object.
fn restored(saved: &Value) -> Value {
    let mut object = saved.clone();
    object.as_object_mut().unwrap().remove("status");
    for field in ["uid", "resourceVersion", "managedFields"] {
        object["metadata"].as_object_mut().unwrap().remove(field);
    }
    object
}

#[test]
fn rule_02_a_volume_outlives_its_object_and_never_comes_back_empty() {
    let cluster = Cluster::fresh();
    let objects = Objects::new();
    let volume = cluster.create("pvc-saved");
    volume.attach_and_mount("node0");
    let sum = volume.write("node0");
    volume.unmount_and_detach("node0");
    let all = driver_objects("volumes");
    let own = format!("{all}/{}", volume.id);
    let backup = objects.wait_for(&own, "marked", |v| {
        v["metadata"]["annotations"]
            .is_object()
            .then(|| restored(v))
    });
    let restore = |state: &str| {
        objects.create(&all, &backup);
        objects.wait_for(&own, state, |v| {
            (v["status"]["state"] == state).then_some(())
        });
    };

    let binding = objects.find(POLICY_BINDING);
    objects.delete(POLICY_BINDING);
    objects.wait_for(&own, "deletable", |_| {
        objects.try_send("DELETE", &own, None).ok()
    });
    objects.wait_until_gone(&own);
    if let Some(binding) = binding {
        let mut again = restored(&binding);
        again["metadata"]["managedFields"] = json!(binding["metadata"]["managedFields"]);
        objects.create(POLICY_BINDING.rsplit_once('/').unwrap().0, &again);
    }
    restore("Ready");
    volume.attach_and_mount("node1");
    assert_eq!(volume.read("node1"), sum);
    volume.unmount_and_detach("node1");
    volume.delete();
    cluster.assert_clean();

    restore("Error");
    volume.attach("node0").unwrap_err();
    for _ in 0..2 {
        let refused = cluster
            .controller
            .csi
            .create(&Wanted::named(&volume.id))
            .unwrap_err();
        assert!(refused.message().contains("is missing"), "{refused}");
    }
    volume.delete();
    cluster.assert_clean();
}
