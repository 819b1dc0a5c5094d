//! Limiting the request size in the block queues of a namespace.

use std::path::Path;

use super::sysfs::{controller_dir, namespaces_by_nqn, subsystem_of};
use crate::attr::{self, check_name};
use crate::error::{Errno, SysError};

/// Limits the size of requests to the namespace `block` (`nvme0n1`) to `kib` KiB, on each of its
/// controllers (`queue/max_sectors_kb`, `Documentation/ABI/stable/sysfs-block`). A queue with a lower
/// limit is left alone.
///
/// `ENODEV` when the namespace has no controller. `EAGAIN` when none of the controllers has a queue for
/// it yet: `nvme_mpath_update` of a new controller may make a head live while the scan is still
/// registering the path (drivers/nvme/host/multipath.c).
///
/// Without this limit, a large write fails with an I/O error, and its data is lost. nvmet-tcp rejects
/// requests above 4 MiB (`nvmet_tcp_map_data`, `NVMET_TCP_MAXH2CDATA`), but announces no limit. And the
/// optimal I/O size of a zvol makes the host merge requests of up to 32 MiB. We set the limit on the
/// paths, because their queues also merge and split the requests of a multipath head. The limit
/// survives a reconnect.
pub fn bound_requests(sys: &Path, block: &str, kib: u32) -> Result<(), SysError> {
    let head = sys.join("block").join(check_name(block)?);
    let nsid = attr::read_if_present(&head.join("nsid"))?.unwrap_or_default();
    let controllers = subsystem_of(sys, block)?.map_or_else(Vec::new, |s| s.controllers);
    let no_queue =
        |errno, why: &str| Err(SysError::new("readdir", head.display(), errno).with_detail(why));
    if controllers.is_empty() {
        return no_queue(Errno::ENODEV, "no controller leads to it");
    }
    let mut queues = 0;
    for controller in &controllers {
        let dir = controller_dir(sys, controller)?;
        for path in paths_to(&dir, controller, block, &nsid)? {
            queues += usize::from(limit_queue(&dir.join(path), kib)?);
        }
    }
    match queues {
        0 => no_queue(
            Errno::EAGAIN,
            "no controller has a queue that leads to it yet",
        ),
        _ => Ok(()),
    }
}

/// Limits the request size on the multipath heads of all namespaces of the subsystem `nqn`, as [`bound_requests`] does on their paths.
/// Requests that were queued while no path worked are then split when they are resubmitted, so a new path never gets one that is too large
/// for the target.
pub fn bound_heads(sys: &Path, nqn: &str, kib: u32) -> Result<(), SysError> {
    for (found, namespace) in namespaces_by_nqn(sys)? {
        if found == nqn {
            bound_head(sys, &namespace.block, kib)?;
        }
    }
    Ok(())
}

/// Like [`bound_heads`], for the one head `block`.
pub fn bound_head(sys: &Path, block: &str, kib: u32) -> Result<(), SysError> {
    limit_queue(&sys.join("block").join(check_name(block)?), kib).map(drop)
}

/// Limits the size of requests to the namespaces `nsids` on one controller. Returns the IDs for which the controller has no queue yet.
pub fn bound_paths(
    sys: &Path,
    controller: &str,
    mut nsids: Vec<u32>,
    kib: u32,
) -> Result<Vec<u32>, SysError> {
    let dir = controller_dir(sys, controller)?;
    for disk in disks_in(&dir)? {
        let found = attr::read_if_present(&dir.join(&disk).join("nsid"))?;
        let nsid = found.and_then(|nsid| nsid.parse().ok());
        if nsid.is_some_and(|nsid| nsids.contains(&nsid)) && limit_queue(&dir.join(&disk), kib)? {
            nsids.retain(|wanted| Some(*wanted) != nsid);
        }
    }
    Ok(nsids)
}

