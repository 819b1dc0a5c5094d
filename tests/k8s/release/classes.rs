//! The binding mode of StorageClasses, which is immutable.

use serde_json::{Value, json};
use zvolt::model::DRIVER_NAME;

use super::fixture::{Release, chart_folder};

const IMMEDIATE: &str = "Immediate";
const WAITING: &str = "WaitForFirstConsumer";

fn class(name: &str) -> Value {
    json!({"name": name, "parameters": {"pool": "tank"}})
}

fn upgrade(release: &Release, values: &Value) -> Result<String, String> {
    let values = values.to_string();
    let arguments = [&chart_folder(), "--reuse-values", "--set-json", &values];
    release.try_helm("upgrade", &arguments)
}

async fn binding(release: &Release, name: &str) -> Value {
    let target = format!("/apis/storage.k8s.io/v1/storageclasses/{name}");
    release.api.get(&target).await["volumeBindingMode"].clone()
}

async fn switch(release: &Release, mode: &str) {
    let driver = format!("/apis/storage.k8s.io/v1/csidrivers/{DRIVER_NAME}");
    release.api.try_send("DELETE", &driver, None).await.unwrap();
    upgrade(release, &json!({"attach": {"mode": mode}})).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_class_binds_at_once_only_if_it_is_new_and_needs_no_topology() {
    let values = "--set=dataPolicy.enabled=false,snapshots.enabled=false";
    let first = format!("--values={}/examples/first.yaml", chart_folder());
    let release = Release::install_with("classes", &[values, &first]).await;
    assert_eq!(binding(&release, "zvolt").await, IMMEDIATE);

    switch(&release, "attacher").await;
    let mut classes = vec![class("zvolt"), class("older")];
    let notes = upgrade(&release, &json!({"storageClasses": classes})).unwrap();
    assert!(notes.contains("in these classes: zvolt.\n"), "{notes}");
    switch(&release, "direct").await;

    classes.push(class("racks"));
    let domains = json!({"networkDomains": [{"name": "rack1", "nodeSelector": {"rack": "1"}}]});
    let values = json!({"storageClasses": classes, "node": domains});
    upgrade(&release, &values).unwrap();
    for (name, mode) in [("zvolt", IMMEDIATE), ("older", WAITING), ("racks", WAITING)] {
        assert_eq!(binding(&release, name).await, mode, "{name}");
    }

    classes[1]["volumeBindingMode"] = IMMEDIATE.into();
    let error = upgrade(&release, &json!({"storageClasses": classes})).unwrap_err();
    assert!(error.contains("delete storageclass older`"), "{error}");
}
