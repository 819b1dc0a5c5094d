//! Compares the ways in which a volume can reach a pod, and judges NVMe/TCP by the export by hand.

use anyhow::Result;
use zvolt_lab::fleet::STORAGE;
use zvolt_support::progress;
use zvolt_support::threads::in_parallel;

use super::counts::{self, Counts};
use super::fio::{
    self, APPEND, BUFFERED_READ, COMMIT, LARGE_COMMIT, MAPPED_READ, RANDOM_READ, RANDOM_WRITE,
    READ, WRITE,
};
use super::pgbench;
use super::report::Report;
use super::series::Series;
use super::volumes::{Export, Mounted, Volumes};
use crate::bars::{Bar, Figure};
use crate::measure::NODE;

/// The largest share of the time by hand that a commit may take, and that any other job may take.
const COMMIT_BAR: f64 = 0.8;
const OTHER_BAR: f64 = 1.05;

/// Three pairs, each on one machine. The bars compare the first pair.
fn mount_all<'a>(volumes: &Volumes<'a>) -> Result<[Mounted<'a>; 6]> {
    let with_cache = Export {
        zvol: "-o sync=standard",
        ..Export::DURABLE
    };
    let all = [
        volumes.by_hand("by hand", Export::DURABLE)?,
        volumes.block("zvolt, --skip-flushes", NODE, &[])?,
        volumes.by_hand("by hand, with a write cache", with_cache)?,
        volumes.shared("zvolt, NFS", &[])?,
        volumes.zvol("the zvol on its host")?,
        volumes.block("zvolt, local attach", STORAGE, &[])?,
    ];
    all[1].wait_for_write_through()?;
    Ok(all)
}

pub(super) fn jobs(volumes: &Volumes<'_>, rounds: usize, report: &mut Report) -> Result<()> {
    let all = progress::part("making the volumes", || mount_all(volumes))?;
    all.iter().try_for_each(fio::fill)?;
    let commits = [COMMIT, LARGE_COMMIT, APPEND].map(|job| (job, true));
    let others = [
        RANDOM_READ,
        RANDOM_WRITE,
        READ,
        WRITE,
        BUFFERED_READ,
        MAPPED_READ,
    ]
    .map(|job| (job, false));
    for (job, is_commit) in commits.into_iter().chain(others) {
        progress::part(job.name, || {
            let mut series = Vec::new();
            for (pair, rounds) in
                all.chunks(2)
                    .zip([rounds, rounds.div_ceil(4), rounds.div_ceil(4)])
            {
                volumes.storage().ok("zpool sync")?;
                series.extend(job.run(pair, rounds)?);
            }
            let counted = all
                .iter()
                .filter(|_| is_commit)
                .map(|volume| counts::of_job(volumes.storage(), volume, job));
            let counted = counted.collect::<Result<Vec<_>>>()?;
            report.add_table(job.name, &series, &counted);
            report.add_figure(match job.name == COMMIT.name {
                true => commit_figure(job.name, &series, &counted),
                false => figure(job.name, &series, OTHER_BAR, ""),
            });
            Ok(())
        })?;
    }
    Ok(())
}

pub(super) fn pgbench(volumes: &Volumes<'_>, rounds: usize, report: &mut Report) -> Result<()> {
    let all = progress::part("making the volumes", || mount_all(volumes))?;
    progress::part("installing PostgreSQL", || {
        in_parallel(&[all[0].vm, volumes.storage()], |vm| pgbench::prepare(vm))
    })?;
    let (series, counted) =
        progress::part("pgbench", || pgbench::run(volumes.storage(), &all, rounds))?;
    report.add_table("pgbench", &series, &counted);
    report.add_figure(commit_figure("pgbench", &series, &counted));
    Ok(())
}

fn figure(name: &str, series: &[Series], bar: f64, remark: &str) -> Figure {
    let [low, median, high] = series[1].ratio_to(&series[0]);
    Figure::new(
        name,
        median,
        Bar::AtMost(bar),
        &format!("quartiles {low:.2} and {high:.2}{remark}"),
    )
}

/// A commit may take longer than [`COMMIT_BAR`] only if it is down to one round trip, since nothing is left to remove then.
fn commit_figure(name: &str, series: &[Series], counted: &[Counts]) -> Figure {
    let [by_hand, own] = [0, 1].map(|index| counted[index].round_trips);
    let trips = format!("; {own:.2} round trips, {by_hand:.2} by hand");
    let strict = figure(name, series, COMMIT_BAR, &trips);
    // The count includes keep-alives, and the commits of ext4's journal every five seconds.
    if strict.is_ok() || own > 1.1 {
        return strict;
    }
    figure(
        name,
        series,
        OTHER_BAR,
        &format!("{trips}; over {COMMIT_BAR}, but only one round trip is left"),
    )
}
