//! `zvolt bench`: measures on this machine how long the driver takes to attach, mount and detach a volume, and how long
//! bare system calls take for the same. With `--io`, it measures reads and writes instead.

pub(super) mod io;

use std::collections::HashMap;
use std::path::Path;

use anyhow::{Result, ensure};
use clap::Args;
use serde::Serialize;
use uuid::Uuid;
use zvolt_bench::job::{Job, RAW, SHARED, Volume, Work};
use zvolt_bench::rounds;
use zvolt_bench::sample::{Sample, Side};

use super::by_hand::{end_older_mounts, refuse_if_nodes_allowed};
use super::context::ContextSource;
use super::machine::{Kubelet, Machine, NodeIdentity, inspect};
use super::options::parse_handle;
use super::output::{self, Output, print, print_json};
use super::subject::Subject;
use crate::model::publish::{Content, Published};
use crate::model::subsystem::Subsystem;
use crate::serve::socket::Endpoint;

/// Options of `zvolt bench`.
#[derive(Debug, Args)]
pub(super) struct Options {
    /// Handle of a volume that this machine may connect to, and that nothing uses
    #[arg(value_name = "VOLUME", value_parser = parse_handle, required_unless_present = "io")]
    volume: Option<String>,
    #[command(flatten)]
    context: ContextSource,
    #[command(flatten)]
    identity: NodeIdentity,
    #[command(flatten)]
    kubelet: Kubelet,
    /// Socket of the driver
    #[arg(
        long,
        value_name = "SOCKET",
        default_value = "unix:///run/zvolt/csi.sock",
        env = "ZVOLT_ENDPOINT"
    )]
    endpoint: Endpoint,
    /// How many times the driver and the bare system calls each attach and detach the volume
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    rounds: u32,
    #[command(flatten)]
    io: io::IoOptions,
    /// Output format; times in JSON are nanoseconds
    #[arg(long, short, value_enum, default_value = "table")]
    output: Output,
}

/// The times of a step, or of a whole attach or detach.
#[derive(Debug, Serialize)]
struct Row {
    /// `attach` or `detach`.
    work: &'static str,
    /// The name of the step; absent in the row for the total.
    #[serde(skip_serializing_if = "Option::is_none")]
    step: Option<String>,
    /// The driver's median time in nanoseconds; `None` when the driver does not run this step.
    driver: Option<u64>,
    /// The median time of the bare system calls, which is the lower bound.
    floor: Option<u64>,
}

pub(super) fn run(options: &Options) -> Result<()> {
    let Some(handle) = &options.volume else {
        return io::run(&options.io, options.output);
    };
    let subject = Subject::Handle(handle.clone());
    let machine = inspect(&options.kubelet, Some(&subject))?;
    refuse_if_used(&machine, handle)?;
    let node_id = options.identity.node_id(&machine);
    let published = options.context.published(handle, &node_id)?;
    if let Published::Device(target) = &published {
        ensure!(
            target.authentication.is_none(),
            "volume {handle} asks this node to authenticate, which the bare system calls cannot: name a volume of another class"
        );
    }
    end_older_mounts(&published, &node_id)?;
    // That has waited for the pool, and the agent may have admitted a node meanwhile.
    refuse_if_used(&inspect(&options.kubelet, Some(&subject))?, handle)?;
    let job = Job {
        socket: options.endpoint.path().to_owned(),
        rounds: options.rounds,
        work: work(handle, &published, &node_id, &options.kubelet.kubelet_dir),
    };
    let mut samples = Vec::new();
    rounds::run(&job, &mut |sample| {
        // Check again after each detach: while the volume is not mounted, a node may be admitted to it.
        if sample.what == "detach" {
            refuse_if_used(&inspect(&options.kubelet, Some(&subject))?, handle)?;
        }
        samples.push(sample);
        Ok(())
    })?;
    let rows: Vec<_> = ["attach", "detach"]
        .into_iter()
        .flat_map(|work| rows(work, &samples))
        .collect();
    match options.output {
        Output::Json => print_json(&rows),
        Output::Table => print(&table(&rows)),
    }
}

/// Fails if the volume is in use on this machine or, on its storage host, if any node may connect to it. The benchmark mounts the volume
/// for writing, so it must be the only user (rule 4).
fn refuse_if_used(machine: &Machine, handle: &str) -> Result<()> {
    let found = machine.find(&Subject::Handle(handle.to_owned()));
    let mut volumes = found.iter().filter_map(|found| found.node);
    let is_used = volumes.any(|volume| !volume.places.is_empty());
    ensure!(
        !is_used,
        "volume {handle} is in use (see zvolt explain {handle}): name a volume that nothing uses"
    );
    refuse_if_nodes_allowed(machine, handle)
}

