//! Tests that volumes whose status and export use the old format 1 are still served, and can be fenced and removed.

use serde_json::json;

use super::*;
use crate::agent::export::nvme::namespaces::ObservedExport;
use crate::agent::host::nvme::NvmeAct;

/// The status of a published volume, as format 1 wrote it.
fn status(placements: serde_json::Value, published: &[&str]) -> VolumeStatus {
    let hosts: Vec<_> = published.iter().map(|node| names::host_nqn(node)).collect();
    let mut status = json!({
        "conditions": [{
            "type": "Ready", "status": "True", "reason": "Reconciled", "message": "the volume is exported",
            "lastTransitionTime": NOW, "observedGeneration": 1,
        }],
        "state": "Ready", "observedGeneration": 1, "portal": "192.0.2.1:4420",
        "targetNQN": "nqn.2026-11.uk.co.randomvariable.csi.zfs:v",
        "deviceGUID": identity().nguid_hex(), "deviceUUID": identity().namespace_uuid,
        "mappedInitiators": [], "publishedInitiators": hosts, "zvolPath": "/dev/zvol/tank/csi/block/v",
        "datasetPath": "tank/csi/block/v", "actualCapacity": 1 << 30, "poolGUID": "77",
        "filesystemUUID": identity().filesystem_uuid, "writeProtect": "Off", "wasReady": true,
    });
    if !placements.as_array().unwrap().is_empty() {
        status["placements"] = placements;
    }
    serde_json::from_value(status).unwrap()
}

fn published_volume(published: &[&str], mapped: &[&str]) -> Volume {
    let mut volume = new_volume();
    volume.status = status(json!([]), published);
    volume.status.mapped_initiators = mapped.iter().map(|n| initiator(n)).collect();
    volume
}

/// The target with the volume's own subsystem, as format 1 made it.
fn own_subsystem(hosts: &[&str]) -> ObservedExport {
    target_with(vec![ObservedSubsystem {
        nqn: crate::model::subsystem::format1("v"),
        serial: identity().serial(),
        allowed_hosts: hosts.iter().map(|h| names::host_nqn(h)).collect(),
        namespaces: vec![ObservedNamespace {
            nsid: 1,
            device: "/dev/zd16".into(),
            uuid: identity().namespace_uuid,
            nguid: identity().nguid,
            enabled: true,
            is_inaccessible: false,
            is_paused: false,
        }],
        ports: vec![1, 2],
    }])
}

#[test]
fn an_export_of_format_1_is_not_touched() {
    let volume = published_volume(&["node0"], &["node0"]);
    let now = seen(Some(own_subsystem(&["node0"])), None);
    assert_eq!(plan(&volume, &now, &site()), Ok(Plan::Nothing));
    assert_eq!(
        plan_restoration(&volume, &now, &site()),
        Ok(Some(Restoration::default()))
    );
}

#[test]
fn after_a_reboot_nodes_find_the_same_namespace() {
    let volume = published_volume(&["node0"], &["node0"]);
    let now = seen(None, Some(storage(Some(dataset()))));
    let prepared = plan_restoration(&volume, &now, &site()).unwrap().unwrap();
    let [
        NvmeAct::Subsystem(subsystem),
        NvmeAct::Namespace(namespace),
        NvmeAct::AllowHost { host, .. },
    ] = &prepared.build[..]
    else {
        panic!("{:?}", prepared.build);
    };
    assert_eq!(subsystem.nqn, crate::model::subsystem::format1("v"));
    assert_eq!(subsystem.serial, identity().serial());
    assert_eq!(
        (namespace.nsid, namespace.uuid),
        (1, identity().namespace_uuid)
    );
    assert_eq!(namespace.nguid, identity().nguid);
    assert_eq!(*host, names::host_nqn("node0"));
}

#[test]
fn rule_04_a_node_is_fenced_while_others_keep_the_shared_namespace() {
    let alone = published_volume(&["node0"], &[]);
    let now = seen(Some(own_subsystem(&["node0"])), None);
    assert_eq!(
        run(&alone, &now).1,
        [
            "nvmet.make-inaccessible",
            "nvmet.disallow-host",
            "nvmet.unlink",
            "nvmet.unlink",
            "store.status"
        ]
    );
    let shared = published_volume(&["node0", "node1"], &["node1"]);
    let now = seen(Some(own_subsystem(&["node0", "node1"])), None);
    assert_eq!(
        run(&shared, &now).1,
        ["nvmet.disallow-host", "nvmet.cut", "store.status"]
    );
    let status = written(&shared, &now);
    assert_eq!(status.published_initiators, [names::host_nqn("node1")]);
    assert_eq!(
        status.namespaces()[0].device_uuid,
        Some(identity().namespace_uuid)
    );
}

/// Format 1 also exported volumes to which no node was admitted.
#[test]
fn an_export_without_hosts_is_removed() {
    let now = seen(Some(own_subsystem(&[])), None);
    assert_eq!(
        run(&published_volume(&[], &[]), &now).1[..2],
        ["nvmet.make-inaccessible", "nvmet.teardown"]
    );
}

#[test]
fn a_pooled_volume_keeps_its_namespace_id_and_identity() {
    let pooled = Subsystem::Format1Pooled {
        owner: "storage0",
        node: "node0",
        number: 0,
    };
    let mut volume = new_volume();
    let host = names::host_nqn("node0");
    volume.status = status(
        json!([{ "initiatorID": host, "targetNQN": pooled.nqn(), "nsid": 7 }]),
        &["node0", "storage0"],
    );
    let [admission] = &volume.namespaces()[..] else {
        panic!("expected one admission, because a consumer on the storage host needs no namespace");
    };
    assert_eq!((admission.nsid, &admission.target_nqn), (7, &pooled.nqn()));
    assert_eq!(admission.device_uuid, Some(identity().namespace_uuid));
    assert_eq!(admission.nguid(), Some(identity().nguid));
}
