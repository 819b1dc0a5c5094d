//! The workloads of the chart: their command lines, their privileges on the machines, and how their containers find each
//! other.

use std::collections::BTreeSet;
use std::path::Path;

use serde_json::{Map, Value, json};
use zvolt_lab::chart;

use crate::chart::{objects, of_kind, value_sets};

/// The component, the name and the security context of every container.
fn security_contexts(objects: &[Value]) -> Vec<(String, String, Map<String, Value>)> {
    let mut all = Vec::new();
    for object in objects {
        let pod = &object["spec"]["template"];
        let listed = pod["spec"]["containers"].as_array();
        for container in listed.into_iter().flatten() {
            let component = &pod["metadata"]["labels"]["app.kubernetes.io/component"];
            all.push((
                component.as_str().unwrap().to_owned(),
                container["name"].as_str().unwrap().to_owned(),
                container["securityContext"].as_object().unwrap().clone(),
            ));
        }
    }
    all
}

#[test]
fn only_agent_and_node_are_privileged_and_other_containers_have_no_capability() {
    for values in value_sets() {
        let objects = objects(&values);
        for (component, name, context) in security_contexts(&objects) {
            let privileged = context.get("privileged") == Some(&json!(true));
            assert_eq!(
                privileged,
                name == "zvolt" && component != "controller",
                "{component} {name}"
            );
            assert_eq!(
                context["readOnlyRootFilesystem"], true,
                "{component} {name}"
            );
            if !privileged {
                assert_eq!(
                    context["allowPrivilegeEscalation"], false,
                    "{component} {name}"
                );
                assert_eq!(
                    context["capabilities"],
                    json!({"drop": ["ALL"]}),
                    "{component} {name}"
                );
            }
        }
        let [deployment] = of_kind(&objects, "Deployment")[..] else {
            panic!("one Deployment")
        };
        let pod = &deployment["spec"]["template"]["spec"];
        assert_eq!(pod["securityContext"]["runAsNonRoot"], true);
        assert!(pod.get("hostNetwork").is_none());
        assert!(
            pod["volumes"]
                .as_array()
                .unwrap()
                .iter()
                .all(|v| v.get("hostPath").is_none())
        );
    }
}

#[test]
fn nodes_have_no_access_to_the_api() {
    let objects = objects(&[]);
    let daemon_sets = of_kind(&objects, "DaemonSet");
    let node = daemon_sets
        .iter()
        .find(|d| d["metadata"]["name"] == "zvolt-node")
        .unwrap();
    assert_eq!(
        node["spec"]["template"]["spec"]["automountServiceAccountToken"],
        false
    );
    let bindings = [
        of_kind(&objects, "RoleBinding"),
        of_kind(&objects, "ClusterRoleBinding"),
    ]
    .concat();
    assert!(bindings.len() > 4);
    for binding in bindings {
        assert!(
            !binding["subjects"].to_string().contains("zvolt-node"),
            "{binding:#}"
        );
    }
}

#[test]
fn a_portal_has_the_address_of_the_node_unless_the_values_set_it() {
    let portals = |values: &[String]| -> Vec<String> {
        let objects = objects(values);
        let agents = of_kind(&objects, "DaemonSet")
            .into_iter()
            .filter(|d| d["metadata"]["name"] != "zvolt-node");
        let arguments = agents.flat_map(|d| {
            let container = &d["spec"]["template"]["spec"]["containers"][0];
            container["args"].as_array().unwrap().clone()
        });
        let arguments =
            arguments.filter_map(|a| Some(a.as_str()?.strip_prefix("--portal=")?.to_owned()));
        arguments.collect()
    };
    assert_eq!(portals(&[]), ["$(HOST_ADDRESS):4420"]);
    let ipv6 = ["--set", "agent.addressFamily=IPv6"].map(str::to_owned);
    assert_eq!(portals(&ipv6), ["[$(HOST_ADDRESS)]:4420"]);
    let configured = chart::values(Path::new("examples/storage-network.yaml"));
    let expected = [
        "10.77.0.10:4420",
        "[fd00:77::10]:4420",
        "10.77.0.11:4420",
        "[fd00:77::11]:4420",
    ];
    assert_eq!(portals(&configured), expected);
}

