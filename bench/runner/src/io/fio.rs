//! The jobs of fio.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use anyhow::{Context, Result};
use serde::Deserialize;

use super::series::{Series, turns};
use super::volumes::Mounted;

/// A kind of load.
#[derive(Debug, Clone, Copy)]
pub(super) struct Job {
    pub(super) name: &'static str,
    options: &'static str,
    /// The name of its file in the volume.
    file: &'static str,
}

const fn job(name: &'static str, options: &'static str) -> Job {
    Job {
        name,
        options,
        file: "data",
    }
}

/// A buffered write with `O_DSYNC` is a write and an fdatasync in one system call, so fio measures the two together.
pub(super) const COMMIT: Job = job("commit 4 KiB", "--rw=write --bs=4k --sync=dsync");
pub(super) const LARGE_COMMIT: Job = job("commit 64 KiB", "--rw=write --bs=64k --sync=dsync");
pub(super) const APPEND: Job = Job {
    name: "commit 4 KiB to a growing file",
    options: "--rw=write --bs=4k --sync=dsync --fallocate=none --create_on_open=1 --unlink=1",
    file: "log",
};
pub(super) const RANDOM_READ: Job = job(
    "random read 4 KiB, 8 at once",
    "--rw=randread --bs=4k --direct=1 --ioengine=libaio --iodepth=8",
);
pub(super) const RANDOM_WRITE: Job = job(
    "random write 4 KiB, 8 at once",
    "--rw=randwrite --bs=4k --direct=1 --ioengine=libaio --iodepth=8",
);
pub(super) const READ: Job = job("sequential read 1 MiB", "--rw=read --bs=1m --direct=1");
pub(super) const WRITE: Job = job("sequential write 1 MiB", "--rw=write --bs=1m --direct=1");
/// The two jobs that depend on read-ahead. They do a fixed amount of work, and give the kernel no hint, like most programs.
pub(super) const BUFFERED_READ: Job = job(
    "buffered read of a whole file",
    "--rw=read --bs=1m --fadvise_hint=0 --time_based=0 --runtime=0",
);
pub(super) const MAPPED_READ: Job = job(
    "four page faults in a mapped file",
    "--rw=randread --bs=4k --ioengine=mmap --fadvise_hint=0 --time_based=0 --runtime=0 --io_size=16k",
);
pub(super) const PARALLEL_READ: Job = job(
    "random read 4 KiB, 4 threads",
    "--rw=randread --bs=4k --direct=1 --numjobs=4",
);
pub(super) const DEEP_WRITE: Job = job(
    "sequential write 128 KiB, 16 at once",
    "--rw=write --bs=128k --direct=1 --ioengine=libaio --iodepth=16",
);

pub(super) const CROWDED_WRITE: Job = job(
    "random write 4 KiB, 64 at once",
    "--rw=randwrite --bs=4k --direct=1 --ioengine=libaio --iodepth=64",
);

/// fio drops the file from the page cache before each round. The storage host keeps it in the ARC.
const FIO: &str = "fio --thread --group_reporting --output-format=json+ --randrepeat=0 --size=16m --time_based --runtime=500ms";

#[derive(Deserialize)]
struct Output {
    jobs: Vec<Round>,
}

#[derive(Deserialize)]
struct Round {
    read: Direction,
    write: Direction,
}

#[derive(Deserialize)]
struct Direction {
    /// In milliseconds.
    runtime: f64,
    lat_ns: Latencies,
}

#[derive(Deserialize)]
struct Latencies {
    #[serde(default)]
    bins: BTreeMap<u64, u64>,
}

/// Writes the file that the jobs use, so that they neither read holes nor allocate blocks.
pub(super) fn fill(volume: &Mounted<'_>) -> Result<()> {
    let folder = &volume.folder;
    volume.vm.ok(&format!(
        "[ -e /tmp/random ] || head -c 16M /dev/urandom > /tmp/random; dd if=/tmp/random of={folder}/data bs=1M oflag=direct conv=fsync"
    )).map(drop)
}

impl Job {
    /// The command that runs the job once on each of these volumes, one after the other, with further options.
    pub(super) fn command<'a>(
        self,
        volumes: impl IntoIterator<Item = &'a Mounted<'a>>,
        options: &str,
    ) -> String {
        let mut command = format!(
            "{FIO} --lat_percentiles=1 --clat_percentiles=0 {} {options}",
            self.options
        );
        for volume in volumes {
            let _ = write!(
                command,
                " --name=round --stonewall --filename={}/{}",
                volume.folder, self.file
            );
        }
        command
    }

    /// Lets volumes of one machine take turns. One process runs all rounds, because an emulated machine needs long to start fio.
    pub(super) fn run(self, volumes: &[Mounted<'_>], rounds: usize) -> Result<Vec<Series>> {
        let order: Vec<usize> = turns(volumes.len(), rounds).collect();
        let output = volumes[0]
            .vm
            .ok(&self.command(order.iter().map(|index| &volumes[*index]), ""))?;
        let mut all = volumes
            .iter()
            .map(|volume| Series::new(&volume.name))
            .collect::<Result<Vec<_>>>()?;
        for (index, round) in order.into_iter().zip(parse(&output)?) {
            round.add_to(&mut all[index])?;
        }
        Ok(all)
    }

    /// Adds one round of so many seconds to a series.
    pub(super) fn run_once(
        self,
        volume: &Mounted<'_>,
        seconds: u32,
        series: &mut Series,
    ) -> Result<()> {
        let output = volume
            .vm
            .ok(&self.command([volume], &format!("--runtime={seconds}")))?;
        parse(&output)?
            .into_iter()
            .try_for_each(|round| round.add_to(series))
    }
}

fn parse(output: &str) -> Result<Vec<Round>> {
    let parsed: Output = serde_json::from_str(output)
        .with_context(|| format!("read the report of fio: {output:.300}"))?;
    Ok(parsed.jobs)
}

impl Round {
    fn add_to(self, series: &mut Series) -> Result<()> {
        let seconds = self.read.runtime.max(self.write.runtime) / 1e3;
        series.add_round(
            seconds,
            self.read
                .lat_ns
                .bins
                .into_iter()
                .chain(self.write.lat_ns.bins),
        )
    }
}
