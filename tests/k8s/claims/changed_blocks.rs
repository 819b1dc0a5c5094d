//! Changed blocks as a backup tool gets them: from the sidecar, which asks the controller, which asks the agent.

use std::process::Command;
use std::time::Duration;
use std::{fs, io};

use serde_json::{Value, json};
use tempfile::NamedTempFile;
use zvolt::channel::ServerKey;
use zvolt::channel::peers::{LinkSettings, Links, Peer, Transport};
use zvolt::model::changed_blocks::CALLER;
use zvolt_lab::control_plane::{METADATA_DEFINITIONS, METADATA_IN, METADATA_VERIFIER};

use super::fixture::Cluster;
use super::life::snapshot;
use crate::chart::parse;
use crate::fixture::kubernetes::{Attach, driver_objects, upgrade};
use crate::fixture::machines::lab;
use crate::fixture::objects::Objects;
use crate::fixture::processes::{free_port, path_from_env};
use crate::fixture::replica::{SERVICES, advertised};
use crate::plane::plane;

/// Creates the definition of SnapshotMetadataService, and returns Helm's argument for a sidecar on this machine.
pub(crate) fn prepare_changed_blocks() -> String {
    let objects = Objects::new();
    for entry in fs::read_dir(path_from_env(METADATA_IN).join(METADATA_DEFINITIONS)).unwrap() {
        for definition in parse(&fs::read_to_string(entry.unwrap().path()).unwrap()) {
            objects
                .run(async |api| api.apply(&definition, "").await)
                .unwrap();
        }
    }
    // Helm finds kinds by discovery, which can lag behind the kind itself.
    for target in [SERVICES, "/apis/cbt.storage.k8s.io/v1beta1"] {
        objects.wait_for(target, "served", |_| Some(()));
    }
    format!(
        "--set=changedBlocks.enabled=true,changedBlocks.address=127.0.0.1:{}",
        free_port()
    )
}

/// Waits until the agent has published another endpoint than this one, and returns it.
pub(crate) fn next_endpoint(objects: &Objects, old: &Value) -> Value {
    objects.wait_for(
        &driver_objects("storagenodes/storage0"),
        "listing blocks",
        |host| {
            host["status"]
                .get("changedBlocks")
                .filter(|now| *now != old)
                .cloned()
        },
    )
}

fn create_account(objects: &Objects) {
    let metadata = json!({"name": "backup", "namespace": "default"});
    let account = json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": metadata});
    let binding = json!({
        "apiVersion": "rbac.authorization.k8s.io/v1", "kind": "RoleBinding", "metadata": metadata,
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "zvolt-changed-blocks-client"},
        "subjects": [{"kind": "ServiceAccount", "name": "backup", "namespace": "default"}],
    });
    for object in [account, binding] {
        objects
            .run(async |api| api.apply(&object, "").await)
            .unwrap();
    }
}

/// Runs a script that writes to the zvol `$d`, and returns all that the zvol then contains.
fn write(handle: &str, script: &str) -> Vec<u8> {
    let (vm, device) = (
        lab().vm("storage0"),
        format!("/dev/zvol/tank/csi/block/{handle}"),
    );
    vm.ok(&format!(
        "udevadm settle; d=$(realpath -e {device}) || exit 1; \
         fill() {{ dd if=/dev/urandom of=$d iflag=fullblock oflag=direct \"$@\"; }}; {script} && udevadm settle"
    )).unwrap();
    let file = NamedTempFile::new().unwrap();
    vm.get(&device, file.path()).unwrap();
    fs::read(file).unwrap()
}

/// Lets the verifier turn `backup` into `image` by the listed blocks.
fn verify(options: &str, backup: &[u8], image: &[u8]) -> Result<(), String> {
    let folder = tempfile::tempdir().unwrap();
    let mut command = Command::new(path_from_env(METADATA_IN).join(METADATA_VERIFIER));
    command.arg("-kubeconfig").arg(plane().kubeconfig("tests"));
    for (name, content) in [("backup", backup), ("image", image)] {
        let file = folder.path().join(name);
        fs::write(&file, content).unwrap();
        command.arg(format!("-{name}")).arg(file);
    }
    let output = command
        .arg("-account=backup")
        .args(options.split(' '))
        .output()
        .unwrap();
    match output.status.success() {
        true => Ok(()),
        false => Err(String::from_utf8_lossy(&output.stderr).into_owned()),
    }
}

fn assert_another_key_is_refused(endpoint: &Value) {
    let agent = Peer {
        name: "storage0".into(),
        key: endpoint["key"].as_str().unwrap().parse().unwrap(),
        addresses: serde_json::from_value(endpoint["addresses"].clone()).unwrap(),
    };
    let links = Links::start(LinkSettings {
        name: CALLER.into(),
        key: ServerKey::generate().unwrap(),
        addresses: Vec::new(),
        bandwidth: None,
        has_tls: true,
    })
    .unwrap();
    let answer = links
        .call(&agent, Vec::new(), None)
        .wait(Duration::from_secs(60));
    assert_eq!(
        answer.unwrap().unwrap_err().kind(),
        io::ErrorKind::PermissionDenied
    );
}

#[test]
fn changed_blocks_pass_the_verifier() {
    let cluster = Cluster::fresh_with(Attach::Auto, 1, &[&prepare_changed_blocks()]);
    let objects = &cluster.objects;
    create_account(objects);
    let endpoint = next_endpoint(objects, &Value::Null);
    let raw = json!({"volumeMode": "Block", "resources": {"requests": {"storage": "16Mi"}}});
    objects.claim("data", "zvolt-immediate", raw);
    let bound = objects.bound("data");

    let first = write(
        &bound.handle,
        "fill bs=1M count=4 && fill bs=1M count=1 seek=15",
    );
    let base = snapshot(objects, "first", "data");
    let base_id = cluster.replicas[0]
        .csi
        .snapshots(0)
        .unwrap()
        .remove(0)
        .snapshot_id;
    verify("-snapshot=first", &vec![0; first.len()], &first).unwrap();

    let changes = "blkdiscard -f -o 1M -l 1M $d && fill bs=4k count=1 seek=769 && fill bs=1M count=1 seek=6 && blkdiscard -f -o 15M $d";
    let second = write(&bound.handle, changes);
    let target = snapshot(objects, "second", "data");
    verify("-snapshot=second -base=first", &first, &second).unwrap();

    // The delta must not name the first block, so nothing repairs it.
    let mut spoiled = first.clone();
    spoiled[0] ^= 1;
    let error = verify("-snapshot=second -base=first", &spoiled, &second).unwrap_err();
    assert!(error.contains("contents do not match"), "{error}");

    objects.delete_and_wait(&base);
    let (_, object) = base_id.split_once('@').unwrap();
    objects.wait_until_gone(&driver_objects(&format!("snapshots/{object}")));
    let by_id = format!("-snapshot=second -base-id={base_id}");
    verify(&by_id, &first, &second).unwrap();

    cluster.agent.kill().unwrap();
    cluster.agent.start().unwrap();
    let endpoint = next_endpoint(objects, &endpoint);
    verify(&by_id, &first, &second).unwrap();
    assert_another_key_is_refused(&endpoint);

    let before = advertised(objects);
    upgrade(&[]);
    assert_eq!(
        advertised(objects),
        before,
        "an upgrade keeps the certificate"
    );

    objects.delete_and_wait(&target);
    objects.delete_claim(&bound);
    cluster.assert_clean();
}
