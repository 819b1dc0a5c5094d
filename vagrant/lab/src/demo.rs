//! `cargo lab demo`: a volume is created, used on two machines one after the other, and deleted. Shows how long each step
//! took.

mod report;

use std::collections::BTreeMap;
use std::time::Instant;

use anyhow::{Context, Result, anyhow, ensure};
use tonic::Status;
use zvolt_proto::trace::Operation;
use zvolt_support::progress;
use zvolt_support::threads::in_parallel;

use crate::fleet::{Member, STORAGE, assert_clean, scrub, staging_path, target_path};
use crate::install::{DRIVER, install_everywhere};
use crate::orchestrator::{Csi, Wanted};
use crate::{Lab, forecast, image, machines, test_programs, vagrant};
pub use report::{Report, Row};

const NODES: [&str; 2] = ["node0", "node1"];
const VOLUME: &str = "pvc-demo";
const FS_TYPE: &str = "ext4";

/// Plays the demo on the running lab, on Vagrant's machines, or on a new lab that ends with it.
pub fn run() -> Result<Report> {
    let wanted = machines(1, 2);
    let lab_runs = Lab::attach().is_ok() || vagrant::have_started(&wanted);
    if !lab_runs {
        forecast::print(
            "The demo starts three virtual machines: the storage host storage0, and node0 and node1, which use its volumes.\n\
             It creates a volume, writes to it on node0, moves it to node1 by force, reads it there, and deletes it.",
        )?;
    }
    let driver = match lab_runs {
        true => test_programs::driver()?,
        false => image::ensure_beside(test_programs::driver)?,
    };
    vagrant::with_lab(&wanted, |lab| {
        progress::part("copying the driver to the machines", || {
            install_everywhere(lab, &driver, DRIVER)
        })?;
        play(lab)
    })
}

/// Leaves the machines clean and the drivers stopped.
fn play(lab: &Lab) -> Result<Report> {
    let nodes = NODES.map(|name| Member::node(lab, name));
    let storage = Member::storage(lab);
    let members = [&storage, &nodes[0], &nodes[1]];
    progress::part("starting the driver on each machine", || {
        in_parallel(&nodes, |node| scrub(node.vm()))?;
        scrub(storage.vm())?;
        in_parallel(&members, |member| member.start())
    })?;
    let mut demo = Demo {
        lab,
        drivers: BTreeMap::new(),
        calls: Vec::new(),
    };
    for member in members {
        demo.drivers.insert(member.vm().name(), member.csi()?);
    }
    let outcome = demo.play();
    let steps = demo.steps();
    in_parallel(&members, |member| member.stop())?;
    let (checksum, fenced) = outcome?;
    assert_clean(lab, &[STORAGE, NODES[0], NODES[1]])?;
    Ok(Report {
        steps: steps?,
        calls: demo.calls,
        checksum,
        fenced,
    })
}

struct Demo<'a> {
    lab: &'a Lab,
    /// The drivers' sockets, by the names of their machines.
    drivers: BTreeMap<&'a str, Csi>,
    calls: Vec<Row>,
}

/// The demo's volume, and its paths on every node.
struct Volume {
    id: String,
    staging: String,
    target: String,
}

