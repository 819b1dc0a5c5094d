//! The attach mode that an installation and an upgrade choose, and the changes of it that the chart refuses.

use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use zvolt::model::DRIVER_NAME;
use zvolt_lab::chart::Helm;
use zvolt_lab::wait::{Wait, accept};

use super::fixture::{Release, chart_folder};
use crate::plane::plane;

pub(super) const ATTACHMENTS: &str = "/apis/storage.k8s.io/v1/volumeattachments";
pub(super) const NODE: &str = "worker";
const INITIATOR: &str = "nqn.2014-08.org.example:worker";
pub(super) const VOLUME: &str = "data";
const DELETE_DRIVER: &str = "All else is ready, but attachRequired of the CSIDriver is immutable";

#[derive(Clone, Copy)]
pub(super) enum Admission {
    ByAttacher,
    Direct,
    Ending,
}

pub(super) fn driver() -> String {
    format!("/apis/storage.k8s.io/v1/csidrivers/{DRIVER_NAME}")
}

/// The name that Kubernetes gives to the VolumeAttachment.
fn attachment() -> String {
    let digest = Sha256::digest(format!("{VOLUME}{DRIVER_NAME}{NODE}"));
    let digits: String = digest.iter().map(|byte| format!("{byte:02x}")).collect();
    format!("csi-{digits}")
}

impl Release {
    pub(super) async fn in_mode(namespace: &'static str, mode: &str) -> Self {
        let values = format!("dataPolicy.enabled=false,attach.mode={mode}");
        Self::install_with(namespace, &["--set", &values]).await
    }

    /// Runs `helm install` or `helm upgrade` with no other values. Gives the notes, or the error.
    fn choose(&self, verb: &str, mode: &str) -> Result<String, String> {
        let values = format!("dataPolicy.enabled=false,attach.mode={mode}");
        self.try_helm(verb, &[&chart_folder(), "--set", &values])
    }

    #[track_caller]
    fn assert_refuses(&self, verb: &str, mode: &str, reason: &str) {
        let error = self.choose(verb, mode).expect_err(reason);
        assert!(error.contains(reason), "{error}");
    }

    /// What `helm template` says of a change of mode when it may ask the cluster, whose objects belong to no release of its name.
    fn check_rendered(&self, mode: &str) -> Result<String, String> {
        let kubeconfig = plane().kubeconfig("tests");
        let rendered = Helm::from_env().unwrap().run(&[
            "template",
            "other",
            &chart_folder(),
            "--dry-run=server",
            "--take-ownership",
            &format!("--set=attach.mode={mode}"),
            &format!("--namespace={}", self.namespace),
            &format!("--kubeconfig={}", kubeconfig.display()),
        ]);
        rendered.map_err(|error| format!("{error:#}"))
    }

    fn workload(&self, plural: &str, name: &str) -> String {
        let namespace = self.namespace;
        format!("/apis/apps/v1/namespaces/{namespace}/{plural}/{name}")
    }

    pub(super) fn core(&self, path: &str) -> String {
        format!("/api/v1/namespaces/{}/{path}", self.namespace)
    }

