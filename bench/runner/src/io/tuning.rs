//! Changes one setting at a time, to find the defaults and the classes. The first value of each is the default of the kernel or ZFS.

use anyhow::Result;
use zvolt_support::progress;

use super::counts;
use super::fio::{
    self, BUFFERED_READ, COMMIT, DEEP_WRITE, Job, LARGE_COMMIT, MAPPED_READ, PARALLEL_READ,
    RANDOM_READ, RANDOM_WRITE, READ, WRITE,
};
use super::report::Report;
use super::series::{Series, turns};
use super::volumes::{Export, Mounted, Volumes};

struct Trials<'a, 'lab> {
    volumes: &'a Volumes<'lab>,
    rounds: usize,
    report: &'a mut Report,
}

impl<'lab> Trials<'_, 'lab> {
    /// Runs jobs on volumes that differ in one setting. The round trips and log writes of `commits` are counted, too.
    fn compare(
        &mut self,
        setting: &str,
        variants: impl IntoIterator<Item = Result<Mounted<'lab>>>,
        commits: &[Job],
        others: &[Job],
    ) -> Result<()> {
        let storage = self.volumes.storage();
        progress::part(setting, || {
            let variants = variants.into_iter().collect::<Result<Vec<_>>>()?;
            variants.iter().try_for_each(fio::fill)?;
            for (index, job) in commits.iter().chain(others).enumerate() {
                storage.ok("zpool sync")?;
                let series = job.run(&variants, self.rounds)?;
                let counted = variants
                    .iter()
                    .filter(|_| index < commits.len())
                    .map(|volume| counts::of_job(storage, volume, *job));
                self.report.add_table(
                    &format!("{setting}: {}", job.name),
                    &series,
                    &counted.collect::<Result<Vec<_>>>()?,
                );
            }
            Ok(())
        })
    }

    /// The number of threads is that of the whole server, so one volume is measured with each number in turn.
    fn nfs_threads(&mut self) -> Result<()> {
        let volume = self.volumes.shared("NFS", &[])?;
        fio::fill(&volume)?;
        let (storage, threads) = (self.volumes.storage(), ["16", "64"]);
        storage.ok("mountpoint -q /proc/fs/nfsd || mount -t nfsd nfsd /proc/fs/nfsd")?;
        let mut series = [Series::new(threads[0])?, Series::new(threads[1])?];
        for index in turns(threads.len(), self.rounds) {
            storage.ok(&format!("echo {} > /proc/fs/nfsd/threads", threads[index]))?;
            fio::CROWDED_WRITE.run_once(&volume, 1, &mut series[index])?;
        }
        self.report.add_table(
            &format!("NFS threads: {}", fio::CROWDED_WRITE.name),
            &series,
            &[],
        );
        Ok(())
    }
}

pub(super) fn settings(volumes: &Volumes<'_>, rounds: usize, report: &mut Report) -> Result<()> {
    let mut trials = Trials {
        volumes,
        rounds,
        report,
    };
    let inline = |kib: i32| {
        volumes.by_hand(
            &format!("{kib} KiB"),
            Export {
                inline_bytes: kib << 10,
                ..Export::DURABLE
            },
        )
    };
    trials.compare(
        "inline_data_size",
        [16, 128, 1024].map(inline),
        &[LARGE_COMMIT],
        &[DEEP_WRITE, WRITE],
    )?;

    let zvol = |property: &str, value: &str| {
        let zvol = &format!("{} -o {property}={value}", Export::DURABLE.zvol);
        volumes.by_hand(
            value,
            Export {
                zvol,
                ..Export::DURABLE
            },
        )
    };
    let sizes = ["16k", "4k", "64k", "128k"].map(|size| zvol("volblocksize", size));
    trials.compare(
        "volblocksize",
        sizes,
        &[COMMIT],
        &[RANDOM_WRITE, READ, WRITE],
    )?;
    let uncached = ["16k", "4k", "64k", "128k"]
        .map(|size| zvol("primarycache=metadata -o volblocksize", size));
    trials.compare(
        "volblocksize, data not in the ARC",
        uncached,
        &[],
        &[RANDOM_READ, RANDOM_WRITE],
    )?;
    let biases = ["latency", "throughput"].map(|bias| zvol("logbias", bias));
    trials.compare("logbias", biases, &[COMMIT, LARGE_COMMIT], &[WRITE])?;

    let ahead = [65536, 128, 2048, 8192].map(|kib| {
        with_read_ahead(
            volumes.by_hand(&format!("{kib} KiB"), Export::DURABLE)?,
            kib,
        )
    });
    trials.compare("read-ahead", ahead, &[], &[BUFFERED_READ, MAPPED_READ])?;
    let ahead = [128, 512, 2048]
        .map(|kib| with_read_ahead(volumes.shared(&format!("{kib} KiB"), &[])?, kib));
    trials.compare("NFS read-ahead", ahead, &[], &[BUFFERED_READ, MAPPED_READ])?;
    let sizes = [
        volumes.shared("the server's largest", &[]),
        volumes.shared("64 KiB", &["rsize=65536", "wsize=65536"]),
    ];
    trials.compare("NFS rsize and wsize", sizes, &[], &[READ, WRITE])?;
    progress::part("NFS threads", || trials.nfs_threads())
}

fn with_read_ahead(volume: Mounted<'_>, kib: u32) -> Result<Mounted<'_>> {
    // The rules of udev set it too.
    volume.vm.ok("udevadm settle")?;
    volume.set_read_ahead(kib)?;
    Ok(volume)
}

pub(super) fn queues(volumes: &Volumes<'_>, rounds: usize, report: &mut Report) -> Result<()> {
    let variants = [("one for each CPU", ""), ("one", "--nr-io-queues=1")];
    let variants = variants.map(|(name, connect)| {
        volumes.by_hand(
            name,
            Export {
                connect,
                ..Export::DURABLE
            },
        )
    });
    Trials {
        volumes,
        rounds,
        report,
    }
    .compare("I/O queues", variants, &[COMMIT], &[PARALLEL_READ])
}
