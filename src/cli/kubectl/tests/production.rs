use super::*;
use crate::cli::kubectl::objects::Role;
use crate::cli::kubectl::ports;
use crate::cli::kubectl::problems::Problem;
use crate::cli::kubectl::production::{cold_start, settings};

fn reasons(problems: &[Problem]) -> String {
    Vec::from_iter(problems.iter().map(|problem| problem.reason.as_str())).join(" ")
}

fn set_options(scene: &mut Scene, pod: &str, options: &[&str]) {
    scene.get(lists::DRIVER_PODS, pod)["spec"]["containers"][0]["args"] = json!(options);
}

fn close(scene: &mut Scene) {
    let access = json!({"mode": "closed", "key": "", "addresses": ["192.0.2.1:4419"]});
    scene.get(lists::HOSTS, "storage0")["status"]["access"] = access;
}

#[test]
fn each_setting_is_reported_until_its_advice_is_followed() {
    let mut scene = Scene::new();
    let found = |scene: &Scene| reasons(&settings::find(&scene.cluster(), &scene.0));
    let agents =
        json!({"metadata": {"name": "agents", "labels": {"app.kubernetes.io/component": "agent"}}});
    scene.add(lists::DAEMON_SETS, agents);
    scene.get(lists::CLASSES, "zvolt")["parameters"] = json!({"pool": "tank", "Sync": "Disabled", "csi.storage.k8s.io/fstype": "zfs", "nfsExportCIDRs": "0.0.0.0/0"});
    assert_eq!(
        found(&scene),
        "Open OneNode NotUnattended NoMetrics UnprotectedLabel SyncDisabled AllNetworks"
    );

    close(&mut scene);
    scene.add(lists::DRIVER_PODS, driver_pod("controller", "node1"));
    for pod in ["zvolt-controller-node0", "zvolt-controller-node1"] {
        set_options(&mut scene, pod, &["--heal", "--metrics=:9810"]);
    }
    scene.get(lists::DAEMON_SETS, "agents")["spec"]["template"]["spec"]["nodeSelector"] =
        json!({"node-restriction.kubernetes.io/storage": "true"});
    scene.get(lists::CLASSES, "zvolt")["parameters"] =
        json!({"pool": "tank", "type": "filesystem"});
    assert_eq!(found(&scene), "");
}

#[test]
fn a_kubelet_that_cannot_be_asked_does_not_pass() {
    let with = |time: &str| Ok(json!({"kubeletconfig": {"shutdownGracePeriodCriticalPods": time}}));
    for (config, expected) in [
        (with("30s"), ""),
        (with("0s"), "NoGracefulShutdown"),
        (Err("forbidden".into()), "NotRead"),
    ] {
        assert_eq!(
            reasons(&settings::of_kubelets(&[("node0".into(), config)])),
            expected
        );
    }
}

/// The pod with the volume is behind the Service shop/web.
fn scene_with_service() -> Scene {
    let mut scene = Scene::new();
    scene.get(lists::PODS, "web-0")["metadata"]["labels"] = json!({"app": "web"});
    scene.add(
        lists::ALL_SERVICES,
        json!({"metadata": metadata("web"), "spec": {"selector": {"app": "web"}}}),
    );
    scene.add(
        lists::NAMESPACES,
        json!({"metadata": {"name": "storage", "labels": {"team": "ops"}}}),
    );
    scene
}

fn blocks_a_cold_start(scene: &Scene) -> bool {
    !cold_start::find(&scene.cluster(), &scene.0).is_empty()
}

#[test]
fn a_webhook_blocks_a_cold_start_only_if_the_drivers_pods_need_it() {
    let team = |operator| json!({"matchExpressions": [{"key": "team", "operator": operator, "values": ["ops"]}]});
    for (field, value, blocks) in [
        ("failurePolicy", json!("Fail"), true),
        ("failurePolicy", json!("Ignore"), false),
        ("namespaceSelector", team("In"), true),
        ("namespaceSelector", team("NotIn"), false),
        (
            "objectSelector",
            json!({"matchLabels": {"inject": "yes"}}),
            false,
        ),
        (
            "rules",
            json!([{"operations": ["*"], "apiGroups": ["apps"], "resources": ["*"]}]),
            false,
        ),
        ("clientConfig", json!({"url": "https://example.com"}), false),
    ] {
        let mut scene = scene_with_service();
        let mut webhook = json!({
            "clientConfig": {"service": metadata("web")}, "rules": [{"operations": ["*"], "apiGroups": [""], "resources": ["pods"]}],
        });
        webhook[field] = value;
        scene.add(lists::WEBHOOKS[1], json!({"webhooks": [webhook]}));
        assert_eq!(blocks_a_cold_start(&scene), blocks, "{webhook}");
    }
}

#[test]
fn a_key_server_or_a_registry_on_a_volume_can_block_a_cold_start() {
    for (server, image, blocks) in [
        ("web.shop.svc:8200", "openbao:2", true),
        ("web.example.com", "docker.io/library/registry:3", true),
        ("web.example.com", "registry.example.com/web:1", false),
    ] {
        let mut scene = scene_with_service();
        set_options(
            &mut scene,
            "zvolt-agent-storage0",
            &[&format!("--openbao=https://{server}")],
        );
        scene.get(lists::PODS, "web-0")["spec"]["containers"] = json!([{"image": image}]);
        assert_eq!(blocks_a_cold_start(&scene), blocks, "{server} {image}");
    }
}

#[test]
fn a_node_tries_the_ports_that_the_options_of_an_agent_open() {
    for (options, expected) in [
        (
            &["--access=closed", "--access-tls-port=4424"][..],
            &[4419][..],
        ),
        (
            &["--access=tls", "--access-tls-port=4424", "--key-files=/k"],
            &[4419, 4421, 4424, 4425],
        ),
    ] {
        let mut scene = Scene::new();
        close(&mut scene);
        set_options(&mut scene, "zvolt-agent-storage0", options);
        let cluster = scene.cluster();
        let tried = ports::others_for(&cluster, cluster.driver_pod(Role::Node, "node0").unwrap());
        assert_eq!(
            Vec::from_iter(tried.iter().map(|address| address.port())),
            expected
        );
    }
}

#[test]
fn a_node_tries_the_nfs_port_before_the_first_shared_volume() {
    for (parameters, expected) in [
        (json!({"pool": "tank"}), None),
        (json!({"pool": "other", "type": "filesystem"}), None),
        (
            json!({"pool": "tank/k8s", "type": "filesystem"}),
            Some(2049),
        ),
    ] {
        let mut scene = Scene::new();
        scene.get(lists::CLASSES, "zvolt")["parameters"] = parameters;
        let cluster = scene.cluster();
        let tried = ports::idle_for(&cluster, cluster.driver_pod(Role::Node, "node0").unwrap());
        assert_eq!(tried.first().map(|address| address.port()), expected);
    }
}
