//! Part `first` of `cargo lab bench pods`: the time from `kubectl apply` of a claim and its pod until that pod is ready. The first pod is
//! created when `helm install --wait` returns, and the second when all pods are ready. Both run on a node without a pool.

use std::env;
use std::time::Instant;

use serde_json::{Value, json};
use zvolt_bench_runner::pods::{FEW_PODS, PODS, Series};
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
    let pods = env::var(PODS).map_or(FEW_PODS, |pods| pods.parse().unwrap());
    // Each installation takes minutes.
    for _ in 0..pods.div_ceil(10) {
        install_and_start_two_pods();
    }
}

fn install_and_start_two_pods() {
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
        // The first volume brings a guard. If its start slowed down the second pod, the ratio would look better than it is.
        admin.ok("kubectl --namespace zvolt-system wait pods --selector app.kubernetes.io/component=guard --for=condition=Ready --timeout 10m");
    }
    let steps = admin.ok("kubectl --namespace zvolt-system exec daemonset/zvolt-agent-default -- zvolt trace --endpoint unix:///run/zvolt/agent.sock");
    crate::print_uncaptured(&steps);
    admin.ok("kubectl delete pods --all --now");
    admin.assert_no_volumes();
}
