//! Pods that write numbers to their volume from their first moment, and the proof that they took turns and lost none.

use serde_json::Value;
use zvolt_lab::durability::Writer;

use super::admissions::wait_for_admissions;
use super::pod::{Pod, PodVolume};
use super::writer::{create_writer, finish_writer};
use crate::fixture::objects::{Bound, Objects, pod_at};

/// A claim, and the pods that have written to it. Each pod continues behind the last record that it finds.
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
    writer: Writer<'static>,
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

    /// Creates the next pod, without waiting for it. It runs as soon as it has the volume.
    pub(super) fn create(&mut self, node: &'static str) -> Counter {
        let name = format!("{}-{}", self.claim, self.pods.len());
        let volume = match self.is_raw {
            true => PodVolume::Device(self.claim),
            false => PodVolume::Claim(self.claim),
        };
        let writer = create_writer(self.objects, &name, node, &volume);
        let counter = Counter { name, node, writer };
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
        for (earlier, pod) in self.pods.iter().zip(&self.pods[1..]) {
            // It has found fewer if both ran at the same time, or if the fence came before the unmount.
            let written = earlier.acknowledged();
            for found in [pod.writer.found(), pod.writer.found_unsynced()] {
                let found = found.unwrap();
                assert!(found >= written, "{}: {found} of {written}", pod.name);
            }
        }
        let last = self.pods.last().unwrap();
        finish_writer(last.writer.clone(), &self.bound());
        self.objects.delete_and_wait(&pod_at(&last.name));
        self.objects.delete_claim(&self.bound());
    }
}

impl Counter {
    /// The number of its last write that was acknowledged. None may have failed.
    pub(super) fn acknowledged(&self) -> u64 {
        assert_eq!(self.writer.report().unwrap().error, None, "{}", self.name);
        self.writer.written().unwrap()
    }

    /// Lets the pod run on without writing.
    pub(super) fn stop_writing(&self) {
        self.writer.clone().stop().unwrap();
    }

    /// Waits until a write is confirmed that began after the call.
    pub(super) fn wait_for_progress(&self) {
        self.writer.wait_for_progress().unwrap();
    }
}
