//! Measures stages that find most of their work done: of a volume that was admitted a while before the call, as Kubernetes does it,
//! and of the first volume after a boot.
//!
//! The times are those of the driver's own timeline, because the calls come from another machine.

use std::collections::HashMap;
use std::thread;
use std::time::Duration;

use anyhow::{Result, anyhow};
use zvolt_bench::sample::{Sample, Side};
use zvolt_lab::fleet::{Member, STORAGE, disconnect_pooled, staging_path, target_path};
use zvolt_lab::orchestrator::Csi;

use super::measure::{Bench, NODE};

/// How long after an admission, or after the driver's start, the volume is staged. In a cluster, a watch and requests to the API
/// server lie between them.
const PAUSE: Duration = Duration::from_millis(200);

impl Bench<'_> {
    /// Stage and publish of a pooled volume on a node that discovers its subsystems: after so many admissions, and then after boots.
    pub(super) fn ahead(&self, node: &Member<'_>, admissions: u32) -> Result<Vec<Sample>> {
        let portal = format!("{}:4420", self.lab.vm(STORAGE).ipv4());
        let discovering = Member::node(self.lab, NODE).discovering(&[portal]);
        let start = || {
            discovering.start_with(&[("RUST_LOG", "info")])?;
            discovering.csi()
        };
        let id = self.volume("ext4", "pooled")?;
        node.stop()?;
        let socket = start()?;
        let mut samples = Vec::new();
        for _ in 0..admissions {
            samples.push(self.admitted_before(PAUSE, &discovering, &socket, &id)?);
        }
        let context = self.controller.controller_publish(&id, NODE, "ext4")?;
        for _ in 0..self.effort.others {
            discovering.stop()?;
            disconnect_pooled(discovering.vm())?;
            prepare(&discovering, &id)?;
            let socket = start()?;
            thread::sleep(PAUSE);
            let sample = attach(&socket, &id, &context)?;
            samples.push(sample.renamed("attach after a boot"));
        }
        self.controller.controller_unpublish(&id, NODE)?;
        self.controller.delete(&id)?;
        discovering.stop()?;
        node.start_with(&[("RUST_LOG", "info")])?;
        Ok(samples)
    }

    /// Stage and publish of a pooled volume that was admitted this long before.
    pub(super) fn admitted_before(
        &self,
        pause: Duration,
        node: &Member<'_>,
        socket: &Csi,
        id: &str,
    ) -> Result<Sample> {
        prepare(node, id)?;
        let context = self.controller.controller_publish(id, NODE, "ext4")?;
        thread::sleep(pause);
        let sample = attach(socket, id, &context)?;
        self.controller.controller_unpublish(id, NODE)?;
        Ok(match pause.is_zero() {
            true => sample.renamed("attach just admitted"),
            false => sample,
        })
    }
}

/// Creates the directories that kubelet creates before its calls.
fn prepare(node: &Member<'_>, id: &str) -> Result<()> {
    let (staging, target) = (staging_path(id), target_path(id, "bench"));
    let parent = target.trim_end_matches("/mount");
    node.vm()
        .ok(&format!("mkdir -p {staging} {parent}"))
        .map(drop)
}

/// Stages and publishes a volume, and reverses that.
fn attach(socket: &Csi, id: &str, context: &HashMap<String, String>) -> Result<Sample> {
    let (staging, target) = (staging_path(id), target_path(id, "bench"));
    socket.stage(id, context, &staging, "ext4")?;
    socket.publish(id, context, &staging, &target, "ext4", false)?;
    let operations = socket.operations(id)?;
    let calls = ["NodeStageVolume", "NodePublishVolume"];
    let newest = calls.map(|name| operations.iter().rfind(|o| o.name == name));
    let [Some(stage), Some(publish)] = newest else {
        return Err(anyhow!("{calls:?}: one of them is in no timeline"));
    };
    socket.unpublish(id, &target)?;
    socket.unstage(id, &staging)?;
    let steps = [stage, publish].into_iter().flat_map(|o| {
        let name = |step: &str| format!("{} {step}", o.name);
        o.steps
            .iter()
            .map(move |s| (name(&s.name), s.duration_nanos))
    });
    Ok(Sample {
        side: Side::Driver,
        what: "attach".into(),
        began: stage.started_unix_nanos,
        nanos: stage.total_nanos + publish.total_nanos,
        steps: steps.collect(),
    })
}
