//! Finds the users of a block device: partitions, device-mapper tables (LVM, dm-crypt), md arrays, loop devices and swap. It reads sysfs
//! and `/proc/swaps`, and opens no device.

use std::path::{Path, PathBuf};

use super::{DevId, list};
use crate::attr::{self, check_name, list_if_present, unescape_path};
use crate::error::SysError;

/// A block device that is built on another one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Holder {
    /// Kernel name, `dm-0`.
    pub name: String,
    /// Device number.
    pub id: DevId,
    /// A description for people: `LVM vg-data`, `device-mapper x`, `md raid1`, `partition`, or
    /// `block device` for any other kind.
    pub kind: String,
}

/// The devices that are built directly on the device `name`: those in
/// `<sys>/class/block/<name>/holders`, and its partitions.
pub fn holders(sys: &Path, name: &str) -> Result<Vec<Holder>, SysError> {
    let directory = sys.join("class/block").join(check_name(name)?);
    let is_partition = |other: &String| {
        other.starts_with(name) && directory.join(other).join("partition").exists()
    };
    let mut names = list_if_present(&directory.join("holders"))?;
    names.extend(
        list_if_present(&directory)?
            .into_iter()
            .filter(is_partition),
    );
    names.sort_unstable();
    let mut found = Vec::new();
    for name in names {
        let directory = sys.join("class/block").join(&name);
        if let Some(id) =
            attr::read_if_present(&directory.join("dev"))?.and_then(|text| DevId::parse(&text))
        {
            let kind = kind(&directory)?;
            found.push(Holder { name, id, kind });
        }
    }
    Ok(found)
}

fn kind(device: &Path) -> Result<String, SysError> {
    let get = |attribute: &str| attr::read_if_present(&device.join(attribute));
    if let Some(name) = get("dm/name")? {
        // The UUID of a device-mapper table begins with the name of the subsystem that created it.
        let uuid = get("dm/uuid")?.unwrap_or_default();
        return Ok(match uuid.split_once('-') {
            Some(("LVM", _)) => format!("LVM {name}"),
            Some(("CRYPT", _)) => format!("dm-crypt {name}"),
            Some(("mpath", _)) => format!("multipath {name}"),
            _ => format!("device-mapper {name}"),
        });
    }
    Ok(match (get("md/level")?, get("partition")?) {
        (Some(level), _) => format!("md {level}"),
        (None, Some(_)) => "partition".into(),
        (None, None) => "block device".into(), // bcache, DRBD
    })
}

/// Every loop device in use, with the path of its backing file (`loop/backing_file` in sysfs).
pub fn loops(sys: &Path) -> Result<Vec<(String, PathBuf)>, SysError> {
    let mut found = Vec::new();
    for name in list(sys, "loop")? {
        let file = sys.join("block").join(&name).join("loop/backing_file");
        found.extend(attr::read_if_present(&file)?.map(|path| (name, path.into())));
    }
    Ok(found)
}

/// The devices and files that the machine swaps to (`<proc>/swaps`).
pub fn swaps(proc: &Path) -> Result<Vec<PathBuf>, SysError> {
    let text = attr::read_if_present(&proc.join("swaps"))?.unwrap_or_default();
    let lines = text.lines().skip(1);
    let paths = lines.filter_map(|line| line.split(' ').next());
    Ok(paths.map(unescape_path).collect())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn devices_built_on_a_device_are_named() {
        let sys = tempfile::tempdir().unwrap();
        let put = |path: &str, text: &str| {
            let file = sys.path().join(path);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, format!("{text}\n")).unwrap();
        };
        put("class/block/zd0/holders/dm-3/dev", "253:3");
        put("class/block/zd0/holders/md1/dev", "9:1");
        put("class/block/zd0/zd0p1/partition", "1");
        put("class/block/zd0/queue/dev", "");
        put("class/block/dm-3/dev", "253:3");
        put("class/block/dm-3/dm/name", "vg-data");
        put("class/block/dm-3/dm/uuid", "LVM-abc");
        put("class/block/md1/dev", "9:1");
        put("class/block/md1/md/level", "raid1");
        put("class/block/zd0p1/dev", "230:1");
        put("class/block/zd0p1/partition", "1");
        put("class/block/zd0/holders/drbd0/dev", "147:0");
        put("class/block/drbd0/dev", "147:0");
        let found = holders(sys.path(), "zd0").unwrap();
        let kinds: Vec<_> = found.iter().map(|h| (&*h.name, &*h.kind)).collect();
        let expected = [
            ("dm-3", "LVM vg-data"),
            ("drbd0", "block device"),
            ("md1", "md raid1"),
            ("zd0p1", "partition"),
        ];
        assert_eq!(kinds, expected);
        assert_eq!(holders(sys.path(), "zd16").unwrap(), []);
        assert!(holders(sys.path(), "../x").is_err());
    }

    #[test]
    fn loop_devices_and_swaps_are_listed_with_their_backing_path() {
        let root = tempfile::tempdir().unwrap();
        let file = root.path().join("block/loop7/loop/backing_file");
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::create_dir_all(root.path().join("block/loop8")).unwrap();
        fs::write(file, "/var/x y.img\n").unwrap();
        let expected = [("loop7".to_owned(), PathBuf::from("/var/x y.img"))];
        assert_eq!(loops(root.path()).unwrap(), expected);
        assert!(swaps(root.path()).unwrap().is_empty());
        let table = "Filename\tType\tSize\n\
            /dev/zd0   partition 1\n\
            /var/a\\040b\\134040c file 1\n";
        fs::write(root.path().join("swaps"), table).unwrap();
        let expected = ["/dev/zd0", "/var/a b\\040c"].map(PathBuf::from);
        assert_eq!(swaps(root.path()).unwrap(), expected);
    }
}