impl Demo<'_> {
    /// Gives the checksum of the data, and the error of a fenced write.
    fn play(&mut self) -> Result<(String, String)> {
        let [first, second] = NODES;
        let volume = progress::part("creating a volume of 1 GiB with ext4", || self.create())?;
        let written = progress::part("mounting it on node0, and writing 16 MiB", || {
            self.mount(first, &volume)?;
            self.write(first, &volume)
        })?;
        let error = progress::part(
            "fencing node0: it loses the volume, which is still mounted there",
            || self.fence(first, &volume),
        )?;
        progress::part(
            "mounting it on node1, and reading what node0 has written",
            || {
                self.mount(second, &volume)?;
                self.check(second, &volume, &written)
            },
        )?;
        progress::part("unmounting it on both, and deleting it", || {
            self.unmount(second, &volume)?;
            self.unpublish(second, &volume)?;
            self.unmount(first, &volume)?;
            self.call("DeleteVolume", STORAGE, |csi| csi.delete(&volume.id))
        })?;
        Ok((written, error))
    }

    fn create(&mut self) -> Result<Volume> {
        let wanted = Wanted::named(VOLUME).fs(FS_TYPE);
        let created = self.call("CreateVolume", STORAGE, |csi| csi.create(&wanted))?;
        let id = created.volume_id;
        Ok(Volume {
            staging: staging_path(&id),
            target: target_path(&id, "demo"),
            id,
        })
    }

    fn mount(&mut self, node: &str, volume: &Volume) -> Result<()> {
        let Volume {
            id,
            staging,
            target,
        } = volume;
        let folders = format!("mkdir -p {staging} $(dirname {target})");
        self.lab.vm(node).ok(&folders)?;
        let context = self.call("ControllerPublishVolume", STORAGE, |csi| {
            csi.controller_publish(id, node, FS_TYPE)
        })?;
        self.call("NodeStageVolume", node, |csi| {
            csi.stage(id, &context, staging, FS_TYPE)
        })?;
        self.call("NodePublishVolume", node, |csi| {
            csi.publish(id, &context, staging, target, FS_TYPE, false)
        })
    }

    fn unmount(&mut self, node: &str, volume: &Volume) -> Result<()> {
        let Volume {
            id,
            staging,
            target,
        } = volume;
        self.call("NodeUnpublishVolume", node, |csi| csi.unpublish(id, target))?;
        self.call("NodeUnstageVolume", node, |csi| csi.unstage(id, staging))
    }

    fn unpublish(&mut self, node: &str, volume: &Volume) -> Result<()> {
        self.call("ControllerUnpublishVolume", STORAGE, |csi| {
            csi.controller_unpublish(&volume.id, node)
        })
    }

    /// Gives the checksum of what it has written.
    fn write(&self, node: &str, volume: &Volume) -> Result<String> {
        let file = format!("{}/data", volume.target);
        self.lab.vm(node).ok(&format!(
            "dd if=/dev/urandom of={file} bs=1M count=16 conv=fsync status=none"
        ))?;
        self.checksum(node, &file)
    }

    fn checksum(&self, node: &str, file: &str) -> Result<String> {
        let line = self.lab.vm(node).ok(&format!("sha256sum {file}"))?;
        let sum = line.split_whitespace().next();
        Ok(sum.context("sha256sum printed nothing")?.to_owned())
    }

    /// Takes the volume away from a node that still has it mounted, and gives the error of a write there.
    fn fence(&mut self, node: &str, volume: &Volume) -> Result<String> {
        self.unpublish(node, volume)?;
        let late = self.lab.vm(node).run(&format!(
            "timeout 30 dd if=/dev/zero of={}/late bs=4k count=1 oflag=direct status=none",
            volume.target
        ))?;
        ensure!(
            late.status != 0,
            "{node} could still write after it was fenced"
        );
        let error = late.stderr.lines().last();
        Ok(error.unwrap_or("no answer").trim().to_owned())
    }

    /// Checks that a node reads what was written before the fence, and nothing that was written after it.
    fn check(&self, node: &str, volume: &Volume, written: &str) -> Result<()> {
        let read = self.checksum(node, &format!("{}/data", volume.target))?;
        ensure!(
            read == written,
            "{node} read data with checksum {read}, but {written} was written"
        );
        let late = format!("test -e {}/late", volume.target);
        ensure!(
            self.lab.vm(node).run(&late)?.status != 0,
            "a write after the fence reached the volume"
        );
        Ok(())
    }

    /// Calls the driver on a machine, and notes how long the call took.
    fn call<T>(
        &mut self,
        name: &str,
        host: &str,
        call: impl FnOnce(&Csi) -> Result<T, Status>,
    ) -> Result<T> {
        let begin = Instant::now();
        let outcome = call(&self.drivers[host]);
        let ms = begin.elapsed().as_secs_f64() * 1e3;
        self.calls.push(Row {
            call: name.to_owned(),
            name: name.to_owned(),
            host: host.to_owned(),
            ms,
        });
        outcome
            .map_err(|status| anyhow!("{:?}: {}", status.code(), status.message()))
            .with_context(|| format!("{name} on {host}"))
    }

    /// The steps in the drivers' own timelines. Calls are in the order in which they began.
    fn steps(&self) -> Result<Vec<Row>> {
        let mut operations: Vec<(&str, Operation)> = Vec::new();
        for (host, csi) in &self.drivers {
            let of_host = csi.operations(VOLUME);
            let of_host = of_host
                .map_err(|status| anyhow!("no timeline from {host}: {}", status.message()))?;
            operations.extend(of_host.into_iter().map(|operation| (*host, operation)));
        }
        ensure!(
            !operations.is_empty(),
            "the drivers have no timeline of {VOLUME}"
        );
        operations.sort_by_key(|(_, operation)| operation.started_unix_nanos);
        let mut rows = Vec::new();
        for (host, operation) in operations {
            for step in operation.steps {
                rows.push(Row {
                    call: operation.name.clone(),
                    name: step.name,
                    host: host.to_owned(),
                    ms: step.duration_nanos as f64 / 1e6,
                });
            }
        }
        Ok(rows)
    }
}
