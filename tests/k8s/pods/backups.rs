//! What a backup tool does to the volume of a running pod.

use serde_json::{Value, json};

use super::fixture::Cluster;
use super::pod::{Pod, PodVolume};
use super::writer::{finish_writer, run_writer};
use crate::claims::changed_blocks::{next_endpoint, prepare_changed_blocks};
use crate::claims::snapshot;

const CLASS: &str = "zvolt-ext4";

#[test]
fn slow_changed_blocks_cycles_beside_a_pod() {
    let cycles: u32 = std::env::var("ZVOLT_CYCLES").map_or(6, |text| text.parse().unwrap());
    let cluster = Cluster::fresh_with(&[&prepare_changed_blocks()]);
    let objects = &cluster.objects;
    next_endpoint(objects, &Value::Null);
    objects.claim("data", CLASS, json!({}));
    let (pod, writer) = run_writer(objects, "writer", "node0", "data");
    for cycle in 0..cycles {
        let name = format!("backup-{cycle}");
        pod.ok(&format!("echo {name} | dd of=/data/cycle conv=fsync"));
        let taken = snapshot(objects, &name, "data");
        let source =
            json!({"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": name});
        objects.claim(&name, CLASS, json!({"dataSource": source}));
        let reader = Pod::run(objects, &name, "node1", &PodVolume::Claim(&name));
        assert_eq!(reader.ok("cat /data/cycle").trim(), name);
        reader.stop();
        // The snapshot is deleted before its copy, together with it, or after it.
        match cycle % 3 {
            0 => objects.delete_and_wait(&taken),
            1 => objects.delete(&taken),
            _ => {}
        }
        objects.delete_claim(&objects.bound(&name));
        objects.delete_and_wait(&taken);
        for operation in cluster.controller().operations("").unwrap() {
            assert_eq!(operation.error, "", "{} in cycle {cycle}", operation.name);
        }
    }
    finish_writer(writer, &objects.bound("data"));
    pod.stop();
    objects.delete_claim(&objects.bound("data"));
    cluster.assert_clean();
}
