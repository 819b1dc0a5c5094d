//! What the attach modes add to a chart that is only rendered.

use serde_json::{Value, json};
use zvolt::model::DRIVER_NAME;
use zvolt_lab::chart::{self, Helm};

use super::{earlier_chart, objects, of_kind, parse};

pub(super) fn with(assignments: &str) -> Vec<Value> {
    objects(&["--set".into(), assignments.into()])
}

pub(super) fn named<'a>(objects: &'a [Value], kind: &str, name: &str) -> &'a Value {
    let mut all = of_kind(objects, kind).into_iter();
    all.find(|object| object["metadata"]["name"] == name)
        .unwrap_or_else(|| panic!("no {kind} {name}"))
}

pub(super) fn pod<'a>(objects: &'a [Value], kind: &str, name: &str) -> &'a Value {
    &named(objects, kind, name)["spec"]["template"]
}

fn has_option(container: &Value, option: &str) -> bool {
    container["args"]
        .as_array()
        .unwrap()
        .contains(&option.into())
}

#[test]
fn a_rendered_chart_keeps_the_mode_and_the_classes_of_the_release_before() {
    let earlier = earlier_chart();
    let earlier = earlier.path().join("deploy/chart");
    let render = |folder: &str, example: &str| {
        let values = format!("--values={folder}/examples/{example}.yaml");
        let helm = Helm::from_env().unwrap();
        parse(&helm.run(&["template", "zvolt", folder, &values]).unwrap())
    };
    for example in ["first", "classes", "authentication"] {
        let before = render(earlier.to_str().unwrap(), example);
        let now = render(chart::folder().to_str().unwrap(), example);
        for class in of_kind(&before, "StorageClass") {
            let name = class["metadata"]["name"].as_str().unwrap();
            for field in ["parameters", "reclaimPolicy", "volumeBindingMode"] {
                assert_eq!(named(&now, "StorageClass", name)[field], class[field]);
            }
        }
        let [before, now] = [&before, &now].map(|all| named(all, "CSIDriver", DRIVER_NAME));
        assert_eq!(now["spec"], before["spec"]);
    }
    let by_default = objects(&[]);
    assert_eq!(by_default, with("attach.mode=attacher"));
    let text = Value::from_iter(
        by_default
            .into_iter()
            .filter(|object| object["kind"] != "CustomResourceDefinition"),
    )
    .to_string();
    for word in ["channel", "direct-attach", "attach-mode", "--failover"] {
        assert!(!text.contains(word), "{word}");
    }
}

#[test]
fn the_step_from_switching_to_direct_restarts_no_pod_and_changes_no_class() {
    let class = "storageClasses[0].name=a,storageClasses[0].parameters.pool=tank";
    let [switching, direct] =
        ["switching", "direct"].map(|mode| with(&format!("attach.mode={mode},{class}")));
    assert_eq!(switching.len(), direct.len());
    for (mut before, after) in switching.into_iter().zip(direct) {
        if before["kind"] == "CSIDriver" {
            assert_eq!(before["spec"]["attachRequired"], true);
            before["spec"]["attachRequired"] = false.into();
        } else if before["kind"] == "Deployment" {
            before["metadata"]["annotations"][format!("{DRIVER_NAME}/attach-mode")] =
                "direct".into();
        } else if before["kind"] == "StorageClass" {
            assert_eq!(before["volumeBindingMode"], "WaitForFirstConsumer");
        }
        assert_eq!(before, after);
    }
}

#[test]
fn nodes_reach_the_channel_through_the_service_and_the_network_policy() {
    let objects = with("attach.mode=direct");
    let controller = pod(&objects, "Deployment", "zvolt-controller");
    let driver = &controller["spec"]["containers"][0];
    let port = &driver["ports"][0];
    let option = format!("--direct-attach=:{}", port["containerPort"]);
    assert!(has_option(driver, &option));
    assert_eq!(driver["startupProbe"]["tcpSocket"]["port"], port["name"]);
    let service = &named(&objects, "Service", "zvolt-channel")["spec"];
    assert_eq!(service["selector"], controller["metadata"]["labels"]);
    assert_eq!(service["ports"][0]["targetPort"], port["name"]);
    assert_eq!(
        service["publishNotReadyAddresses"], true,
        "a sidecar that restarts must not stop pods from starting"
    );
    assert_eq!(
        named(&objects, "NetworkPolicy", "zvolt-controller")["spec"]["ingress"],
        json!([{"ports": [{"port": port["name"], "protocol": "TCP"}]}])
    );

    let node = &pod(&objects, "DaemonSet", "zvolt-node")["spec"];
    assert_eq!(node["automountServiceAccountToken"], false);
    let channel = |list: &Value| {
        let mut all = list.as_array().unwrap().iter();
        all.find(|item| item["name"] == "channel").unwrap().clone()
    };
    let driver = &node["containers"][0];
    let mount = channel(&driver["volumeMounts"]);
    let option = format!("--channel={}", mount["mountPath"].as_str().unwrap());
    assert!(has_option(driver, &option));
    let sources = &channel(&node["volumes"])["projected"]["sources"];
    let items = ["address", "key"].map(|name| json!({"key": name, "path": name}));
    assert_eq!(
        sources[0],
        json!({"configMap": {"name": "zvolt-channel", "items": items}})
    );
    assert_eq!(sources[2]["serviceAccountToken"]["path"], "spare-token");
    let token = &sources[1]["serviceAccountToken"];
    assert_eq!(token["path"], "token");
    assert_eq!(token["audience"], format!("{DRIVER_NAME}/channel"));
}

