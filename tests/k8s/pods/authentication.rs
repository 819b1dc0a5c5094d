//! Classes with `authentication`, which need no Secret in a closed installation.

use std::path::Path;

use serde_json::json;
use zvolt_lab::chart;

use super::fixture::Cluster;
use super::pod::{Pod, PodVolume};
use crate::fixture::machines::{MACHINES, lab};

const FILE: &str = "/data/file";

fn on_all_machines(command: &str) {
    for name in MACHINES {
        lab().vm(name).ok(command).unwrap();
    }
}

#[test]
fn pods_on_two_nodes_use_volumes_with_authentication_and_tls() {
    on_all_machines("systemctl start tlshd");
    let [flag, file] = chart::values(Path::new("examples/authentication.yaml"));
    let cluster = Cluster::fresh_with(&[&flag, &file, "--set=authentication.secret="]);
    for class in ["zvolt-authenticated", "zvolt-tls"] {
        let objects = &cluster.objects;
        objects.claim(class, class, json!({}));
        let volume = PodVolume::Claim(class);
        let writer = Pod::run(objects, &format!("{class}-writer"), "node0", &volume);
        let sum = writer.write(FILE);
        writer.stop();
        let reader = Pod::run(objects, &format!("{class}-reader"), "node1", &volume);
        assert_eq!(reader.read(FILE), sum);
        reader.stop();
        objects.delete_claim(&objects.bound(class));
    }
    cluster.assert_clean();
    drop(cluster);
    on_all_machines("systemctl stop tlshd");
}
