//! Upgrades and reinstalls, while pods write.

use std::fs;
use std::path::Path;

use serde_json::json;
use zvolt_lab::earlier;
use zvolt_lab::wait::accept;

use super::fixture::{Admin, RECOVERY, RELEASE};
use super::writers::Writers;
use crate::chart::chart_of;

const BUILD: &str = "ab42570";

fn channel_key(admin: &Admin) -> String {
    let key = admin.ok("kubectl --namespace zvolt-system get configmap zvolt-channel --output jsonpath={.data.key}");
    assert!(!key.is_empty());
    key
}

/// On emulated machines, a sidecar can need longer to start than the old chart's probe allows.
fn allow_a_slow_start(chart: &Path) {
    let file = chart.join("templates/controller.yaml");
    let text = fs::read_to_string(&file)
        .unwrap()
        .replace(
            "periodSeconds: 20,",
            "periodSeconds: 20, initialDelaySeconds: 300,",
        )
        .replace(
            "\n  replicas:",
            "\n  progressDeadlineSeconds: 1800\n  replicas:",
        );
    fs::write(file, text).unwrap();
}

#[test]
fn slow_pods_write_throughout_an_upgrade() {
    let admin = Admin::with_pool();
    let cluster = &admin.cluster;
    let folder = chart_of(BUILD);
    let chart = folder.path().join("deploy/chart");
    allow_a_slow_start(&chart);
    let values = format!("--values {}/examples/first.yaml", chart.display());
    let images = cluster
        .push_driver(&earlier::program(BUILD).unwrap())
        .unwrap();
    cluster.add_snapshots().unwrap();
    cluster.label_storage_hosts().unwrap();
    admin.ok(&format!(
        "helm install zvolt {} {RELEASE} {values} {images}",
        chart.display()
    ));
    let shared = json!({"pool": "tank", "type": "filesystem", "nfsExportCIDRs": "10.77.0.0/24"});
    let mut writers = Writers::start_with(&admin, &shared);
    let key = channel_key(&admin);
    let running = "kubectl --namespace zvolt-system get pods --output jsonpath='{..spec.containers[0].image}'";
    let old = admin.ok(running);

    admin.helm("upgrade", &values);
    RECOVERY.until("no old driver runs", || {
        accept(admin.ok(running), |now| {
            now.split(' ').all(|image| !old.contains(image))
        })
    });
    writers.check_uninterrupted();
    assert_eq!(channel_key(&admin), key);
    writers.move_each();
    writers.remove();
}

#[test]
fn slow_pods_write_throughout_a_reinstall() {
    let admin = Admin::with_zvolt();
    let mut writers = Writers::start(&admin);
    let key = channel_key(&admin);

    admin.ok("helm uninstall zvolt --namespace zvolt-system");
    // Without a CSIDriver, Kubernetes takes the volumes for ones that need an attach. A quick reinstall may not meet that.
    RECOVERY.until("Kubernetes tries to attach the volumes", || {
        !admin
            .ok("kubectl get volumeattachments --output name")
            .is_empty()
    });
    writers.check();

    admin.helm("install", "--set pool=tank");
    writers.check_uninterrupted();
    assert_eq!(channel_key(&admin), key);
    writers.move_each();
    writers.remove();
}