    /// The mode by what Kubernetes and the driver's programs are told.
    pub(super) async fn mode(&self) -> &'static str {
        let has = async |plural, name, option| {
            let workload = self.api.get(&self.workload(plural, name)).await;
            workload["spec"].to_string().contains(option)
        };
        let controller = has("deployments", "zvolt-controller", "--direct-attach=").await;
        let node = has("daemonsets", "zvolt-node", "--channel=").await;
        let is_required = self.api.get(&driver()).await["spec"]["attachRequired"] == true;
        match (controller, node, is_required) {
            (true, true, false) => "direct",
            (true, true, true) => "switching",
            (false, false, true) => "attacher",
            other => panic!("{other:?} is no mode"),
        }
    }

    pub(super) async fn delete(&self, target: &str) {
        let now = json!({"gracePeriodSeconds": 0});
        let deleted = self.api.try_send("DELETE", target, Some(&now)).await;
        deleted.unwrap();
    }

    pub(super) async fn set_status(&self, target: &str, status: Value) {
        let (target, body) = (format!("{target}/status"), json!({"status": status}));
        self.api.send("PATCH", &target, &body).await;
    }

    pub(super) async fn admit(&self, admission: Admission) {
        let mut entry = json!({
            "nodeName": NODE, "initiatorID": INITIATOR, "attachedAt": "2026-01-01T00:00:00Z",
        });
        if !matches!(admission, Admission::ByAttacher) {
            entry["direct"] = json!({
                "id": "7c9e6679-7425-40de-944b-e07fc1f90ae7", "ending": matches!(admission, Admission::Ending),
                "pod": {"namespace": "default", "name": "writer", "uid": "16fd2706-8baf-433b-82eb-8c7fada847da"},
            });
        }
        let volume = format!("{}/{VOLUME}", self.target("volumes"));
        self.set_status(&volume, json!({"mappedInitiators": [entry]}))
            .await;
    }

    /// Writes the VolumeAttachment, as the attach-detach controller and csi-attacher do.
    pub(super) async fn attach(&self, status: Value) {
        let object = json!({
            "apiVersion": "storage.k8s.io/v1", "kind": "VolumeAttachment", "metadata": {"name": attachment()},
            "spec": {"attacher": DRIVER_NAME, "nodeName": NODE, "source": {"persistentVolumeName": VOLUME}},
        });
        self.api.apply(&object, "").await.unwrap();
        self.set_status(&format!("{ATTACHMENTS}/{}", attachment()), status)
            .await;
    }

    pub(super) async fn detach(&self) {
        self.delete(&format!("{ATTACHMENTS}/{}", attachment()))
            .await;
    }

    fn go_back_to_the_release_without_modes(&self) {
        let earlier = crate::chart::earlier_chart();
        let folder = earlier.path().join("deploy/chart");
        // Other tests need the definitions of this commit.
        let values = "--set=dataPolicy.enabled=false,crds.install=false";
        self.helm("upgrade", &[folder.to_str().unwrap(), values]);
    }

    /// Creates a running pod of a workload's present template.
    pub(super) async fn run_pod(&self, plural: &str, name: &str) {
        let workload = self.api.get(&self.workload(plural, name)).await;
        let template = &workload["spec"]["template"];
        let pod = json!({
            "apiVersion": "v1", "kind": "Pod", "spec": template["spec"],
            "metadata": {"name": name, "labels": template["metadata"]["labels"], "annotations": template["metadata"]["annotations"]},
        });
        self.api.send("POST", &self.core("pods"), &pod).await;
        let pod = self.core(&format!("pods/{name}"));
        self.set_status(&pod, json!({"phase": "Running"})).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_installation_has_direct_attach_and_an_upgrade_keeps_every_mode() {
    let release = Release::install("modes").await;
    assert_eq!(release.mode().await, "direct");
    for mode in ["direct", "switching", "attacher"] {
        release.helm("uninstall", &[]);
        release.choose("install", mode).unwrap();
        let notes = release.choose("upgrade", "auto").unwrap();
        assert_eq!(release.mode().await, mode);
        assert!(
            notes.contains(&format!("attach mode is {mode}.")),
            "{notes}"
        );
        let pin = format!("set attach.mode={mode} in your values");
        assert_eq!(notes.contains(&pin), mode != "attacher", "{notes}");

        release.delete(&driver()).await;
        release.choose("upgrade", "auto").unwrap();
        assert_eq!(release.mode().await, mode, "without a CSIDriver");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upgrade_can_reuse_the_values_of_a_release_that_had_no_modes() {
    let release = Release::in_mode("older", "attacher").await;
    release.go_back_to_the_release_without_modes();
    release.helm("upgrade", &[&chart_folder(), "--reuse-values"]);
    assert_eq!(release.mode().await, "attacher");
    assert_eq!(release.access_mode().await, "none");
    let controller = release.workload("deployments", "zvolt-controller");
    let controller = release.api.get(&controller).await["spec"].to_string();
    assert_eq!(controller.matches("--kube-api-qps=50").count(), 4);
    let switch = "--set=attach.mode=switching,access.mode=closed";
    release.helm("upgrade", &[&chart_folder(), "--reuse-values", switch]);
    assert_eq!(release.mode().await, "switching");
    assert_eq!(release.access_mode().await, "closed");
    assert!(
        release
            .preview()
            .contains("image: localhost/sig-storage/csi-provisioner:"),
        "the images keep their names"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_key_and_the_address_of_the_channel_outlive_upgrades_and_a_reinstall() {
    let release = Release::in_mode("keys", "switching").await;
    let [secret, map, service] = ["secrets", "configmaps", "services"]
        .map(|plural| release.core(&format!("{plural}/zvolt-channel")));
    let data = json!({"data": {"key": "a2V5"}});
    for target in [&secret, &map] {
        release.api.send("PATCH", target, &data).await;
    }
    let address = async || release.api.get(&service).await["spec"]["clusterIP"].clone();
    let before = address().await;
    release.delete(&driver()).await;
    release.choose("upgrade", "direct").unwrap();
    // Releases that Helm 3 has installed are upgraded without server-side apply.
    let again = [&chart_folder(), "--reuse-values", "--server-side=false"];
    release.helm("upgrade", &again);
    release.helm("uninstall", &[]);
    release.choose("install", "auto").unwrap();
    for target in [&secret, &map] {
        assert_eq!(release.api.get(target).await["data"], data["data"]);
    }
    assert_eq!(address().await, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn rule_04_direct_attach_waits_until_no_detach_can_fence_a_running_pod() {
    let release = Release::in_mode("to-direct", "attacher").await;
    release.volume(VOLUME, "storage0").await;
    release.admit(Admission::ByAttacher).await;
    release.attach(json!({"attached": true})).await;
    let workloads = [
        ("deployments", "zvolt-controller"),
        ("daemonsets", "zvolt-node"),
    ];
    for (plural, name) in workloads {
        release.run_pod(plural, name).await;
    }
    release.assert_refuses("upgrade", "direct", "Set attach.mode=switching first");
    release.delete(&driver()).await;
    release.assert_refuses("upgrade", "direct", "Set attach.mode=switching first");

    release.choose("upgrade", "switching").unwrap();
    for (plural, name) in workloads {
        release.assert_refuses("upgrade", "direct", &format!("direct attach: {name}"));
        release.delete(&release.core(&format!("pods/{name}"))).await;
        release.run_pod(plural, name).await;
    }
    release.assert_refuses("upgrade", "direct", "not adopted: data on worker.");
    let error = release.check_rendered("direct").unwrap_err();
    assert!(error.contains("not adopted: data on worker."), "{error}");
    release.admit(Admission::Direct).await;
    release.assert_refuses("upgrade", "direct", DELETE_DRIVER);
    assert_eq!(release.mode().await, "switching");

    release.delete(&driver()).await;
    let rendered = release.check_rendered("direct").unwrap();
    assert!(rendered.contains("attachRequired: false"));
    let notes = release.choose("upgrade", "direct").unwrap();
    assert_eq!(release.mode().await, "direct");
    assert!(notes.contains("kubectl delete volumeattachment"), "{notes}");
    release.detach().await;
    let notes = release.choose("upgrade", "direct").unwrap();
    assert!(!notes.contains("volumeattachment"), "{notes}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_attacher_takes_over_only_when_kubernetes_knows_every_volume_in_use() {
    let release = Release::in_mode("to-attacher", "direct").await;
    release.volume(VOLUME, "storage0").await;
    release.admit(Admission::Direct).await;
    let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": NODE}});
    release.api.apply(&node, "").await.unwrap();
    let node = format!("/api/v1/nodes/{NODE}");
    release.assert_refuses("upgrade", "attacher", "set attach.mode=switching first");
    release.assert_refuses("upgrade", "switching", DELETE_DRIVER);
    release.delete(&driver()).await;
    release.assert_refuses("upgrade", "attacher", "Set attach.mode=switching first");

    release.choose("upgrade", "switching").unwrap();
    let wait = "data on worker. That takes up to four minutes. Restart no kubelet";
    release.assert_refuses("upgrade", "attacher", wait);
    release.attach(json!({"attached": true})).await;
    release.assert_refuses("upgrade", "attacher", wait);
    let name = format!("kubernetes.io/csi/{DRIVER_NAME}^{VOLUME}");
    let attached = json!({"volumesAttached": [{"name": name, "devicePath": ""}]});
    release.set_status(&node, attached).await;
    release.assert_refuses("upgrade", "attacher", "worker. Restart kubelet");
    let in_use = json!({"volumesInUse": [name]});
    release.set_status(&node, in_use).await;
    release.attach(json!({"attached": false})).await;
    release.assert_refuses("upgrade", "attacher", wait);
    release.attach(json!({"attached": true})).await;
    release.admit(Admission::Ending).await;
    release.assert_refuses("upgrade", "attacher", "are ending: data on worker.");

    release.admit(Admission::Direct).await;
    release.choose("upgrade", "attacher").unwrap();
    assert_eq!(release.mode().await, "attacher");
    // What is left of direct attach in the admission must not pass for an adoption.
    release.assert_refuses("upgrade", "direct", "Set attach.mode=switching first");
    release.detach().await;
    release.delete(&node).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn direct_attach_waits_until_no_agent_of_an_older_release_runs() {
    let release = Release::in_mode("old-agents", "attacher").await;
    let agent = "zvolt-agent-default";
    release.go_back_to_the_release_without_modes();
    release.run_pod("daemonsets", agent).await;
    let refusal = format!("of an older release: {agent}. Upgrade");
    release.assert_refuses("upgrade", "direct", &refusal);
    release.choose("upgrade", "switching").unwrap();
    release.assert_refuses("upgrade", "direct", &refusal);

    let pod = release.core(&format!("pods/{agent}"));
    release.delete(&pod).await;
    release.run_pod("daemonsets", agent).await;
    release.assert_refuses("upgrade", "direct", DELETE_DRIVER);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_attacher_does_not_take_over_the_publish_context_of_an_earlier_admission() {
    const BEFORE: &str = "00000000-0000-0000-0000-000000000001";
    const NOW: &str = "00000000-0000-0000-0000-000000000002";
    let release = Release::in_mode("outdated", "switching").await;
    release.volume(VOLUME, "storage0").await;
    release.admit(Admission::Direct).await;
    let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": NODE}});
    release.api.apply(&node, "").await.unwrap();
    let node = format!("/api/v1/nodes/{NODE}");
    let name = format!("kubernetes.io/csi/{DRIVER_NAME}^{VOLUME}");
    let status =
        json!({"volumesAttached": [{"name": name, "devicePath": ""}], "volumesInUse": [name]});
    release.set_status(&node, status).await;

    let volume = format!("{}/{VOLUME}", release.target("volumes"));
    for (key, field) in [("namespaceUUID", "deviceUUID"), ("nfsPath", "targetNQN")] {
        let placements = [(INITIATOR, NOW), ("another", BEFORE)].map(|(initiator, value)| {
            let mut placement = json!({"initiatorID": initiator, "targetNQN": "nqn.a", "nsid": 1});
            placement[field] = value.into();
            placement
        });
        let status = json!({"placements": placements});
        release.set_status(&volume, status).await;
        let told = |value| json!({"attached": true, "attachmentMetadata": {key: value}});
        release.attach(told(BEFORE)).await;
        release.assert_refuses("upgrade", "attacher", "data on worker. Stop their pods");
        release.attach(told(NOW)).await;
        release.check_rendered("attacher").unwrap();
        release.detach().await;
    }
    release.delete(&node).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rollback_from_direct_attach_is_no_way_around_the_checks() {
    let release = Release::in_mode("rollback", "attacher").await;
    release.delete(&driver()).await;
    release.choose("upgrade", "direct").unwrap();
    release.volume(VOLUME, "storage0").await;
    release.admit(Admission::Direct).await;
    let roll_back = || {
        let error = release.try_helm("rollback", &["1"]).unwrap_err();
        assert!(error.contains("immutable"), "{error}");
    };
    roll_back();
    release.choose("upgrade", "direct").unwrap();
    assert_eq!(release.mode().await, "direct");

    roll_back();
    release.delete(&driver()).await;
    for mode in ["attacher", "auto"] {
        release.assert_refuses("upgrade", mode, "Set attach.mode=switching first");
    }
    release.choose("upgrade", "switching").unwrap();
    assert_eq!(release.mode().await, "switching");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rollback_that_drops_the_modes_says_how_to_undo_it() {
    let open = "--set=dataPolicy.enabled=false,attach.mode=attacher,access.mode=none";
    let release = Release::install_with("dropped-modes", &[open]).await;
    release.delete(&driver()).await;
    let closed = "--set=dataPolicy.enabled=false,attach.mode=direct,access.mode=closed";
    let warns = || async {
        release.helm("upgrade", &[&chart_folder(), closed]);
        let said = release.try_helm("rollback", &["1"]).unwrap_err();
        accept(said, |said| {
            said.contains("set attach.mode=direct") && said.contains("set access.mode=closed")
        })
    };
    // A new policy applies only after some moments.
    Wait::seconds(30)
        .every_ms(3000)
        .until_async("Helm prints both warnings", warns)
        .await;
    release.helm("upgrade", &[&chart_folder(), closed]);
    assert_eq!(release.mode().await, "direct");
    assert_eq!(release.access_mode().await, "closed");
}

#[tokio::test(flavor = "multi_thread")]
async fn without_volumes_in_use_the_mode_changes_in_one_step() {
    let release = Release::in_mode("unused", "attacher").await;
    release.volume(VOLUME, "storage0").await;
    for mode in ["direct", "attacher"] {
        release.assert_refuses("upgrade", mode, DELETE_DRIVER);
        release.delete(&driver()).await;
        release.choose("upgrade", mode).unwrap();
        assert_eq!(release.mode().await, mode);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reinstall_has_the_mode_that_the_volumes_in_use_need() {
    let release = Release::install("again").await;
    release.volume(VOLUME, "storage0").await;
    for (admission, attached, refused, expected) in [
        (Admission::ByAttacher, true, "direct", "attacher"),
        (Admission::Direct, true, "attacher", "switching"),
        // While there is no CSIDriver, Kubernetes creates VolumeAttachments that nobody serves.
        (Admission::Direct, false, "attacher", "direct"),
    ] {
        release.helm("uninstall", &[]);
        release.admit(admission).await;
        release.attach(json!({"attached": attached})).await;
        release.assert_refuses("install", refused, "Set attach.mode=switching first");
        release.choose("install", "auto").unwrap();
        assert_eq!(release.mode().await, expected);
    }
    release.detach().await;
}
