//! Pods that write numbers to their volume from their first moment, and the proof that they took turns and lost none.

use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use zvolt_lab::Vm;

use super::admissions::wait_for_admissions;
use super::pod::{DATA, DEVICE, Pod, PodVolume, pod_spec};
use crate::claims::objects::{Bound, Objects, USERS, pod_at};
use crate::cluster::fixture::lab;

/// The folder of the nodes in which each pod has a file with a line for each acknowledged write. It outlasts the pods.
const REPORTS: &str = "/run/zvolt-numbers";
/// The last line of such a file if a write has failed.
const FAILED: &str = "failed";
/// Prints the records in `$TARGET`, which have 32 bytes each.
const READ: &str = "dd if=$TARGET bs=256k count=1 2>/dev/null | tr -d '\\0'";
const TIMEOUT: Duration = Duration::from_secs(300);

/// A claim, and the pods that have written to it.
///
/// Each pod continues behind the last record that it finds, with its name and 1, 2, 3 and so on, each synced. Two pods at a time
/// would overwrite each other's records. On a filesystem, a pod also appends each record to a file that it never syncs, and which
/// therefore is complete only if the volume was unmounted before the fence.
pub(super) struct Numbers<'a> {
    objects: &'a Objects,
    claim: &'static str,
    is_raw: bool,
    /// In the order in which they must have written.
    pods: Vec<Counter>,
}

/// A pod that writes numbers.
#[derive(Clone)]
pub(super) struct Counter {
    pub(super) name: String,
    pub(super) node: &'static str,
    uid: String,
}

impl<'a> Numbers<'a> {
    /// Creates a claim that one node can write to. `fields` are added to its spec.
    pub(super) fn new(
        objects: &'a Objects,
        claim: &'static str,
        class: &str,
        fields: Value,
    ) -> Self {
        let is_raw = fields["volumeMode"] == "Block";
        objects.claim(claim, class, fields);
        Self {
            objects,
            claim,
            is_raw,
            pods: Vec::new(),
        }
    }

    pub(super) fn bound(&self) -> Bound {
        self.objects.bound(self.claim)
    }

    fn target(&self) -> String {
        match self.is_raw {
            true => DEVICE.into(),
            false => format!("{DATA}/synced"),
        }
    }

