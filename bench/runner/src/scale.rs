//! Measures with many volumes: a node that has them staged, and an agent that exports them when it starts.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use zvolt_bench::job::Work;
use zvolt_bench::sample::{Sample, Side};
use zvolt_lab::Vm;
use zvolt_lab::fleet::{Member, REMOVE_EXPORTS, staging_path};
use zvolt_lab::orchestrator::{Csi, Wanted};
use zvolt_lab::snapshots::ContentSource;
use zvolt_proto::trace::Operation;
use zvolt_support::progress;
use zvolt_support::threads::in_parallel;

use super::measure::{Bench, NODE};

/// How many volumes are staged in each case.
const STAGED: [(usize, &str); 3] = [
    (10, "beside few"),
    (100, "beside some"),
    (usize::MAX, "beside many"),
];
/// How many calls run at the same time.
const AT_ONCE: usize = 8;
/// For how many seconds the wake-ups of idle drivers are counted.
const IDLE_SECONDS: u64 = 20;
/// How many pods start at the same time in a storm: as many as kubelet runs by default.
pub(super) const STORM: usize = 110;
/// The rounds of storms.
const STORM_ROUNDS: u32 = 3;
/// The rounds of commands that look at a whole node.
const COMMAND_ROUNDS: usize = 5;
/// The rounds in which all volumes are exported.
const START_ROUNDS: usize = 3;

/// What was measured with many volumes.
#[derive(Debug, Default)]
pub(super) struct Scale {
    /// The number of volumes.
    pub(super) volumes: usize,
    /// How many bytes of memory the node's driver uses with all of them staged.
    pub(super) node: u64,
    /// How often its threads wake up in a minute, although it has nothing to do.
    pub(super) node_wakes: u64,
    /// The same for the storage host's driver.
    pub(super) storage_wakes: u64,
    /// Samples by case.
    pub(super) cases: Vec<(String, Vec<Sample>)>,
}

impl Scale {
    /// With so many volumes, and nothing measured yet.
    pub(super) fn of(volumes: usize) -> Self {
        Self {
            volumes,
            ..Self::default()
        }
    }
}

/// A volume that the node is admitted to.
struct Volume {
    id: String,
    context: HashMap<String, String>,
}

impl Bench<'_> {
    /// Creates the volumes and measures with them. Does not delete them.
    pub(super) fn scale(
        &self,
        scale: &mut Scale,
        storage: &Member<'_>,
        node: &Member<'_>,
    ) -> Result<()> {
        let many = scale.volumes;
        let source = self.volume("ext4", "pooled")?;
        let probe = self.volume("ext4", "per-volume")?;
        let snapshot = self.controller.create_snapshot("bench-scale", &source)?;
        let volumes = progress::part(&format!("creating {many} volumes"), || {
            at_once(many, |n| self.clone_of(&snapshot.snapshot_id, n))
        })?;
        let socket = node.csi()?;
        let mut staged = 0;
        for (count, case) in STAGED {
            let count = count.min(many);
            progress::part(&format!("staging {count} volumes"), || {
                stage(node.vm(), &socket, &volumes[staged..count])
            })?;
            staged = count;
            let samples =
                progress::part(&format!("stage and publish beside {count} volumes"), || {
                    self.beside_staged(node, &socket, &probe, &source)
                })?;
            scale.cases.push((case.to_owned(), samples));
        }
        scale.node = super::measure::memory(node.vm(), "VmRSS")?;
        progress::part("counting the wake-ups of idle drivers", || {
            scale.node_wakes = count_wake_ups(node.vm())?;
            scale.storage_wakes = count_wake_ups(storage.vm())?;
            Ok(())
        })?;
        let samples = progress::part("running commands that look at a whole node", || {
            time_commands(node.vm())
        })?;
        scale.cases.push(("looks".into(), samples));
        progress::part("unstaging all volumes", || {
            at_once(many, |n| {
                let id = &volumes[n].id;
                Ok(socket.unstage(id, &staging_path(id))?)
            })
        })?;
        if let Some(volumes) = volumes.get(..STORM) {
            let samples = progress::part(&format!("stage and publish, {STORM} at once"), || {
                let admitted = volumes.iter().map(|v| self.admitted(&v.id, "ext4", NODE));
                let work = Work::Storm(admitted.collect::<Result<_>>()?);
                self.job(NODE, STORM_ROUNDS, work)
            })?;
            scale.cases.push(("storm".into(), samples));
        }
        let samples = progress::part("exporting all volumes, as after a boot", || {
            time_exports(self, storage, &volumes)
        })?;
        scale.cases.push(("start".into(), samples));
        Ok(())
    }

    /// Stage and publish of two more volumes, `probe` with its own subsystem and `pooled`, on a node that has others staged.
    fn beside_staged(
        &self,
        node: &Member<'_>,
        socket: &Csi,
        probe: &str,
        pooled: &str,
    ) -> Result<Vec<Sample>> {
        let work = Work::Remote {
            volume: self.admitted(probe, "ext4", NODE)?,
            warm: Some(Box::new(self.admitted(pooled, "ext4", NODE)?)),
            children: false,
        };
        let mut samples = self.job(NODE, self.effort.others, work)?;
        for id in [probe, pooled] {
            self.controller.controller_unpublish(id, NODE)?;
        }
        for _ in 0..self.effort.others {
            samples.push(self.admitted_before(Duration::ZERO, node, socket, pooled)?);
        }
        Ok(samples)
    }

    /// Creates volume number `n` from a snapshot, and admits the node to it.
    fn clone_of(&self, snapshot: &str, n: usize) -> Result<Volume> {
        let wanted = Wanted::named(&format!("pvc-many-{n}")).parameter("attach", "pooled");
        let source = ContentSource::Snapshot(snapshot);
        let id = self.controller.create_from(&wanted, source)?.volume_id;
        let context = self.controller.controller_publish(&id, NODE, "ext4")?;
        Ok(Volume { id, context })
    }
}

