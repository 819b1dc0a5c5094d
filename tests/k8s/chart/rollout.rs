//! What stops a bad upgrade at its first pod.

use serde_json::{Value, json};

use super::modes::{named, pod, with};
use super::refusal;

const AGENT: &str = "zvolt-agent-default";

/// A null removes a value, so the last set is what an upgrade gets when it reuses the values of an older release.
#[test]
fn every_workload_waits_for_pods_that_stay_ready() {
    for (values, seconds) in [
        ("attach.mode=direct", json!(10)),
        ("minReadySeconds=0", Value::Null),
        ("minReadySeconds=null,agent.healthPort=null", json!(10)),
    ] {
        let objects = with(values);
        for (kind, name, path, port) in [
            ("Deployment", "zvolt-controller", "/healthz", 9808),
            ("DaemonSet", "zvolt-node", "/healthz", 9809),
            ("DaemonSet", AGENT, "/readyz", 9814),
        ] {
            let spec = &named(&objects, kind, name)["spec"];
            assert_eq!(spec["minReadySeconds"], seconds, "{values}: {name}");
            let probe = &spec["template"]["spec"]["containers"][0]["readinessProbe"]["httpGet"];
            assert_eq!(probe["path"], path, "{values}: {name}");
            assert_eq!(probe["port"], port, "{values}: {name}");
        }
    }
}

#[test]
fn helm_waits_until_each_sidecar_has_started() {
    let objects = with("attach.mode=direct");
    let spec = &named(&objects, "Deployment", "zvolt-controller")["spec"];
    for container in spec["template"]["spec"]["containers"].as_array().unwrap() {
        assert!(container["startupProbe"].is_object(), "{container}");
    }
    // The manual installs with `--timeout 15m`.
    assert!(spec["progressDeadlineSeconds"].as_u64() > Some(15 * 60));
}

#[test]
fn the_probe_of_agents_can_be_moved_or_turned_off() {
    let agent = |values| pod(&with(values), "DaemonSet", AGENT)["spec"]["containers"][0].clone();
    let moved = agent("agent.healthPort=9900");
    let probe = json!({"host": "127.0.0.1", "path": "/readyz", "port": 9900});
    assert_eq!(moved["readinessProbe"]["httpGet"], probe);
    let variable = json!({"name": "ZVOLT_HEALTHZ", "value": "127.0.0.1:9900"});
    assert!(moved["env"].as_array().unwrap().contains(&variable));
    let off = agent("agent.healthPort=0").to_string();
    assert!(!off.contains("Probe") && !off.contains("HEALTHZ"), "{off}");
}

#[test]
fn the_probe_of_agents_gets_no_port_that_the_host_needs_otherwise() {
    for other in [
        "node.healthPort",
        "agent.portalPort",
        "metrics.ports.node",
        "metrics.ports.agent",
    ] {
        let error = refusal(&format!("metrics.enabled=true,{other}=9814"));
        let expected = format!("agent.healthPort and {other} are both 9814");
        assert!(error.contains(&expected), "{error}");
    }
}
