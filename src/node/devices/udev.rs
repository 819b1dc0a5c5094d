//! Installs udev rules that stop udevd from probing our namespaces, and from probing our zvols more than once.
//!
//! By default udevd probes the contents of every new disk, and probes it again whenever a writer closes it. That competes
//! with a pod's start for the CPU, the device and its queue, and lets LVM activate volume groups that belong to a pod. The
//! driver does not need udev's links to find its devices.
//!
//! A zvol is still probed when it appears, because udev only learns afterwards that it is ours. But we turn off udev's watch on it: mkfs
//! closes it several times while a PVC is waiting, and each close would trigger another probe.

use std::fs;
use std::path::Path;

use zvolt_kernel::SysError;

/// The directory for runtime rules. udevd picks up new files within seconds, and sorts them by name among its other rules. They do not
/// survive a reboot (udev(7)).
pub const RULES_DIR: &str = "/run/udev/rules.d";

/// The name and content of each rules file. The packages install the same files under the same names.
const FILES: [(&str, &str); 2] = [
    // Sorts after `60-block.rules`, which turns on watching of disks, and before `60-persistent-storage.rules`, which probes
    // them.
    (
        "60-nvme-zvolt.rules",
        include_str!("../../../deploy/packages/60-nvme-zvolt.rules"),
    ),
    // Sorts after `60-zvol.rules`, which looks up the dataset name of a zvol device.
    (
        "61-zvol-zvolt.rules",
        include_str!("../../../deploy/packages/61-zvol-zvolt.rules"),
    ),
];

/// Writes the rules unless they are there already. Returns false if no udevd runs on this machine.
pub(crate) fn install_rules(dir: &Path) -> Result<bool, SysError> {
    if !dir.parent().is_some_and(Path::exists) {
        return Ok(false);
    }
    for (name, rules) in FILES {
        let file = dir.join(name);
        if fs::read_to_string(&file).is_ok_and(|text| text == rules) {
            continue;
        }
        fs::create_dir_all(dir).map_err(|e| SysError::io("mkdir", dir, &e))?;
        // udevd ignores names that do not end in .rules, so it never reads a half-written file.
        let partial = dir.join(format!("{name}.partial"));
        fs::write(&partial, rules).map_err(|e| SysError::io("write", &partial, &e))?;
        fs::rename(&partial, &file).map_err(|e| SysError::io("rename", &file, &e))?;
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::names::{self, NQN_PREFIX};

    #[test]
    fn rules_are_written_once_and_only_where_udevd_runs() {
        let run = tempfile::tempdir().expect("a directory");
        let dir = run.path().join("udev/rules.d");
        assert!(!install_rules(&dir).expect("no udev"), "no udevd, no rules");
        fs::create_dir(run.path().join("udev")).expect("mkdir");
        assert!(install_rules(&dir).expect("written"));
        let file = dir.join(FILES[0].0);
        let text = fs::read_to_string(&file).expect("read");
        assert!(text.contains(NQN_PREFIX), "{text}");
        assert_eq!(text.lines().count(), 3, "{text}");
        let written = fs::metadata(&file).and_then(|m| m.modified());
        assert!(install_rules(&dir).expect("as they are"));
        let now = fs::metadata(&file).and_then(|m| m.modified());
        assert_eq!(now.expect("mtime"), written.expect("mtime"));
        fs::write(&file, "# old\n").expect("write");
        assert!(install_rules(&dir).expect("anew"));
        assert_eq!(fs::read_to_string(&file).expect("read"), text);
        assert_eq!(fs::read_dir(&dir).expect("readdir").count(), FILES.len());
    }

    #[test]
    fn the_rule_for_zvols_names_their_parent_dataset() {
        let pattern = format!("\"zvol/{}\"", names::zvol("*", "*"));
        assert!(FILES[1].1.contains(&pattern), "{pattern}");
    }
}
