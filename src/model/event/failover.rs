//! The Events of the failover policy.

use std::time::Duration;

use super::{Event, Kind, Subject, reason};
use crate::model::workload::{OUT_OF_SERVICE, PodRef};

const ACTION: &str = "FailOver";

fn on_pod(pod: &PodRef, reason: &str, note: String) -> Event {
    Event::warning(ACTION, reason, note, Subject::of_pod(pod))
}

/// The Event for a pod that was deleted because its node is dead.
pub fn failed_over(pod: &PodRef, node: &str, after: Duration) -> Event {
    let note = format!(
        "deleted by force: for {} s, node {node} has been neither Ready nor connected to its storage hosts; it is fenced, and what \
         the pod had not synced is lost",
        after.as_secs()
    );
    on_pod(pod, reason::FAILED_OVER, note)
}

/// The Event for a pod that was not deleted although its node is dead.
pub fn skipped(pod: &PodRef, node: &str, why: &str) -> Event {
    let note = format!(
        "node {node} is given up, but this pod stays: {why}; if the node is shut down, give it the taint {OUT_OF_SERVICE}"
    );
    on_pod(pod, reason::FAILOVER_SKIPPED, note)
}

/// The Event for a node that is not failed over, because more than `most` of `all` nodes have failed.
pub fn withheld(node: &str, most: usize, all: usize) -> Event {
    let note = format!(
        "more than {most} of the {all} nodes with volumes are neither Ready nor connected, so their pods stay: repair the network, or \
         give those that are shut down the taint {OUT_OF_SERVICE}"
    );
    let subject = Subject {
        kind: Kind::Node,
        name: node.to_owned(),
        // Use the node's name as its uid. kubelet does the same, and kubectl finds a node's Events that way.
        uid: node.to_owned(),
    };
    Event::warning(ACTION, reason::FAILOVER_WITHHELD, note, subject)
}

/// The Event for a pod that was deleted because its volume has lost its write cache.
pub fn restarted(pod: &PodRef, volume: &str) -> Event {
    let note = format!(
        "deleted, so that it starts again: the storage host has lost the write cache of volume {volume}, and the pod gets I/O errors"
    );
    on_pod(pod, reason::POD_RESTARTED, note)
}
