//! Exporting volumes and allowing hosts, by bare writes to the target's configfs.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use uuid::Uuid;
use zvolt_kernel::block;
use zvolt_kernel::nvmet::{CONTROLLER_IDS, NamespaceSpec, PortSpec, SubsystemSpec, Target};

use crate::sample::{Sample, Side, Stopwatch};

/// Allows a host to connect to a zvol, and reverses that. The zvol gets a subsystem and a port of the benchmark's own,
/// because the driver removes unknown hosts from its subsystems.
pub fn admit_and_expel(target: &Target, device: &Path, host_nqn: &str) -> Result<Vec<Sample>> {
    let (port, subsystem) = own_port_and_subsystem()?;
    let nqn = &subsystem.nqn;
    target.converge_port(&port)?;
    let mut watch = Stopwatch::start();
    target.converge_subsystem(&subsystem)?;
    watch.step("nvmet.subsystem");
    target.converge_namespace(nqn, &namespace(1, device))?;
    watch.step("nvmet.namespace");
    target.allow_host(nqn, host_nqn)?;
    watch.step("nvmet.allow-host");
    target.link_port(nqn, port.id)?;
    watch.step("nvmet.link");
    let admitted = watch.stop(Side::Floor, "admit");
    let mut watch = Stopwatch::start();
    target.unlink_port(nqn, port.id)?;
    watch.step("nvmet.unlink");
    target.remove_subsystem(nqn)?;
    target.remove_host(host_nqn)?;
    watch.step("nvmet.teardown");
    let expelled = watch.stop(Side::Floor, "expel");
    target.remove_port(port.id)?;
    Ok(vec![admitted, expelled])
}

/// A port and a subsystem that the driver does not use.
fn own_port_and_subsystem() -> Result<(PortSpec, SubsystemSpec)> {
    let port = PortSpec {
        id: 999,
        address: Some("127.0.0.1:4999".parse()?),
        has_tls: false,
    };
    let subsystem = SubsystemSpec {
        nqn: "nqn.2014-08.org.nvmexpress:bench-floor".into(),
        serial: "zvolt-bench".into(),
        model: "zvolt".into(),
        controller_ids: CONTROLLER_IDS,
    };
    Ok((port, subsystem))
}

fn namespace(nsid: u32, device: &Path) -> NamespaceSpec {
    let identity = Uuid::new_v4();
    NamespaceSpec {
        nsid,
        device: device.to_owned(),
        uuid: identity,
        nguid: identity.into_bytes(),
        is_paused: false,
    }
}

/// Finds the devices of these zvols by asking the kernel. udev creates the links below `/dev/zvol` late, and leaves
/// some out.
pub fn devices(zvols: &[String]) -> Result<Vec<PathBuf>> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir("/sys/block")? {
        let device = Path::new("/dev").join(entry?.file_name());
        if device.to_string_lossy().starts_with("/dev/zd") {
            found.insert(block::zvol_name(&File::open(&device)?, &device)?, device);
        }
    }
    let of = |zvol: &String| {
        found
            .remove(zvol)
            .with_context(|| format!("zvol {zvol} has no device"))
    };
    zvols.iter().map(of).collect()
}

/// Exports these devices in one subsystem, and removes the exports. Only the exporting is measured.
pub fn export(target: &Target, devices: &[PathBuf]) -> Result<Vec<Sample>> {
    let (port, subsystem) = own_port_and_subsystem()?;
    let namespaces = (1..).zip(devices);
    let namespaces: Vec<_> = namespaces.map(|(n, device)| namespace(n, device)).collect();
    let watch = Stopwatch::start();
    target.converge_port(&port)?;
    target.converge_subsystem(&subsystem)?;
    for namespace in &namespaces {
        target.converge_namespace(&subsystem.nqn, namespace)?;
    }
    target.link_port(&subsystem.nqn, port.id)?;
    let exported = watch.stop(Side::Floor, "export");
    target.unlink_port(&subsystem.nqn, port.id)?;
    for namespace in &namespaces {
        target.remove_namespace(&subsystem.nqn, namespace.nsid)?;
    }
    target.remove_subsystem(&subsystem.nqn)?;
    target.remove_port(port.id)?;
    Ok(vec![exported])
}
