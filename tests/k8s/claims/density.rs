//! Volumes for pods without containers, so that the driver is what ends it.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::thread;
use std::time::Instant;

use serde_json::json;

use super::fixture::Cluster;
use super::kubelet::Pod;
use crate::density::{SLOW_START, Starts, fill};
use crate::fixture::machines::lab;
use crate::fixture::objects::Objects;

const NODE: &str = "node0";
const CLASS: &str = "zvolt-ext4";

#[test]
fn a_node_gets_thirty_volumes_a_minute_until_that_is_slow() {
    let mut cluster = Cluster::fresh(1);
    cluster.objects = Objects::with_timeout(2 * SLOW_START);
    let starts = Starts::default();
    let running = thread::scope(|scope| {
        let (cluster, starts) = (&cluster, &starts);
        let create = |number: usize| {
            scope.spawn(move || {
                let begin = Instant::now();
                let outcome = catch_unwind(AssertUnwindSafe(|| {
                    let claim = format!("dense-{number}");
                    cluster.objects.claim(&claim, CLASS, json!({}));
                    let pod = Pod::run(cluster, &claim, NODE);
                    let drivers = [&cluster.replicas[0].csi, &cluster.nodes[NODE]];
                    starts.finish(number, drivers, &pod.volume.handle);
                }));
                // A pod that is late is counted, and fails nothing.
                if let Err(panic) = outcome
                    && begin.elapsed() < SLOW_START
                {
                    resume_unwind(panic);
                }
            });
        };
        fill(lab().vm(NODE), lab().vm("storage0"), starts, create, |_| ())
    });
    assert!(running > 0);
}
