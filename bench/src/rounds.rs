//! Runs a job round by round. In each round all sides take a turn, so that temporary load on the machine affects all of
//! them.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::thread;

use anyhow::{Context, Result, bail};
use rustix::fs::OFlags;
use zvolt_kernel::block;
use zvolt_kernel::nvme::{self, HostIdentity};
use zvolt_kernel::nvmet::Target;
use zvolt_kernel::probe::FsKind;
use zvolt_kernel::zfs::Zfs;

use crate::baseline;
use crate::driver::Driver;
use crate::floor::{attach, create, shared, target};
use crate::job::{Job, Volume, Work};
use crate::sample::{Sample, Side, Stopwatch};

/// The configfs tree of the NVMe target.
pub const NVMET: &str = "/sys/kernel/config/nvmet";
/// I/O queues per controller: the default of the driver.
pub const QUEUES: u32 = 4;
/// How many bytes a read has.
const BLOCK: usize = 4096;
/// How many reads make a sample.
const READS: u64 = 200;

/// Receives each sample as soon as it is measured.
type Report<'a> = &'a mut dyn FnMut(Sample) -> Result<()>;

/// Runs the job, and passes each sample to `report`.
pub fn run(job: &Job, report: Report<'_>) -> Result<()> {
    // Only `Work::Export` needs no driver.
    let driver = || Driver::connect(&job.socket);
    let round_count = job.rounds;
    match &job.work {
        Work::Remote {
            volume,
            warm,
            children,
        } => measure_remote(
            &driver()?,
            round_count,
            volume,
            warm.as_deref(),
            *children,
            report,
        ),
        Work::AtOnce { volumes, numbers } => {
            measure_at_once(&driver()?, round_count, volumes, numbers, report)
        }
        Work::Storm(volumes) => measure_storm(&driver()?, round_count, volumes, report),
        Work::Warm(volume) => measure_warm(&driver()?, round_count, volume, report),
        Work::Local(volume) => measure_local(&driver()?, round_count, volume, report),
        Work::Shared(volume) => measure_shared(&driver()?, round_count, volume, report),
        Work::Authenticated(volumes) => {
            measure_authenticated(&driver()?, round_count, volumes, report)
        }
        Work::Admit {
            volume,
            node,
            host_nqn,
        } => measure_admit(&driver()?, round_count, volume, (node, host_nqn), report),
        Work::Create {
            pool,
            size,
            fs_type,
            port,
        } => {
            let wanted = volume_spec(pool, *size, fs_type, *port)?;
            measure_create(&driver()?, round_count, (pool, fs_type), &wanted, report)
        }
        Work::Export { zvols } => {
            let (nvmet, devices) = (Target::at(NVMET), target::devices(zvols)?);
            run_rounds(
                round_count,
                &mut [&mut || target::export(&nvmet, &devices)],
                report,
            )
        }
    }
}

fn measure_remote(
    driver: &Driver,
    round_count: u32,
    volume: &Volume,
    warm: Option<&Volume>,
    children: bool,
    report: Report<'_>,
) -> Result<()> {
    let host = host_identity(driver, volume)?;
    let udev_rules = UdevRules::read();
    let mut cold = || {
        udev_rules.install()?;
        let [attached, detached] = attach_and_detach(driver, volume)?;
        Ok(vec![attached, detached, driver.probe()?])
    };
    let mut warm = || {
        let Some(volume) = warm else {
            return Ok(Vec::new());
        };
        udev_rules.install()?;
        let [attached, detached] = attach_and_detach(driver, volume)?;
        Ok(vec![
            attached.renamed("warm attach"),
            detached.renamed("warm detach"),
        ])
    };
    let mut floor = || {
        udev_rules.remove()?;
        let (sample, controller) =
            after_prepare(volume, || attach::attach_remote(volume, &host, QUEUES))?;
        let detached = after_settle(|| attach::detach(volume, Some(&controller)))?;
        Ok(vec![sample, detached])
    };
    let mut by_children = || {
        udev_rules.remove()?;
        let sample = after_prepare(volume, || baseline::attach(volume, &host))?;
        Ok(vec![sample, after_settle(|| baseline::detach(volume))?])
    };
    let mut sides: Vec<Turn<'_>> = vec![&mut cold, &mut warm, &mut floor];
    if children {
        sides.push(&mut by_children);
    }
    let outcome = run_rounds(round_count, &mut sides, report);
    // After a failure too: nothing else would put the rules back before the driver starts again.
    udev_rules.install()?;
    outcome
}

