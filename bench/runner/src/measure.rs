//! Measures the driver, the floor and child processes on the lab's machines, one job after the other.

use std::collections::HashMap;

use anyhow::{Context, Result, ensure};
use zvolt_bench::job::{Job, RAW, Volume, Work};
use zvolt_bench::sample::Sample;
use zvolt_lab::fleet::{KUBELET, Member, SOCKET, STORAGE, assert_clean, scrub};
use zvolt_lab::orchestrator::{Csi, SHARED, Wanted};
use zvolt_lab::{Lab, Vm, logs, quote};
use zvolt_support::progress;

use super::scale::Scale;
use super::{Effort, authenticated, figures};

/// The benchmark's place on the machines.
pub(super) const PROGRAM: &str = "/usr/local/bin/zvolt-bench";
/// The name of the node.
pub(super) const NODE: &str = "node0";

/// How many pods start at the same time.
const AT_ONCE: [usize; 3] = [1, 8, 32];
/// The rounds with so many pods.
const ROUNDS_AT_ONCE: u32 = 5;
/// The most rounds of one job, because a command on a machine may take a quarter of an hour at most. Only the first job has
/// child processes, which take most of the time.
const ROUNDS_OF_A_JOB: u32 = 20;

/// Everything that was measured.
#[derive(Debug, Default)]
pub(super) struct Measured {
    /// The samples by case. `bench/README.md` lists the cases.
    pub(super) cases: Vec<(String, Vec<Sample>)>,
    /// What was measured with many volumes, if that is complete.
    pub(super) scale: Option<Scale>,
    /// Why it is not complete.
    pub(super) failed: Option<String>,
    /// Resident bytes of the node's driver with nothing staged.
    pub(super) resident: u64,
    /// Those of them that are not pages of files.
    pub(super) anonymous: u64,
    /// How many nanoseconds the timeline adds to each step, measured on this host.
    pub(super) timeline: u64,
}

/// Runs all jobs. Leaves the machines clean, unless there were many volumes.
pub(super) fn all(lab: &Lab, effort: Effort) -> Result<Measured> {
    for name in [NODE, STORAGE] {
        scrub(lab.vm(name))?;
    }
    let (storage, node) = (authenticated::storage(lab)?, Member::node(lab, NODE));
    storage.forget_nodes_except(NODE)?;
    // With the log level that users have.
    for member in [&storage, &node] {
        member.start_with(&[("RUST_LOG", "info")])?;
    }
    storage.wait_for_keys()?;
    let mut bench = Bench {
        lab,
        controller: storage.csi()?,
        effort,
    };
    let mut measured = Measured {
        resident: memory(node.vm(), "VmRSS")?,
        anonymous: memory(node.vm(), "RssAnon")?,
        ..Measured::default()
    };
    let outcome = bench.run(&storage, &node, &mut measured);
    let mut scale = Scale::of(effort.many);
    let with_many = match (&outcome, effort.many) {
        (Ok(()), 1..) => bench.scale(&mut scale, &storage, &node),
        _ => Ok(()),
    };
    if outcome.is_err() || with_many.is_err() {
        logs::collect(lab);
    }
    for member in [&node, &storage] {
        member.stop()?;
    }
    outcome?;
    measured.cases.append(&mut scale.cases);
    let end = match effort.many {
        0 => assert_clean(lab, &[STORAGE, NODE]),
        // To delete so many volumes takes long: who uses the machines next removes them.
        _ => with_many,
    };
    match end {
        // The report still has everything else, which may have taken an hour.
        Err(error) => measured.failed = Some(format!("{error:#}")),
        Ok(()) => measured.scale = (effort.many > 0).then_some(scale),
    }
    Ok(measured)
}

pub(super) struct Bench<'a> {
    pub(super) lab: &'a Lab,
    pub(super) controller: Csi,
    pub(super) effort: Effort,
}

