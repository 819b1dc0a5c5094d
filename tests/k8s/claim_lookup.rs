//! Finding the volume of a claim by the API server, as `zvolt explain` does on a node.

use serde_json::json;
use zvolt::model::DRIVER_NAME;
use zvolt::store::kube::volume_of_claim;

use crate::fixture::objects::{Objects, USERS, VOLUMES, claim_at, volume_at};
use crate::plane::plane;

/// `zvolt explain NAMESPACE/CLAIM` needs this on machines that do not have the zvol of the volume.
#[test]
fn the_volume_of_a_claim_is_found() {
    let objects = Objects::new();
    let capacity = json!({"storage": "1Gi"});
    for (claim, driver) in [("ours", DRIVER_NAME), ("theirs", "other.example")] {
        let volume = format!("volume-of-{claim}");
        let spec = json!({
            "capacity": capacity, "accessModes": ["ReadWriteOnce"], "storageClassName": "none",
            "csi": {"driver": driver, "volumeHandle": format!("pvc-{claim}")},
        });
        let object = json!({
            "apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": volume}, "spec": spec,
        });
        objects.create(VOLUMES, &object);
        objects.claim(claim, "none", json!({"volumeName": volume}));
    }
    objects.claim("unbound", "none", json!({}));
    let kubeconfig = plane().kubeconfig("tests");
    let volume_of = |claim: &str| {
        objects.run(async |_| volume_of_claim(Some(&kubeconfig), "default", claim).await)
    };
    assert_eq!(volume_of("ours").unwrap().as_deref(), Some("pvc-ours"));
    assert_eq!(volume_of("theirs").unwrap(), None);
    assert_eq!(volume_of("unbound").unwrap(), None);
    let missing = volume_of("missing").unwrap_err().to_string();
    assert!(missing.contains("missing"), "{missing}");
    // No controller manager runs here that would remove the finalizers.
    let without_finalizers = json!({"metadata": {"finalizers": null}});
    let claims = ["ours", "theirs", "unbound"].map(claim_at);
    let volumes = ["ours", "theirs"].map(|claim| volume_at(&format!("volume-of-{claim}")));
    for at in claims.iter().chain(&volumes) {
        objects.patch(at, &without_finalizers);
        objects.delete_and_wait(at);
    }
    assert!(
        objects
            .items(&format!("{USERS}/persistentvolumeclaims"))
            .is_empty()
    );
}
