//! Releases of the chart on a real API server.

mod access;
mod accounts;
mod classes;
mod commands;
mod events;
mod external_hosts;
pub(crate) mod fixture;
mod guards;
mod install;
mod modes;
mod placement;
mod policies;
mod pools;

use std::fs;

use serde_json::{Value, json};
use zvolt::model::DRIVER_NAME;
use zvolt_lab::chart::{self, Helm};

use self::fixture::{PROPAGATION, Release, chart_folder};
use crate::chart::{objects, parse, value_sets};
use crate::plane::{Api, KINDS};

/// Applies the custom resource definitions of snapshots, and waits until the server serves them.
pub(crate) async fn define_snapshots(api: &Api) {
    for entry in fs::read_dir(Helm::from_env().unwrap().snapshot_definitions()).unwrap() {
        let text = fs::read_to_string(entry.unwrap().path()).unwrap();
        for definition in parse(&text)
            .iter()
            .filter(|d| d["kind"] == "CustomResourceDefinition")
        {
            api.apply(definition, "").await.unwrap();
        }
    }
    for group in ["snapshot.storage.k8s.io", "groupsnapshot.storage.k8s.io"] {
        let target = format!("/apis/{group}/v1");
        let what = format!("{target} is served");
        let get = || api.try_send("GET", &target, None);
        PROPAGATION.until_async(&what, get).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_api_server_accepts_every_object_unchanged() {
    let api = crate::plane::namespace(chart::NAMESPACE).await;
    define_snapshots(&api).await;
    let version = [format!("--kube-version={}", api.version().await)];
    let render = |values: &Vec<String>| objects(&[&values[..], &version].concat());
    let mut sets: Vec<_> = value_sets().iter().map(render).collect();
    sets.extend(chart::MANIFESTS.map(|manifests| parse(&manifests.read().unwrap())));
    let selects_fields = api.selects_fields().await;
    for object in sets.iter_mut().flatten() {
        let applied = api.apply(object, "&dryRun=All").await;
        let applied = applied.unwrap_or_else(|refusal| panic!("{refusal}\n{object:#}"));
        let name = format!("{} {}", object["kind"], object["metadata"]["name"]);
        // The manual names this one difference.
        if !selects_fields
            && let Some(fields) = object.pointer_mut("/spec/versions/0/selectableFields")
        {
            *fields = Value::Null;
        }
        assert_kept(object, &applied, &name);
    }
}

/// Fails if the server has dropped or changed a field. Argo CD and Flux would report that as a difference after every sync.
fn assert_kept(sent: &Value, stored: &Value, path: &str) {
    match (sent, stored) {
        (Value::Object(fields), Value::Object(_)) => {
            for (key, value) in fields {
                // Whoever sets this value has to turn its feature gate on, which is off here.
                if key != "preventPodSchedulingIfMissing" {
                    assert_kept(value, &stored[key], &format!("{path}.{key}"));
                }
            }
        }
        (Value::Array(items), Value::Array(kept)) if items.len() == kept.len() => {
            for (item, kept) in items.iter().zip(kept) {
                assert_kept(item, kept, path);
            }
        }
        (Value::Number(_), _) => assert_eq!(sent.as_f64(), stored.as_f64(), "{path}"),
        _ => assert_eq!(sent, stored, "{path}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn volumes_outlive_an_uninstall_and_belong_to_the_next_release() {
    let release = Release::install("leaves").await;
    release.volume("kept", "storage0").await;
    let notes = release.helm(
        "upgrade",
        &[
            &chart_folder(),
            "--set",
            "controller.replicas=3,dataPolicy.enabled=false",
        ],
    );
    assert!(
        notes.contains("kubectl --namespace leaves get storagenodes"),
        "{notes}"
    );
    let hosts = format!("\n    default: {DRIVER_NAME}/storage=true\n");
    assert!(notes.contains(&hosts), "{notes}");
    let deployment = "/apis/apps/v1/namespaces/leaves/deployments/zvolt-controller";
    assert_eq!(release.api.get(deployment).await["spec"]["replicas"], 3);

    let before = release
        .api
        .get(&format!("{}/kept", release.target("volumes")))
        .await;
    release.helm("uninstall", &[]);
    let driver = format!("/apis/storage.k8s.io/v1/csidrivers/{DRIVER_NAME}");
    release
        .api
        .try_send("GET", &driver, None)
        .await
        .expect_err("the CSIDriver is deleted");
    release
        .api
        .try_send("GET", deployment, None)
        .await
        .expect_err("the controller is deleted");
    for plural in KINDS {
        let target = format!(
            "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/{plural}.{DRIVER_NAME}"
        );
        release.api.get(&target).await;
    }
    let after = || async {
        release
            .api
            .get(&format!("{}/kept", release.target("volumes")))
            .await
    };
    assert_eq!(after().await, before);

    release.helm(
        "install",
        &[&chart_folder(), "--set", "dataPolicy.enabled=false"],
    );
    assert_eq!(after().await, before);
    release.api.get(&driver).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn microk8s_is_known_by_the_label_of_its_nodes() {
    let release = Release::install("snap").await;
    assert!(
        release
            .preview()
            .contains("--kubelet-dir=/var/lib/kubelet\n")
    );
    let node = json!({
        "apiVersion": "v1", "kind": "Node",
        "metadata": {"name": "microk8s", "labels": {"microk8s.io/cluster": "true"}},
    });
    release.api.send("POST", "/api/v1/nodes", &node).await;
    let preview = release.preview();
    release
        .api
        .try_send("DELETE", "/api/v1/nodes/microk8s", None)
        .await
        .unwrap();
    let directory = "--kubelet-dir=/var/snap/microk8s/common/var/lib/kubelet\n";
    assert!(preview.contains(directory), "{preview}");
}