/// The disks of a controller. Its directory also has some thirty attributes, none of which begins with
/// "nvme".
pub(super) fn disks_in(controller: &Path) -> Result<Vec<String>, SysError> {
    let mut names = attr::list_if_present(controller)?;
    names.retain(|name| name.starts_with("nvme"));
    Ok(names)
}

/// Limits the queue of a disk; `false` when it does not exist.
fn limit_queue(disk: &Path, kib: u32) -> Result<bool, SysError> {
    let attribute = &disk.join("queue/max_sectors_kb");
    let Some(current) = attr::read_if_present(attribute)? else {
        return Ok(false);
    };
    if current.parse().is_ok_and(|current: u32| current <= kib) {
        return Ok(true);
    }
    attr::write(attribute, &kib.to_string())?;
    let found = attr::read(attribute)?;
    if found != kib.to_string() {
        return Err(SysError::new("read", attribute.display(), Errno::EIO)
            .with_detail(format!("reads {found:?} after {kib} was written")));
    }
    Ok(true)
}

/// The controller's disks that are paths to the namespace `nsid`, whose block device is `block`. We first try the name that the kernel
/// normally gives the path (`nvme_mpath_set_disk_name`, drivers/nvme/host/multipath.c), and otherwise search all disks. The nsid is checked
/// in both cases, because names can mislead: while our path is not registered yet, another namespace's disk may have the expected name.
pub(super) fn paths_to(
    dir: &Path,
    controller: &str,
    block: &str,
    nsid: &str,
) -> Result<Vec<String>, SysError> {
    let instance = controller.trim_start_matches("nvme");
    let expected_name = match block.rsplit_once('n') {
        Some((subsystem, head)) if !dir.join(block).exists() => {
            format!("{subsystem}c{instance}n{head}")
        }
        _ => block.to_owned(), // without native multipath, the disk is the block device itself
    };
    let has_nsid = |disk: &str| -> Result<bool, SysError> {
        let found = attr::read_if_present(&dir.join(disk).join("nsid"))?;
        Ok(found.as_deref() == Some(nsid))
    };
    if has_nsid(&expected_name)? {
        return Ok(vec![expected_name]);
    }
    let mut found = Vec::new();
    for disk in disks_in(dir)? {
        if has_nsid(&disk)? {
            found.push(disk);
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;
    use std::path::PathBuf;

    use super::*;

    /// A sysfs tree with one subsystem and one controller, as with native multipath.
    struct Sys(tempfile::TempDir);

    impl Sys {
        fn new() -> Self {
            let sys = Self(tempfile::tempdir().expect("a directory"));
            sys.file("class/nvme/nvme3/address", "traddr=1");
            sys.file("class/nvme-subsystem/nvme-subsys0/subsysnqn", "nqn.a");
            let subsystem = sys.0.path().join("class/nvme-subsystem/nvme-subsys0");
            symlink(
                sys.0.path().join("class/nvme-subsystem"),
                subsystem.join("subsystem"),
            )
            .expect("a link");
            symlink(
                sys.0.path().join("class/nvme/nvme3"),
                subsystem.join("nvme3"),
            )
            .expect("a link");
            sys
        }

        fn file(&self, path: &str, text: &str) -> PathBuf {
            let path = self.0.path().join(path);
            fs::create_dir_all(path.parent().expect("a parent")).expect("mkdir");
            fs::write(&path, text).expect("write");
            path
        }

        fn head(&self, block: &str, nsid: &str) {
            self.file(&format!("block/{block}/nsid"), nsid);
            let device = self.0.path().join("block").join(block).join("device");
            symlink(
                self.0.path().join("class/nvme-subsystem/nvme-subsys0"),
                device,
            )
            .expect("a link");
        }

        /// Adds a path of the controller and returns its limit attribute.
        fn path(&self, name: &str, nsid: &str, kib: &str) -> PathBuf {
            self.file(&format!("class/nvme/nvme3/{name}/nsid"), nsid);
            self.file(
                &format!("class/nvme/nvme3/{name}/queue/max_sectors_kb"),
                kib,
            )
        }

        fn bound(&self, block: &str) -> Result<(), SysError> {
            bound_requests(self.0.path(), block, 1024)
        }
    }

    fn read(path: &Path) -> String {
        fs::read_to_string(path).expect("read")
    }

    #[test]
    fn a_limit_is_lowered_and_never_raised() {
        let sys = Sys::new();
        sys.head("nvme0n1", "1");
        sys.head("nvme0n2", "2");
        // Writing to a plain file does not truncate it, so the new value must have as many digits
        // as the old one.
        let (wide, narrow) = (
            sys.path("nvme0c3n1", "1", "4096"),
            sys.path("nvme0c3n2", "2", "512"),
        );
        sys.bound("nvme0n1").expect("bounded");
        assert_eq!((read(&wide), read(&narrow)), ("1024".into(), "512".into()));
        sys.bound("nvme0n2").expect("bounded");
        assert_eq!(read(&narrow), "512");
    }

    #[test]
    fn the_path_is_found_by_its_nsid_when_its_name_misleads() {
        let sys = Sys::new();
        sys.head("nvme0n2", "700");
        let queues = [
            ("nvme0c3n1", "1"),
            ("nvme0c3n2", "700"),
            ("nvme0c3n12", "12"),
        ]
        .map(|(name, nsid)| sys.path(name, nsid, "4096"));
        let kib = || queues.each_ref().map(|q| read(q));
        sys.bound("nvme0n2").expect("bounded");
        assert_eq!(kib(), ["4096", "1024", "4096"]);
        sys.file("block/nvme0n2/nsid", "12");
        sys.bound("nvme0n2").expect("bounded");
        assert_eq!(kib(), ["4096", "1024", "1024"]);
    }

    #[test]
    fn the_queue_of_another_namespace_is_not_limited_instead_of_a_missing_one() {
        let sys = Sys::new();
        sys.head("nvme0n2", "700");
        let neighbour = sys.path("nvme0c3n1", "1", "4096");
        let error = sys.bound("nvme0n2").expect_err("no path yet");
        assert_eq!(
            (error.errno, read(&neighbour)),
            (Errno::EAGAIN, "4096".into())
        );
    }

    #[test]
    fn a_new_controller_gets_the_limit_for_all_its_namespaces() {
        let sys = Sys::new();
        sys.head("nvme0n1", "1");
        let waiting = sys.file("block/nvme0n1/queue/max_sectors_kb", "4096");
        bound_heads(sys.0.path(), "nqn.b", 1024).expect("another subsystem");
        assert_eq!(read(&waiting), "4096");
        bound_heads(sys.0.path(), "nqn.a", 1024).expect("bounded");
        assert_eq!(read(&waiting), "1024");
        let path = sys.path("nvme0c3n1", "1", "4096");
        let bound = |nsids: &[u32]| bound_paths(sys.0.path(), "nvme3", nsids.to_vec(), 1024);
        assert_eq!(bound(&[2]).expect("looked up"), [2], "not registered yet");
        assert_eq!(read(&path), "4096");
        assert_eq!(bound(&[2, 1]).expect("bounded"), [2]);
        assert_eq!(read(&path), "1024");
    }

    #[test]
    fn a_namespace_without_a_queue_is_an_error() {
        let sys = Sys::new();
        sys.head("nvme0n1", "1");
        for (block, errno) in [("nvme0n1", Errno::EAGAIN), ("nvme9n9", Errno::ENODEV)] {
            let error = sys.bound(block).expect_err("no queue");
            assert_eq!(error.errno, errno, "{error}");
        }
        let path = sys.path("nvme0c3n1", "1", "4096");
        sys.bound("nvme0n1").expect("registered meanwhile");
        assert_eq!(read(&path), "1024");
    }
}