    /// Creates the next pod, without waiting for it. It runs as soon as it has the volume.
    pub(super) fn create(&mut self, node: &'static str) -> Counter {
        let name = format!("{}-{}", self.claim, self.pods.len());
        let (volume, cached) = match self.is_raw {
            true => (PodVolume::Device(self.claim), "/dev/null".into()),
            false => (PodVolume::Claim(self.claim), format!("{DATA}/cached")),
        };
        let script = format!(
            "at=$({READ} | wc -l); i=1; \
             while echo {name} $i | dd of=$TARGET bs=32 seek=$((at+i-1)) conv=notrunc,sync,fsync 2>/dev/null && \
                   echo {name} $i >> {cached}; do \
               echo $i >> {REPORTS}/$POD; i=$((i+1)); sleep 1; \
               [ ! -e {REPORTS}/$POD.stop ] || {{ rm {REPORTS}/$POD.stop; exec sleep 1000000; }}; \
             done; \
             echo {FAILED} >> {REPORTS}/$POD"
        );
        let mut spec = pod_spec(Some(node), &volume);
        let reports =
            json!({"name": "reports", "hostPath": {"path": REPORTS, "type": "DirectoryOrCreate"}});
        spec["volumes"].as_array_mut().unwrap().push(reports);
        let container = &mut spec["containers"][0];
        // Kubernetes turns `$$` into `$`, and leaves the rest alone.
        container["command"] = json!(["/usr/bin/sh", "-c", script.replace('$', "$$")]);
        container["env"] = json!([
            {"name": "TARGET", "value": self.target()},
            {"name": "POD", "valueFrom": {"fieldRef": {"fieldPath": "metadata.uid"}}},
        ]);
        let mounts = container["volumeMounts"].as_array().cloned();
        let own = json!({"name": "reports", "mountPath": REPORTS});
        container["volumeMounts"] = mounts.into_iter().flatten().chain([own]).collect();
        let pod =
            json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec});
        let pod = self.objects.create(&format!("{USERS}/pods"), &pod);
        let uid = pod["metadata"]["uid"].as_str().unwrap().into();
        let counter = Counter { name, node, uid };
        self.pods.push(counter.clone());
        counter
    }

    /// Creates the next pod, and waits until it writes.
    pub(super) fn run(&mut self, node: &'static str) -> Counter {
        let counter = self.create(node);
        self.wait_until_writing(&counter);
        counter
    }

    /// Waits until a pod has started and writes, and its node is the only one that has the volume.
    pub(super) fn wait_until_writing(&self, counter: &Counter) {
        Pod::wait_until_running(self.objects, &counter.name, counter.node);
        counter.wait_for_progress();
        wait_for_admissions(self.objects, &self.bound(), &[counter.node]);
    }

    /// Creates the next pod on another node, and only then deletes the present one.
    pub(super) fn move_to(&mut self, node: &'static str) -> Counter {
        let present = self.pods.last().unwrap().name.clone();
        let next = self.create(node);
        self.objects.delete(&pod_at(&present));
        self.wait_until_writing(&next);
        next
    }

    /// Fails unless the volume has all acknowledged numbers of all pods, one pod after the other, and no write has failed. The last
    /// pod must still run; it is deleted, and so is the claim.
    pub(super) fn finish(self) {
        let last = self.pods.last().unwrap();
        let reader = Pod::wait_until_running(self.objects, &last.name, last.node);
        let acknowledged: Vec<usize> = self.pods.iter().map(Counter::acknowledged).collect();
        self.assert_complete(&reader.ok(READ), &acknowledged);
        if !self.is_raw {
            self.assert_complete(&reader.ok(&format!("cat {DATA}/cached")), &acknowledged);
        }
        last.wait_for_progress();
        reader.stop();
        self.objects.delete_claim(&self.bound());
    }

    fn assert_complete(&self, text: &str, acknowledged: &[usize]) {
        let mut records = text.lines().peekable();
        for (pod, acknowledged) in self.pods.iter().zip(acknowledged) {
            let is_next = |i: &usize| records.next_if_eq(&&*format!("{} {i}", pod.name)).is_some();
            // A pod may have been killed before it could report its last write.
            let found = (1..).take_while(is_next).count();
            assert!(
                found >= *acknowledged,
                "{} has written {acknowledged} numbers:\n{text}",
                pod.name
            );
        }
        assert_eq!(records.next(), None, "a record is out of turn:\n{text}");
    }
}

impl Counter {
    fn vm(&self) -> &'static Vm {
        lab().vm(self.node)
    }

    /// How many writes were acknowledged. None may have failed.
    pub(super) fn acknowledged(&self) -> usize {
        let script = format!("cat {REPORTS}/{} 2>/dev/null; true", self.uid);
        let report = self.vm().ok(&script).unwrap();
        assert!(
            !report.contains(FAILED),
            "a write of {} has failed",
            self.name
        );
        report.lines().count()
    }

    /// Lets the pod run on without writing.
    pub(super) fn stop_writing(&self) {
        let file = format!("{REPORTS}/{}.stop", self.uid);
        let script = format!("touch {file}; while [ -e {file} ]; do sleep 0.5; done");
        self.vm().ok(&script).unwrap();
    }

    /// Waits until a write is acknowledged that began after the call.
    pub(super) fn wait_for_progress(&self) {
        let end = Instant::now() + TIMEOUT;
        let before = self.acknowledged();
        while self.acknowledged() < before + 2 {
            assert!(Instant::now() < end, "{} makes no progress", self.name);
            thread::sleep(Duration::from_secs(1));
        }
    }
}
