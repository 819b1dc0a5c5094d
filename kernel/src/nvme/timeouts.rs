//! The time after which a node gives up on a request, reconnects, and sends the request again.

use std::collections::{HashMap, HashSet};
use std::fs;
use std::os::unix::fs::DirEntryExt as _;
use std::path::Path;
use std::time::Duration;

use super::sysfs::controller_dir;
use crate::attr;
use crate::error::SysError;

const ATTRIBUTE: &str = "queue/io_timeout";
/// Linux's default for it, in milliseconds.
const DEFAULT: &str = "30000";

/// Sets the timeout once for each path of a namespace. It outlasts reconnects and scans.
#[derive(Debug, Default)]
pub struct PathTimeouts {
    /// For each controller, the inodes of the disks that need nothing more. Unlike a name, an inode of sysfs does not go to the next disk.
    done: HashMap<String, HashSet<u64>>,
}

impl PathTimeouts {
    /// Gives `timeout` to the new paths of a controller whose host NQN `is_ours` accepts, unless an administrator has chosen another one.
    /// A path that fails does not keep the others from it.
    ///
    /// Some kernels freeze the queue for this, so it can wait for the requests in flight.
    pub fn set_on_new_paths(
        &mut self,
        sys: &Path,
        controller: &str,
        timeout: Duration,
        is_ours: impl Fn(&str) -> bool,
    ) -> Result<(), SysError> {
        let dir = controller_dir(sys, controller)?;
        let disks = fs::read_dir(&dir).map_err(|e| SysError::io("readdir", &dir, &e))?;
        let done = self.done.entry(controller.to_owned()).or_default();
        let known = std::mem::take(done);
        let mut outcome = Ok(());
        for disk in disks.flatten() {
            if !disk.file_name().as_encoded_bytes().starts_with(b"nvme") {
                continue;
            }
            if !known.contains(&disk.ino())
                && let Err(error) = set(&disk.path(), timeout, &is_ours)
            {
                outcome = Err(error);
                continue;
            }
            done.insert(disk.ino());
        }
        outcome
    }
}

/// Gives `timeout` to the path `disk`. Requests in flight keep their own. Many kernels stop new requests, and wait for those in flight.
pub fn set_timeout(sys: &Path, disk: &str, timeout: Duration) -> Result<(), SysError> {
    let disk = sys.join("block").join(attr::check_name(disk)?);
    write(&disk.join(ATTRIBUTE), timeout)
}

fn write(attribute: &Path, timeout: Duration) -> Result<(), SysError> {
    attr::write(attribute, &timeout.as_millis().to_string())
}

fn set(disk: &Path, timeout: Duration, is_ours: impl Fn(&str) -> bool) -> Result<(), SysError> {
    // A controller on the PCI bus has no host NQN.
    let host = attr::read_if_present(&disk.join("device/hostnqn"))?;
    let attribute = disk.join(ATTRIBUTE);
    if host.is_some_and(|host| is_ours(&host)) && attr::read(&attribute)? == DEFAULT {
        write(&attribute, timeout)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_our_paths_with_the_default_get_the_timeout_also_if_their_queue_is_late() {
        let sys = tempfile::tempdir().unwrap();
        let at = |disk: &str, file: &str| {
            sys.path()
                .join("class/nvme")
                .join(&disk[..5])
                .join(disk)
                .join(file)
        };
        let put = |disk: &str, file: &str, text: &str| {
            fs::create_dir_all(at(disk, file).parent().unwrap()).unwrap();
            fs::write(at(disk, file), text).unwrap();
        };
        let timeout_of = |disk: &str| fs::read_to_string(at(disk, "queue/io_timeout")).unwrap();
        let disks = [
            ("nvme0c0n1", "ours", DEFAULT, "300000"),
            ("nvme0c0n2", "ours", "10000", "10000"),
            ("nvme1c1n1", "foreign", DEFAULT, DEFAULT),
        ];
        for (disk, host, before, _) in disks {
            put(disk, "device/hostnqn", host);
            put(disk, "queue/io_timeout", before);
        }
        put("nvme0c0n3", "device/hostnqn", "ours");
        let mut timeouts = PathTimeouts::default();
        let mut set = || {
            ["nvme1", "nvme0"].iter().try_for_each(|controller| {
                timeouts.set_on_new_paths(
                    sys.path(),
                    controller,
                    Duration::from_secs(300),
                    |host| host == "ours",
                )
            })
        };

        set().expect_err("one path has no queue yet");
        for (disk, _, _, after) in disks {
            assert_eq!(timeout_of(disk), after, "{disk}");
        }
        put("nvme0c0n3", "queue/io_timeout", DEFAULT);
        set().unwrap();
        assert_eq!(timeout_of("nvme0c0n3"), "300000");
    }
}
