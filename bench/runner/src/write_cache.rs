//! `cargo lab bench --write-cache`: what write-through costs, by fio on a node, as a ratio to write-back in the same run.

use std::fmt::Write as _;

use anyhow::{Context, Result};
use serde::Serialize;
use serde_json::Value;
use zvolt_bench::job::RAW;
use zvolt_lab::fleet::{Member, scrub, staging_path, target_path};
use zvolt_lab::install::{DRIVER, install_everywhere};
use zvolt_lab::machine::large_machines;
use zvolt_lab::orchestrator::Wanted;
use zvolt_lab::vagrant::with_lab;
use zvolt_lab::{Lab, test_programs};
use zvolt_support::progress;

use super::measure::NODE;

/// What is measured, with the options of fio.
const JOBS: [(&str, &str); 4] = [
    (
        "4 KiB, each with fdatasync",
        "--rw=randwrite --bs=4k --fdatasync=1",
    ),
    ("4 KiB, one at a time", "--rw=randwrite --bs=4k"),
    (
        "4 KiB, 16 at a time",
        "--rw=randwrite --bs=4k --ioengine=libaio --iodepth=16",
    ),
    ("1 MiB, one at a time", "--rw=write --bs=1m"),
];
/// How often each job runs on each volume, in turn.
const ROUNDS: usize = 5;

/// The writes per second of one job, as medians.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Cost {
    job: &'static str,
    write_through: f64,
    write_back: f64,
}

/// Runs all jobs.
pub fn measure() -> Result<Vec<Cost>> {
    // No request passes through the driver, so it need not be optimised.
    let driver = test_programs::driver()?;
    with_lab(&large_machines(1, 1), |lab| {
        install_everywhere(lab, &driver, DRIVER)?;
        let members = [Member::node(lab, NODE), Member::storage(lab)];
        for member in &members {
            scrub(member.vm())?;
            member.start()?;
        }
        let costs = measure_on(lab, &members);
        members.iter().try_for_each(|member| scrub(member.vm()))?;
        costs
    })
}

fn measure_on(lab: &Lab, [node, storage]: &[Member<'_>; 2]) -> Result<Vec<Cost>> {
    let (socket, controller, vm) = (node.csi()?, storage.csi()?, lab.vm(NODE));
    let mut devices = Vec::new();
    for sync in ["always", "standard"] {
        let wanted = Wanted::named(&format!("pvc-bench-{sync}")).fs(RAW);
        let id = controller
            .create(&wanted.parameter("sync", sync))?
            .volume_id;
        let context = controller.controller_publish(&id, NODE, RAW)?;
        let (staging, target) = (staging_path(&id), target_path(&id, "fio"));
        vm.ok(&format!("mkdir -p {staging} $(dirname {target})"))?;
        socket.stage(&id, &context, &staging, RAW)?;
        socket.publish(&id, &context, &staging, &target, RAW, false)?;
        devices.push(target);
    }
    let run = |options: &str, device: &str| {
        // Neither volume may pay for what the other has left in the cache.
        storage.vm().ok("zpool sync")?;
        let report = vm.ok(&format!(
            "fio --name=job --filename={device} --size=256m --direct=1 --time_based --runtime=6 --end_fsync=1 \
             --output-format=json {options}"
        ))?;
        let report: Value = serde_json::from_str(&report).context("read the report of fio")?;
        let iops = report["jobs"][0]["write"]["iops"].as_f64();
        iops.context("the report of fio has no writes")
    };
    let cost = |(job, options): (&'static str, &str)| {
        let mut rates = [Vec::new(), Vec::new()];
        for _ in 0..ROUNDS {
            for (rates, device) in rates.iter_mut().zip(&devices) {
                rates.push(run(options, device)?);
            }
        }
        let [write_through, write_back] = rates.map(|mut rates| {
            rates.sort_by(f64::total_cmp);
            rates[ROUNDS / 2]
        });
        Ok(Cost {
            job,
            write_through,
            write_back,
        })
    };
    let jobs = JOBS.into_iter();
    jobs.map(|job| progress::part(job.0, || cost(job)))
        .collect()
}

/// A table of the costs.
pub fn table(costs: &[Cost]) -> String {
    let mut text = format!(
        "{:<28} write-through  write-back  ratio\n",
        "writes per second"
    );
    for cost in costs {
        let (through, back) = (cost.write_through, cost.write_back);
        let ratio = through / back;
        let _ = writeln!(
            text,
            "{:<28} {through:>13.0} {back:>11.0} {ratio:>6.2}",
            cost.job
        );
    }
    text
}
