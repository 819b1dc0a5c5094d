//! Counts what a commit costs, in numbers that do not depend on the speed of the hardware.

use anyhow::{Result, ensure};
use serde::Serialize;
use zvolt_lab::Vm;

use super::fio::Job;
use super::volumes::Mounted;

/// The number of commits over which the counts are averaged.
pub(super) const COMMITS: u32 = 200;

/// Averages for one commit.
#[derive(Debug, Clone, Copy, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Counts {
    /// The TCP segments with data that the node has received. While it only writes, each is the answer to one request.
    pub(super) round_trips: f64,
    /// The blocks that ZFS has written for its intent log, including the data that it has written beside the log.
    pub(super) log_writes: f64,
}

/// Counts for a job of fio that commits.
pub(super) fn of_job(storage: &Vm, volume: &Mounted<'_>, job: Job) -> Result<Counts> {
    let options = format!("--time_based=0 --runtime=0 --number_ios={COMMITS}");
    of_command(storage, volume, &job.command([volume], &options))
}

/// Counts for a shell command that commits [`COMMITS`] times.
pub(super) fn of_command(storage: &Vm, volume: &Mounted<'_>, command: &str) -> Result<Counts> {
    let read = || -> Result<[f64; 2]> {
        let segments = match volume.port {
            Some(port) => sum(&volume.vm.ok(&format!(
                "ss -tinH dport = {port} | grep -oP 'data_segs_in:\\K\\d+'"
            ))?)?,
            None => 0.0,
        };
        let writes = storage.ok("grep -oP 'itx_(metaslab_normal|metaslab_slog|indirect)_count +4 +\\K\\d+' /proc/spl/kstat/zfs/zil")?;
        Ok([segments, sum(&writes)?])
    };
    // The log's counters are those of the whole host, so no other volume may have anything left to write.
    storage.ok("sync")?;
    volume.vm.ok("sync")?;
    let before = read()?;
    volume.vm.ok(command)?;
    let after = read()?;
    let [round_trips, log_writes] =
        [0, 1].map(|index| (after[index] - before[index]) / f64::from(COMMITS));
    ensure!(
        log_writes > 0.9,
        "the commits on {} were not all written to the log of ZFS: {log_writes} writes for each",
        volume.name
    );
    Ok(Counts {
        round_trips,
        log_writes,
    })
}

fn sum(lines: &str) -> Result<f64> {
    lines.lines().map(|line| Ok(line.parse::<f64>()?)).sum()
}
