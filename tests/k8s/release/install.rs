//! What `helm install --set pool=tank` chooses by looking at the cluster.

use serde_json::json;
use zvolt::model::DRIVER_NAME;
use zvolt::model::network::OF_NODES;

use super::define_snapshots;
use super::fixture::{Release, chart_folder, helm_in};
use crate::chart::{chart_of, released_chart};

const VALUES: &str = "--set=dataPolicy.enabled=false,pool=tank";
const CLASSES: &str = "/apis/storage.k8s.io/v1/storageclasses";
const IS_DEFAULT: &str = "storageclass.kubernetes.io/is-default-class";

#[tokio::test(flavor = "multi_thread")]
async fn the_class_of_the_pool_is_the_default_only_if_there_was_none() {
    let release = Release::install_with("one-value", &[VALUES]).await;
    let is_default = async || {
        let class = release.api.get(&format!("{CLASSES}/zvolt")).await;
        class["metadata"]["annotations"][IS_DEFAULT] == "true"
    };
    define_snapshots(&release.api).await;
    release.helm("upgrade", &[&chart_folder(), VALUES]);
    assert!(is_default().await);
    release
        .api
        .get("/apis/snapshot.storage.k8s.io/v1/volumesnapshotclasses/zvolt")
        .await;
    let error = release
        .try_helm("upgrade", &[&chart_folder(), VALUES, "--set=pool=other"])
        .unwrap_err();
    assert!(
        error.contains("kubectl delete storageclass zvolt"),
        "{error}"
    );

    release.helm("uninstall", &[]);
    let other = json!({"metadata": {"name": "other", "annotations": {IS_DEFAULT: "true"}}, "provisioner": "example.com/other"});
    release.api.send("POST", CLASSES, &other).await;
    release.helm("install", &[&chart_folder(), VALUES]);
    release.delete(&format!("{CLASSES}/other")).await;
    release.helm("upgrade", &[&chart_folder(), VALUES]);
    assert!(!is_default().await);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_attacher_runs_only_while_one_of_its_finalizers_is_left() {
    let release = Release::install("no-attacher").await;
    let has_attacher = || release.preview().contains("name: csi-attacher");
    assert!(!has_attacher());
    let volume = json!({
        "metadata": {"name": "once-attached", "finalizers": ["external-attacher/zfs-csi-randomvariable-co-uk"]},
        "spec": {"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "csi": {"driver": DRIVER_NAME, "volumeHandle": "a"}},
    });
    release
        .api
        .send("POST", "/api/v1/persistentvolumes", &volume)
        .await;
    let was_kept = has_attacher();
    let target = "/api/v1/persistentvolumes/once-attached";
    release
        .api
        .send("PATCH", target, &json!({"metadata": {"finalizers": null}}))
        .await;
    release.delete(target).await;
    assert!(was_kept);
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_keep_reporting_their_addresses_while_a_share_has_no_networks() {
    let release = Release::install("no-networks").await;
    let volume = json!({
        "apiVersion": format!("{DRIVER_NAME}/v1alpha1"), "kind": "Volume", "metadata": {"name": "shared"},
        "spec": {
            "pool": "tank", "capacity": 1 << 30, "ownerNode": "storage0", "volName": "shared", "volumeID": "shared",
            "type": "filesystem", "nfsExportCIDRs": OF_NODES,
        },
    });
    release
        .api
        .send("POST", &release.target("volumes"), &volume)
        .await;
    let drop_keys = || {
        release.try_helm(
            "upgrade",
            &[&chart_folder(), "--reuse-values", "--set=access.mode=none"],
        )
    };
    let error = drop_keys().unwrap_err();
    assert!(error.contains("that nodes report: shared."), "{error}");
    let networks = json!({"spec": {"nfsExportCIDRs": ["192.0.2.0/24"]}});
    release
        .api
        .send("PATCH", &release.target("volumes/shared"), &networks)
        .await;
    drop_keys().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reinstall_keeps_the_registry_of_the_sidecars_and_starts_no_healing() {
    let before = "--set=unattended=false,sidecars.repository=localhost/sig-storage";
    let release = Release::install_with("as-before", &[VALUES, before]).await;
    let reinstall = || {
        release.helm("uninstall", &[]);
        release.helm("install", &[&chart_folder(), VALUES]);
        release.preview()
    };
    let manifests = reinstall();
    assert!(manifests.contains("image: localhost/sig-storage/csi-provisioner:"));
    assert!(!manifests.contains("- --heal\n"));
    release.helm(
        "upgrade",
        &[&chart_folder(), VALUES, "--set=unattended=true"],
    );
    assert!(reinstall().contains("- --heal\n"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_released_chart_keeps_the_names_of_imported_images() {
    let release = Release::install("imported-images").await;
    let earlier = chart_of("ab42570");
    let earlier = format!("{}/deploy/chart", earlier.path().display());
    let values = "--set=dataPolicy.enabled=false";
    release.helm("upgrade", &[&earlier, values, "--force-conflicts"]);
    let (_folder, released) = released_chart("example.com/team");
    let assert_registries = |of_controller: &str, of_nodes: &str| {
        let manifests = helm_in(release.namespace, &["get", "manifest", "zvolt"]).unwrap();
        for image in [
            format!("{of_controller}/zvolt"),
            format!("{of_nodes}/zvolt-node"),
        ] {
            assert!(manifests.contains(&format!(" image: {image}:")), "{image}");
        }
    };

    let notes = release.helm("upgrade", &[&released, values]);
    assert_registries("localhost", "localhost");
    release.helm("uninstall", &[]);
    release.helm("install", &[&released, values]);
    assert_registries("localhost", "localhost");

    for (pulled, of_nodes) in [
        ("image.repository=example.com/team/zvolt", "localhost"),
        (
            "nodeImage.repository=example.com/team/zvolt-node",
            "example.com/team",
        ),
    ] {
        assert!(notes.contains(&format!("set {pulled}.")), "{notes}");
        release.helm("upgrade", &[&released, values, "--set", pulled]);
        release.helm("upgrade", &[&released, values]);
        assert_registries("example.com/team", of_nodes);
    }
}
