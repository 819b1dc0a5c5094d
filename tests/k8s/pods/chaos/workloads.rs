//! The StatefulSets that write all the time. Each has a class and a claim of its own name, with a replica.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

use serde_json::{Value, json};
use zvolt_lab::container::servers_image;
use zvolt_lab::durability::{POD_FOLDER, Writer};

use super::ledger::Ledger;
use super::now;
use crate::fixture::kubernetes::DRIVER;
use crate::fixture::machines::lab;
use crate::fixture::objects::Objects;
use crate::pods::admissions::volume_of;
use crate::pods::pod::{DATA, DEVICE, PodVolume};
use crate::pods::writer::writer_spec;

pub(super) const NAMES: [&str; 4] = ["postgres", "xfs", "raw", "nfs"];
/// The size of each claim at first.
pub(super) const MEBIBYTES: usize = 320;
const CLASSES: &str = "/apis/storage.k8s.io/v1/storageclasses";
const SETS: &str = "/apis/apps/v1/namespaces/default/statefulsets";

/// Dropping the value deletes the sets and the classes, which would outlive the cluster.
pub(super) struct Workloads {
    pub(super) objects: Objects,
    ledgers: BTreeMap<&'static str, Mutex<Ledger>>,
}

/// The fields of a claim in the class with this name.
pub(super) fn claim_fields(name: &str, mebibytes: usize) -> Value {
    let mode = if name == "raw" { "Block" } else { "Filesystem" };
    json!({"volumeMode": mode, "resources": {"requests": {"storage": format!("{mebibytes}Mi")}}})
}

fn class(name: &str, encryption: Option<&str>) -> Value {
    let mut parameters = match name {
        "postgres" => json!({"csi.storage.k8s.io/fstype": "ext4", "trimInterval": "5m"}),
        "xfs" => {
            json!({"csi.storage.k8s.io/fstype": "xfs", "trimInterval": "5m", "attach": "pooled"})
        }
        "raw" => json!({"sync": "standard"}),
        _ => {
            json!({"type": "filesystem", "nfsExportCIDRs": "10.77.0.0/24", "nfsRootSquash": "false"})
        }
    };
    let [pool, replica] = match name {
        "xfs" => ["depot", "tank"],
        _ => ["tank", "depot"],
    };
    parameters["pool"] = pool.into();
    parameters["replicaPool"] = replica.into();
    // As in most pools. An emulated machine cannot send the zeros of a new log between two snapshots.
    parameters["compression"] = "lz4".into();
    parameters["replicaInterval"] = "1m".into();
    if let Some(encryption) = encryption {
        parameters["encryption"] = encryption.into();
    }
    json!({
        "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": name}, "provisioner": DRIVER,
        "parameters": parameters, "allowVolumeExpansion": true,
    })
}

fn pod_spec(name: &str) -> Value {
    let (volume, target) = match name {
        "raw" => (PodVolume::Device(name), DEVICE),
        _ => (PodVolume::Claim(name), DATA),
    };
    let mut spec = writer_spec("node0", &volume);
    spec["restartPolicy"] = "Always".into();
    let container = &mut spec["containers"][0];
    let mut script = Writer::restarting_script(target);
    if name == "postgres" {
        include_str!("postgres.sh").clone_into(&mut script);
        container["image"] = servers_image().into();
        let mounts = container["volumeMounts"].as_array_mut().unwrap();
        mounts.retain(|mount| mount["mountPath"] != "/usr");
    }
    container["command"][2] = script.replace('$', "$$").into();
    container["env"] = json!([{"name": "NOTES", "value": format!("{POD_FOLDER}/{name}")}]);
    spec
}

impl Workloads {
    pub(super) fn create(objects: &Objects, encryption: Option<&str>) -> Self {
        let workloads = Self {
            objects: objects.clone(),
            ledgers: NAMES.map(|name| (name, Mutex::default())).into(),
        };
        for name in NAMES {
            objects.create(CLASSES, &class(name, encryption));
            objects.claim(name, name, claim_fields(name, MEBIBYTES));
            let labels = json!({"app": name});
            let set = json!({
                "apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": name},
                "spec": {
                    "selector": {"matchLabels": labels}, "updateStrategy": {"type": "OnDelete"},
                    "template": {"metadata": {"labels": labels}, "spec": pod_spec(name)},
                },
            });
            objects.create(SETS, &set);
        }
        workloads
    }

    pub(super) fn ledger(&self, name: &str) -> MutexGuard<'_, Ledger> {
        self.ledgers[name].lock().unwrap()
    }

    /// The path of its Volume object.
    pub(super) fn volume(&self, name: &str) -> String {
        volume_of(&self.objects.bound(name))
    }

    /// Changes the spec of its StatefulSet.
    pub(super) fn change(&self, name: &str, spec: &Value) {
        let set = format!("{SETS}/{name}");
        self.objects.patch(&set, &json!({"spec": spec}));
    }

    /// Enters the counts of a node's programs in the ledgers, unless the node is off.
    pub(super) fn read_counts(&self, node: &str) {
        let script = format!(
            "cd {POD_FOLDER} && for run in *.*/; do \
                 confirmed=; read -r found < $run/found || continue; read -r confirmed < $run/confirmed; \
                 echo ${{run%%.*}} $run $found ${{confirmed:-0}}; \
             done 2> /dev/null; true"
        );
        let lines = lab().vm(node).ok(&script).unwrap_or_default();
        let now = now();
        for line in lines.lines() {
            let words: Vec<&str> = line.split(' ').collect();
            let [found, confirmed] = [words[2], words[3]].map(|count| count.parse().unwrap());
            self.ledger(words[0]).note(now, words[1], found, confirmed);
        }
    }
}

impl Drop for Workloads {
    fn drop(&mut self) {
        for name in NAMES {
            self.objects.delete(&format!("{SETS}/{name}"));
            self.objects.delete(&format!("{CLASSES}/{name}"));
        }
    }
}
