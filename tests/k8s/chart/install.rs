//! What a new installation gets from a chart that is only rendered, and from a released one.

use std::path::Path;

use serde_json::json;
use zvolt_lab::chart::{self, Helm};

use super::modes::{named, pod, with};
use super::{objects, of_kind, refusal, released_chart};

#[test]
fn snapshots_follow_the_apis_that_argo_cd_reports() {
    for (apis, has_snapshots) in [
        ("apps/v1/Deployment", false),
        ("apps/v1/Deployment,snapshot.storage.k8s.io/v1", true),
    ] {
        let mut values = chart::values(Path::new("examples/gitops.yaml")).to_vec();
        values.push(format!("--api-versions={apis}"));
        let objects = objects(&values);
        let controller = pod(&objects, "Deployment", "zvolt-controller").to_string();
        assert_eq!(controller.contains("csi-snapshotter"), has_snapshots);
        assert!(!controller.contains("csi-attacher"));
        assert_eq!(
            of_kind(&objects, "VolumeSnapshotClass").len(),
            usize::from(has_snapshots)
        );
        let class = named(&objects, "StorageClass", "zvolt");
        assert_eq!(class["parameters"], json!({"pool": "tank"}));
        assert_eq!(class["volumeBindingMode"], "Immediate");
    }
}

#[test]
fn the_class_of_the_pool_does_not_hide_a_listed_one() {
    let error =
        refusal("pool=tank,storageClasses[0].name=zvolt,storageClasses[0].parameters.pool=other");
    assert!(error.contains("both make a class named zvolt"), "{error}");
}

#[test]
fn a_toleration_of_the_user_replaces_that_of_the_chart() {
    let objects = with("controller.tolerations[0].operator=Exists");
    let tolerations = &pod(&objects, "Deployment", "zvolt-controller")["spec"]["tolerations"];
    assert_eq!(*tolerations, json!([{"operator": "Exists"}]));
}

#[test]
fn a_released_chart_names_the_images_of_its_registry() {
    let (_folder, packed) = released_chart("example.com/team");
    let version = env!("CARGO_PKG_VERSION");
    let helm = Helm::from_env().unwrap();
    let text = helm.run(&["template", "zvolt", &packed]).unwrap();
    for image in ["zvolt", "zvolt-node"] {
        assert!(
            text.contains(&format!("image: example.com/team/{image}:{version}\n")),
            "{image}"
        );
    }
    assert!(!text.contains("localhost/"));
}
