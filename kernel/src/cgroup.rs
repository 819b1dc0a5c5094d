//! Limits on the I/O of control groups: the files `io.max` and `io.stat` of cgroup v2 (`block/blk-throttle.c`, Linux 4.5).
//!
//! A rule belongs to one group and one disk. It also holds for the groups below, and ends with the disk. The root group can have no rules.
//! Each rule is set by one write, which needs root. The first rule of a disk freezes its queue for a moment.

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};

use rustix::fs::{XattrFlags, getxattr, removexattr, setxattr};

use crate::attr;
use crate::block::{DevId, Disk};
use crate::error::{Errno, SysError, errno_of};

const ROOT: &str = "fs/cgroup";
/// An extended attribute of a disk's folder in sysfs. Like a rule, it outlives this process and ends with the disk.
const UNLIMITED_MARK: &str = "trusted.zvolt.unlimited";
/// What a rule charges for a discard of any size (`throtl_bio_data_size`).
const DISCARD_BYTES: u64 = 512;

/// Amounts of I/O. Each pair has the reads first, and then the writes. In a rule they are for one second, and 0 means no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Amounts {
    /// The number of requests.
    pub requests: [u64; 2],
    /// The number of bytes.
    pub bytes: [u64; 2],
}

impl Amounts {
    /// Whether all amounts are 0.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// The controllers that cgroup v2 offers; `None` on a machine that uses cgroup v1.
pub fn controllers(sys: &Path) -> Result<Option<Vec<String>>, SysError> {
    let text = attr::read_if_present(&sys.join(ROOT).join("cgroup.controllers"))?;
    Ok(text.map(|text| text.split_whitespace().map(str::to_owned).collect()))
}

/// The groups directly below the root that can have rules, except those in which systemd runs itself and `mount`.
pub fn groups(sys: &Path) -> Result<Vec<PathBuf>, SysError> {
    let root = sys.join(ROOT);
    let mut names = attr::list_if_present(&root)?;
    names.retain(|name| name != "init.scope" && !name.ends_with(".mount"));
    let paths = names.iter().map(|name| root.join(name));
    Ok(paths.filter(|path| path.join("io.max").exists()).collect())
}

/// Lets the groups directly below the root have rules, and returns them. Fails if there are none.
pub fn enable_rules(sys: &Path) -> Result<Vec<PathBuf>, SysError> {
    let path = sys.join(ROOT).join("cgroup.subtree_control");
    attr::write_if_present(&path, "+io")?;
    let groups = groups(sys)?;
    if groups.is_empty() {
        return Err(SysError::new("write", path.display(), Errno::EOPNOTSUPP)
            .with_detail("no control group has io.max: boot with cgroup v2, and a kernel that has CONFIG_BLK_DEV_THROTTLING"));
    }
    Ok(groups)
}

/// The rules of a group; empty if the group is gone.
pub fn rules(group: &Path) -> Result<HashMap<DevId, Amounts>, SysError> {
    read_table(&group.join("io.max"), ["riops", "wiops"], ["rbps", "wbps"])
}

/// What a group and those below it have read and written, counted as the rules count it: a discard is a small write.
pub fn usage(group: &Path) -> Result<HashMap<DevId, Amounts>, SysError> {
    read_table(
        &group.join("io.stat"),
        ["rios", "wios"],
        ["rbytes", "wbytes"],
    )
}

/// Sets the rule of a group for a disk, or removes it if it is empty. Does nothing if the group or the disk is gone.
///
/// An equal rule is not written again, because each write lets the group catch up on what it has not used (`tg_update_carryover`).
pub fn set_rule(group: &Path, disk: DevId, rule: Amounts) -> Result<(), SysError> {
    let read = || rules(group).map(|all| all.get(&disk).copied().unwrap_or_default());
    if read()? == rule {
        return Ok(());
    }
    let word = |amount: u64| match amount {
        0 => "max".to_owned(),
        _ => amount.to_string(),
    };
    let ([riops, wiops], [rbps, wbps]) = (rule.requests.map(word), rule.bytes.map(word));
    let line = format!("{disk} rbps={rbps} wbps={wbps} riops={riops} wiops={wiops}");
    let path = group.join("io.max");
    match attr::write(&path, &line) {
        Err(error) if attr::is_gone(error.errno) => return Ok(()),
        written => written?,
    }
    match read()? {
        found if found == rule => Ok(()),
        found => Err(SysError::new("read", path.display(), Errno::EIO)
            .with_detail(format!("reads {found:?} after {line:?} was written"))),
    }
}

/// Sets or removes the mark that a disk has no rule on purpose. `io.max` cannot tell a removed rule from one that was never set. Does
/// nothing if the disk is gone.
pub fn mark_unlimited(sys: &Path, disk: Disk, is_unlimited: bool) -> Result<(), SysError> {
    let path = sys.join(format!("dev/block/{}", disk.id));
    if has_mark(&path) == is_unlimited || !disk.exists(sys) {
        return Ok(());
    }
    let (call, outcome) = match is_unlimited {
        true => (
            "setxattr",
            setxattr(&path, UNLIMITED_MARK, b"1", XattrFlags::empty()),
        ),
        false => ("removexattr", removexattr(&path, UNLIMITED_MARK)),
    };
    outcome.map_err(|errno| SysError::io(call, &path, &std::io::Error::from(errno)))
}

/// The disks that have the mark of [`mark_unlimited`].
pub fn marked_unlimited(sys: &Path) -> Result<Vec<DevId>, SysError> {
    let folder = sys.join("dev/block");
    let mut numbers = attr::list_if_present(&folder)?;
    numbers.retain(|number| has_mark(&folder.join(number)));
    Ok(numbers
        .iter()
        .filter_map(|number| DevId::parse(number))
        .collect())
}

fn has_mark(disk: &Path) -> bool {
    getxattr(disk, UNLIMITED_MARK, &mut [0_u8; 1]).is_ok()
}

/// Reads lines such as `259:1 rbps=max wbps=65536`. A key that is missing or has no number counts as 0.
fn read_table(
    path: &Path,
    requests: [&str; 2],
    bytes: [&str; 2],
) -> Result<HashMap<DevId, Amounts>, SysError> {
    let text = match fs::read_to_string(path) {
        Err(error) if attr::is_gone(errno_of(&error)) => String::new(),
        read => read.map_err(|error| SysError::io("read", path, &error))?,
    };
    let parse = |line: &str| {
        let (disk, rest) = line.split_once(' ')?;
        let amount = |key: &str| -> u64 {
            let mut pairs = rest.split(' ').filter_map(|pair| pair.split_once('='));
            let found = pairs.find(|(name, _)| *name == key);
            found.and_then(|(_, value)| value.parse().ok()).unwrap_or(0)
        };
        let mut amounts = Amounts {
            requests: requests.map(amount),
            bytes: bytes.map(amount),
        };
        // Only `io.stat` has this key.
        let discards = amount("dios");
        amounts.requests[1] = amounts.requests[1].wrapping_add(discards);
        amounts.bytes[1] = amounts.bytes[1].wrapping_add(discards.wrapping_mul(DISCARD_BYTES));
        Some((DevId::parse(disk)?, amounts))
    };
    Ok(text.lines().filter_map(parse).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn io_limit_is_written_to_the_groups_of_workloads_and_only_if_it_differs() {
        let sys = tempfile::tempdir().unwrap();
        assert!(
            enable_rules(sys.path())
                .unwrap_err()
                .detail
                .contains("cgroup v2")
        );
        let root = sys.path().join(ROOT);
        for name in ["init.scope", "dev-mqueue.mount", "kubepods"] {
            fs::create_dir_all(root.join(name)).unwrap();
            fs::write(root.join(name).join("io.max"), "259:1 wiops=20").unwrap();
        }
        assert_eq!(groups(sys.path()).unwrap(), [root.join("kubepods")]);

        let (group, disk) = (
            root.join("kubepods"),
            DevId {
                major: 259,
                minor: 1,
            },
        );
        for (bytes, line) in [
            ([0, 0], "259:1 wiops=20"),
            ([65536, 0], "259:1 rbps=65536 wbps=max riops=max wiops=20"),
        ] {
            set_rule(
                &group,
                disk,
                Amounts {
                    requests: [0, 20],
                    bytes,
                },
            )
            .unwrap();
            assert_eq!(fs::read_to_string(group.join("io.max")).unwrap(), line);
        }

        fs::write(
            group.join("io.stat"),
            "8:0 \n259:1 rbytes=1 wbytes=2 rios=3 wios=4 dbytes=5 dios=6\n",
        )
        .unwrap();
        assert_eq!(
            usage(&group).unwrap()[&disk],
            Amounts {
                requests: [3, 4 + 6],
                bytes: [1, 2 + 6 * 512]
            }
        );
    }
}