/// The pod specs of all workloads.
fn pods(objects: &[Value]) -> Vec<&Value> {
    let pods = objects.iter().map(|object| &object["spec"]["template"]);
    pods.filter(|pod| pod["spec"]["containers"].is_array())
        .map(|pod| &pod["spec"])
        .collect()
}

fn container<'a>(pod: &'a Value, name: &str) -> Option<&'a Value> {
    let mut containers = pod["containers"].as_array().unwrap().iter();
    containers.find(|container| container["name"] == name)
}

fn arguments(container: &Value) -> Vec<String> {
    serde_json::from_value(container["args"].clone()).unwrap()
}

/// The value of an option in the arguments of a container.
fn option_value(container: &Value, option: &str) -> Option<String> {
    let all = arguments(container).into_iter();
    let mut values = all.filter_map(|argument| Some(argument.strip_prefix(option)?.to_owned()));
    values.next()
}

/// The command line of the driver's container. Environment variables that the driver reads become the options that they stand
/// for.
fn command_line(driver: &Value) -> Vec<String> {
    let mut line = arguments(driver);
    let command = zvolt::command();
    let mode = command
        .find_subcommand(&line[0])
        .expect("the first argument is a subcommand");
    let known: Vec<&clap::Arg> = command
        .get_arguments()
        .chain(mode.get_arguments())
        .collect();
    for variable in driver["env"].as_array().unwrap() {
        let name = variable["name"].as_str().unwrap();
        let reference = format!("$({name})");
        let is_used = line.iter().any(|argument| argument.contains(&reference));
        let is_ipv6 = line
            .iter()
            .any(|argument| argument.contains(&format!("[{reference}]")));
        let value = match variable["valueFrom"]["fieldRef"]["fieldPath"].as_str() {
            Some("spec.nodeName") => "storage0",
            Some("status.hostIP") if is_ipv6 => "fd00::1",
            Some("status.hostIP") => "10.0.0.1",
            Some(field) => panic!("{name} has field {field}, which this test does not know"),
            None => variable["value"].as_str().unwrap(),
        };
        for argument in &mut line {
            *argument = argument.replace(&reference, value);
        }
        match known
            .iter()
            .find(|option| option.get_env() == Some(name.as_ref()))
        {
            Some(option) => line.push(format!("--{}={value}", option.get_long().unwrap())),
            None => {
                let read_by_libraries = ["RUST_LOG", "LD_LIBRARY_PATH"];
                assert!(
                    is_used || read_by_libraries.contains(&name),
                    "nothing reads {name}"
                );
            }
        }
    }
    line
}

#[test]
fn the_driver_parses_every_command_line_of_the_chart() {
    let mut modes = BTreeSet::new();
    for values in value_sets() {
        let objects = objects(&values);
        for driver in pods(&objects)
            .into_iter()
            .filter_map(|pod| container(pod, "zvolt"))
        {
            let line = command_line(driver);
            assert!(
                !line.iter().any(|argument| argument.contains("$(")),
                "{line:?}"
            );
            let parsed = zvolt::command()
                .no_binary_name(true)
                .try_get_matches_from(&line);
            parsed.unwrap_or_else(|error| panic!("{line:?}: {error}"));
            modes.insert(line[0].clone());
        }
    }
    assert_eq!(
        modes,
        ["agent", "controller", "node"].map(str::to_owned).into()
    );
}

/// Where a file of a container is outside of it: a path of the host, or `VOLUME:PATH` in a volume of the pod.
fn path_outside(pod: &Value, container: &Value, file: &str) -> String {
    let mounts = container["volumeMounts"].as_array().unwrap().iter();
    let is_above =
        |mount: &&Value| Path::new(file).starts_with(mount["mountPath"].as_str().unwrap());
    let mount = mounts
        .filter(is_above)
        .max_by_key(|mount| mount["mountPath"].as_str().unwrap().len())
        .unwrap_or_else(|| {
            panic!("{file} is below no mount, and the root filesystem is read-only")
        });
    let rest = file
        .strip_prefix(mount["mountPath"].as_str().unwrap())
        .unwrap();
    let mut volumes = pod["volumes"].as_array().unwrap().iter();
    let volume = volumes
        .find(|volume| volume["name"] == mount["name"])
        .unwrap();
    match volume["hostPath"]["path"].as_str() {
        Some(path) => format!("{path}{rest}"),
        None => format!("{}:{rest}", volume["name"].as_str().unwrap()),
    }
}

