//! Which controller leads to which namespace. The controllers of a subsystem differ in that if they are connected to different targets.

use std::path::Path;

use uuid::Uuid;

use super::queue::{disks_in, paths_to};
use super::sysfs::{controller_dir, subsystem_of};
use crate::attr::{check_name, read_if_present};
use crate::error::SysError;

/// The path of one controller to one namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamespacePath {
    /// The name of the path's own disk, such as `nvme0c1n1`.
    pub disk: String,
    /// The UUID of the namespace; nil if it has none.
    pub uuid: Uuid,
    /// Whether the target has last said that it serves requests there.
    pub is_optimized: bool,
}

/// All paths of a controller. The cost grows with their number.
pub fn paths_of(sys: &Path, controller: &str) -> Result<Vec<NamespacePath>, SysError> {
    let (dir, mut found) = (controller_dir(sys, controller)?, Vec::new());
    for disk in disks_in(&dir)? {
        let get = |attribute: &str| read_if_present(&dir.join(&disk).join(attribute));
        found.push(NamespacePath {
            uuid: get("uuid")?
                .and_then(|text| text.parse().ok())
                .unwrap_or_default(),
            is_optimized: get("ana_state")?.as_deref() == Some("optimized"),
            disk,
        });
    }
    Ok(found)
}

/// Whether a controller has a path to the namespace `block` (`nvme0n1`), in any ANA state.
pub fn has_path(sys: &Path, controller: &str, block: &str) -> Result<bool, SysError> {
    let nsid = read_if_present(&sys.join("block").join(check_name(block)?).join("nsid"))?;
    let dir = controller_dir(sys, controller)?;
    for disk in paths_to(&dir, controller, block, &nsid.unwrap_or_default())? {
        // The removal of a path begins by setting its size to zero (`nvme_ns_remove`).
        if read_if_present(&dir.join(disk).join("size"))?.is_some_and(|size| size != "0") {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether a request for the namespace `block` would be sent at once, and not wait for a connection or the end of a pause.
pub fn has_working_path(sys: &Path, block: &str) -> Result<bool, SysError> {
    let nsid = read_if_present(&sys.join("block").join(check_name(block)?).join("nsid"))?;
    for controller in subsystem_of(sys, block)?
        .into_iter()
        .flat_map(|found| found.controllers)
    {
        let dir = controller_dir(sys, &controller)?;
        if read_if_present(&dir.join("state"))?.as_deref() != Some("live") {
            continue;
        }
        for disk in paths_to(
            &dir,
            &controller,
            block,
            nsid.as_deref().unwrap_or_default(),
        )? {
            // Without native multipath, there is no such attribute.
            if read_if_present(&dir.join(disk).join("ana_state"))?
                .is_none_or(|state| state == "optimized")
            {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// Whether the namespace `block` can have several paths. Then it belongs to its subsystem, and not to a controller.
pub fn is_multipath(sys: &Path, block: &str) -> Result<bool, SysError> {
    let policy = sys
        .join("block")
        .join(check_name(block)?)
        .join("device/iopolicy");
    policy
        .try_exists()
        .map_err(|e| SysError::io("stat", &policy, &e))
}
