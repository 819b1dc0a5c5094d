//! What the chart renders for different releases and distributions of Kubernetes.

use std::path::Path;

use serde_json::{Value, json};
use zvolt::model::DRIVER_NAME;
use zvolt_lab::chart::{self, Helm};
use zvolt_lab::kubernetes::OLDEST_RELEASE;

use super::modes::{named, pod, with};
use super::{objects, of_kind};

#[test]
fn newer_fields_and_kinds_are_rendered_only_where_they_exist() {
    for (version, has_classes, has_fields) in [
        (OLDEST_RELEASE, false, false),
        ("v1.30.0-eks-036c24b", false, false),
        ("v1.33.5+k3s1", false, false),
        ("v1.34.0-gke.1", true, false),
        ("1.35", true, true),
    ] {
        let mut values = chart::values(Path::new("examples/classes.yaml")).to_vec();
        values.push("--set=csiDriver.preventPodSchedulingIfMissing=true".into());
        values.push(format!("--kube-version={version}"));
        let objects = objects(&values);
        let classes = of_kind(&objects, "VolumeAttributesClass");
        assert_eq!(!classes.is_empty(), has_classes, "{version}");
        let driver = &named(&objects, "CSIDriver", DRIVER_NAME)["spec"];
        for field in [
            "nodeAllocatableUpdatePeriodSeconds",
            "preventPodSchedulingIfMissing",
        ] {
            assert_eq!(driver.get(field).is_some(), has_fields, "{version} {field}");
        }
    }
}

#[test]
fn a_cluster_whose_tokens_name_no_node_is_refused() {
    let helm = Helm::from_env().unwrap();
    let outcome = helm.template(chart::NAMESPACE, &["--kube-version=1.29.15"]);
    let error = format!("{:#}", outcome.unwrap_err());
    assert!(error.contains(">=1.30.0-0"), "{error}");
}

#[test]
fn the_controller_reaches_the_api_server_of_microk8s_and_the_dns_of_openshift() {
    let allows = |assignments: &str, port: u16, protocol: &str| {
        let objects = with(assignments);
        let rules = &named(&objects, "NetworkPolicy", "zvolt-controller")["spec"]["egress"];
        let wanted = json!({"port": port, "protocol": protocol});
        let has_port = |rule: &Value| rule["ports"].as_array().unwrap().contains(&wanted);
        rules.as_array().unwrap().iter().any(has_port)
    };
    let spans = "spans.collector=http://collector.monitoring:4317";
    assert!(allows(spans, 16443, "TCP"));
    assert!(!allows(spans, 5353, "UDP"));
    assert!(allows(
        &format!("{spans},openshift.enabled=true"),
        5353,
        "UDP"
    ));
}

#[test]
fn the_sidecars_restart_when_the_cluster_gets_group_snapshots() {
    let before = objects(&["--api-versions=snapshot.storage.k8s.io/v1".to_owned()]);
    let after = objects(&[
        "--api-versions=snapshot.storage.k8s.io/v1,groupsnapshot.storage.k8s.io/v1".to_owned(),
    ]);
    assert_ne!(
        pod(&before, "Deployment", "zvolt-controller"),
        pod(&after, "Deployment", "zvolt-controller")
    );
}
