use super::*;
use crate::cli::kubectl::problems::find;
use crate::cli::kubectl::show::Status;

/// The problems of the healthy cluster after a change.
fn after(change: impl FnOnce(&mut Scene)) -> Vec<String> {
    let mut scene = Scene::new();
    change(&mut scene);
    let problems = find(&scene.cluster()).into_iter();
    problems
        .map(|p| format!("{:?} {} {} {}", p.severity, p.kind, p.name, p.reason))
        .collect()
}

#[test]
fn what_is_normal_or_belongs_to_another_driver_is_no_problem() {
    let problems = after(|scene| {
        scene.add(lists::CLAIMS, claim("unused", "zvolt", ""));
        scene.add(lists::CLAIMS, claim("foreign", "other", ""));
        scene.add(lists::PODS, pod("foreign", "node0", "foreign", "Pending"));
        scene.add(
            lists::EVENTS,
            warning("Pod", "web-0", "FailedMount", HOUR_AGO),
        );
        scene.add_waiting_pod("node0");
        scene.get(lists::PODS, "web-1")["metadata"]["creationTimestamp"] = NOW.into();
        scene.add(
            lists::EVENTS,
            warning("Pod", "web-1", "FailedScheduling", NOW),
        );
        let mut pulling = pod("pulling", "node0", "data", "Pending");
        pulling["status"]["conditions"] =
            json!([{"type": "PodReadyToStartContainers", "status": "True"}]);
        scene.add(lists::PODS, pulling);
    });
    assert_eq!(problems, [""; 0]);
}

#[test]
fn a_stuck_pod_comes_first_with_its_newest_warning_and_the_next_command() {
    let mut scene = Scene::new();
    scene.add_waiting_pod("node1");
    scene.add(
        lists::EVENTS,
        warning("Pod", "web-1", "HeldByAnotherNode", "2026-01-01T11:30:00Z"),
    );
    scene.add(
        lists::EVENTS,
        warning("Pod", "web-1", "FailedMount", HOUR_AGO),
    );
    let mut of_earlier_pod = warning("Pod", "web-1", "Other", NOW);
    of_earlier_pod["involvedObject"]["uid"] = "earlier".into();
    scene.add(lists::EVENTS, of_earlier_pod);
    let text = Status::new(&scene.cluster()).render(10);
    let expected = "\
FAULT    pod shop/web-1: HeldByAnotherNode
         why
   next  kubectl zvolt explain -n shop pod/web-1

namespace        storage
";
    assert!(text.starts_with(expected), "{text}");
}

#[test]
fn causes_come_before_their_effects() {
    let problems = after(|scene| {
        scene.add_waiting_pod("node1");
        scene.get(lists::VOLUMES, "pvc-1")["status"]["conditions"] = failed("Busy");
        scene.get(lists::NODES, "node0")["status"] = ready("Unknown");
        scene.objects(lists::LEASES)[0]["spec"]["renewTime"] = HOUR_AGO.into();
        scene.objects(lists::DRIVER_PODS).remove(0);
    });
    let expected = [
        "Fault driver controller NoController",
        "Fault host storage0 AgentDown",
        "Fault node node0 NodeNotReady",
        "Fault volume pvc-1 Busy",
        "Fault pod shop/web-1 Pending",
    ];
    assert_eq!(problems, expected);
}

#[test]
fn pools_are_judged_by_health_and_space() {
    for (field, value, expected) in [
        (
            "health",
            json!("SUSPENDED"),
            "Fault pool storage0/tank PoolSuspended",
        ),
        (
            "health",
            json!("DEGRADED"),
            "Warning pool storage0/tank PoolDegraded",
        ),
        ("available", json!(0), "Fault pool storage0/tank PoolFull"),
        (
            "available",
            json!(9),
            "Warning pool storage0/tank PoolNearlyFull",
        ),
    ] {
        let problems =
            after(|scene| scene.objects(lists::HOSTS)[0]["status"]["pools"][0][field] = value);
        assert_eq!(problems, [expected]);
    }
}

#[test]
fn objects_that_are_stuck_or_missing_are_found() {
    let problems = after(|scene| scene.add_waiting_pod("node2"));
    assert_eq!(problems, ["Fault pod shop/web-1 NoDriverOnNode"]);
    let problems = after(|scene| scene.objects(lists::VOLUMES).clear());
    assert_eq!(problems, ["Fault volume pvc-1 VolumeMissing"]);
    let problems = after(|scene| {
        for kind in [lists::VOLUMES, lists::PODS] {
            scene.objects(kind)[0]["metadata"]["deletionTimestamp"] = HOUR_AGO.into();
        }
    });
    assert_eq!(
        problems,
        [
            "Fault volume pvc-1 NotDeleted",
            "Fault pod shop/web-0 Terminating"
        ]
    );
    let problems = after(|scene| {
        scene.add(lists::CLAIMS, claim("new", "zvolt", ""));
        scene.add(
            lists::EVENTS,
            warning("PersistentVolumeClaim", "new", "ProvisioningFailed", NOW),
        );
        scene.add(lists::IMPORTS, json!({
            "metadata": {"name": "old"}, "spec": {"backendPath": "tank/old", "ownerNode": "storage0"},
            "status": {"state": "Failed", "conditions": failed("Busy")},
        }));
    });
    assert_eq!(
        problems,
        [
            "Fault import old Busy",
            "Fault claim shop/new ProvisioningFailed"
        ]
    );
}

#[test]
fn a_crashing_driver_leads_to_its_previous_log() {
    let mut scene = Scene::new();
    scene.get(lists::DRIVER_PODS, "zvolt-node-node1")["status"] = json!({"containerStatuses": [{
        "name": "zvolt", "state": {"waiting": {"reason": "CrashLoopBackOff"}}, "lastState": {"terminated": {}},
    }]});
    let problem = find(&scene.cluster()).remove(0);
    assert_eq!(
        problem.message,
        "container zvolt on node1 is not ready: CrashLoopBackOff"
    );
    assert_eq!(
        problem.next.unwrap(),
        "kubectl logs -n storage zvolt-node-node1 -c zvolt --previous"
    );
}

#[test]
fn what_cannot_be_read_is_reported_and_not_taken_for_missing() {
    for kind in [lists::VOLUMES, lists::DRIVER_PODS, lists::HOSTS] {
        let problems = after(|scene| scene.forbid(kind));
        assert_eq!(problems, [format!("Warning list {} NotRead", kind.name)]);
    }
    let problems =
        after(|scene| scene.objects(lists::VOLUMES)[0]["status"]["state"] = "New".into());
    assert_eq!(problems, ["Warning list volumes Unreadable"]);
}

#[test]
fn a_dead_mount_is_a_fault_and_an_ext4_with_errors_is_a_warning() {
    for (cause, expected) in [
        ("StaleRoot", "Fault volume pvc-1 MountDead"),
        ("FilesystemErrors", "Warning volume pvc-1 FilesystemErrors"),
    ] {
        let problems = after(|scene| {
            let pod = json!({"namespace": "shop", "name": "web-0", "uid": "1"});
            scene.get(lists::VOLUMES, "pvc-1")["status"]["mappedInitiators"][0]["direct"] = json!({"id": "1", "pod": pod, "fault": {"cause": cause, "since": NOW, "pods": [pod]}});
        });
        assert_eq!(problems, [expected]);
    }
}