impl Bench<'_> {
    fn run(
        &mut self,
        storage: &Member<'_>,
        node: &Member<'_>,
        measured: &mut Measured,
    ) -> Result<()> {
        let kinds: &[&str] = match self.effort.whole {
            true => &["ext4", "xfs", RAW],
            false => &["ext4"],
        };
        for kind in kinds {
            let id = self.volume(kind, "per-volume")?;
            let pooled = self.volume(kind, "pooled")?;
            let title = format!("stage and publish, {kind}, over NVMe/TCP");
            self.repeat(measured, kind, &title, |this| {
                this.remote(kind, &id, &pooled)
            })?;
            if *kind == "ext4" {
                self.on_storage_host(&id, measured)?;
            }
            for id in [&id, &pooled] {
                self.controller.delete(id)?;
            }
        }
        if self.effort.whole {
            measured.cases.push(("at once".into(), self.at_once()?));
        }
        self.repeat(measured, "shared", "stage and publish over NFS", |this| {
            this.shared()
        })?;
        self.repeat(measured, "create", "create and delete", |this| {
            let work = Work::Create {
                pool: "tank".into(),
                size: 1 << 30,
                fs_type: "ext4".into(),
                port: 1,
            };
            this.job(STORAGE, this.effort.others, work)
        })?;
        let title = "stage and publish after an admission, and a boot";
        self.repeat(measured, "ahead", title, |this| {
            this.ahead(node, this.effort.others)
        })?;
        // Only an open host has volumes without authentication to compare with.
        self.restart(&storage.clone().with_access(Some("open")))?;
        let title = "stage and read with authentication";
        self.repeat(measured, "authenticated", title, |this| {
            this.authenticated()
        })?;
        self.repeat(measured, "open", "stage and publish, open", |this| {
            this.open(node)
        })?;
        let title = "stage and publish, closed and open";
        self.repeat(measured, "closed", title, |this| this.closed(storage))
    }

    /// Measures a case until its figures are within 10 %, or the repeats are used up. All samples count.
    fn repeat(
        &mut self,
        measured: &mut Measured,
        case: &str,
        title: &str,
        measure: impl Fn(&mut Self) -> Result<Vec<Sample>>,
    ) -> Result<()> {
        let at = measured.cases.len();
        measured.cases.push((case.to_owned(), Vec::new()));
        for _ in 0..=self.effort.repeats {
            measured.cases[at]
                .1
                .extend(progress::part(title, || measure(self))?);
            if figures::is_precise(measured, case)? {
                break;
            }
        }
        Ok(())
    }

    pub(super) fn restart(&mut self, storage: &Member<'_>) -> Result<()> {
        storage.stop()?;
        storage.start_with(&[("RUST_LOG", "info")])?;
        self.controller = storage.csi()?;
        storage.wait_for_keys()
    }

    /// Stage and publish over NVMe/TCP: of a volume with its own subsystem, and of a pooled one.
    fn remote(&self, kind: &str, id: &str, pooled: &str) -> Result<Vec<Sample>> {
        let volume = self.admitted(id, kind, NODE)?;
        let warm = Some(Box::new(self.admitted(pooled, kind, NODE)?));
        // Only ext4 has a 99th percentile in the report.
        let rounds = match kind {
            "ext4" => self.effort.rounds,
            _ => self.effort.others,
        };
        let mut samples = Vec::new();
        for done in (0..rounds).step_by(ROUNDS_OF_A_JOB as usize) {
            let work = Work::Remote {
                volume: volume.clone(),
                warm: warm.clone(),
                children: done == 0,
            };
            let rounds = (rounds - done).min(ROUNDS_OF_A_JOB);
            samples.extend(self.job(NODE, rounds, work)?);
        }
        for id in [id, pooled] {
            self.controller.controller_unpublish(id, NODE)?;
        }
        Ok(samples)
    }

    /// Stage and publish with a connect that does not authenticate.
    fn open(&self, node: &Member<'_>) -> Result<Vec<Sample>> {
        let id = self.volume("ext4", "per-volume")?;
        let work = Work::Remote {
            volume: self.admitted(&id, "ext4", NODE)?,
            warm: None,
            children: true,
        };
        let mut samples = self.job(NODE, self.effort.others, work)?;
        self.controller.controller_unpublish(&id, NODE)?;
        self.controller.delete(&id)?;
        samples.extend(self.ahead(node, 0)?);
        Ok(samples)
    }

    /// Stage and publish for several pods at the same time.
    fn at_once(&self) -> Result<Vec<Sample>> {
        let most = AT_ONCE.iter().max().copied().unwrap_or_default();
        let mut volumes = Vec::new();
        progress::part(&format!("making {most} volumes"), || {
            for n in 0..most {
                // The floor has a connection for each volume, so the driver must have one, too.
                let wanted = Wanted::named(&format!("pvc-bench-{n}")).per_volume();
                let id = self.controller.create(&wanted)?.volume_id;
                volumes.push(self.admitted(&id, "ext4", NODE)?);
            }
            Ok(())
        })?;
        let samples = progress::part(&format!("stage and publish, {AT_ONCE:?} at once"), || {
            let work = Work::AtOnce {
                volumes: volumes.clone(),
                numbers: AT_ONCE.to_vec(),
            };
            self.job(NODE, ROUNDS_AT_ONCE.min(self.effort.rounds), work)
        })?;
        for volume in volumes {
            self.controller.controller_unpublish(&volume.id, NODE)?;
            self.controller.delete(&volume.id)?;
        }
        Ok(samples)
    }

    /// Work on the storage host itself: stage and publish, and controller publish.
    fn on_storage_host(&mut self, id: &str, measured: &mut Measured) -> Result<()> {
        let title = "stage and publish, ext4, on the storage host";
        self.repeat(measured, "local", title, |this| {
            let mut volume = this.admitted(id, "ext4", STORAGE)?;
            let link = format!("readlink -f /dev/zvol/tank/csi/block/{id}");
            let device = this.lab.vm(STORAGE).ok(&link)?;
            volume.device = Some(device.trim().into());
            let samples = this.job(STORAGE, this.effort.others, Work::Local(volume))?;
            this.controller.controller_unpublish(id, STORAGE)?;
            Ok(samples)
        })?;
        self.repeat(measured, "admit", "controller publish", |this| {
            let volume = this.admitted(id, "ext4", NODE)?;
            this.controller.controller_unpublish(id, NODE)?;
            let work = Work::Admit {
                volume,
                node: NODE.into(),
                host_nqn: "nqn.2014-08.org.nvmexpress:uuid:6f0c1b52-floor".into(),
            };
            this.job(STORAGE, this.effort.others, work)
        })
    }

    /// Stage and publish of a filesystem volume.
    fn shared(&self) -> Result<Vec<Sample>> {
        let network = format!("{}/32", self.lab.vm(NODE).ipv4());
        let wanted = Wanted::named("pvc-bench-shared").fs(SHARED);
        let wanted = wanted
            .parameter("type", "filesystem")
            .parameter("nfsExportCIDRs", &network);
        let id = self.controller.create(&wanted)?.volume_id;
        let context = self.controller.controller_publish(&id, NODE, SHARED)?;
        let get = |key: &str| {
            let value = context.get(key);
            value.with_context(|| format!("the publish context has no {key}"))
        };
        let volume = Volume {
            id: id.clone(),
            fs_type: SHARED.into(),
            kubelet_dir: KUBELET.into(),
            nqn: get("nfsPath")?.clone(),
            portal: get("nfsServer")?.parse()?,
            uuid: Default::default(),
            device: None,
            secrets: HashMap::new(),
            context: context.clone(),
        };
        let samples = self.job(NODE, self.effort.others, Work::Shared(volume))?;
        self.controller.controller_unpublish(&id, NODE)?;
        self.controller.delete(&id)?;
        Ok(samples)
    }

    /// Creates a volume and gives its ID.
    pub(super) fn volume(&self, kind: &str, attach: &str) -> Result<String> {
        let name = format!("pvc-bench-{kind}-{attach}");
        let wanted = Wanted::named(&name).fs(kind).parameter("attach", attach);
        Ok(self.controller.create(&wanted)?.volume_id)
    }

    /// Admits a node to a volume, and describes the volume for the benchmark's program.
    pub(super) fn admitted(&self, id: &str, fs_type: &str, node: &str) -> Result<Volume> {
        let context = self.controller.controller_publish(id, node, fs_type)?;
        let get = |key: &str| -> Result<&String> {
            let value: Option<&String> = HashMap::get(&context, key);
            value.with_context(|| format!("the publish context has no {key}"))
        };
        Ok(Volume {
            id: id.to_owned(),
            fs_type: fs_type.to_owned(),
            kubelet_dir: KUBELET.into(),
            nqn: get("nqn")?.clone(),
            portal: get("portal")?.parse()?,
            uuid: get("namespaceUUID")?.parse()?,
            device: None,
            secrets: HashMap::new(),
            context,
        })
    }

    /// Runs the benchmark's program on a machine, and gives its samples.
    pub(super) fn job(&self, machine: &str, rounds: u32, work: Work) -> Result<Vec<Sample>> {
        let job = Job {
            socket: SOCKET.into(),
            rounds,
            work,
        };
        let command = format!(
            "printf %s {} | {PROGRAM}",
            quote(&serde_json::to_string(&job)?)
        );
        let out = self.lab.vm(machine).run(&command)?;
        // `Vm::ok` would show the whole job in its error.
        ensure!(
            out.status == 0,
            "the job on {machine} ended with status {}: {}",
            out.status,
            out.stderr.trim()
        );
        let samples: Vec<Sample> = out
            .stdout
            .lines()
            .map(serde_json::from_str)
            .collect::<Result<_, _>>()
            .context("read the samples")?;
        ensure!(!samples.is_empty(), "the job on {machine} gave no samples");
        Ok(samples)
    }
}

/// How many bytes of memory the driver on a machine uses, by a field of proc_pid_status(5).
pub(super) fn memory(vm: &Vm, field: &'static str) -> Result<u64> {
    let out = vm.ok(&format!(
        "awk '/^{field}:/ {{ print $2 }}' /proc/$(pgrep -x zvolt)/status"
    ))?;
    let kib: u64 = out.trim().parse().context(field)?;
    Ok(kib * 1024)
}
