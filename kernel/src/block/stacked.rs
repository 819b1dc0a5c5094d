//! Block devices that the kernel assembles from others: LVM, multipath, RAID and the like.

use std::fs;
use std::path::Path;

use super::list;
use crate::attr;
use crate::error::SysError;

/// A device that is assembled from others, which it holds open.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stacked {
    /// Kernel name, `dm-0`.
    pub name: String,
    /// Its device-mapper name (`vg0-root`) and UUID (`LVM-…`, `mpath-…`, `CRYPT-…`). Both are empty for any other kind of device.
    pub dm: (String, String),
    /// Kernel names of the whole disks below it.
    pub disks: Vec<String>,
}

/// Name prefixes of stacked devices: device-mapper, software RAID, bcache, DRBD.
const STACKED_PREFIXES: [&str; 4] = ["dm-", "md", "bcache", "drbd"];

/// Every stacked device, from `<sys>/block/<name>/slaves`. Only the directories of stacked devices
/// are read, so the cost does not grow much with the number of disks.
pub fn stacked(sys: &Path) -> Result<Vec<Stacked>, SysError> {
    let mut found = Vec::new();
    let is_stacked = |name: &String| STACKED_PREFIXES.iter().any(|p| name.starts_with(p));
    for name in list(sys, "")?.into_iter().filter(is_stacked) {
        let directory = sys.join("block").join(&name);
        let dm = |attribute: &str| {
            let value = attr::read_if_present(&directory.join("dm").join(attribute));
            value.map(Option::unwrap_or_default)
        };
        let dm = (dm("name")?, dm("uuid")?);
        let below = fs::read_dir(directory.join("slaves")).into_iter().flatten();
        let mut disks: Vec<_> = below
            .flatten()
            .filter_map(|entry| disk_of(&entry.path()))
            .collect();
        disks.sort_unstable();
        disks.dedup();
        found.push(Stacked { name, dm, disks });
    }
    Ok(found)
}

/// The kernel names of the whole disks that store a device's data, found by following partitions and stacked devices. A multipath disk is
/// listed once for each path.
pub fn disks_below(sys: &Path, name: &str) -> Vec<String> {
    let Some(disk) = disk_of(&sys.join("class/block").join(name)) else {
        return Vec::new();
    };
    let below = fs::read_dir(sys.join("block").join(&disk).join("slaves"));
    let below = below.into_iter().flatten().flatten();
    let disks: Vec<String> = below
        .flat_map(|entry| disks_below(sys, &entry.file_name().to_string_lossy()))
        .collect();
    if disks.is_empty() { vec![disk] } else { disks }
}

/// The name of the parent disk if the device is a partition, and otherwise the device's own name. In sysfs, a partition is a subdirectory
/// of its disk.
fn disk_of(device: &Path) -> Option<String> {
    let directory = fs::canonicalize(device).ok()?;
    let disk = match directory.join("partition").exists() {
        true => directory.parent()?,
        false => &directory,
    };
    Some(disk.file_name()?.to_str()?.to_owned())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_device_on_a_disk_or_a_partition_is_listed_with_its_disks() {
        let root = tempfile::tempdir().unwrap();
        for directory in ["devices/virtual/block/zd0", "block"] {
            fs::create_dir_all(root.path().join(directory)).unwrap();
        }
        let put = |name: &str, below: &[&str], dm: &[(&str, &str)]| {
            let directory = root.path().join("devices/virtual/block").join(name);
            fs::create_dir_all(directory.join("slaves")).unwrap();
            fs::create_dir_all(directory.join("dm")).unwrap();
            for (attribute, value) in dm {
                fs::write(directory.join("dm").join(attribute), value).unwrap();
            }
            for disk in below {
                let target = root.path().join("devices/virtual/block").join(disk);
                symlink(
                    target,
                    directory.join("slaves").join(disk.replace('/', "!")),
                )
                .unwrap();
            }
            symlink(&directory, root.path().join("block").join(name)).unwrap();
        };
        let partition = root.path().join("devices/virtual/block/zd16/zd16p3");
        fs::create_dir_all(&partition).unwrap();
        fs::write(partition.join("partition"), "3\n").unwrap();
        put(
            "dm-0",
            &["zd16/zd16p3", "zd0"],
            &[("name", "vg-root\n"), ("uuid", "LVM-x\n")],
        );
        let expected = Stacked {
            name: "dm-0".into(),
            dm: ("vg-root".into(), "LVM-x".into()),
            disks: vec!["zd0".into(), "zd16".into()],
        };
        assert_eq!(stacked(root.path()).unwrap(), [expected]);
    }
}
