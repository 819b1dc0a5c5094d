//! Builds the PersistentVolume for a volume that external-provisioner did not create one for, such as an imported volume.

use serde_json::{Value, json};

use super::DRIVER_NAME as DRIVER;
use super::volume::{Volume, VolumeType};

/// The Node label whose value is the node's network domain.
pub const NETWORK_DOMAIN_LABEL: &str = "topology.zfs.csi.randomvariable.co.uk/network";

/// Builds a PersistentVolume with the reclaim policy `Retain`. If the volume names a PVC, the PersistentVolume is reserved for that
/// PVC. Its node affinity keeps pods on the nodes that can reach the volume.
pub fn persistent_volume(volume: &Volume, class: &str) -> Value {
    let spec = &volume.spec;
    let mut csi = json!({"driver": DRIVER, "volumeHandle": spec.volume_id});
    if let Some(fs_type) = volume.filesystem_on_zvol() {
        csi["fsType"] = json!(fs_type.as_str());
    }
    let access_mode = match spec.volume_type {
        VolumeType::Block => "ReadWriteOnce",
        VolumeType::Filesystem => "ReadWriteMany",
    };
    let mut object = json!({
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": {
            "name": volume.metadata.name,
            "annotations": {"pv.kubernetes.io/provisioned-by": DRIVER},
        },
        "spec": {
            "capacity": {"storage": spec.capacity.to_string()},
            "accessModes": [access_mode],
            "volumeMode": spec.volume_mode,
            "persistentVolumeReclaimPolicy": "Retain",
            "storageClassName": class,
            "csi": csi,
        },
    });
    if let Some(claim) = &spec.claim {
        object["spec"]["claimRef"] = json!({
            "apiVersion": "v1",
            "kind": "PersistentVolumeClaim",
            "namespace": claim.namespace,
            "name": claim.name,
        });
    }
    if let Some(domain) = &spec.network_domain {
        let is_in_domain =
            json!({"key": NETWORK_DOMAIN_LABEL, "operator": "In", "values": [domain]});
        object["spec"]["nodeAffinity"] =
            json!({"required": {"nodeSelectorTerms": [{"matchExpressions": [is_in_domain]}]}});
    }
    object
}

/// Sets a PersistentVolume's references to the Secret that nodes authenticate with.
pub fn set_node_secret(object: &mut Value, namespace: &str, name: &str) {
    for field in ["nodeStageSecretRef", "nodePublishSecretRef"] {
        object["spec"]["csi"][field] = json!({"namespace": namespace, "name": name});
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::volume::VolumeMode;
    use crate::store::conformance;

    #[test]
    fn a_persistent_volume_is_reserved_for_its_claim_and_retained() {
        let mut volume = conformance::volume("pvc-1");
        volume.spec.claim = Some(crate::model::volume::Claim {
            namespace: "shop".into(),
            name: "db".into(),
        });
        let object = persistent_volume(&volume, "zvolt");
        let spec = &object["spec"];
        assert_eq!(spec["persistentVolumeReclaimPolicy"], "Retain");
        assert_eq!(spec["csi"]["volumeHandle"], "pvc-1");
        assert_eq!(spec["csi"]["fsType"], "ext4");
        assert_eq!(spec["claimRef"]["namespace"], "shop");
        assert_eq!(spec["capacity"]["storage"], "1073741824");
        volume.spec.volume_mode = VolumeMode::Block;
        let raw = persistent_volume(&volume, "");
        assert_eq!(raw["spec"]["volumeMode"], "Block");
        assert!(raw["spec"]["csi"].get("fsType").is_none());
    }

    #[test]
    fn a_persistent_volume_keeps_pods_in_the_network_domain_of_its_volume() {
        let mut volume = conformance::volume("pvc-1");
        volume.spec.network_domain = None;
        assert!(persistent_volume(&volume, "")["spec"]["nodeAffinity"].is_null());
        volume.spec.network_domain = Some("rack1".into());
        let object = persistent_volume(&volume, "");
        let terms = &object["spec"]["nodeAffinity"]["required"]["nodeSelectorTerms"];
        assert_eq!(
            terms[0]["matchExpressions"][0],
            json!({"key": NETWORK_DOMAIN_LABEL, "operator": "In", "values": ["rack1"]})
        );
    }
}
