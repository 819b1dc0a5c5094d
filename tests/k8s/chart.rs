//! The objects that Helm renders from the chart, without a cluster.

use std::collections::{BTreeSet, HashMap};
use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};
use zvolt::model::DRIVER_NAME;
use zvolt::model::parameters::{Changes, Parameters};
use zvolt_lab::chart::{self, Helm};

mod access;
mod changed_blocks;
mod clusters;
mod copies;
mod gitops;
mod install;
mod modes;
mod placement;
mod rollout;
mod space;

/// Sets of values for which every rendered object must be right: the defaults, each example, and the switches of a cluster.
pub(crate) fn value_sets() -> Vec<Vec<String>> {
    let file = |name: &str| chart::values(&Path::new("examples").join(name)).to_vec();
    let set = |assignment: &str| vec!["--set".into(), assignment.into()];
    vec![
        vec![],
        file("classes.yaml"),
        file("first.yaml"),
        file("rendered.yaml"),
        file("gitops.yaml"),
        set("attach.mode=switching,metrics.enabled=true"),
        set("attach.mode=direct,attach.failoverAfterSeconds=30"),
        set("access.mode=tls,access.keyRotation=2027-01,authentication.tlsPort=4422"),
        file("authentication.yaml"),
        file("storage-network.yaml"),
        file("network-domains.yaml"),
        set("agent.addressFamily=IPv6,networkPolicy.apiServerCIDRs[0]=10.0.0.0/8"),
        set(
            "snapshots.enabled=false,crds.install=false,admissionPolicy.enabled=false,dataPolicy.enabled=false,networkPolicy.enabled=false",
        ),
        set("csiDriver.preventPodSchedulingIfMissing=true,imagePullSecrets[0].name=mirror"),
        set("agent.sets[0].name=old,agent.sets[0].nodeSelector.k=v,agent.sets[0].zfs=2.1"),
        set("metrics.enabled=true,spans.collector=http://collector.monitoring:4317"),
        set(
            "log.format=json,controller.extraArgs[0]=--rpc-timeout=30,agent.extraArgs[0]=--parallel=4,node.extraArgs[0]=--max-volumes=32",
        ),
    ]
}

pub(crate) fn objects(values: &[String]) -> Vec<Value> {
    parse(
        &Helm::from_env()
            .unwrap()
            .template(chart::NAMESPACE, values)
            .unwrap(),
    )
}

pub(crate) fn parse(text: &str) -> Vec<Value> {
    let all: Vec<Value> = serde_saphyr::from_multiple(text).unwrap();
    all.into_iter().filter(|object| !object.is_null()).collect()
}

/// Packs the chart as a release to this registry does. Returns a folder, and the chart's file in it.
pub(crate) fn released_chart(registry: &str) -> (tempfile::TempDir, String) {
    let folder = tempfile::tempdir().unwrap();
    let path = format!(
        "{}:{}",
        Helm::from_env()
            .unwrap()
            .program()
            .parent()
            .unwrap()
            .display(),
        std::env::var("PATH").unwrap()
    );
    let mut script = Command::new(".github/scripts/package-chart");
    script.arg(folder.path()).arg(registry).env("PATH", path);
    let output = script.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let version = env!("CARGO_PKG_VERSION");
    let file = format!("{}/zvolt-{version}.tgz", folder.path().display());
    (folder, file)
}

/// A folder whose `deploy/chart` is that of the last release without attach modes.
pub(crate) fn earlier_chart() -> tempfile::TempDir {
    let folder = chart_of("911c8b5");
    // Helm 4.2 refuses this schema, because it takes "2.1" and 2.1 in an enum for duplicates.
    std::fs::remove_file(folder.path().join("deploy/chart/values.schema.json")).unwrap();
    folder
}

/// A folder whose `deploy/chart` is that of a commit.
pub(crate) fn chart_of(commit: &str) -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    let archive = folder.path().join("chart.tar");
    let mut git = Command::new("git");
    git.current_dir(env!("CARGO_MANIFEST_DIR"));
    git.args(["archive", commit, "deploy/chart", "deploy/crds", "-o"]);
    assert!(
        git.arg(&archive).status().unwrap().success(),
        "a shallow clone needs `git fetch --unshallow` first"
    );
    let mut tar = Command::new("tar");
    tar.current_dir(&folder).arg("-xf").arg(&archive);
    assert!(tar.status().unwrap().success());
    folder
}

