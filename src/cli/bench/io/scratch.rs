//! The scratch zvols of `zvolt bench --io --pool`, and their exports to this same machine.
//!
//! The driver cannot make these: in a cluster, a storage host cannot create volumes, and no host attaches its own volumes over NVMe/TCP.
//! Everything has a fixed name or address, by which the next run finds what a killed one has left.

use std::fs::File;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsconfig_set_string, fsmount,
    fsopen,
};
use uuid::Uuid;
use zvolt_bench::rounds::{NVMET, QUEUES};
use zvolt_kernel::format::{self, OldContent};
use zvolt_kernel::nvme::{self, ConnectOptions, HostIdentity, Transport};
use zvolt_kernel::nvmet::{CONTROLLER_IDS, NamespaceSpec, PortSpec, SubsystemSpec, Target};
use zvolt_kernel::probe::FsKind;
use zvolt_kernel::uevent::{Received, UeventSocket};
use zvolt_kernel::zfs::{self, Zfs, ZvolSpec};
use zvolt_kernel::{attr, module};

use super::place::{Place, unnamed_file};
use super::{BY_HAND, MIB, SYS, note};
use crate::model::parameters::DEFAULT_BLOCK;
use crate::serve::scratch::{
    ADDRESS, MARK, NQN_PREFIX, TIMEOUT, open_lock, remove, repeat_while, zvols_in,
};
use crate::zvols;

const DEV: &str = "/dev";
/// The size to which a node limits its requests.
const MAX_REQUEST_KIB: u32 = 1024;

/// Whose settings an export and its connection have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Settings {
    Driver,
    Kernel,
}

struct Scratch {
    zfs: Zfs,
    target: Target,
    /// The zvol that is used directly, and through both exports.
    raw: String,
    /// The zvol with a filesystem.
    formatted: String,
}

/// Removes what a killed run has left.
pub(super) fn clean(pool: &str) -> Result<()> {
    lock_and_clean(pool).map(drop)
}

/// The lock lasts as long as the returned file.
fn lock_and_clean(pool: &str) -> Result<(Scratch, File)> {
    let needs = "--pool needs root on a storage host; elsewhere, use --path FOLDER";
    ensure!(rustix::process::geteuid().is_root(), needs);
    let [raw, formatted] = zvols_in(pool);
    let scratch = Scratch {
        zfs: Zfs::load().context(needs)?,
        target: Target::at(NVMET),
        raw,
        formatted,
    };
    scratch.free_bytes(pool)?;
    module::request("nvmet-tcp");
    module::request("nvme-tcp");
    let lock = open_lock().context("there is no NVMe target: run modprobe nvmet-tcp")?;
    lock.try_lock()
        .context("another zvolt bench --io --pool is running here: wait until it has ended")?;
    for dataset in remove(&scratch.zfs, pool)? {
        note(&format!("removed {dataset}, which an earlier run had left"));
    }
    Ok((scratch, lock))
}

/// Makes and fills the places, calls `measure`, and removes them whatever has happened.
pub(super) fn with_places(
    pool: &str,
    size: u64,
    measure: impl FnOnce(&[Place]) -> Result<()>,
) -> Result<()> {
    let (scratch, _lock) = lock_and_clean(pool)?;
    let outcome = scratch.make(pool, size).and_then(|places| measure(&places));
    let removed = remove(&scratch.zfs, pool)
        .context("the scratch zvols are left: to remove them, run this again with --clean");
    if let (Err(error), Err(_)) = (&outcome, &removed) {
        note(&format!("zvolt: {error:#}"));
    }
    removed.and(outcome)
}

impl Scratch {
    fn free_bytes(&self, pool: &str) -> Result<u64> {
        let properties = self
            .zfs
            .properties(pool)
            .context("expected a pool or dataset that zfs list shows on this machine")?;
        Ok(properties
            .get("available")
            .context("ZFS reports no free space")?
            .parse()?)
    }

    fn make(&self, pool: &str, size: u64) -> Result<Vec<Place>> {
        let with_filesystem = (size + size / 8 + 64 * MIB).next_multiple_of(MIB);
        // Overwritten blocks are freed late, and the pool's volumes must not run out of space meanwhile.
        let (needed, free) = (2 * (size + with_filesystem), self.free_bytes(pool)?);
        ensure!(
            needed <= free,
            "{pool} has {} MiB free, and the benchmark needs {} MiB: give a smaller --size",
            free / MIB,
            needed / MIB
        );
        let device = self.create_zvol(&self.raw, size)?;
        let zvol = open_device("zvol", &device)?;
        zvol.fill(size)?;
        let mount = format_and_mount(&self.create_zvol(&self.formatted, with_filesystem)?)
            .context("make and mount ext4")?;
        let local = Place::new("local attach", unnamed_file(&mount)?)?;
        local.fill(size)?;
        let mut places = vec![zvol, local];
        for (name, settings) in [("NVMe/TCP", Settings::Driver), (BY_HAND, Settings::Kernel)] {
            places.push(open_device(
                name,
                &self.export_and_connect(&device, settings)?,
            )?);
        }
        Ok(places)
    }

