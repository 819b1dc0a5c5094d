//! Detects OpenZFS releases whose zvols acknowledge a flush from the NVMe target without performing it (openzfs/zfs issues 17131 and
//! 17761). A zvol with `sync=always` needs no flushes, so it is safe even on those releases.

use std::fmt;
use std::path::Path;

use crate::{attr, module};

/// Why the loaded ZFS ignores flushes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FlushDefect {
    /// The version of the module.
    pub version: String,
    /// The release in the same series that fixes the defect.
    pub mended_in: &'static str,
    /// Whether the module has the defect only because `zvol_use_blk_mq` is on.
    pub is_of_blk_mq: bool,
}

impl FlushDefect {
    /// The defect of the loaded module; `None` if it has none, or is not loaded.
    pub fn find(sys: &Path) -> Option<Self> {
        let version = attr::read(&sys.join("module/zfs/version")).ok()?;
        let blk_mq = module::parameter(sys, "zfs", "zvol_use_blk_mq")
            .ok()
            .flatten();
        let uses_blk_mq = blk_mq.is_some_and(|value| value != "0");
        let numbers = super::release_numbers(&version)?;
        let is_always_affected = matches!(numbers, [2, 2, 7] | [2, 3, 0 | 1]);
        let mended_in = match numbers {
            [2, 2, ..9] if uses_blk_mq => "2.2.9",
            [2, 3, ..5] if uses_blk_mq => "2.3.5",
            [2, 2, _] if is_always_affected => "2.2.8",
            _ if is_always_affected => "2.3.2",
            _ => return None,
        };
        Some(Self {
            version,
            mended_in,
            is_of_blk_mq: !is_always_affected,
        })
    }
}

impl fmt::Display for FlushDefect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let when = match self.is_of_blk_mq {
            true => " with zvol_use_blk_mq=1",
            false => "",
        };
        write!(
            f,
            "ZFS {}{when} ignores the flushes of zvols, which {} and later do not",
            self.version, self.mended_in
        )
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn rule_14_releases_that_ignore_flushes_are_known() {
        let sys = tempfile::tempdir().unwrap();
        assert_eq!(FlushDefect::find(sys.path()), None);
        let module = sys.path().join("module/zfs");
        fs::create_dir_all(module.join("parameters")).unwrap();
        for (version, blk_mq, mended_in) in [
            ("2.1.11-1+deb12u1", "0", None),
            ("2.2.2-0ubuntu9", "0", None),
            ("2.2.2-0ubuntu9", "1", Some("2.2.9")),
            ("2.2.7-pve1", "0", Some("2.2.8")),
            ("2.2.7-pve1", "1", Some("2.2.9")),
            ("2.2.8-1", "0", None),
            ("2.2.10-1", "1", None),
            ("2.3.0-1", "0", Some("2.3.2")),
            ("2.3.1", "0", Some("2.3.2")),
            ("2.3.2-2", "0", None),
            ("2.3.4-1", "1", Some("2.3.5")),
            ("2.3.10-1", "1", None),
            ("2.4.0-1", "1", None),
            ("", "1", None),
        ] {
            fs::write(module.join("version"), version).unwrap();
            fs::write(module.join("parameters/zvol_use_blk_mq"), blk_mq).unwrap();
            let found = FlushDefect::find(sys.path()).map(|defect| defect.mended_in);
            assert_eq!(found, mended_in, "{version} {blk_mq}");
        }
    }
}
