//! A pod's whole wait for a volume, as one operation. Its steps follow each other without a gap, and the name of each begins with
//! whose it is. Pure: it is put together afterwards, from the node's own operations and a few moments.
//!
//! Times are nanoseconds since the Unix epoch, by this node's clock.

#[cfg(test)]
mod tests;

use crate::ops::Operation;
use crate::ops::timeline::StepRecord;

/// The name of the operation.
pub const OPERATION: &str = "pod.wait";

/// From the binding until kubelet has made the pod's directory.
const ARRIVAL: &str = "kubelet.arrival";
/// From then until its first call, if it needs no attach step.
const FIRST_CALL: &str = "kubelet.first-call";
/// The same if it does: kubelet's report of the volume, the attach-detach controller, and ControllerPublishVolume.
const ATTACH: &str = "kubernetes.attach";
const NEXT_CALL: &str = "kubelet.next-call";
/// After a call that has failed.
const BACK_OFF: &str = "kubelet.back-off";
const HOLDER: &str = "holder.release";
const ADMIT: &str = "controller.admit";
const STAGE: &str = "node.stage";
const PUBLISH: &str = "node.publish";
/// The journal has dropped the operations of that time.
const FORGOTTEN: &str = "unknown";

/// How the node got its access to the volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Attach {
    /// By a VolumeAttachment, which kubelet waits for before it calls.
    Kubernetes,
    /// By direct attach.
    Direct,
}

/// What is known about a wait besides the node's operations.
#[derive(Debug, Clone)]
pub struct Moments {
    /// When the controller saw that the pod was bound to this node.
    pub bound: Option<u64>,
    /// When kubelet made the pod's directory.
    pub directory: Option<u64>,
    /// Until when another node had the volume.
    pub held_until: u64,
    /// Until when the journal may have dropped operations.
    pub forgotten_until: u64,
    /// When the NodePublishVolume arrived that has ended the wait.
    pub last_call: u64,
    /// How the node got its access.
    pub attach: Attach,
}

/// Whose a step is, in words.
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

/// The wait of a pod, given as `namespace/name`, from the node's operations on its volume. `None` if its beginning is not known, or
/// if the call has mounted nothing: kubelet repeats the calls of all pods when it starts.
pub fn assemble(pod: &str, moments: &Moments, operations: &[Operation]) -> Option<Operation> {
    let is_publish = |operation: &Operation| operation.name == "NodePublishVolume";
    let mut publishes = operations.iter().filter(|o| is_publish(o));
    let last = publishes.find(|publish| publish.started >= moments.last_call)?;
    last.steps.iter().find(|step| step.name == "mount.bind")?;
    let end = last.started + last.total;
    let begin = moments.bound.into_iter().chain(moments.directory).min();
    let begin = begin.filter(|begin| *begin <= moments.last_call)?;

    // A publish that has succeeded before was that of another pod.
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
            (None, ADMIT) => None, // The same call goes on.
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
    /// Gives the time until `end` to a step. While another node has the volume, neither the controller nor an earlier call could
    /// shorten the wait.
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
