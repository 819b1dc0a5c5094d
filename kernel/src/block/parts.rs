//! Lists what is built on a disk, from sysfs alone. [`super::Stack`] also finds a loop device whose path is gone, but has to open all of
//! them for that, and older kernels freeze a loop device's queue at its last close.

use std::path::Path;

use super::{holders, loops};
use crate::error::SysError;

/// A disk, one of its partitions, or a device that is built on them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Part {
    /// Kernel name, `dm-0`.
    pub name: String,
    /// Whether no other block device can be the reason that it [is held](super::is_held). Then that is a mount, swap, a ZFS pool or an
    /// exclusive open. LVM and md hold each disk that they recognise, but leave their own devices free.
    pub is_top: bool,
}

/// The parts of the disk with this kernel name, beginning with itself.
pub fn parts(sys: &Path, disk: &str) -> Result<Vec<Part>, SysError> {
    let loops = loops(sys)?;
    // bcache claims each of its members at once, but becomes a holder only when all are there.
    let is_bcache_member = |name: &str| {
        !name.starts_with("bcache") && sys.join("class/block").join(name).join("bcache").exists()
    };
    let mut found = Vec::new();
    let mut pending = vec![disk.to_owned()];
    while let Some(name) = pending.pop() {
        let (partitions, stacked): (Vec<_>, Vec<_>) = holders(sys, &name)?
            .into_iter()
            .partition(|holder| holder.kind == "partition");
        // A claim on a disk also makes its partitions seem held, and the other way round.
        let above = if stacked.is_empty() {
            partitions
        } else {
            stacked
        };
        let is_top = above.is_empty() && !is_bcache_member(&name);
        pending.extend(above.into_iter().map(|holder| holder.name));
        let path = Path::new("dev").join(&name);
        let looped = loops.iter().filter(|(_, file)| file.ends_with(&path));
        pending.extend(looped.map(|(name, _)| name.clone()));
        found.push(Part { name, is_top });
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn only_a_part_that_no_device_claims_is_at_the_top() {
        let sys = tempfile::tempdir().unwrap();
        let put = |file: &str, text: &str| {
            let file = sys.path().join(file);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, text).unwrap();
        };
        put("block/loop0/loop/backing_file", "/dev/zd0\n");
        put("block/loop1/loop/backing_file", "/srv/zd0\n");
        for name in ["zd0p1", "zd0p2", "zd0p3"] {
            put(&format!("class/block/zd0/{name}/partition"), "1\n");
            put(&format!("class/block/{name}/partition"), "1\n");
            put(&format!("class/block/{name}/dev"), "230:1\n");
        }
        put("class/block/zd0p1/holders/dm-0", "");
        put("class/block/dm-0/dev", "254:0\n");
        put("class/block/zd0p2/bcache/state", "no cache\n");
        let found = parts(sys.path(), "zd0").unwrap();
        let names = |is_top| {
            let parts = found.iter().filter(move |part| part.is_top == is_top);
            Vec::from_iter(parts.map(|part| part.name.as_str()))
        };
        assert_eq!(names(true), ["loop0", "zd0p3", "dm-0"]);
        assert_eq!(names(false), ["zd0", "zd0p2", "zd0p1"]);
    }
}