#[test]
fn sidecars_and_probes_use_the_socket_and_the_port_of_the_driver() {
    for values in value_sets() {
        let objects = objects(&values);
        for pod in pods(&objects) {
            let driver = container(pod, "zvolt").unwrap();
            let endpoint =
                option_value(driver, "--endpoint=unix://").expect("the driver has a socket");
            let socket = path_outside(pod, driver, &endpoint);
            for sidecar in pod["containers"].as_array().unwrap() {
                if sidecar == driver {
                    continue;
                }
                let address = option_value(sidecar, "--csi-address=")
                    .expect("the sidecar is told the socket");
                assert_eq!(path_outside(pod, sidecar, &address), socket, "{sidecar:#}");
            }
            if let Some(folder) = option_value(driver, "--kubelet-registration=") {
                assert_eq!(
                    endpoint, socket,
                    "kubelet, which is on the host, is told this path"
                );
                assert_eq!(
                    path_outside(pod, driver, &folder),
                    folder,
                    "the directory of kubelet"
                );
            }
            match option_value(driver, "--healthz=") {
                Some(address) => {
                    let probe = &driver["livenessProbe"]["httpGet"];
                    let host = probe["host"].as_str().unwrap_or_default();
                    assert_eq!(address, format!("{host}:{}", probe["port"]));
                    assert_eq!(probe["path"], "/healthz");
                    let has_host_network = pod["hostNetwork"] == true;
                    assert_eq!(
                        has_host_network,
                        host == "127.0.0.1",
                        "the port must not be reachable from the network"
                    );
                }
                // An agent has no liveness probe: it exits when it cannot work.
                None => assert_eq!(
                    socket, "/run/zvolt/agent.sock",
                    "every host has one agent, at a fixed socket"
                ),
            }
        }
    }
}

#[test]
fn a_node_pod_has_only_the_driver_which_registers_itself() {
    for (values, kubelet_dir) in [
        (vec![], "/var/lib/kubelet"),
        (
            vec!["--set", "node.kubeletDir=/data/kubelet"],
            "/data/kubelet",
        ),
        (
            vec!["--kube-version", "v1.36.2+k0s"],
            "/var/lib/k0s/kubelet",
        ),
    ] {
        let values: Vec<String> = values.into_iter().map(str::to_owned).collect();
        let objects = objects(&values);
        let mut pods = pods(&objects).into_iter();
        let node = pods
            .find(|pod| pod["serviceAccountName"] == "zvolt-node")
            .unwrap();
        assert_eq!(node["containers"].as_array().unwrap().len(), 1);
        let driver = container(node, "zvolt").unwrap();
        let folder = option_value(driver, "--kubelet-registration=");
        assert_eq!(folder, Some(format!("{kubelet_dir}/plugins_registry")));
        assert_eq!(
            option_value(driver, "--kubelet-dir=").as_deref(),
            Some(kubelet_dir)
        );
        let inside = format!("{kubelet_dir}/pods/p/volumes");
        assert_eq!(
            path_outside(node, driver, &inside),
            inside,
            "the driver must see the paths that kubelet sends"
        );
        let is_other = |text: &str| text.contains("/kubelet") && !text.contains(kubelet_dir);
        let all = Value::from(pods.cloned().collect::<Vec<_>>()).to_string() + &node.to_string();
        let others: Vec<_> = all.split('"').filter(|text| is_other(text)).collect();
        assert_eq!(
            others, [""; 0],
            "one value sets the directory of kubelet everywhere"
        );
    }
}

/// In a PID namespace of its own, an agent would not find the processes that have a zvol open.
#[test]
fn rule_04_agents_and_nodes_see_the_processes_of_their_host() {
    for values in value_sets() {
        for pod in pods(&objects(&values)) {
            let is_controller = pod["serviceAccountName"] == "zvolt-controller";
            let has_host_pids = pod.get("hostPID") == Some(&json!(true));
            assert_eq!(has_host_pids, !is_controller, "{pod:#}");
        }
    }
}

