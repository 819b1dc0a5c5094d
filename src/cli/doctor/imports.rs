//! Repeats two checks of an import for the volumes that are in use.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use zvolt_kernel::block::{self, Backing};
use zvolt_kernel::mount;
use zvolt_kernel::preflight::Finding;
use zvolt_kernel::zfs::{SUSPENDED, Zfs};

use super::machine::Machine;
use crate::model::names::{self, NQN_PREFIX};
use crate::model::share::Share;

/// `zvols` are those that zvolt exports.
pub(super) fn findings(machine: &Machine, zfs: &Zfs, zvols: &[String]) -> Vec<Finding> {
    let mut findings = second_exports(machine, zvols);
    if machine.pools.iter().all(|pool| pool.health != SUSPENDED) {
        findings.extend(children(machine, zfs));
    }
    findings
}

/// The saved configuration of an old driver brings its exports back at the next boot.
fn second_exports(machine: &Machine, zvols: &[String]) -> Vec<Finding> {
    let by_device: BTreeMap<_, _> = zvols
        .iter()
        .filter_map(|zvol| {
            Some((
                block::dev_id(&Path::new("/dev/zvol").join(zvol)).ok()?,
                zvol,
            ))
        })
        .collect();
    let mut exports = block::exports(&machine.roots.sys.join("kernel/config")).unwrap_or_default();
    exports.retain(|export| !export.folder.to_string_lossy().contains(NQN_PREFIX));
    let findings = exports.iter().filter_map(|export| {
        let zvol = by_device.get(&match &export.backing {
            Backing::Number(id) => *id,
            Backing::Path(path) => block::dev_id(path).ok()?,
        })?;
        Some(Finding::fault(
            "import.export",
            format!(
                "{zvol} is also exported by {}, as {}",
                export.target,
                export.folder.display()
            ),
            "whoever writes through that export damages the volume",
            "# remove that export, and then:\nnvmetcli save  # or targetcli saveconfig",
        ))
    });
    findings.collect()
}

fn children(machine: &Machine, zfs: &Zfs) -> Vec<Finding> {
    let mounts = mount::mounts(&machine.roots.proc.join("self")).unwrap_or_default();
    let imported = mounts.iter().filter_map(|mount| {
        Share::parse_name(mount.path.file_name()?.to_str()?)?;
        let dataset = mount.source.as_str();
        names::import_handle(dataset).map(|_| dataset)
    });
    let children = BTreeSet::from_iter(imported)
        .into_iter()
        .flat_map(|name| zfs.children(name).unwrap_or_default());
    let finding = |child| {
        Finding::warning(
            "import.child",
            format!("{child} is below an imported volume"),
            "pods do not see its files, and write to the volume instead",
            format!("zfs rename {child} NEW-NAME"),
        )
    };
    children.map(finding).collect()
}
