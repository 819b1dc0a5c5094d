//! Real pods on one node, until it can take no more.

use serde_json::{Value, json};

use super::fixture::{Cluster, driver_on};
use super::pod::{PodVolume, create_pod};
use crate::density::{Starts, fill};
use crate::fixture::machines::lab;
use crate::fixture::objects::USERS;

const NODE: &str = "node0";
const CLASS: &str = "zvolt-ext4";

fn name_of(number: usize) -> String {
    format!("dense-{number}")
}

/// The time that a container takes to start ends this on emulated machines, long before the driver.
#[test]
fn pods_with_a_volume_each_start_until_the_node_is_full() {
    let cluster = Cluster::fresh();
    super::neighbours::remove(&cluster.objects);
    let objects = &cluster.objects;
    let node = driver_on(NODE);
    let create = |number| {
        let name = name_of(number);
        objects.claim(&name, CLASS, json!({}));
        create_pod(objects, &name, NODE, &PodVolume::Claim(&name));
    };
    let check = |starts: &Starts| {
        let pods = objects.items(&format!("{USERS}/pods"));
        let is_ready = |number: &usize| {
            let name = name_of(*number);
            let pod = pods.iter().find(|pod| pod["metadata"]["name"] == *name);
            pod.is_some_and(|pod: &Value| pod["status"]["containerStatuses"][0]["ready"] == true)
        };
        for number in starts.pending().into_iter().filter(is_ready) {
            let handle = objects.bound(&name_of(number)).handle;
            starts.finish(number, [cluster.controller(), &node], &handle);
        }
    };
    let running = fill(
        lab().vm(NODE),
        lab().vm("storage0"),
        &Starts::default(),
        create,
        check,
    );
    assert!(running > 0);
}