    /// Creates a write-through zvol, and returns its device.
    fn create_zvol(&self, dataset: &str, volsize: u64) -> Result<PathBuf> {
        let events = UeventSocket::open()?;
        self.zfs.create_zvol(&ZvolSpec {
            dataset: dataset.to_owned(),
            volsize,
            volblocksize: DEFAULT_BLOCK,
            properties: vec![("sync".into(), "always".into())],
            user_properties: vec![
                (MARK.into(), "yes".into()),
                // A snapshot would keep the zvol from being destroyed.
                ("com.sun:auto-snapshot".into(), "false".into()),
            ],
        })?;
        let deadline = Instant::now() + TIMEOUT;
        while let Received::Event(event) = events.recv(Some(deadline))? {
            if event.action == "add"
                && let Some(zvol) = zvols::identify(Path::new(DEV), &event.devname)?
                && zvol.dataset == dataset
            {
                return Ok(zvol.device);
            }
        }
        bail!(
            "no device has appeared for {dataset}: check that its parent does not have volmode=none"
        )
    }

    fn add_port(&self, settings: Settings) -> Result<(u16, SocketAddr)> {
        let folder = |id: u16| self.target.root().join(format!("ports/{id}"));
        // The agent takes its IDs from both ends of the range.
        let id = (30_000..u16::MAX)
            .find(|id| !folder(*id).exists())
            .context("the NVMe target has no free port ID")?;
        let portal = TcpListener::bind((ADDRESS, 0))?.local_addr()?;
        self.target.converge_port(&PortSpec {
            id,
            address: Some(portal),
            has_tls: false,
        })?;
        if settings == Settings::Kernel {
            // This value stands for the transport's default.
            attr::write(&folder(id).join("param_inline_data_size"), "-1")?;
        }
        Ok((id, portal))
    }

    /// Exports a device on a port of its own, connects to it, and returns the NVMe disk.
    fn export_and_connect(&self, device: &Path, settings: Settings) -> Result<PathBuf> {
        let (sys, target, uuid) = (Path::new(SYS), &self.target, Uuid::new_v4());
        let nqn = format!("{NQN_PREFIX}{uuid}");
        let host = HostIdentity {
            nqn: format!("{nqn}:host"),
            id: uuid,
            credentials: None,
        };
        let namespace = NamespaceSpec {
            nsid: 1,
            device: device.to_owned(),
            uuid,
            nguid: uuid.into_bytes(),
            is_paused: false,
        };
        target.converge_subsystem(&SubsystemSpec {
            nqn: nqn.clone(),
            serial: "zvolt-bench".into(),
            model: "zvolt".into(),
            controller_ids: CONTROLLER_IDS,
        })?;
        target.converge_namespace(&nqn, &namespace)?;
        target.allow_host(&nqn, &host.nqn)?;
        let (port, portal) = self.add_port(settings)?;
        target.link_port(&nqn, port)?;
        let options = ConnectOptions {
            transport: Transport::Tcp {
                portal,
                host_traddr: None,
                host_iface: None,
            },
            subsystem_nqn: nqn,
            host,
            nr_io_queues: (settings == Settings::Driver).then_some(QUEUES),
            queue_size: None,
            ctrl_loss_tmo: None,
            reconnect_delay: None,
            fast_io_fail_tmo: None,
            keep_alive_tmo: None,
        };
        nvme::connect(Path::new(DEV), &options)
            .context("connect over loopback, which needs the module nvme-tcp")?;
        // The kernel registers the disk, its queues and its device node one after the other.
        let find_disk = || -> Result<PathBuf> {
            let found = nvme::namespaces(sys)?
                .into_iter()
                .find(|found| found.uuid == Some(uuid));
            let disk = found
                .context("the scratch zvol has not appeared as an NVMe disk")?
                .block;
            if settings == Settings::Driver {
                tune_like_a_node(&disk)?;
            }
            let node = Path::new(DEV).join(disk);
            zvolt_kernel::block::open(&node)?;
            Ok(node)
        };
        repeat_while(TIMEOUT, find_disk, |found| found.is_err())
    }
}

/// Does to a disk what a node does to that of a published write-through volume with a filesystem.
fn tune_like_a_node(disk: &str) -> Result<()> {
    let sys = Path::new(SYS);
    nvme::bound_requests(sys, disk, MAX_REQUEST_KIB)?;
    let linux = zfs::release_numbers(&module::release(Path::new("/proc"))?);
    if linux >= Some([6, 12, 0]) && nvme::is_multipath(sys, disk)? {
        attr::write(
            &sys.join("block").join(disk).join("queue/write_cache"),
            "write through",
        )?;
    }
    Ok(())
}

fn open_device(name: &str, device: &Path) -> Result<Place> {
    let file = File::options().read(true).write(true).open(device);
    let mut place = Place::new(
        name,
        file.with_context(|| format!("open {}", device.display()))?,
    )?;
    place.is_stored_here = true;
    Ok(place)
}

/// Makes ext4 on a new zvol, and returns its root. The mount has no path, so it ends when its last file is closed.
fn format_and_mount(device: &Path) -> Result<OwnedFd> {
    let options = format::Options::plain(FsKind::Ext4);
    format::make_with(&options, device, OldContent::Zeros, Uuid::new_v4())?;
    let context = fsopen("ext4", FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_set_string(&context, "source", device)?;
    fsconfig_create(&context)?;
    Ok(fsmount(
        &context,
        FsMountFlags::FSMOUNT_CLOEXEC,
        MountAttrFlags::empty(),
    )?)
}
