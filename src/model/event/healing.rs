//! The Events about mounts that have failed.

use super::{Event, Kind, Subject, reason, with_claim_event};
use crate::model::healing::{Cause, MountFault};
use crate::model::volume::Volume;
use crate::model::workload::PodRef;

const ACTION: &str = "Heal";

fn on_all(volume: &Volume, pods: &[PodRef], reason: &str, note: &str) -> Vec<Event> {
    let on = |subject| Event::warning(ACTION, reason, note.to_owned(), subject);
    let mut events = with_claim_event(volume, on(Subject::of(Kind::Volume, volume)));
    events.extend(pods.iter().map(Subject::of_pod).map(on));
    events
}

/// The Events for a fault that a node has newly reported.
pub fn marked(volume: &Volume, node: &str, fault: &MountFault) -> Vec<Event> {
    let handle = &volume.metadata.name;
    if fault.cause.is_dead() {
        let note = format!(
            "the mount of volume {handle} on node {node} is dead: {}. Its pods get errors until they are replaced",
            fault.cause.describe()
        );
        return on_all(volume, &fault.pods, reason::MOUNT_DEAD, &note);
    }
    let note = format!(
        "the ext4 of volume {handle} on node {node} has met errors. Its pods are left alone, but no other pod gets it before they have \
         ended and it was checked"
    );
    on_all(volume, &fault.pods, reason::FILESYSTEM_ERRORS, &note)
}

/// The Events for a mount that is not replaced, or not yet.
pub fn withheld(volume: &Volume, node: &str, pods: &[PodRef], why: &str) -> Vec<Event> {
    let handle = &volume.metadata.name;
    let note = format!("the mount of volume {handle} on node {node} is not replaced yet: {why}");
    on_all(volume, pods, reason::HEALING_WITHHELD, &note)
}

/// The Event for a pod that was deleted because its mount is dead.
pub fn restarted(pod: &PodRef, volume: &str, cause: Cause) -> Event {
    let note = format!(
        "deleted, so that it starts again: the mount of volume {volume} is dead, because {}",
        cause.describe()
    );
    Event::warning(ACTION, reason::POD_RESTARTED, note, Subject::of_pod(pod))
}