/// The error with which Helm refuses these assignments.
fn refusal(assignments: &str) -> String {
    let helm = Helm::from_env().unwrap();
    let outcome = helm.template(chart::NAMESPACE, &["--set", assignments]);
    format!("{:#}", outcome.expect_err(assignments))
}

fn examples() -> Vec<Value> {
    objects(&chart::values(Path::new("examples/classes.yaml")))
}

pub(crate) fn of_kind<'a>(objects: &'a [Value], kind: &str) -> Vec<&'a Value> {
    objects
        .iter()
        .filter(|object| object["kind"] == kind)
        .collect()
}

fn strings(map: &Value) -> HashMap<String, String> {
    serde_json::from_value(map.clone()).unwrap()
}

#[test]
fn kubelet_gets_the_secret_only_with_classes_that_need_it() {
    let objects = objects(&chart::values(Path::new("examples/authentication.yaml")));
    for class in of_kind(&objects, "StorageClass") {
        let parameters = strings(&class["parameters"]);
        let is_needed = !parameters.contains_key("type");
        for call in ["node-stage", "node-publish"] {
            let key = |part: &str| format!("csi.storage.k8s.io/{call}-secret-{part}");
            let name = parameters.get(&key("name")).map(String::as_str);
            assert_eq!(name, is_needed.then_some("zvolt-nodes"), "{class}");
            assert_eq!(parameters.contains_key(&key("namespace")), is_needed);
        }
    }
}

#[test]
fn parameters_reach_the_driver_as_they_are_written() {
    let block = json!({"Pool": "tank/k8s", "Authentication": "CHAP", "compression": "zstd-19"});
    let shared = json!({"poolname": "tank", "TYPE": "Filesystem", "authentication": "tls", "nfsRootSquash": "no"});
    let values = json!({
        "authentication": {"secret": "nodes"},
        "storageClasses": [{"name": "block", "parameters": block}, {"name": "shared", "parameters": shared}],
    });
    let objects = objects(&["--set-json".into(), values.to_string()]);
    let parameters = |name| strings(&modes::named(&objects, "StorageClass", name)["parameters"]);
    assert_eq!(parameters("shared"), strings(&shared));
    let mut rendered = parameters("block");
    assert_eq!(
        rendered["csi.storage.k8s.io/node-stage-secret-name"],
        "nodes"
    );
    rendered.retain(|key, _| !key.contains("-secret-"));
    assert_eq!(rendered, strings(&block));
}

#[test]
fn alerts_without_metrics_are_refused() {
    assert!(refusal("metrics.operator=true").contains("needs metrics.enabled"));
}

#[test]
fn helm_lint_accepts_the_chart() {
    for values in value_sets() {
        let folder = chart::folder();
        let folder = folder.to_string_lossy();
        let mut arguments = vec!["lint", "--strict", &folder];
        arguments.extend(values.iter().map(String::as_str));
        Helm::from_env().unwrap().run(&arguments).unwrap();
    }
}

#[test]
fn the_chart_has_the_version_of_the_driver() {
    let text = fs::read_to_string(chart::folder().join("Chart.yaml")).unwrap();
    let chart: Value = serde_saphyr::from_str(&text).unwrap();
    assert_eq!(chart["version"], env!("CARGO_PKG_VERSION"));
    assert_eq!(chart["appVersion"], env!("CARGO_PKG_VERSION"));
}

#[test]
fn the_sidecars_are_the_tested_versions() {
    let values = fs::read_to_string(chart::folder().join("values.yaml")).unwrap();
    let values: Value = serde_saphyr::from_str(&values).unwrap();
    let modules = concat!(
        include_str!("sidecars/go.mod"),
        include_str!("snapshot-metadata/go.mod")
    );
    let tags = strings(&values["sidecars"]["tags"]);
    assert_eq!(tags.len(), 5);
    for (name, tag) in tags {
        let major = tag.split('.').next().unwrap();
        let pinned = match name.as_str() {
            "snapshotMetadata" => format!("kubernetes-csi/external-snapshot-metadata {tag}\n"),
            _ => format!("kubernetes-csi/external-{name}/{major} {tag} "),
        };
        assert!(modules.contains(&pinned), "{pinned}");
    }
}

