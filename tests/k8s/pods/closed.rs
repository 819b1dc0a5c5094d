//! An installation that never had keys is closed under a pod that writes.

use serde_json::json;

use super::fixture::{Cluster, TIMEOUT};
use super::numbers::Numbers;
use crate::cluster::closed::Login;
use crate::fixture::kubernetes::driver_objects;
use crate::fixture::machines::lab;
use crate::fixture::objects::Objects;

#[test]
fn closed_by_one_value_while_a_pod_writes() {
    let mut cluster = Cluster::fresh_with(&["--set=access.mode=none"]);
    let objects = Objects::with_timeout(TIMEOUT);
    let mut numbers = Numbers::new(&objects, "closing", "zvolt-ext4", json!({}));
    let pod = numbers.run("node0");
    // storage0 is the only machine without a node's driver, which would take the test's connection for its own.
    let [node, other] = ["node0", "storage0"].map(|name| lab().vm(name));
    let by_name = Login::of(node);
    assert!(by_name.keys.is_empty() && by_name.connects_from(other));

    cluster.upgrade(&["--set=access.mode=closed"]);
    let host = driver_objects("storagenodes/storage0");
    objects.wait_for(&host, "closed without gaps", |host| {
        let access = &host["status"]["access"];
        (access["mode"] == "closed" && access["gaps"].is_null()).then_some(())
    });
    assert!(!by_name.connects_from(other));
    assert!(!Login::of(node).keys.is_empty());
    pod.wait_for_progress();
    numbers.move_to("node1");
    numbers.finish();
    cluster.assert_clean();
}
