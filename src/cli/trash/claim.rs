//! Restores an entry of the trash as a bound claim.

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};

use super::restore::{Restore, obstacle, wait};
use crate::agent::adopt::trash::Entry;
use crate::cli::options::split_namespaced;
use crate::model::DRIVER_NAME;
use crate::model::parameters::Parameters;
use crate::model::persistent_volume::{persistent_volume, set_node_secret};
use crate::model::storage_node::StorageNode;
use crate::model::trim;
use crate::model::volume::{Claim, Volume, VolumeSpec, VolumeType};
use crate::store::kube::api_version;

pub(super) const CLASSES: &str = "/apis/storage.k8s.io/v1/storageclasses";
const PERSISTENT_VOLUMES: &str = "/api/v1/persistentvolumes";

/// The Kubernetes API, by its paths.
pub(in crate::cli) trait Api {
    /// `None` if there is no such object.
    fn get(&self, path: &str) -> Result<Option<Value>>;
    fn create(&self, list: &str, object: &Value) -> Result<()>;
}

/// Creates those of the three objects that are missing, and waits until they can be used. `namespace` is the driver's.
///
/// The volume gets a new handle, so that nothing which is still under way for the deleted one can hit it.
pub(in crate::cli) fn restore(
    api: &impl Api,
    namespace: &str,
    entry: &Entry,
    host: &StorageNode,
    options: &Restore,
) -> Result<Volume> {
    let claim = claim_for(entry, options)?;
    let handle = entry.new_handle();
    let volume = entry
        .to_volume(&handle, Some(claim.clone()), host)
        .context("it cannot be restored")?;
    let classes = api.get(CLASSES)?.unwrap_or_default();
    let class = choose_class(&classes, &volume.spec, options)?;
    let persistent = persistent_volume_in(class, &volume, options)?;

    let claims = format!(
        "/api/v1/namespaces/{}/persistentvolumeclaims",
        claim.namespace
    );
    let volumes = format!("/apis/{}/namespaces/{namespace}/volumes", api_version());
    let read_claim = || api.get(&format!("{claims}/{}", claim.name));
    let read_volume = || api.get(&format!("{volumes}/{handle}"));
    let earlier = api.get(&format!("{PERSISTENT_VOLUMES}/{handle}"))?;
    if let Some(earlier) = &earlier {
        let reserved = &earlier["spec"]["claimRef"];
        ensure!(
            reserved["namespace"] == claim.namespace && reserved["name"] == claim.name,
            "an earlier restore has reserved the PersistentVolume {handle} for another claim: repeat that restore"
        );
    }
    // The Volume comes last. Until it exists, the dataset is in the trash, and the command can be repeated.
    match read_claim()? {
        None => api
            .create(&claims, &claim_object(&claim, &persistent))
            .context("create the claim")?,
        Some(found) => ensure!(
            found["spec"]["volumeName"] == handle,
            "the claim {}/{} exists: delete it, or choose another name with --to",
            claim.namespace,
            claim.name
        ),
    }
    if earlier.is_none() {
        api.create(PERSISTENT_VOLUMES, &persistent)
            .context("create the PersistentVolume")?;
    }
    if read_volume()?.is_none() {
        let metadata = json!({"name": handle, "namespace": namespace, "finalizers": volume.metadata.finalizers, "annotations": volume.metadata.annotations});
        let object = json!({"apiVersion": api_version(), "kind": "Volume", "metadata": metadata, "spec": volume.spec});
        api.create(&volumes, &object).context("create the Volume")?;
    }
    wait(options, || {
        let of_volume = obstacle(read_volume()?.map(serde_json::from_value).transpose()?)?;
        let is_bound = read_claim()?.is_some_and(|claim| claim["status"]["phase"] == "Bound");
        Ok(of_volume.or((!is_bound).then(|| "its claim is not bound".to_owned())))
    })?;
    Ok(volume)
}

fn claim_for(entry: &Entry, options: &Restore) -> Result<Claim> {
    let former = entry.claim.as_deref().unwrap_or_default();
    let wanted = match (&options.new_name, former.split_once('/')) {
        (Some(name), Some((namespace, _))) if !name.contains('/') => format!("{namespace}/{name}"),
        (Some(name), _) => name.clone(),
        (None, _) => former.to_owned(),
    };
    let (namespace, name) = split_namespaced(&wanted)
        .context("name the claim with --to NAMESPACE/CLAIM, in a-z, 0-9 and '-'")?;
    Ok(Claim { namespace, name })
}

fn name_of(class: &Value) -> &str {
    class["metadata"]["name"].as_str().unwrap_or_default()
}

