//! When something happened to a pod, by the logs of kubelet and containerd. Times are seconds since the Unix epoch.

use std::time::{SystemTime, UNIX_EPOCH};

use serde_json::Value;

use crate::fixture::machines::lab;

const DAY: f64 = 86_400.0;

/// The time of this machine.
pub(super) fn now() -> f64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
    since_epoch.unwrap().as_secs_f64()
}

/// A pod on a node.
pub(super) struct Visit {
    pub(super) node: &'static str,
    name: String,
    uid: String,
    /// How far the node's clock was ahead of this machine's. That is measured for each pod, because emulated clocks drift.
    ahead: f64,
}

impl Visit {
    pub(super) fn of(pod: &Value, node: &'static str) -> Self {
        let text = |field: &str| pod["metadata"][field].as_str().unwrap().to_owned();
        let ask = |_| {
            let before = now();
            let answer = lab().vm(node).ok("echo $EPOCHREALTIME").unwrap();
            let after = now();
            let there: f64 = answer.trim().parse().unwrap();
            (after - before, there - (before + after) / 2.0)
        };
        let quickest = (0..4).map(ask).min_by(|a, b| a.0.total_cmp(&b.0));
        Self {
            node,
            name: text("name"),
            uid: text("uid"),
            ahead: quickest.unwrap().1,
        }
    }
}

/// The times of a pod's start, by this machine's clock.
pub(super) struct Start {
    /// kubelet has heard of the pod.
    pub(super) arrived: f64,
    /// It begins to mount the volume.
    pub(super) begun: f64,
    /// NodeStageVolume has returned. An emptyDir has no such step.
    pub(super) staged: Option<f64>,
    pub(super) mounted: f64,
    /// The worker of the pod has noticed that.
    pub(super) continued: f64,
}

/// What a node has logged about pods and their volumes.
pub(super) struct Journal {
    lines: Vec<String>,
}

impl Journal {
    /// Reads the log of a node. That keeps the node busy, so it is for after a measurement.
    pub(super) fn of(node: &str) -> Self {
        let script = "journalctl --no-pager --boot -o cat -u kubelet -u containerd | \
                      grep -E 'SyncLoop ADD|(Mount|Unmount)Volume|All volumes are attached|container exit event'";
        let text = lab().vm(node).ok(script).unwrap();
        Self {
            lines: text.lines().map(str::to_owned).collect(),
        }
    }

    fn position(&self, message: &str, visit: &Visit) -> Option<usize> {
        let mut lines = self.lines.iter();
        lines.position(|line| line.contains(message) && line.contains(&visit.uid))
    }

    fn required(&self, message: &str, visit: &Visit) -> usize {
        let found = self.position(message, visit);
        found.unwrap_or_else(|| {
            panic!(
                "{} has not logged {message:?} for {}",
                visit.node, visit.name
            )
        })
    }

    pub(super) fn start(&self, visit: &Visit) -> Start {
        let begun = self.required("operationExecutor.MountVolume started", visit);
        let mounted = self.required("MountVolume.SetUp succeeded", visit);
        let staged = self.position("MountVolume.MountDevice succeeded", visit);
        // These two messages have only the pod's name, which the pods of a StatefulSet have in common.
        let name = format!("\"default/{}\"", visit.name);
        let says = |message| {
            let name = &name;
            move |line: &&String| line.contains(message) && line.contains(name)
        };
        let arrived = self.lines[..begun].iter().rfind(says("SyncLoop ADD"));
        let continued = self.lines[begun..].iter().find(says("All volumes"));
        let time = |line: &String| time_of(line) - visit.ahead;
        Start {
            arrived: time(arrived.unwrap()),
            begun: time(&self.lines[begun]),
            staged: staged.map(|at| time(&self.lines[at])),
            mounted: time(&self.lines[mounted]),
            continued: time(continued.unwrap()),
        }
    }

    /// When kubelet began to unmount the pod's volume.
    pub(super) fn unmount(&self, visit: &Visit) -> f64 {
        let at = self.required("operationExecutor.UnmountVolume started", visit);
        time_of(&self.lines[at]) - visit.ahead
    }

    /// When the process of a container of the pod exited.
    pub(super) fn exit(&self, visit: &Visit, container: &str) -> f64 {
        let is_exit = |line: &&String| line.contains("exit event") && line.contains(container);
        let line = self.lines.iter().find(is_exit).unwrap();
        let number = |field: &str| {
            let (_, rest) = line.split_once(field)?;
            let digits = rest.split(|c: char| !c.is_ascii_digit()).next()?;
            digits.parse::<f64>().ok()
        };
        let seconds = number("seconds:").unwrap_or_else(|| panic!("no time in {line}"));
        seconds + number("nanos:").unwrap_or(0.0) / 1e9 - visit.ahead
    }
}

/// The time in a line that begins like `I1226 04:22:21.123456`. The journal's own time would be later, by as long as journald has
/// waited for a processor.
fn time_of(line: &str) -> f64 {
    near_now(line.split(' ').nth(1).unwrap())
}

/// A time like `04:22:21.123456`, on the day that is nearest to now.
pub(super) fn near_now(clock: &str) -> f64 {
    let parts = clock.split(':');
    let of_day = parts.fold(0.0, |sum, part| sum * 60.0 + part.parse::<f64>().unwrap());
    of_day + ((now() - of_day) / DAY).round() * DAY
}