/// The test cluster does not have the definitions of the operator, so its objects are only rendered.
#[test]
fn prometheus_operator_gets_a_service_monitor_and_the_alerts() {
    let values = "metrics.enabled=true,metrics.operator=true,metrics.labels.release=kps";
    let objects = objects(&["--set".into(), values.into()]);
    let one = |kind: &str| match of_kind(&objects, kind)[..] {
        [one] => one.clone(),
        _ => panic!("one {kind} is expected"),
    };
    let (monitor, rule) = (one("ServiceMonitor"), one("PrometheusRule"));
    for object in [&monitor, &rule] {
        assert_eq!(object["metadata"]["labels"]["release"], "kps");
    }
    let port = &monitor["spec"]["endpoints"][0]["port"];
    let services = of_kind(&objects, "Service");
    assert_eq!(services[0]["spec"]["ports"][0]["name"], *port);
    let alerts = rule["spec"]["groups"][0]["rules"].as_array().unwrap();
    for alert in alerts {
        let annotations = &alert["annotations"];
        assert!(
            annotations["summary"]
                .as_str()
                .unwrap()
                .contains("{{ $labels.")
        );
        assert!(annotations["runbook"].as_str().unwrap().len() > 50);
    }
}

#[test]
fn wrong_values_are_refused_by_name() {
    for (wrong, path, reason) in [
        ("node.kubeletdir=/k", "/node", "'kubeletdir' not allowed"),
        ("nodes.kubeletDir=/k", "", "'nodes' not allowed"),
        ("node.kubeletDir=var", "/node/kubeletDir", "pattern"),
        ("node.kubeletDir=/var/", "/node/kubeletDir", "pattern"),
        ("access.mode=shut", "/access/mode", "closed"),
        ("attach.mode=fast", "/attach/mode", "switching"),
        (
            "attach.failoverAfterSeconds=-1",
            "/attach/failoverAfterSeconds",
            "minimum",
        ),
        ("sidecars.kubeApiQps=0", "/sidecars/kubeApiQps", "minimum"),
        ("controller.replicas=0", "/controller/replicas", "minimum"),
        (
            "controller.extraArgs[0]=-v",
            "/controller/extraArgs/0",
            "pattern",
        ),
        ("agent.portalPort=70000", "/agent/portalPort", "maximum"),
        ("agent.addressFamily=v6", "/agent/addressFamily", "IPv6"),
        ("agent.sets=null", "/agent", "sets"),
        (
            "node.networkDomains[0].name=a",
            "/node/networkDomains/0",
            "nodeSelector",
        ),
        (
            "node.networkDomains[0].name=A",
            "/node/networkDomains/0/name",
            "pattern",
        ),
        (
            "agent.sets[0].networkDomain=a/b",
            "/agent/sets/0/networkDomain",
            "pattern",
        ),
        ("agent.sets[0].zfs=0.8", "/agent/sets/0/zfs", "2.4"),
        ("image.digest=sha256:12", "/image/digest", "pattern"),
        ("pool=/tank", "/pool", "pattern"),
        ("log.format=yaml", "/log/format", "json"),
        (
            "sidecars.tags.attacher=latest",
            "/sidecars/tags/attacher",
            "pattern",
        ),
        (
            "csiDriver.nodeAllocatableUpdatePeriodSeconds=9",
            "/csiDriver/nodeAllocatableUpdatePeriodSeconds",
            "minimum",
        ),
        ("snapshots.enabled=yes", "/snapshots/enabled", "boolean"),
        (
            "storageClasses[0].name=a",
            "/storageClasses/0",
            "parameters",
        ),
        (
            "storageClasses[0].name=a,storageClasses[0].parameters.uid=1000",
            "/storageClasses/0/parameters/uid",
            "string",
        ),
        (
            "storageClasses[0].parameters.pool=tank",
            "/storageClasses/0",
            "name",
        ),
    ] {
        let error = Helm::from_env()
            .unwrap()
            .template(chart::NAMESPACE, &["--set", wrong])
            .expect_err(wrong);
        let error = format!("{error:#}");
        assert!(
            error.contains(&format!("'{path}'")) && error.contains(reason),
            "{wrong}: {error}"
        );
    }
}