/// Chooses the benchmark that matches how the volume is attached: over NFS, locally, pooled (`Warm`) or per-volume (`Remote`).
fn work(handle: &str, published: &Published, node_id: &str, kubelet_dir: &Path) -> Work {
    let target = match published {
        Published::Device(target) => target,
        Published::Share(target) => {
            return Work::Shared(Volume {
                id: handle.to_owned(),
                fs_type: SHARED.to_owned(),
                context: target.to_context(),
                kubelet_dir: kubelet_dir.to_owned(),
                nqn: target.share.path(),
                portal: target.server,
                uuid: Uuid::nil(),
                device: None,
                secrets: HashMap::new(),
            });
        }
    };
    let is_local = target.owner_node == node_id;
    let volume = Volume {
        id: handle.to_owned(),
        fs_type: match target.content {
            Content::Filesystem { fs_type, .. } => fs_type.as_str().to_owned(),
            Content::Raw => RAW.to_owned(),
        },
        context: target.to_context(),
        kubelet_dir: kubelet_dir.to_owned(),
        nqn: target.nqn.clone(),
        portal: target.portal,
        uuid: target.namespace_uuid,
        device: is_local.then(|| Path::new("/dev/zvol").join(&target.dataset)),
        secrets: HashMap::new(),
    };
    let has_many_volumes = Subsystem::parse(&target.nqn).is_some_and(|s| s.has_many_volumes());
    match (is_local, has_many_volumes) {
        (true, _) => Work::Local(volume),
        (false, true) => Work::Warm(volume),
        (false, false) => Work::Remote {
            volume,
            warm: None,
            children: false,
        },
    }
}

/// A row for the total, and then one for each step, in the order in which the steps first appear.
fn rows(work: &'static str, samples: &[Sample]) -> Vec<Row> {
    let samples_of = |side| {
        samples
            .iter()
            .filter(move |s| s.what == work && s.side == side)
    };
    let steps_of = |side| samples_of(side).flat_map(|sample| &sample.steps);
    let row = |step: Option<&String>| {
        let time = |side| match step {
            None => median(samples_of(side).map(|sample| sample.nanos)),
            Some(step) => median(
                steps_of(side)
                    .filter(|(name, _)| name == step)
                    .map(|(_, nanos)| *nanos),
            ),
        };
        Row {
            work,
            step: step.cloned(),
            driver: time(Side::Driver),
            floor: time(Side::Floor),
        }
    };
    let mut rows = vec![row(None)];
    for (step, _) in steps_of(Side::Driver).chain(steps_of(Side::Floor)) {
        if rows.iter().all(|row| row.step.as_ref() != Some(step)) {
            rows.push(row(Some(step)));
        }
    }
    rows
}

fn median(nanos: impl Iterator<Item = u64>) -> Option<u64> {
    let mut nanos: Vec<_> = nanos.collect();
    nanos.sort_unstable();
    nanos.get(nanos.len() / 2).copied()
}

fn table(rows: &[Row]) -> String {
    let ms = |nanos: Option<u64>| match nanos {
        Some(nanos) => format!("{:9.2}", nanos as f64 / 1e6),
        None => format!("{:>9}", "-"),
    };
    let cells = rows.iter().map(|row| {
        let ratio = match (&row.step, row.driver, row.floor) {
            (None, Some(driver), Some(floor)) => format!("{:.2}", driver as f64 / floor as f64),
            _ => String::new(),
        };
        let name = match &row.step {
            Some(step) => format!("  {step}"),
            None => row.work.to_owned(),
        };
        [name, ms(row.driver), ms(row.floor), ratio]
    });
    output::table(["MEDIANS, MS", "   DRIVER", "    FLOOR", "RATIO"], cells)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::inventory::{self, Export};

    #[test]
    fn rule_04_a_volume_that_a_node_may_use_is_not_mounted_on_its_storage_host() {
        let refused = |nodes: Vec<String>| {
            let export = Export {
                nqn: String::new(),
                pooled: true,
                namespace: None,
                portals: Vec::new(),
                nodes,
            };
            let volume = inventory::Volume {
                volume: Some("pvc-1".into()),
                zvol: None,
                exports: vec![export],
                shared: None,
            };
            let machine = Machine {
                exports: vec![volume],
                ..Machine::default()
            };
            refuse_if_used(&machine, "pvc-1").is_err()
        };
        assert!(refused(vec!["node1".into()]));
        assert!(!refused(Vec::new()));
    }

    #[test]
    fn the_table_compares_medians_of_driver_and_floor_by_step() {
        let sample = |side, nanos: u64, steps: &[(&str, u64)]| Sample {
            side,
            what: "attach".into(),
            began: 0,
            nanos: nanos * 1_000_000,
            steps: steps
                .iter()
                .map(|(name, nanos)| ((*name).to_owned(), nanos * 1_000_000))
                .collect(),
        };
        let samples = [
            sample(Side::Driver, 30, &[("fabrics.connect", 20), ("socket", 1)]),
            sample(Side::Driver, 33, &[("fabrics.connect", 22), ("socket", 2)]),
            sample(Side::Driver, 90, &[("fabrics.connect", 80), ("socket", 3)]),
            sample(Side::Floor, 22, &[("fabrics.connect", 21)]),
        ];
        let expected = "\
MEDIANS, MS           DRIVER      FLOOR  RATIO
attach                 33.00      22.00  1.50
  fabrics.connect      22.00      21.00
  socket                2.00          -
";
        assert_eq!(table(&rows("attach", &samples)), expected);
    }
}