/// CSI does not tell a driver the name of a class, so it is recognized by its parameters. Null stands for no class.
fn choose_class<'a>(list: &'a Value, spec: &VolumeSpec, options: &Restore) -> Result<&'a Value> {
    let all = list["items"].as_array().into_iter().flatten();
    let mut classes = Vec::from_iter(all.filter(|class| class["provisioner"] == DRIVER_NAME));
    let best = classes
        .iter()
        .filter_map(|class| likeness(class, spec))
        .max();
    match options.storage_class.as_deref() {
        Some("") => return Ok(&Value::Null),
        Some(name) => classes.retain(|class| name_of(class) == name),
        None => classes.retain(|class| best.is_some() && likeness(class, spec) == best),
    }
    match classes[..] {
        [only] => Ok(only),
        [] => bail!(
            "no StorageClass of zvolt fits: name one with --storage-class, or write --storage-class= for none"
        ),
        _ => bail!(
            "choose its class with --storage-class: {}",
            Vec::from_iter(classes.into_iter().map(name_of)).join(" or ")
        ),
    }
}

/// Which settings a class shares with a volume, those that never change first; `None` if it is for another type of volume.
fn likeness(class: &Value, spec: &VolumeSpec) -> Option<[bool; 8]> {
    let map = serde_json::from_value(class["parameters"].clone()).ok()?;
    let (mut given, _) = Parameters::read(&map, VolumeType::default());
    // A volume stores two defaults that its class does not show.
    if given.tuning.trim_interval.is_empty() && spec.tuning.trim_interval == trim::DEFAULT {
        trim::DEFAULT.clone_into(&mut given.tuning.trim_interval);
    }
    if !given.is_attach_explicit && !spec.tuning.replica_pool.is_empty() {
        given.attach = spec.attach;
    }
    (given.volume_type == spec.volume_type).then_some([
        given.deletion_policy == spec.deletion_policy,
        given.tuning.keep_deleted == spec.tuning.keep_deleted,
        given.authentication == spec.authentication,
        given.attach == spec.attach,
        given.encryption.is_some() == spec.encryption_key_ref.is_some(),
        given.fs_type.unwrap_or_default() == spec.fs_type,
        given.pools.iter().any(|base| base == spec.base()),
        given.tuning == spec.tuning,
    ])
}

/// The PersistentVolume, with what the provisioner would have taken from the class.
fn persistent_volume_in(class: &Value, volume: &Volume, options: &Restore) -> Result<Value> {
    let mut object = persistent_volume(volume, name_of(class));
    for (from, to) in [
        ("reclaimPolicy", "persistentVolumeReclaimPolicy"),
        ("mountOptions", "mountOptions"),
    ] {
        if let Some(value) = class.get(from) {
            object["spec"][to] = value.clone();
        }
    }
    if let Some(mode) = &options.access_mode {
        object["spec"]["accessModes"] = json!([mode]);
    }
    let secret = |part: &str| {
        let keys = ["node-stage-", "node-publish-", ""]
            .map(|call| format!("csi.storage.k8s.io/{call}secret-{part}"));
        let text = keys
            .iter()
            .find_map(|key| class["parameters"][key].as_str())?;
        let claim = volume.spec.claim.as_ref()?;
        Some(
            text.replace("${pvc.namespace}", &claim.namespace)
                .replace("${pvc.name}", &claim.name),
        )
    };
    if let Some((namespace, name)) = secret("namespace").zip(secret("name")) {
        ensure!(
            !namespace.contains('$') && !name.contains('$'),
            "the Secret {namespace}/{name} of its class depends on what was deleted: name another class with --storage-class"
        );
        set_node_secret(&mut object, &namespace, &name);
    }
    Ok(object)
}

fn claim_object(claim: &Claim, persistent: &Value) -> Value {
    let spec = &persistent["spec"];
    json!({
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {"namespace": claim.namespace, "name": claim.name},
        "spec": {
            "volumeName": persistent["metadata"]["name"],
            "storageClassName": spec["storageClassName"],
            "accessModes": spec["accessModes"],
            "volumeMode": spec["volumeMode"],
            "resources": {"requests": spec["capacity"]},
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::volume::AttachMode::{PerVolume, Pooled};
    use crate::store::conformance;

    #[test]
    fn a_class_is_recognized_despite_the_defaults_that_its_volume_has_stored() {
        let classes = [
            (json!({"pool": "tank", "replicaPool": "backup"}), PerVolume),
            (json!({"pool": "tank", "attach": "per-volume"}), PerVolume),
            (json!({"pool": "tank", "compression": "zstd"}), Pooled),
            (json!({"pool": "tank"}), Pooled),
        ];
        for (own, attach) in &classes {
            let map = serde_json::from_value(own.clone()).unwrap();
            let mut spec = conformance::volume("v").spec;
            spec.tuning = Parameters::read(&map, VolumeType::default()).0.tuning;
            spec.tuning.trim_interval = "1d".into();
            spec.attach = *attach;
            let of = |parameters: &Value| likeness(&json!({"parameters": parameters}), &spec);
            for (other, _) in &classes {
                assert!(other == own || of(own) > of(other), "{own} against {other}");
            }
        }
    }
}
