//! A StatefulSet, Deployment or Job with one pod that writes to its own claim.

use serde_json::{Value, json};
use zvolt_lab::durability::Writer;

use crate::fixture::machines::lab;
use crate::fixture::objects::{Bound, Objects, USERS, claim_at, pod_at};
use crate::pods::admissions::volume_of;
use crate::pods::pod::{PodVolume, container_of};
use crate::pods::writer::{finish_writer, writer_of, writer_spec};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    StatefulSet,
    Deployment,
    Job,
    /// A StatefulSet with a raw volume.
    Raw,
    /// A StatefulSet with an ephemeral claim.
    Ephemeral,
}

/// Dropping the value deletes the pod's owner and the claim.
pub(super) struct Workload {
    objects: Objects,
    name: String,
    node: &'static str,
    owner: String,
    claim: String,
    /// The pod that was last seen writing.
    pod: Value,
}

/// Starts workloads of these kinds and classes on a node, and waits until all write.
pub(super) fn start<const N: usize>(
    objects: &Objects,
    name: &str,
    node: &'static str,
    wanted: [(Kind, &str); N],
) -> [Workload; N] {
    let mut all = std::array::from_fn(|index| {
        let (kind, class) = wanted[index];
        Workload::create(objects, format!("{name}{index}"), node, kind, class)
    });
    all.iter_mut().for_each(Workload::wait_for_next_pod);
    all
}

/// The same for a StatefulSet and a Deployment on node0.
pub(super) fn start_both(objects: &Objects, name: &str, class: &str) -> [Workload; 2] {
    let wanted = [(Kind::StatefulSet, class), (Kind::Deployment, class)];
    start(objects, name, "node0", wanted)
}

/// Checks that the pool has all records of the workloads, and removes them.
pub(super) fn finish(all: impl IntoIterator<Item = Workload>) {
    remove(all.into_iter().inspect(|one| {
        finish_writer(one.writer(), &one.bound());
    }));
}

/// Deletes the workloads, and waits until their volumes are gone.
pub(super) fn remove(all: impl IntoIterator<Item = Workload>) {
    let deleted = |one: Workload| (one.objects.clone(), one.bound());
    for (objects, bound) in all.into_iter().map(deleted).collect::<Vec<_>>() {
        objects.delete_claim(&bound);
    }
}

impl Workload {
    fn create(
        objects: &Objects,
        name: String,
        node: &'static str,
        kind: Kind,
        class: &str,
    ) -> Self {
        let mut claim = name.clone();
        let mut fields = json!({"resources": {"requests": {"storage": "320Mi"}}});
        let volume = match kind {
            Kind::Raw => {
                fields["volumeMode"] = "Block".into();
                PodVolume::Device(&name)
            }
            Kind::Ephemeral => PodVolume::Ephemeral(class),
            _ => PodVolume::Claim(&name),
        };
        match kind {
            Kind::Ephemeral => claim.push_str("-0-data"),
            _ => objects.claim(&name, class, fields),
        }
        let labels = json!({"app": name});
        let mut spec = json!({"template": {"metadata": {"labels": labels}, "spec": writer_spec(node, &volume)}});
        if kind != Kind::Job {
            spec["selector"] = json!({"matchLabels": labels});
            spec["template"]["spec"]["restartPolicy"] = "Always".into();
        }
        let (api, kind) = match kind {
            Kind::Job => ("batch/v1", "Job"),
            Kind::Deployment => ("apps/v1", "Deployment"),
            _ => ("apps/v1", "StatefulSet"),
        };
        let owners = format!("/apis/{api}/namespaces/default/{}s", kind.to_lowercase());
        let owner =
            json!({"apiVersion": api, "kind": kind, "metadata": {"name": name}, "spec": spec});
        objects.create(&owners, &owner);
        Self {
            objects: objects.clone(),
            owner: format!("{owners}/{name}"),
            name,
            node,
            claim,
            pod: Value::Null,
        }
    }

    pub(super) fn bound(&self) -> Bound {
        self.objects.bound(&self.claim)
    }

    /// The path of its Volume object.
    pub(super) fn volume(&self) -> String {
        volume_of(&self.bound())
    }

    pub(super) fn writer(&self) -> Writer<'static> {
        writer_of(&self.pod, self.node)
    }

    fn pods_at(&self) -> String {
        format!("{USERS}/pods?labelSelector=app={}", self.name)
    }

    /// The UIDs of its pods that are not being deleted.
    pub(super) fn live_pods(&self) -> Vec<Value> {
        let pods = self.objects.items(&self.pods_at());
        let all = pods.iter().map(|pod| &pod["metadata"]);
        let live = all.filter(|pod| pod["deletionTimestamp"].is_null());
        live.map(|pod| pod["uid"].clone()).collect()
    }

    pub(super) fn delete_pod(&self) {
        let name = self.pod["metadata"]["name"].as_str().unwrap();
        self.objects.delete(&pod_at(name));
    }

    /// Runs a script on the node, with the pod's mount in `$mount` and the name of its disk in `$disk`.
    pub(super) fn on_node(&self, script: &str) -> String {
        let uid = self.pod["metadata"]["uid"].as_str().unwrap();
        let script = format!(
            "mount=$(echo /var/lib/kubelet/pods/{uid}/volumes/kubernetes.io~csi/*/mount); \
             disk=$(basename $(findmnt -no SOURCE $mount)) && {script}"
        );
        lab().vm(self.node).ok(&script).unwrap()
    }

    /// Waits for an Event about its claim, and returns the message.
    pub(super) fn wait_for_event(&self, reason: &str) -> String {
        let claim = &self.claim;
        let events =
            format!("{USERS}/events?fieldSelector=involvedObject.name={claim},reason={reason}");
        self.objects.wait_for(&events, "there", |events| {
            events["items"][0]["message"].as_str().map(str::to_owned)
        })
    }

    fn wait_for_next_pod(&mut self) {
        self.pod = self
            .objects
            .wait_for(&self.pods_at(), "running anew", |pods| {
                let mut pods = pods["items"].as_array()?.iter();
                let is_new = |pod: &Value| pod["metadata"]["uid"] != self.pod["metadata"]["uid"];
                pods.find(|pod| is_new(pod) && container_of(pod).is_some())
                    .cloned()
            });
        self.writer().wait_for_progress().unwrap();
    }

    /// Waits until a new pod writes. On its new mount, it must have found all that was confirmed to the old one.
    pub(super) fn assert_replaced(&mut self) {
        let old = self.writer();
        self.wait_for_next_pod();
        let confirmed = old.confirmed().unwrap();
        let found = self.writer().found().unwrap();
        assert!(found >= confirmed, "{}: {found} of {confirmed}", self.name);
    }

    /// The same, and the claim must say why.
    pub(super) fn assert_healed(&mut self) {
        self.wait_for_event("MountDead");
        self.assert_replaced();
    }

    pub(super) fn has_its_pod(&self) -> bool {
        self.live_pods() == [self.pod["metadata"]["uid"].clone()]
    }

    /// Waits until the same pod writes on, without ever having had an error.
    pub(super) fn assert_undisturbed(&self) {
        self.writer().wait_for_progress().unwrap();
        assert!(self.has_its_pod(), "{} was restarted", self.name);
    }
}

impl Drop for Workload {
    fn drop(&mut self) {
        let with_pods = json!({"propagationPolicy": "Background"});
        let _ = self
            .objects
            .try_send("DELETE", &self.owner, Some(&with_pods));
        self.objects.delete(&claim_at(&self.claim));
    }
}