/// The test cluster does not have the API of OpenShift, so the test compares what its admission compares.
#[test]
fn openshift_admits_every_pod() {
    let objects = objects(&["--api-versions", "security.openshift.io/v1"].map(str::to_owned));
    let [constraints] = of_kind(&objects, "SecurityContextConstraints")[..] else {
        panic!("one SecurityContextConstraints is expected")
    };
    let users = constraints["users"].as_array().unwrap();
    for pod in pods(&objects) {
        let account = pod["serviceAccountName"].as_str().unwrap();
        let user = json!(format!(
            "system:serviceaccount:{}:{account}",
            chart::NAMESPACE
        ));
        if account == "zvolt-controller" {
            assert!(
                !users.contains(&user),
                "the default constraints are enough for the controller"
            );
            let text = pod.to_string();
            for fixed in ["runAsUser", "runAsGroup", "fsGroup"] {
                assert!(
                    !text.contains(fixed),
                    "{fixed} must be left to the namespace"
                );
            }
            continue;
        }
        assert!(users.contains(&user), "{user}");
        for (field, allowed) in [
            ("hostNetwork", "allowHostNetwork"),
            ("hostPID", "allowHostPID"),
            ("hostIPC", "allowHostIPC"),
        ] {
            let is_needed = pod.get(field) == Some(&json!(true));
            assert_eq!(constraints[allowed], is_needed, "{field}");
        }
        let driver = container(pod, "zvolt").unwrap();
        assert_eq!(driver["securityContext"]["privileged"], true);
        assert_eq!(constraints["allowPrivilegedContainer"], true);
        for volume in pod["volumes"].as_array().unwrap() {
            let mut kinds = volume
                .as_object()
                .unwrap()
                .keys()
                .filter(|key| *key != "name");
            let kind = json!(kinds.next().unwrap());
            let allowed = constraints["volumes"].as_array().unwrap();
            assert!(allowed.contains(&kind), "{kind}");
        }
    }
}

#[test]
fn an_agent_can_load_the_zfs_libraries_of_its_host() {
    let set = "agent.sets[0].name=old,agent.sets[0].nodeSelector.k=v,agent.sets[0].zfs";
    for (version, library) in [("2.2", "libzfs.so.4"), ("2.4", "libzfs.so.7")] {
        let values = [
            "--set".to_owned(),
            format!("{set}={version},agent.libraryDir=/usr/lib64"),
        ];
        let objects = objects(&values);
        let agents = pods(&objects).into_iter();
        let mut agents = agents.filter(|pod| pod["serviceAccountName"] == "zvolt-agent");
        let agent = agents.next().unwrap();
        let driver = container(agent, "zvolt").unwrap();
        let variables = driver["env"].as_array().unwrap();
        let path = variables.iter().find(|v| v["name"] == "LD_LIBRARY_PATH");
        let folder = path.unwrap()["value"].as_str().unwrap();
        for library in [
            library,
            "libzfs_core.so.3",
            "libnvpair.so.3",
            "libuutil.so.3",
        ] {
            let path = path_outside(agent, driver, &format!("{folder}/{library}"));
            assert_eq!(path, format!("/usr/lib64/{library}"));
        }
    }
    assert!(
        !Value::from(objects(&[]))
            .to_string()
            .contains("LD_LIBRARY_PATH")
    );
}