#[test]
fn only_a_failover_time_that_was_chosen_overrides_the_tolerations_of_pods() {
    for (seconds, spares_pods) in [("auto", true), ("300", false), ("0", false)] {
        let objects = with(&format!(
            "attach.mode=direct,unattended=true,attach.failoverAfterSeconds={seconds}"
        ));
        let driver = &pod(&objects, "Deployment", "zvolt-controller")["spec"]["containers"][0];
        assert_eq!(has_option(driver, "--failover-only-evicted"), spares_pods);
        assert!(has_option(driver, "--fence-ending-after=360"));
    }
}

#[test]
fn failover_is_off_by_default_and_needs_direct_attach() {
    let failover = "attach.failoverAfterSeconds=60";
    for (values, is_on) in [("attach.failoverAfterSeconds=0", false), (failover, true)] {
        let objects = with(&format!("attach.mode=direct,{values}"));
        for (kind, name, option) in [
            ("Deployment", "zvolt-controller", "--failover-after=60"),
            ("DaemonSet", "zvolt-agent-default", "--report-connections"),
        ] {
            let driver = &pod(&objects, kind, name)["spec"]["containers"][0];
            assert_eq!(has_option(driver, option), is_on, "{option}");
        }
    }
    let helm = Helm::from_env().unwrap();
    for (wrong, reason) in [
        (failover, "needs direct attach"),
        (
            "attach.mode=direct,attach.failoverAfterSeconds=29",
            "at least 30",
        ),
    ] {
        let error = helm.template(chart::NAMESPACE, &["--set", wrong]);
        let error = format!("{:#}", error.unwrap_err());
        assert!(error.contains(reason), "{error}");
    }
}

#[test]
fn the_controller_may_write_the_status_of_pods_only_under_its_policy() {
    for has_policy in [true, false] {
        let objects = with(&format!(
            "attach.mode=direct,attach.failoverAfterSeconds=60,admissionPolicy.enabled={has_policy}"
        ));
        let roles = json!(of_kind(&objects, "ClusterRole")).to_string();
        assert_eq!(roles.contains("pods/status"), has_policy);
    }
}

#[test]
fn one_value_turns_healing_and_failover_on_in_a_rendered_chart() {
    for (values, heals, fails_over) in [
        ("unattended=auto", false, false),
        ("unattended=false", false, false),
        ("unattended=true", true, true),
        ("unattended=true,healing=null", true, true),
        ("unattended=true,attach.failoverAfterSeconds=0", true, false),
    ] {
        let objects = with(&format!("attach.mode=direct,{values}"));
        let driver = &pod(&objects, "Deployment", "zvolt-controller")["spec"]["containers"][0];
        assert_eq!(has_option(driver, "--heal"), heals, "{values}");
        assert_eq!(
            has_option(driver, "--failover-after=300"),
            fails_over,
            "{values}"
        );
        let rules = &named(&objects, "ClusterRole", "zvolt-direct-attach")["rules"];
        assert_eq!(rules.to_string().contains("delete"), heals, "{values}");
    }
}

#[test]
fn every_sidecar_has_the_request_limits_of_the_values() {
    let lower = with("sidecars.kubeApiQps=5,sidecars.kubeApiBurst=10");
    for (objects, rate, burst) in [(objects(&[]), 50, 100), (lower, 5, 10)] {
        let controller = pod(&objects, "Deployment", "zvolt-controller");
        let sidecars = &controller["spec"]["containers"].as_array().unwrap()[1..];
        assert_eq!(sidecars.len(), 4);
        for sidecar in sidecars {
            assert!(has_option(sidecar, &format!("--kube-api-qps={rate}")));
            assert!(has_option(sidecar, &format!("--kube-api-burst={burst}")));
        }
    }
}
