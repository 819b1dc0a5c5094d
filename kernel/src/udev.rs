//! What udevd has recorded about a device (libudev(3)).
//!
//! The driver finds its devices through kernel uevents and sysfs, because udevd handles an event some
//! milliseconds after the kernel sends it. We read udevd's records only to explain what it did with a
//! device.

use std::path::PathBuf;

use crate::error::{Errno, SysError};

/// The links that udevd has made for a block device, such as `/dev/zvol/…`. `None` while udevd has
/// not handled the device, or does not run.
#[cfg(not(target_env = "musl"))]
pub fn links(disk: &str) -> Result<Option<Vec<PathBuf>>, SysError> {
    let device = match udev::Device::from_subsystem_sysname("block".into(), disk.into()) {
        Ok(device) => device,
        Err(error) if error.raw_os_error() == Some(Errno::ENODEV as i32) => return Ok(None),
        Err(error) => {
            let call = "udev_device_new_from_subsystem_sysname";
            return Err(SysError::io(call, disk.as_ref(), &error));
        }
    };
    if !device.is_initialized() {
        return Ok(None);
    }
    let links = device.property_value("DEVLINKS").unwrap_or_default();
    let links = links.to_string_lossy();
    Ok(Some(links.split_whitespace().map(PathBuf::from).collect()))
}

/// Always fails, because a statically linked build has no libudev.
#[cfg(target_env = "musl")]
pub fn links(disk: &str) -> Result<Option<Vec<PathBuf>>, SysError> {
    Err(SysError::new("udev_new", disk, Errno::ENOSYS)
        .with_detail("this zvolt is built as one file, without libudev: use the one of a package"))
}

#[cfg(test)]
#[cfg(not(target_env = "musl"))]
mod tests {
    use super::*;

    #[test]
    fn a_device_that_does_not_exist_has_no_links() {
        assert_eq!(links("zd9999"), Ok(None));
    }
}