#[test]
fn inconsistent_network_domains_are_refused_by_name() {
    let agent =
        "agent.sets[0].name=s,agent.sets[0].nodeSelector.k=v,agent.sets[0].networkDomain=rack1";
    let node = |number: u8, name: &str| {
        format!(
            "node.networkDomains[{number}].name={name},node.networkDomains[{number}].nodeSelector.k=v"
        )
    };
    let render = |assignments: &str| {
        let helm = Helm::from_env().unwrap();
        helm.template(chart::NAMESPACE, &["--set", assignments])
    };
    for (wrong, word) in [
        (agent.to_owned(), "s is in network domain rack1"),
        (
            format!("{agent},{}", node(0, "rack2")),
            "s is in network domain rack1",
        ),
        (
            format!("{},{}", node(0, "rack1"), node(1, "rack1")),
            "rack1 is listed twice",
        ),
    ] {
        let error = format!("{:#}", render(&wrong).expect_err(&wrong));
        assert!(error.contains(word), "{wrong}: {error}");
    }
    render(&format!("{agent},{}", node(0, "rack1"))).unwrap();
}

#[test]
fn the_driver_parses_every_class_of_the_examples() {
    let objects = examples();
    let classes = of_kind(&objects, "StorageClass");
    assert!(classes.len() > 3);
    for class in &classes {
        Parameters::parse(&strings(&class["parameters"]))
            .unwrap_or_else(|e| panic!("{e}: {class:#}"));
        assert_eq!(class["provisioner"], DRIVER_NAME);
    }
    let modes: BTreeSet<&str> = classes
        .iter()
        .filter_map(|c| c["volumeBindingMode"].as_str())
        .collect();
    assert_eq!(modes, BTreeSet::from(["Immediate", "WaitForFirstConsumer"]));
    let changes = of_kind(&objects, "VolumeAttributesClass");
    assert!(!changes.is_empty());
    for class in changes {
        let parsed = Changes::parse(&strings(&class["parameters"]));
        assert!(
            !parsed
                .unwrap_or_else(|e| panic!("{e}: {class:#}"))
                .is_empty(),
            "{class:#}"
        );
    }
    for (kind, annotation) in [
        (
            "StorageClass",
            "storageclass.kubernetes.io/is-default-class",
        ),
        (
            "VolumeSnapshotClass",
            "snapshot.storage.kubernetes.io/is-default-class",
        ),
        (
            "VolumeGroupSnapshotClass",
            "groupsnapshot.storage.kubernetes.io/is-default-class",
        ),
    ] {
        let all = of_kind(&objects, kind);
        let defaults = all
            .iter()
            .filter(|c| c["metadata"]["annotations"][annotation] == "true");
        assert_eq!(defaults.count(), 1, "{kind}");
    }
}

#[test]
fn the_csi_driver_object_describes_the_driver() {
    let objects = objects(&[]);
    let [driver] = of_kind(&objects, "CSIDriver")[..] else {
        panic!("one CSIDriver")
    };
    assert_eq!(driver["metadata"]["name"], DRIVER_NAME);
    assert_eq!(
        driver["spec"],
        json!({
            "attachRequired": true,
            "podInfoOnMount": true,
            "fsGroupPolicy": "ReadWriteOnceWithFSType",
            "storageCapacity": false,
            "seLinuxMount": true,
            "volumeLifecycleModes": ["Persistent"],
            "requiresRepublish": false,
            "nodeAllocatableUpdatePeriodSeconds": 60,
        })
    );
}

#[test]
fn custom_resource_definitions_are_those_of_the_store_and_outlive_a_release() {
    let objects = objects(&[]);
    let definitions = of_kind(&objects, "CustomResourceDefinition");
    for plural in crate::plane::KINDS {
        let file = chart::folder().join(format!("../crds/{plural}.yaml"));
        let expected: Value = serde_saphyr::from_str(&fs::read_to_string(file).unwrap()).unwrap();
        let name = &expected["metadata"]["name"];
        let rendered = definitions
            .iter()
            .find(|d| d["metadata"]["name"] == *name)
            .unwrap();
        assert_eq!(rendered["spec"], expected["spec"], "{plural}");
        assert_eq!(
            rendered["metadata"]["annotations"]["helm.sh/resource-policy"],
            "keep"
        );
    }
    assert_eq!(definitions.len(), crate::plane::KINDS.len());
}

#[test]
fn the_plain_manifests_are_rendered_from_the_chart() {
    for manifests in chart::MANIFESTS {
        let rendered = manifests.render(&Helm::from_env().unwrap()).unwrap();
        assert!(
            manifests.read().unwrap() == rendered,
            "{} differs from what deploy/chart renders: run `cargo lab manifests`",
            manifests.file
        );
    }
}