fn measure_at_once(
    driver: &Driver,
    round_count: u32,
    volumes: &[Volume],
    numbers: &[usize],
    report: Report<'_>,
) -> Result<()> {
    let host = host_identity(driver, volumes.first().context("no volume")?)?;
    for number in numbers {
        let some = volumes.get(..*number).context("too few volumes")?;
        let mut driver = || attach_all_by_driver(driver, some);
        let mut floor = || attach_all_by_floor(some, &host);
        run_rounds(round_count, &mut [&mut driver, &mut floor], report)?;
    }
    Ok(())
}

fn measure_storm(
    driver: &Driver,
    round_count: u32,
    volumes: &[Volume],
    report: Report<'_>,
) -> Result<()> {
    let first = volumes.get(..1).context("no volume")?;
    let mut alone = || attach_all_by_driver(driver, first);
    let mut all = || attach_all_by_driver(driver, volumes);
    run_rounds(round_count, &mut [&mut alone, &mut all], report)
}

/// The first attach connects the node to the subsystem. Then the device is present, as that of a local volume is, and
/// the rest is measured in the same way.
fn measure_warm(
    driver: &Driver,
    round_count: u32,
    volume: &Volume,
    report: Report<'_>,
) -> Result<()> {
    attach_and_detach(driver, volume)?;
    let volume = Volume {
        device: Some(device_of(volume)?),
        ..volume.clone()
    };
    measure_local(driver, round_count, &volume, report)
}

/// The device of a volume that the node has over the network.
fn device_of(volume: &Volume) -> Result<PathBuf> {
    let sys = Path::new("/sys");
    for name in block::list(sys, "nvme")? {
        let found = nvme::namespace(sys, &name)?;
        if found.is_some_and(|namespace| namespace.uuid == Some(volume.uuid)) {
            return Ok(Path::new("/dev").join(name));
        }
    }
    bail!("the node has no namespace of {}", volume.id)
}

fn measure_authenticated(
    driver: &Driver,
    round_count: u32,
    volumes: &[Volume],
    report: Report<'_>,
) -> Result<()> {
    let turn = |volume: &Volume| {
        let method = volume.context.get("authentication");
        let method = method.and_then(|text| text.split('/').next());
        let method = method.unwrap_or("nothing");
        let attached = after_prepare(volume, || driver.attach(volume))?;
        let read = read_blocks(volume, &format!("read with {method}"))?;
        after_settle(|| driver.detach(volume))?;
        Ok(vec![
            attached.renamed(&format!("attach with {method}")),
            read,
        ])
    };
    let mut turns: Vec<_> = volumes.iter().map(|volume| || turn(volume)).collect();
    let mut sides: Vec<Turn<'_>> = turns.iter_mut().map(|t| t as Turn<'_>).collect();
    run_rounds(round_count, &mut sides, report)
}

/// Reads blocks from the volume's device, past the page cache. The sample has the mean time of one.
fn read_blocks(volume: &Volume, what: &str) -> Result<Sample> {
    let device = device_of(volume)?;
    let flags = i32::try_from(OFlags::DIRECT.bits())?;
    let file = File::options()
        .read(true)
        .custom_flags(flags)
        .open(&device)?;
    let mut buffer = vec![0; 2 * BLOCK];
    let start = buffer.as_ptr().align_offset(BLOCK);
    let block = &mut buffer[start..start + BLOCK];
    let watch = Stopwatch::start();
    for number in 0..READS {
        file.read_exact_at(block, number * BLOCK as u64)?;
    }
    let mut sample = watch.stop(Side::Driver, what);
    sample.nanos /= READS;
    Ok(sample)
}

