//! The values for changed blocks.

use serde_json::{Value, json};
use zvolt::model::DRIVER_NAME;

use super::modes::{named, pod, with};
use super::{objects, of_kind, refusal};

const ON: &str = "changedBlocks.enabled=true";

fn advertised(objects: &[Value]) -> &Value {
    &named(objects, "SnapshotMetadataService", DRIVER_NAME)["spec"]
}

#[test]
fn changed_blocks_are_off_by_default_and_work_with_older_values() {
    let off = objects(&[]);
    let text = json!(off).to_string();
    assert!(!text.contains("ZVOLT_CHANGED_BLOCKS") && !text.contains("snapshot-metadata"));
    // A null removes a value, as an upgrade does that reuses those of an older release.
    assert_eq!(with("changedBlocks=null"), off);
    let older = with(&format!(
        "{ON},changedBlocks.agentPort=null,changedBlocks.address=null,changedBlocks.tls=null,sidecars.tags.snapshotMetadata=null"
    ));
    let on = with(ON);
    for kind in ["Deployment", "DaemonSet", "NetworkPolicy"] {
        assert_eq!(of_kind(&older, kind), of_kind(&on, kind));
    }
}

#[test]
fn changed_blocks_connect_all_parts_without_a_channel_to_the_nodes() {
    let objects = with(&format!(
        "{ON},changedBlocks.agentPort=5000,attach.mode=attacher,access.mode=none"
    ));
    let service = advertised(&objects);
    assert_eq!(
        service["address"],
        "zvolt-snapshot-metadata.zvolt-system.svc:6443"
    );
    assert_eq!(
        service["caCert"],
        named(&objects, "Secret", "zvolt-snapshot-metadata")["data"]["ca.crt"]
    );
    for kind in ["Service", "Secret", "ConfigMap"] {
        named(&objects, kind, "zvolt-channel");
    }
    let policy = &named(&objects, "NetworkPolicy", "zvolt-controller")["spec"];
    assert_eq!(
        policy["ingress"],
        json!([{"ports": [{"port": 50051, "protocol": "TCP"}]}])
    );
    assert_eq!(policy["egress"][1]["ports"][0]["port"], 5000);
    let agent = &pod(&objects, "DaemonSet", "zvolt-agent-default")["spec"]["containers"][0];
    let port = json!({"name": "ZVOLT_CHANGED_BLOCKS_PORT", "value": "5000"});
    assert!(agent["env"].as_array().unwrap().contains(&port));
}

#[test]
fn changed_blocks_can_use_a_certificate_of_the_user() {
    let encoded = "LS0tLS1CRUdJTiBDRVJUSUZJQ0FURS0tLS0t";
    for authority in ["-----BEGIN CERTIFICATE-----", encoded] {
        let objects = with(&format!(
            "{ON},changedBlocks.tls.secret=own,changedBlocks.tls.caCert={authority}"
        ));
        assert_eq!(advertised(&objects)["caCert"], encoded);
        let controller = &pod(&objects, "Deployment", "zvolt-controller")["spec"];
        assert_eq!(controller["volumes"][1]["secret"]["secretName"], "own");
        assert!(
            of_kind(&objects, "Secret")
                .iter()
                .all(|secret| secret["data"].is_null())
        );
    }
}

#[test]
fn changed_blocks_values_that_are_wrong_say_what_to_write() {
    for (wrong, advice) in [
        ("snapshots.enabled=false", "needs snapshots.enabled"),
        ("changedBlocks.agentPort=4418", "must differ"),
        ("agent.portalPort=4417", "must differ"),
        ("changedBlocks.address=backup.example", "HOST:PORT"),
        ("changedBlocks.tls.secret=own", "Set both"),
        (
            "changedBlocks.tls.secret=own,changedBlocks.tls.caCert=ca.crt",
            "--set-file",
        ),
    ] {
        let error = refusal(&format!("{ON},{wrong}"));
        assert!(error.contains(advice), "{wrong}: {error}");
    }
}