/// The commands that look at a whole node, and as their floor a program that only reads the namespaces' attributes in sysfs.
fn time_commands(vm: &Vm) -> Result<Vec<Sample>> {
    const BARE: &str = "cd /sys/block && cat nvme*/dev nvme*/size nvme*/uuid nvme*/nguid";
    let commands = [
        (Side::Floor, "volumes", BARE),
        (Side::Driver, "volumes", "zvolt volumes"),
        (Side::Driver, "doctor", "zvolt doctor"),
    ];
    let mut samples = Vec::new();
    for _ in 0..=COMMAND_ROUNDS {
        for (side, what, command) in commands {
            samples.push(Sample {
                side,
                what: what.into(),
                began: 0,
                // `zvolt doctor` may find something, which does not matter here.
                nanos: time(vm, &format!("({command}) > /dev/null || true"))?,
                steps: Vec::new(),
            });
        }
    }
    // The first round only warms caches.
    Ok(samples.split_off(commands.len()))
}

/// How many nanoseconds a shell command takes on a machine.
fn time(vm: &Vm, command: &str) -> Result<u64> {
    let timed = format!("t=$(date +%s%N); {command} && echo $(($(date +%s%N) - t))");
    vm.ok(&timed)?.trim().parse().context("nanoseconds")
}

/// Exports all volumes by the agent and by bare configfs writes, in turn.
fn time_exports(
    bench: &Bench<'_>,
    storage: &Member<'_>,
    volumes: &[Volume],
) -> Result<Vec<Sample>> {
    let zvols: Vec<String> = volumes
        .iter()
        .map(|v| format!("tank/csi/block/{}", v.id))
        .collect();
    let mut samples = Vec::new();
    for _ in 0..START_ROUNDS {
        storage.stop()?;
        storage.vm().ok(REMOVE_EXPORTS)?;
        let bare = Work::Export {
            zvols: zvols.clone(),
        };
        samples.extend(bench.job(storage.vm().name(), 1, bare)?);
        // udevd reads each zvol that was just closed. The floor did not run beside that either.
        storage.vm().ok("udevadm settle")?;
        samples.push(Sample {
            side: Side::Driver,
            what: "export".into(),
            began: 0,
            // The driver says that it is ready when it has exported every volume.
            nanos: time(storage.vm(), &storage.launch(&[("RUST_LOG", "info")]))?,
            steps: sums(&storage.csi()?.operations("")?),
        });
    }
    Ok(samples)
}

/// How long each step took in all operations together. Operations run at the same time, so a sum may be longer than the whole.
fn sums(operations: &[Operation]) -> Vec<(String, u64)> {
    let mut sums: Vec<(String, u64)> = Vec::new();
    for operation in operations {
        for step in &operation.steps {
            let name = format!("{} {} (sum)", operation.name, step.name);
            match sums.iter_mut().find(|(known, _)| *known == name) {
                Some((_, sum)) => *sum += step.duration_nanos,
                None => sums.push((name, step.duration_nanos)),
            }
        }
    }
    sums
}

fn stage(vm: &Vm, socket: &Csi, volumes: &[Volume]) -> Result<()> {
    let paths: Vec<String> = volumes.iter().map(|v| staging_path(&v.id)).collect();
    for some in paths.chunks(200) {
        vm.ok(&format!("mkdir -p {}", some.join(" ")))?;
    }
    at_once(volumes.len(), |n| {
        Ok(socket.stage(&volumes[n].id, &volumes[n].context, &paths[n], "ext4")?)
    })
    .map(drop)
}

/// How often the driver's threads wake up in a minute, by their voluntary context switches (proc_pid_status(5)).
/// The count begins when the node has checked the read-ahead of its volumes, which it does again only minutes later.
fn count_wake_ups(vm: &Vm) -> Result<u64> {
    let count = "grep -H ^voluntary /proc/$p/task/*/status";
    // Threads may end in between.
    let rise =
        "/^$/ { later = 1 } later { n += $2 - before[$1] } { before[$1] = $2 } END { print n }";
    let out = vm.ok(&format!(
        "sleep 45; p=$(pgrep -x zvolt); {{ {count}; echo; sleep {IDLE_SECONDS}; {count}; }} | awk '{rise}'"
    ))?;
    let wake_ups: u64 = out.trim().parse().context("voluntary_ctxt_switches")?;
    Ok(wake_ups * 60 / IDLE_SECONDS)
}

/// Does the same for each number below `count`, [`AT_ONCE`] at a time. The results are in order.
fn at_once<T: Send>(count: usize, work: impl Fn(usize) -> Result<T> + Sync) -> Result<Vec<T>> {
    let next = AtomicUsize::new(0);
    let results = in_parallel(&[(); AT_ONCE], |()| {
        let mut results = Vec::new();
        loop {
            let n = next.fetch_add(1, Ordering::Relaxed);
            if n >= count {
                return Ok(results);
            }
            results.push((n, work(n).with_context(|| format!("volume {n}"))?));
        }
    })?;
    let mut results: Vec<(usize, T)> = results.into_iter().flatten().collect();
    results.sort_by_key(|(n, _)| *n);
    Ok(results.into_iter().map(|(_, result)| result).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_number_has_one_result_and_they_are_in_order() {
        let done = at_once(100, Ok).unwrap();
        assert_eq!(done, (0..100).collect::<Vec<_>>());
        let failed = at_once(100, |n| match n {
            50 => Err(anyhow::anyhow!("no")),
            _ => Ok(n),
        });
        assert_eq!(failed.unwrap_err().to_string(), "volume 50");
    }
}
