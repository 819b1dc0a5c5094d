//! Part `first` of `cargo lab bench pods`: the time from `kubectl apply` of a claim and its pod until that pod is ready. The first pod is
//! created when `helm install --wait` returns, and the second when the first is ready. Both run on a node without a pool.

use std::time::Instant;

use serde_json::{Value, json};
use zvolt_bench_runner::pods::Series;
use zvolt_lab::kubernetes::cluster::BUSYBOX;
use zvolt_lab::kubernetes::test_groups::DRIVER_HERE;

use super::fixture::Admin;
use crate::fixture::processes::path_from_env;

/// Returns how many seconds a pod takes to become ready with this volume.
fn start_pod(admin: &Admin, name: &str, volume: &Value) -> f64 {
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name},
        "spec": {
            "nodeSelector": {"kubernetes.io/hostname": "node0"},
            "containers": [{"name": "idle", "image": BUSYBOX, "volumeMounts": [{"name": "data", "mountPath": "/data"}]}],
            "volumes": [volume],
        },
    });
    let begin = Instant::now();
    admin.cluster.apply(&pod.to_string()).unwrap();
    admin.ok(&format!(
        "kubectl wait pod/{name} --for=condition=Ready --timeout 10m"
    ));
    begin.elapsed().as_secs_f64()
}

#[test]
fn the_first_pod_after_an_installation() {
    let admin = Admin::with_pool();
    // This pod pulls the image, which is not zvolt's time.
    start_pod(&admin, "plain", &json!({"name": "data", "emptyDir": {}}));
    admin.cluster.install(&path_from_env(DRIVER_HERE)).unwrap();
    let claim =
        json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let volume = json!({"name": "data", "ephemeral": {"volumeClaimTemplate": {"spec": claim}}});
    for (pod, variant) in [("first", "direct"), ("second", "second")] {
        let seconds = start_pod(&admin, pod, &volume);
        crate::print_uncaptured(&format!("the {pod} pod: {seconds:.1} s"));
        let series = Series {
            figure: "first".into(),
            variant: variant.into(),
            values: vec![seconds],
        };
        series.append().unwrap();
    }
    admin.ok("kubectl delete pods --all --now");
    admin.assert_no_volumes();
}