fn measure_local(
    driver: &Driver,
    round_count: u32,
    volume: &Volume,
    report: Report<'_>,
) -> Result<()> {
    let mut driver = || Ok(attach_and_detach(driver, volume)?.into());
    let mut floor = || {
        let sample = after_prepare(volume, || attach::attach_local(volume))?;
        Ok(vec![sample, after_settle(|| attach::detach(volume, None))?])
    };
    run_rounds(round_count, &mut [&mut driver, &mut floor], report)
}

fn measure_shared(
    driver: &Driver,
    round_count: u32,
    volume: &Volume,
    report: Report<'_>,
) -> Result<()> {
    let mut driver = || Ok(attach_and_detach(driver, volume)?.into());
    let mut floor = || {
        let sample = after_prepare(volume, || shared::attach(volume))?;
        Ok(vec![sample, after_settle(|| attach::detach(volume, None))?])
    };
    let mut by_children = || {
        let sample = after_prepare(volume, || baseline::attach_shared(volume))?;
        let detached = after_settle(|| baseline::detach_shared(volume))?;
        Ok(vec![sample, detached])
    };
    let sides: &mut [Turn<'_>] = &mut [&mut driver, &mut floor, &mut by_children];
    run_rounds(round_count, sides, report)
}

fn measure_admit(
    driver: &Driver,
    round_count: u32,
    volume: &Volume,
    (node, host_nqn): (&str, &str),
    report: Report<'_>,
) -> Result<()> {
    let nvmet = Target::at(NVMET);
    let mut driver = || {
        let admitted = driver.admit(volume, node)?;
        Ok(vec![admitted, driver.expel(volume, node)?])
    };
    let dataset = volume
        .context
        .get("dataset")
        .context("the publish context has no dataset")?;
    let devices = target::devices(std::slice::from_ref(dataset))?;
    let mut floor = || target::admit_and_expel(&nvmet, &devices[0], host_nqn);
    run_rounds(round_count, &mut [&mut driver, &mut floor], report)
}

fn measure_create(
    driver: &Driver,
    round_count: u32,
    (pool, fs_type): (&str, &str),
    wanted: &create::VolumeSpec,
    report: Report<'_>,
) -> Result<()> {
    let (zfs, nvmet) = (Zfs::load()?, Target::at(NVMET));
    // After mkfs, udevd opens the zvol to probe it. The floor does not retry when a zvol is open, so it deletes only
    // when udevd is idle.
    let mut driver = || {
        let (created, id) = driver.create("pvc-bench-made", pool, wanted.size, fs_type)?;
        Ok(vec![created, after_settle(|| driver.delete(&id))?])
    };
    let mut floor = || {
        let created = create::create(&zfs, &nvmet, wanted)?;
        Ok(vec![
            created,
            after_settle(|| create::delete(&zfs, &nvmet, wanted))?,
        ])
    };
    run_rounds(round_count, &mut [&mut driver, &mut floor], report)
}

/// The udev rules that the driver has installed. They are removed while another side takes its turn.
struct UdevRules {
    /// `None` when the driver has installed none.
    content: Option<Vec<u8>>,
}

impl UdevRules {
    const FILE: &str = "/run/udev/rules.d/60-nvme-zvolt.rules";

    fn read() -> Self {
        Self {
            content: fs::read(Self::FILE).ok(),
        }
    }

    /// Puts the driver's rules back, and has udevd load them.
    fn install(&self) -> Result<()> {
        match &self.content {
            Some(content) if !Path::new(Self::FILE).exists() => {
                fs::write(Self::FILE, content)?;
                baseline::reload_udev()
            }
            _ => Ok(()),
        }
    }

    /// Removes the driver's rules, and has udevd forget them.
    fn remove(&self) -> Result<()> {
        match &self.content {
            Some(_) if Path::new(Self::FILE).exists() => {
                fs::remove_file(Self::FILE)?;
                baseline::reload_udev()
            }
            _ => Ok(()),
        }
    }
}

/// What one side does in a round.
type Turn<'a> = &'a mut dyn FnMut() -> Result<Vec<Sample>>;

/// Runs the rounds. Each round is begun by another side, and each turn waits until udevd has finished with the one
/// before.
fn run_rounds(round_count: u32, sides: &mut [Turn<'_>], report: Report<'_>) -> Result<()> {
    for round in 0..=round_count {
        for _ in 0..sides.len() {
            baseline::settle()?;
            let samples = sides[0]()?;
            // The first round only warms the caches for all sides.
            for sample in samples.into_iter().filter(|_| round > 0) {
                report(sample)?;
            }
            sides.rotate_left(1);
        }
        sides.rotate_left(1);
    }
    Ok(())
}

fn attach_and_detach(driver: &Driver, volume: &Volume) -> Result<[Sample; 2]> {
    let sample = after_prepare(volume, || driver.attach(volume))?;
    Ok([sample, after_settle(|| driver.detach(volume))?])
}

fn attach_all_by_driver(driver: &Driver, volumes: &[Volume]) -> Result<Vec<Sample>> {
    volumes.iter().try_for_each(prepare)?;
    let samples = driver.attach_all(volumes)?;
    for volume in volumes {
        driver.detach(volume)?;
    }
    Ok(name_by_count(samples))
}

fn attach_all_by_floor(volumes: &[Volume], host: &HostIdentity) -> Result<Vec<Sample>> {
    volumes.iter().try_for_each(prepare)?;
    let attached = thread::scope(|scope| {
        let threads: Vec<_> = volumes
            .iter()
            .map(|volume| scope.spawn(|| attach::attach_remote(volume, host, QUEUES)))
            .collect();
        let joined = threads.into_iter().map(|t| match t.join() {
            Ok(done) => done,
            Err(_) => bail!("a thread panicked"),
        });
        joined.collect::<Result<Vec<_>>>()
    })?;
    let mut samples = Vec::new();
    for (volume, (sample, controller)) in volumes.iter().zip(attached) {
        samples.push(sample);
        attach::detach(volume, Some(&controller))?;
    }
    Ok(name_by_count(samples))
}

/// Adds the number of volumes to the names of the samples.
fn name_by_count(samples: Vec<Sample>) -> Vec<Sample> {
    let what = format!("attach x{}", samples.len());
    samples.into_iter().map(|s| s.renamed(&what)).collect()
}

/// Stages and publishes by `act`, after creating the directories that an orchestrator creates before its calls.
fn after_prepare<T>(volume: &Volume, act: impl FnOnce() -> Result<T>) -> Result<T> {
    prepare(volume)?;
    act()
}

/// Runs `act` when udevd is idle. In practice a volume is detached or deleted long after it was attached or created.
fn after_settle<T>(act: impl FnOnce() -> Result<T>) -> Result<T> {
    baseline::settle()?;
    act()
}

/// Creates the directories that an orchestrator creates before its calls.
fn prepare(volume: &Volume) -> Result<()> {
    fs::create_dir_all(volume.staging())?;
    let target = volume.target();
    let parent = target.parent().context("a target path has a parent")?;
    fs::create_dir_all(parent)?;
    Ok(())
}

/// The identity with which the driver connects to the target. It is read from the driver's controller while a volume is
/// attached.
fn host_identity(driver: &Driver, volume: &Volume) -> Result<HostIdentity> {
    after_prepare(volume, || driver.attach(volume))?;
    let mut controllers = nvme::controllers(Path::new("/sys"))?;
    controllers.retain(|c| c.subsystem_nqn == volume.nqn);
    let Some(found) = controllers.pop() else {
        bail!("the driver has staged {} without a controller", volume.id);
    };
    let identity = nvme::host_identity(Path::new("/sys"), &found.name)?;
    after_settle(|| driver.detach(volume))?;
    if found.host_nqn.ends_with("-tls") && found.portal() != Some(volume.portal) {
        bail!("the bare system calls cannot connect with TLS: name a pooled volume");
    }
    identity.context("the driver's controller is gone")
}

fn volume_spec(pool: &str, size: u64, fs_type: &str, port: u16) -> Result<create::VolumeSpec> {
    let kind = match fs_type {
        "ext4" => FsKind::Ext4,
        "xfs" => FsKind::Xfs,
        other => bail!("the floor cannot create a filesystem of type {other}"),
    };
    Ok(create::VolumeSpec {
        dataset: format!("{pool}/csi/block/bench-floor"),
        size,
        kind,
        nqn: "nqn.2014-08.org.nvmexpress:bench-floor".into(),
        port,
    })
}
