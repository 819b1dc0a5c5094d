//! Creating and exporting a volume with a filesystem, and the reverse.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use uuid::Uuid;
use zvolt_kernel::block;
use zvolt_kernel::format;
use zvolt_kernel::nvmet::{CONTROLLER_IDS, NamespaceSpec, SubsystemSpec, Target};
use zvolt_kernel::probe::FsKind;
use zvolt_kernel::uevent::{Received, UeventSocket};
use zvolt_kernel::zfs::{Zfs, ZvolSpec};

use crate::sample::{Sample, Side, Stopwatch};

/// The user property that records whether the filesystem has been created. Without such a record, a volume with data
/// could be formatted again.
const FORMAT_PROPERTY: &str = "zvolt-bench:format";

/// The volume to create.
#[derive(Debug)]
pub struct VolumeSpec {
    /// The dataset name of the zvol. Its parent must exist.
    pub dataset: String,
    /// The size in bytes.
    pub size: u64,
    /// The filesystem to create.
    pub kind: FsKind,
    /// The NQN of the subsystem that exports the volume.
    pub nqn: String,
    /// The number of the target's port.
    pub port: u16,
}

/// Creates a zvol with user properties, waits for its device, creates a filesystem and records that, and exports the
/// volume.
pub fn create(zfs: &Zfs, target: &Target, wanted: &VolumeSpec) -> Result<Sample> {
    let spec = ZvolSpec {
        dataset: wanted.dataset.clone(),
        volsize: wanted.size,
        volblocksize: 16 << 10,
        properties: vec![("sync".into(), "always".into())],
        user_properties: user_properties(wanted),
    };
    let identity = Uuid::new_v4();
    let mut watch = Stopwatch::start();
    let events = UeventSocket::open()?;
    zfs.create_zvol(&spec)?;
    watch.step("zfs.create");
    let device = wait_for_device(&events, &wanted.dataset)?;
    watch.step("zvol.appear");
    format::make(wanted.kind, &device, identity)?;
    watch.step("zvol.format");
    zfs.set_property(&wanted.dataset, FORMAT_PROPERTY, &identity.to_string())?;
    watch.step("zfs.record-format");
    target.converge_subsystem(&SubsystemSpec {
        nqn: wanted.nqn.clone(),
        serial: "zvolt-bench".into(),
        model: "zvolt".into(),
        controller_ids: CONTROLLER_IDS,
    })?;
    target.converge_namespace(
        &wanted.nqn,
        &NamespaceSpec {
            nsid: 1,
            device,
            uuid: identity,
            nguid: identity.into_bytes(),
            is_paused: false,
        },
    )?;
    target.link_port(&wanted.nqn, wanted.port)?;
    watch.step("nvmet.export");
    Ok(watch.stop(Side::Floor, "create"))
}

/// As many user properties as the driver sets. The driver needs them to recognise its volumes when only the pool is
/// left.
fn user_properties(wanted: &VolumeSpec) -> Vec<(String, String)> {
    let names = [
        "handle", "uid", "name", "fstype", "version", "attach", "claim",
    ];
    let mut properties: Vec<_> = names
        .map(|name| (format!("zvolt-bench:{name}"), wanted.dataset.clone()))
        .into();
    properties.push((FORMAT_PROPERTY.into(), "pending".into()));
    properties
}

fn wait_for_device(events: &UeventSocket, dataset: &str) -> Result<PathBuf> {
    loop {
        let Received::Event(event) = events.recv(None)? else {
            bail!("uevents were lost");
        };
        if event.action != "add" || event.subsystem != "block" || !event.devname.starts_with("zd") {
            continue;
        }
        let device = Path::new("/dev").join(&event.devname);
        let file = std::fs::File::open(&device).with_context(|| device.display().to_string())?;
        if block::zvol_name(&file, &device)? == dataset {
            return Ok(device);
        }
    }
}

/// Removes the export and destroys the zvol.
pub fn delete(zfs: &Zfs, target: &Target, wanted: &VolumeSpec) -> Result<Sample> {
    let mut watch = Stopwatch::start();
    target.unlink_port(&wanted.nqn, wanted.port)?;
    target.remove_namespace(&wanted.nqn, 1)?;
    target.remove_subsystem(&wanted.nqn)?;
    watch.step("nvmet.remove");
    zfs.destroy(&wanted.dataset)?;
    watch.step("zfs.destroy");
    Ok(watch.stop(Side::Floor, "delete"))
}
