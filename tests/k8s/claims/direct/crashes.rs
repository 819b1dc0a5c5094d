//! The controller and the driver of a node are killed at each step of an admission and a release. The steps are read from their own
//! timelines, so that a new one is covered without being listed.

use std::thread;
use std::time::Duration;

use zvolt_lab::orchestrator::Csi;

use super::writer::{finish_writer, last_number, start_writer, write_unsynced};
use super::{new_claim, run, scenarios, wait_until_active, wait_until_ending};
use crate::claims::admissions::{assert_exported_only_to, wait_until_fenced};
use crate::claims::fixture::Cluster;
use crate::claims::kubelet::Pod;

const KILL_AT: &str = "ZVOLT_KILL_AT";

#[test]
fn crash_rule_04_of_the_controller_at_each_step() {
    run(scenarios![the_controller_dies_at_each_step_of_a_move]);
}

#[test]
fn crash_rule_04_of_a_node_at_each_step() {
    run(scenarios![
        the_node_dies_at_each_step_of_a_release,
        the_node_dies_at_each_step_of_a_stage_whose_pod_is_then_deleted,
    ]);
}

/// The steps of the last successful operations on a volume whose names begin so, each once.
fn steps_of(driver: &Csi, handle: &str, beginning: &str) -> Vec<String> {
    let mut steps = Vec::new();
    for operation in driver.operations(handle).unwrap() {
        if !operation.name.starts_with(beginning) || !operation.error.is_empty() {
            continue;
        }
        for step in operation.steps {
            if !steps.contains(&step.name) {
                steps.push(step.name);
            }
        }
    }
    assert!(!steps.is_empty(), "no steps of {beginning}");
    steps
}

/// A pod runs, comes back on its node, and moves to the other one.
fn come_back_and_move(cluster: &Cluster, claim: &str) {
    let first = Pod::placed(cluster, "first", claim, "node0");
    first.mount();
    let next = Pod::placed(cluster, "next", claim, "node1");
    first.remove_object();
    wait_until_ending(&first);
    let back = Pod::placed(cluster, "back", claim, "node0");
    wait_until_active(&back);
    back.publish().unwrap();
    first.unpublish().unwrap();
    let last = write_unsynced(&back);
    back.remove_object();
    back.unmount();
    next.mount();
    assert_eq!(last_number(&next), last);
    next.stop();
}

fn the_controller_dies_at_each_step_of_a_move(cluster: &mut Cluster) {
    let volumes = ["moving", "bystander"].map(|name| new_claim(cluster, name));
    let bystander = Pod::run(cluster, "bystander", "node0");
    let writer = start_writer(&bystander);
    writer.write_slowly().unwrap();
    let admission = || {
        (
            wait_until_active(&bystander),
            assert_exported_only_to(&volumes[1].handle, "node0"),
        )
    };
    let before = admission();
    come_back_and_move(cluster, "moving");
    let mut steps = steps_of(&cluster.replicas[0].csi, &volumes[0].handle, "controller.");
    // These are waits for the agent, which begin when the step before them ends.
    steps.retain(|step| !step.starts_with("volume.await-"));
    crate::print_uncaptured(&format!("the controller dies at {steps:?}"));

    let mut replica = cluster.replicas.remove(0);
    for step in &steps {
        for side in ["before", "after"] {
            replica.restart_driver(&[(KILL_AT, &format!("{step}:{side}"))]);
            thread::scope(|scope| {
                let round = scope.spawn(|| come_back_and_move(cluster, "moving"));
                loop {
                    let is_over = round.is_finished();
                    if replica.driver().has_ended() {
                        break replica.restart_driver(&[]);
                    }
                    assert!(!is_over, "the controller has not died {side} {step}");
                    thread::sleep(Duration::from_millis(50));
                }
            });
        }
    }
    replica.restart();
    cluster.replicas.push(replica);
    assert_eq!(admission(), before);
    finish_writer(writer, &bystander);
    bystander.stop();
    for volume in &volumes {
        cluster.objects.delete_claim(volume);
    }
}

fn restart_node(cluster: &Cluster, kill_at: &str) {
    let driver = &cluster.drivers["node0"];
    driver.kill().unwrap();
    driver.start_with(&[(KILL_AT, kill_at)]).unwrap();
}

/// The release is one that has to remove the staging mount, with data in the page cache.
fn the_node_dies_at_each_step_of_a_release(cluster: &mut Cluster) {
    let volume = new_claim(cluster, "released");
    let release = |kill_at: Option<&str>| {
        let first = Pod::run(cluster, "released", "node0");
        let last = write_unsynced(&first);
        first.unpublish().unwrap();
        if let Some(point) = kill_at {
            restart_node(cluster, point);
        }
        first.remove_object();
        if kill_at.is_some() {
            let driver = &cluster.drivers["node0"];
            driver.wait_dead().unwrap();
            assert_exported_only_to(&volume.handle, "node0");
            driver.start().unwrap();
        }
        let next = Pod::run(cluster, "released", "node1");
        assert_eq!(last_number(&next), last, "{kill_at:?}");
        next.stop();
    };
    release(None);
    let steps = steps_of(&cluster.nodes["node0"], &volume.handle, "node.release");
    crate::print_uncaptured(&format!("the node dies at {steps:?}"));
    // Between two steps nothing happens, so a death before a step is the same as one after the last.
    for step in steps {
        release(Some(&format!("{step}:after")));
    }
    cluster.objects.delete_claim(&volume);
}

/// kubelet calls NodeUnstageVolume only for a stage that may have succeeded, and not even then after a restart.
fn the_node_dies_at_each_step_of_a_stage_whose_pod_is_then_deleted(cluster: &mut Cluster) {
    // An earlier volume has made the connection, so that every stage has the same steps.
    let volumes = ["connecting", "half"].map(|name| new_claim(cluster, name));
    let connecting = Pod::run(cluster, "connecting", "node0");
    let handle = &volumes[1].handle;
    Pod::run(cluster, "half", "node0").stop();
    let mut steps = steps_of(&cluster.nodes["node0"], handle, "NodeStageVolume");
    // Whether the node has to wait for the device depends on the moment.
    steps.retain(|step| !step.contains("await") && !step.contains("rescan"));
    crate::print_uncaptured(&format!("the node dies at {steps:?}"));
    for step in steps {
        restart_node(cluster, &format!("{step}:after"));
        let pod = Pod::placed(cluster, "half", "half", "node0");
        assert!(pod.stage().is_err(), "the node has not died after {step}");
        pod.remove_object();
        let driver = &cluster.drivers["node0"];
        driver.wait_dead().unwrap();
        driver.start().unwrap();
        wait_until_fenced(&cluster.objects, handle, "node0");
        let mounts = pod.vm().ok("cat /proc/self/mountinfo").unwrap();
        assert!(!mounts.contains(handle), "after {step}: {mounts}");
    }
    start_writer(&connecting).finish().unwrap();
    connecting.stop();
    for volume in &volumes {
        cluster.objects.delete_claim(volume);
    }
}
