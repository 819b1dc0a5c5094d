//! Breaks down the time that a pod waited for a volume into consecutive steps, and records them as one operation. The
//! prefix of each step's name says which component was responsible. Only `record` does I/O: the steps are reconstructed
//! afterwards, from the node's journal and a few timestamps.
//!
//! Times are nanoseconds since the Unix epoch, by this node's clock.

pub mod record;
#[cfg(test)]
mod tests;

use crate::ops::Operation;
use crate::ops::timeline::StepRecord;

/// The name of the operation.
pub const OPERATION: &str = "pod.wait";

/// From the pod's binding until kubelet has created the pod's directory.
const ARRIVAL: &str = "kubelet.arrival";
/// From the creation of that directory until kubelet's first call, if the volume needs no attach step.
const FIRST_CALL: &str = "kubelet.first-call";
/// Replaces `FIRST_CALL` if there is an attach step. Covers kubelet reporting the volume, the attach-detach controller,
/// and ControllerPublishVolume.
const ATTACH: &str = "kubernetes.attach";
/// From a successful call until kubelet's next call.
const NEXT_CALL: &str = "kubelet.next-call";
/// From a failed call until kubelet retries.
const BACK_OFF: &str = "kubelet.back-off";
/// Waiting for another node to release the volume.
const HOLDER: &str = "holder.release";
const ADMIT: &str = "controller.admit";
const STAGE: &str = "node.stage";
const PUBLISH: &str = "node.publish";
/// A period whose operations the journal has already dropped.
const FORGOTTEN: &str = "unknown";

/// How the node got its access to the volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Attach {
    /// By a VolumeAttachment, which kubelet waits for before it calls.
    Kubernetes,
    /// By direct attach.
    Direct,
}

/// The timestamps and other facts about a wait that the node's operations do not record.
#[derive(Debug, Clone)]
pub struct Moments {
    /// When the controller saw that the pod was bound to this node.
    pub bound: Option<u64>,
    /// When kubelet made the pod's directory.
    pub directory: Option<u64>,
    /// When another node released the volume.
    pub held_until: u64,
    /// The journal may have dropped operations that ended before this time.
    pub forgotten_until: u64,
    /// When the NodePublishVolume call that ended the wait arrived.
    pub last_call: u64,
    /// How the node got its access.
    pub attach: Attach,
}

/// The component that is responsible for a step, in words for the user.
pub fn owner_of(step: &str) -> &'static str {
    match step.split('.').next() {
        Some("kubelet") => "kubelet",
        Some("kubernetes") => "Kubernetes' attach",
        Some("holder") => "another node that held the volume",
        Some("controller") => "zvolt's controller and agent",
        Some("node") => "zvolt's node driver",
        _ => "unknown",
    }
}

/// Builds the breakdown for `pod` (`namespace/name`) from the node's operations on its volume. Returns `None` if the start of the wait is
/// unknown, or if the publish mounted nothing, as when a restarted kubelet repeats its calls for all pods.
pub fn assemble(pod: &str, moments: &Moments, operations: &[Operation]) -> Option<Operation> {
    let is_publish = |operation: &Operation| operation.name == "NodePublishVolume";
    let mut publishes = operations.iter().filter(|o| is_publish(o));
    let last = publishes.find(|publish| publish.started >= moments.last_call)?;
    last.steps.iter().find(|step| step.name == "mount.bind")?;
    let end = last.started + last.total;
    let begin = moments.bound.into_iter().chain(moments.directory).min();
    let begin = begin.filter(|begin| *begin <= moments.last_call)?;

    // Leave out earlier successful publishes, which were for other pods.
    let is_this_pods = |o: &&Operation| !is_publish(o) || o.error.is_some();
    let earlier = operations.iter().filter(is_this_pods);
    let earlier = earlier.filter(|o| o.started + o.total > begin && o.started < last.started);
    let mut calls: Vec<_> = earlier.filter_map(|o| Some((step_of(o)?, o))).collect();
    calls.sort_by_key(|(_, call)| call.started);
    calls.push((PUBLISH, last));

    let mut parts = Parts {
        steps: Vec::new(),
        begin,
        now: begin,
        held_until: moments.held_until,
    };
    if let Some(directory) = moments.directory {
        parts.add(ARRIVAL, directory.min(calls[0].1.started), None);
    }
    parts.add(
        FORGOTTEN,
        moments.forgotten_until.min(calls[0].1.started),
        None,
    );
    // A volume that is staged already needs no attach.
    let mut pause = match moments.attach {
        Attach::Kubernetes if calls.iter().any(|(step, _)| *step == STAGE) => Some(ATTACH),
        _ => Some(FIRST_CALL),
    };
    for (step, call) in calls {
        if let Some(pause) = pause {
            parts.add(pause, call.started.min(moments.last_call), None);
        }
        parts.add(
            step,
            end.min(call.started + call.total),
            call.error.as_ref(),
        );
        pause = match (&call.error, step) {
            (Some(_), _) => Some(BACK_OFF),
            (None, ADMIT) => None, // The stage is part of the same call, so there is no pause.
            (None, _) => Some(NEXT_CALL),
        };
    }
    let since = match moments.bound == Some(begin) {
        true => "binding",
        false => "directory",
    };
    Some(Operation {
        name: OPERATION.into(),
        volume: last.volume.clone(),
        started: begin,
        total: end - begin,
        error: None,
        steps: parts.steps,
        pod: Some(pod.to_owned()),
        since: Some(since.to_owned()),
    })
}

fn step_of(operation: &Operation) -> Option<&'static str> {
    match &*operation.name {
        "node.await-admission" => Some(ADMIT),
        "NodeStageVolume" => Some(STAGE),
        "NodePublishVolume" => Some(PUBLISH),
        _ => None,
    }
}

/// The steps of a wait from its beginning until `now`.
struct Parts {
    steps: Vec<StepRecord>,
    begin: u64,
    now: u64,
    held_until: u64,
}

impl Parts {
    /// Attributes the time up to `end` to `step`. Admission and back-off time is attributed to `HOLDER` while another node holds the
    /// volume, because neither a faster controller nor an earlier retry would have shortened the wait.
    fn add(&mut self, step: &'static str, end: u64, error: Option<&String>) {
        if [ADMIT, BACK_OFF].contains(&step) {
            self.extend(HOLDER, end.min(self.held_until), None);
        }
        self.extend(step, end, error);
    }

    fn extend(&mut self, step: &'static str, end: u64, error: Option<&String>) {
        if end <= self.now {
            return;
        }
        match self.steps.last_mut() {
            Some(last) if last.name == step && last.error.as_ref() == error => {
                last.duration += end - self.now;
            }
            _ => self.steps.push(StepRecord {
                name: step.into(),
                offset: self.now - self.begin,
                duration: end - self.now,
                error: error.cloned(),
            }),
        }
        self.now = end;
    }
}