#[test]
fn network_domains_are_passed_to_agents_nodes_and_the_controller() {
    let domains = |values: &[String]| -> BTreeSet<(String, String, String)> {
        let objects = objects(values);
        let sets = of_kind(&objects, "DaemonSet").into_iter();
        sets.map(|set| {
            let pod = &set["spec"]["template"];
            let labels = pod["metadata"]["labels"].as_object().unwrap();
            for (key, value) in set["spec"]["selector"]["matchLabels"].as_object().unwrap() {
                assert_eq!(
                    labels[key], *value,
                    "the selector of a DaemonSet matches its pods"
                );
            }
            let driver = container(&pod["spec"], "zvolt").unwrap();
            (
                set["metadata"]["name"].as_str().unwrap().to_owned(),
                option_value(driver, "--network-domain=").unwrap_or_default(),
                pod["spec"]["nodeSelector"].to_string(),
            )
        })
        .collect()
    };
    let switches = |values: &[String]| -> (bool, bool) {
        let objects = objects(values);
        let pods = pods(&objects);
        let controller = pods
            .iter()
            .find(|pod| container(pod, "csi-provisioner").is_some());
        let has = |name: &str, switch: &str| {
            let container = container(controller.unwrap(), name).unwrap();
            arguments(container)
                .iter()
                .any(|argument| argument == switch)
        };
        (
            has("zvolt", "--topology"),
            has("csi-provisioner", "--strict-topology"),
        )
    };
    let set = |name: &str, domain: &str, selector: &str| {
        (name.to_owned(), domain.to_owned(), selector.to_owned())
    };
    let storage =
        |rest: &str| format!("{{{rest}\"zfs.csi.randomvariable.co.uk/storage\":\"true\"}}");
    assert_eq!(
        domains(&[]),
        [
            set("zvolt-agent-default", "", &storage("")),
            set("zvolt-node", "", "null"),
        ]
        .into()
    );
    assert_eq!(switches(&[]), (false, false));
    let racks = chart::values(Path::new("examples/network-domains.yaml"));
    let rack = |name: &str| format!("\"example.com/rack\":\"{name}\"");
    let of_rack = |name: &str| storage(&format!("{},", rack(name)));
    assert_eq!(
        domains(&racks),
        [
            set("zvolt-agent-core", "", &of_rack("core")),
            set("zvolt-agent-rack1", "rack1", &of_rack("rack1")),
            set("zvolt-agent-rack2", "rack2", &of_rack("rack2")),
            set(
                "zvolt-node-rack1",
                "rack1",
                &format!("{{{}}}", rack("rack1"))
            ),
            set(
                "zvolt-node-rack2",
                "rack2",
                &format!("{{{}}}", rack("rack2"))
            ),
        ]
        .into()
    );
    assert_eq!(switches(&racks), (true, true));
}

#[test]
fn controllers_and_agents_have_the_token_of_their_pod() {
    let objects = objects(&[]);
    for pod in pods(&objects) {
        let name = &pod["serviceAccountName"];
        let is_node = name == "zvolt-node";
        let accounts = of_kind(&objects, "ServiceAccount");
        let account = accounts
            .iter()
            .find(|account| account["metadata"]["name"] == *name);
        let mounted = pod.get("automountServiceAccountToken");
        let mounted = mounted.unwrap_or(&account.unwrap()["automountServiceAccountToken"]);
        assert_eq!(*mounted, !is_node, "{name}");
        let driver = container(pod, "zvolt").unwrap();
        assert_eq!(option_value(driver, "--kubeconfig"), None, "{name}");
    }
}

#[test]
fn only_the_sidecars_come_from_a_registry_by_default() {
    let images = |values: &[&str]| -> Vec<String> {
        let values: Vec<String> = values.iter().map(|&value| value.to_owned()).collect();
        let objects = objects(&values);
        let containers = pods(&objects)
            .into_iter()
            .flat_map(|pod| pod["containers"].as_array().unwrap().clone());
        let image = |container: Value| container["image"].as_str().unwrap().to_owned();
        containers.map(image).collect()
    };
    let by_default = images(&[]);

    let named = images(&["--set", "sidecars.repository=example.com/sidecars"]);
    let count_from = |images: &[String], registry: &str| {
        let all = images.iter().filter(|image| image.starts_with(registry));
        all.count()
    };
    let sidecars = count_from(&by_default, "registry.k8s.io/sig-storage/");
    assert_eq!(sidecars, 4, "every sidecar of the controller");
    assert_eq!(
        count_from(&by_default, "localhost/"),
        by_default.len() - sidecars
    );
    assert_eq!(count_from(&named, "example.com/sidecars/"), sidecars);
    assert_eq!(count_from(&named, "registry.k8s.io/sig-storage/"), 0);
}
