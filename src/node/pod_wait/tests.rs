//! Tests how the wait of a pod for its volume is split into steps.

use super::*;

fn call(name: &'static str, started: u64, end: u64) -> Operation {
    Operation {
        name: name.into(),
        volume: "pvc-1".into(),
        started,
        total: end - started,
        ..Operation::default()
    }
}

fn failed(name: &'static str, started: u64, end: u64) -> Operation {
    Operation {
        error: Some("no".into()),
        ..call(name, started, end)
    }
}

fn publish(started: u64, end: u64) -> Operation {
    let bind = StepRecord {
        name: "mount.bind".into(),
        offset: 0,
        duration: 1,
        error: None,
    };
    Operation {
        steps: vec![bind],
        ..call("NodePublishVolume", started, end)
    }
}

/// A pod that is bound at time 100, and whose directory is created at 110.
fn direct(last_call: u64) -> Moments {
    Moments {
        bound: Some(100),
        directory: Some(110),
        held_until: 0,
        forgotten_until: 0,
        last_call,
        attach: Attach::Direct,
    }
}

/// Formats where the wait begins, and its steps with their durations. Asserts that the steps cover the wait without gaps.
fn parts(moments: &Moments, operations: &[Operation]) -> String {
    let wait = assemble("shop/db-0", moments, operations).unwrap();
    let mut text = wait.since.unwrap();
    let mut now = 0;
    for step in wait.steps {
        assert_eq!(step.offset, now, "{step:?}");
        now += step.duration;
        let mark = step.error.map_or("", |_| "!");
        text.push_str(&format!(", {}{mark} {}", step.name, step.duration));
    }
    assert_eq!(now, wait.total);
    text
}

#[test]
fn an_admission_granted_before_the_call_adds_no_wait() {
    let operations = [
        call("NodeStageVolume", 10, 20),
        call("NodeUnstageVolume", 30, 40),
        call("NodeStageVolume", 300, 340),
        publish(352, 360),
    ];
    assert_eq!(
        parts(&direct(350), &operations),
        "binding, kubelet.arrival 10, kubelet.first-call 190, node.stage 40, kubelet.next-call 10, node.publish 10"
    );
}

#[test]
fn time_until_another_node_releases_the_volume_is_attributed_to_that_node() {
    let operations = [
        failed("node.await-admission", 300, 1000),
        call("node.await-admission", 1500, 2100),
        call("NodeStageVolume", 2101, 2140),
        publish(2150, 2160),
    ];
    let moments = Moments {
        held_until: 2000,
        ..direct(2150)
    };
    assert_eq!(
        parts(&moments, &operations),
        "binding, kubelet.arrival 10, kubelet.first-call 190, holder.release 1700, controller.admit 100, node.stage 40, \
         kubelet.next-call 10, node.publish 10"
    );
}

#[test]
fn a_failed_call_is_followed_by_kubelets_back_off() {
    let operations = [
        failed("NodeStageVolume", 300, 340),
        call("NodeStageVolume", 840, 850),
        failed("NodePublishVolume", 860, 870),
        publish(1870, 1880),
    ];
    assert_eq!(
        parts(&direct(1870), &operations),
        "binding, kubelet.arrival 10, kubelet.first-call 190, node.stage! 40, kubelet.back-off 500, node.stage 10, \
         kubelet.next-call 10, node.publish! 10, kubelet.back-off 1000, node.publish 10"
    );
}

#[test]
fn with_kubernetes_attach_only_the_first_pod_waits_for_the_attach_step() {
    let moments = Moments {
        bound: None,
        attach: Attach::Kubernetes,
        ..direct(5050)
    };
    let operations = [call("NodeStageVolume", 5000, 5040), publish(5050, 5060)];
    assert_eq!(
        parts(&moments, &operations),
        "directory, kubernetes.attach 4890, node.stage 40, kubelet.next-call 10, node.publish 10"
    );
    let second = Moments {
        directory: Some(5045),
        last_call: 5300,
        ..moments
    };
    let operations = [&operations[..], &[publish(5300, 5310)]].concat();
    assert_eq!(
        parts(&second, &operations),
        "directory, kubelet.first-call 255, node.publish 10"
    );
}

#[test]
fn a_stage_within_the_publish_is_counted_once() {
    let before = [call("NodeStageVolume", 301, 340), publish(341, 350)];
    assert_eq!(
        parts(&direct(300), &before),
        "binding, kubelet.arrival 10, kubelet.first-call 190, node.stage 40, node.publish 10"
    );
    let inside = [call("NodeStageVolume", 305, 340), publish(300, 350)];
    assert_eq!(
        parts(&direct(300), &inside),
        "binding, kubelet.arrival 10, kubelet.first-call 190, node.publish 50"
    );
}

#[test]
fn time_whose_operations_were_dropped_is_reported_as_unknown() {
    let moments = Moments {
        forgotten_until: 900,
        ..direct(1000)
    };
    assert_eq!(
        parts(&moments, &[publish(1000, 1010)]),
        "binding, kubelet.arrival 10, unknown 790, kubelet.first-call 100, node.publish 10"
    );
}

#[test]
fn there_is_no_wait_without_a_new_mount_or_a_beginning() {
    let repeated = [publish(200, 210), call("NodePublishVolume", 300, 301)];
    assert_eq!(assemble("a/b", &direct(300), &repeated), None);
    // A directory that is newer than the call means that the clock was set back.
    for directory in [None, Some(9000)] {
        let moments = Moments {
            bound: None,
            directory,
            ..direct(300)
        };
        assert_eq!(assemble("a/b", &moments, &[publish(300, 310)]), None);
    }
}
