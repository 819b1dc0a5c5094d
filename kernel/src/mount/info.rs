//! Parses the mount table (`proc_pid_mountinfo(5)`), and looks up mounts by ID or device.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::path::{Path, PathBuf};

use nix::errno::Errno;

use super::paths::{mount_id_of, open_at};
use crate::attr::unescape_path;
use crate::block::DevId;
use crate::error::SysError;

/// The fields of a line that are needed here.
#[derive(Debug, PartialEq, Eq)]
struct Line<'a> {
    id: u64,
    device: DevId,
    /// The directory of the filesystem that is mounted, and the mount point. Both are escaped.
    root: &'a str,
    mount_point: &'a str,
    /// Options of the mount, and options of the filesystem.
    options: &'a str,
    super_options: &'a str,
    /// The peer group of the mount, and the one that it receives mount events from.
    shared: Option<u32>,
    master: Option<u32>,
    fs_type: &'a str,
    source: &'a str,
}

/// Parses a line such as `36 35 98:0 /mnt1 /mnt2 rw,noatime shared:1 - ext3 /dev/root
/// rw,errors=continue`. There can be any number of tags before the dash.
fn parse(line: &str) -> Option<Line<'_>> {
    let mut fields = line.split(' ');
    let id = fields.next()?.parse().ok()?;
    let device = DevId::parse(fields.nth(1)?)?;
    let (root, mount_point, options) = (fields.next()?, fields.next()?, fields.next()?);
    let (mut shared, mut master) = (None, None);
    for tag in fields.by_ref().take_while(|field| *field != "-") {
        match tag.split_once(':') {
            Some(("shared", group)) => shared = group.parse().ok(),
            Some(("master", group)) => master = group.parse().ok(),
            _ => {}
        }
    }
    let (fs_type, source, super_options) = (fields.next()?, fields.next()?, fields.next()?);
    Some(Line {
        id,
        device,
        root,
        mount_point,
        options,
        super_options,
        shared,
        master,
        fs_type,
        source,
    })
}

impl Line<'_> {
    fn options(&self) -> Options {
        Options {
            mount: self.options.to_owned(),
            filesystem: self.super_options.to_owned(),
        }
    }
}

/// Collects what `take` makes of each line. The table is never in memory as a whole, because the allocator would keep that much for each
/// thread that has read it.
fn read_table<T>(process: &Path, take: impl Fn(Line<'_>) -> Option<T>) -> Result<Vec<T>, SysError> {
    let path = process.join("mountinfo");
    let failed = |error| SysError::io("read", &path, &error);
    let mut taken = Vec::new();
    // `lines` would strip a carriage return from the end of an option.
    for line in BufReader::new(File::open(&path).map_err(failed)?).split(b'\n') {
        taken.extend(parse(&escape_invalid(&line.map_err(failed)?)).and_then(&take));
    }
    Ok(taken)
}

/// Converts a line to a string. Paths may contain any bytes, so invalid UTF-8 is escaped in octal, as the kernel does for white space.
fn escape_invalid(line: &[u8]) -> String {
    let mut text = String::with_capacity(line.len());
    for chunk in line.utf8_chunks() {
        text.push_str(chunk.valid());
        for byte in chunk.invalid() {
            text.push_str(&format!("\\{byte:03o}"));
        }
    }
    text
}

/// The filesystem or device node whose mounts `mounts_of` searches for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shown<'a> {
    /// A filesystem, identified by its device.
    Filesystem(DevId),
    /// A device node that is bind-mounted from the filesystem that contains it.
    Node {
        /// The device number of that filesystem, which is the devtmpfs on `/dev`.
        filesystem: DevId,
        /// Name of the node in the root directory of that filesystem.
        name: &'a str,
    },
}

/// A mount, with its mount point.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MountedAt {
    /// The mount's ID.
    pub id: u64,
    /// Mount point.
    pub path: PathBuf,
}

/// A line of the mount table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mount {
    /// Mount ID, unique among the mounts of this machine.
    pub id: u64,
    /// Device number of the filesystem.
    pub device: DevId,
    /// The directory of the filesystem that is mounted. It ends with `//deleted` when that
    /// directory has been removed.
    pub root: PathBuf,
    /// Mount point.
    pub path: PathBuf,
    /// `ext4`, `xfs`, …
    pub fs_type: String,
    /// What is mounted, as the filesystem names it.
    pub source: String,
    /// Mount options.
    pub options: Options,
    /// Peer group: an unmount in one mount of the group unmounts all.
    pub shared: Option<u32>,
    /// The peer group that it receives events from: an unmount there also unmounts this mount.
    pub master: Option<u32>,
}

/// All mounts in the mount namespace of a process. `process` is `/proc/self` or `/proc/<pid>`. No
/// filesystem is accessed.
pub fn mounts(process: &Path) -> Result<Vec<Mount>, SysError> {
    read_table(process, |line| {
        Some(Mount {
            id: line.id,
            device: line.device,
            root: unescape_path(line.root),
            path: unescape_path(line.mount_point),
            fs_type: line.fs_type.to_owned(),
            source: unescape_path(line.source).to_string_lossy().into_owned(),
            options: line.options(),
            shared: line.shared,
            master: line.master,
        })
    })
}

/// The mounts of a filesystem or device node in the mount namespace of this process. Reads the whole table, so a normal publish must not
/// call it.
pub fn mounts_of(proc: &Path, shown: Shown<'_>) -> Result<Vec<MountedAt>, SysError> {
    let shows = |line: &Line<'_>| match shown {
        Shown::Filesystem(device) => line.device == device,
        Shown::Node { filesystem, name } => {
            line.device == filesystem && line.root.strip_prefix('/') == Some(name)
        }
    };
    read_table(&proc.join("self"), |line| {
        shows(&line).then(|| MountedAt {
            id: line.id,
            path: unescape_path(line.mount_point),
        })
    })
}

/// The options of a mount.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Options {
    /// Options of the mount itself, as this driver set them.
    pub mount: String,
    /// Options of the filesystem. The kernel may have changed them since the mount.
    pub filesystem: String,
}

impl Options {
    /// Whether the mount was made read-only.
    pub fn mount_is_read_only(&self) -> bool {
        self.mount.split(',').any(|option| option == "ro")
    }

    /// Whether the filesystem refuses writes. ext4 reports `emergency_ro` since Linux 6.14.
    pub fn filesystem_is_read_only(&self) -> bool {
        let mut options = self.filesystem.split(',');
        options.any(|option| matches!(option, "ro" | "emergency_ro" | "shutdown"))
    }
}

/// The options of the mount on `name` in `parent`. Does not access the filesystem, but reads the
/// whole table: not for the publish path.
pub fn options_at(proc: &Path, parent: BorrowedFd<'_>, name: &OsStr) -> Result<Options, SysError> {
    let opened = open_at(parent, name)?;
    let id = mount_id(&opened).ok_or_else(|| {
        SysError::new("read", "/proc/self/fdinfo", Errno::EBADMSG).with_detail("mnt_id is missing")
    })?;
    find_line(proc, id, |line| line.options())
}

fn find_line<T>(proc: &Path, id: u64, take: impl Fn(Line<'_>) -> T) -> Result<T, SysError> {
    let found = read_table(&proc.join("self"), |line| {
        (line.id == id).then(|| take(line))
    })?;
    found.into_iter().next().ok_or_else(|| {
        SysError::new("read", proc.join("self/mountinfo").display(), Errno::ENOENT)
            .with_detail(format!("no mount has the ID {id}"))
    })
}

/// Whether the mount that `path` is on belongs to a shared peer group (`shared:N` in
/// `<proc>/self/mountinfo`). Reads the whole table: for start-up only.
pub fn is_shared(proc: &Path, path: &Path) -> Result<bool, SysError> {
    find_line(proc, mount_id_of(path)?, |line| line.shared.is_some())
}

/// The type of the filesystem that `path` is on, as in the mount table (`devtmpfs`, `tmpfs`,
/// `ext4`). Reads the whole table: for start-up only.
pub fn fs_type(proc: &Path, path: &Path) -> Result<String, SysError> {
    find_line(proc, mount_id_of(path)?, |line| line.fs_type.to_owned())
}

/// The device number of a mount in the mount namespace of this process.
pub(super) fn device(id: u64) -> Option<DevId> {
    find_line(Path::new("/proc"), id, |line| line.device).ok()
}

/// The ID of the mount that an open descriptor is on (`proc_pid_fdinfo(5)`). Does not access the
/// filesystem.
pub(crate) fn mount_id(fd: &impl AsFd) -> Option<u64> {
    let path = format!("/proc/self/fdinfo/{}", fd.as_fd().as_raw_fd());
    let text = fs::read_to_string(path).ok()?;
    text.lines()
        .find_map(|line| line.strip_prefix("mnt_id:"))?
        .trim()
        .parse()
        .ok()
}

/// The path of a descriptor in `/proc`, for system calls that do not take a descriptor.
pub(super) fn descriptor_path(fd: impl AsFd) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}", fd.as_fd().as_raw_fd()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStrExt;

    use super::*;

    fn fake_proc(tags: &str, fs_type: &str) -> (tempfile::TempDir, PathBuf) {
        let proc = tempfile::tempdir().unwrap();
        let id = mount_id_of(proc.path()).unwrap();
        fs::create_dir(proc.path().join("self")).unwrap();
        let text = format!(
            "1 0 8:1 / / rw,relatime shared:1 - ext4 /dev/sda1 rw\n\
             {id} 1 0:57 / /a\\040b rw,nosuid{tags} - {fs_type} none rw,mode=755\n"
        );
        fs::write(proc.path().join("self/mountinfo"), text).unwrap();
        let path = proc.path().to_owned();
        (proc, path)
    }

    #[test]
    fn a_line_may_have_any_number_of_tags() {
        for (tags, shared, master) in [
            ("", None, None),
            (" shared:7", Some(7), None),
            (" master:3", None, Some(3)),
            (" shared:7 master:3", Some(7), Some(3)),
            (" master:3 shared:7 propagate_from:2", Some(7), Some(3)),
            (" unbindable", None, None),
        ] {
            let line = format!("36 35 98:3 /a /b\\040c rw,noatime{tags} - ext4 /dev/x rw");
            let expected = Line {
                id: 36,
                device: DevId {
                    major: 98,
                    minor: 3,
                },
                root: "/a",
                mount_point: "/b\\040c",
                options: "rw,noatime",
                super_options: "rw",
                shared,
                master,
                fs_type: "ext4",
                source: "/dev/x",
            };
            assert_eq!(parse(&line), Some(expected), "{line}");
        }
        for junk in [
            "",
            "36 35",
            "x 35 98:3 / / rw - ext4 x rw",
            "36 35 98:3 / / rw shared:1",
            "36 35 98:3 / / rw - ext4 /dev/x",
        ] {
            assert_eq!(parse(junk), None, "{junk:?}");
        }
    }

    #[test]
    fn rule_13_propagation_is_read_from_the_mount_that_contains_the_path() {
        let (_keep, proc) = fake_proc(" shared:9", "tmpfs");
        assert!(is_shared(&proc, &proc).unwrap());
        let (_keep, proc) = fake_proc(" master:1", "tmpfs");
        assert!(!is_shared(&proc, &proc).unwrap());
    }

    #[test]
    fn a_missing_path_and_an_unlisted_mount_are_errors() {
        let (_keep, proc) = fake_proc("", "tmpfs");
        assert_eq!(
            is_shared(&proc, &proc.join("none")).unwrap_err().errno,
            Errno::ENOENT
        );
        fs::write(
            proc.join("self/mountinfo"),
            "1 0 8:1 / / rw - ext4 /dev/sda1 rw\n",
        )
        .unwrap();
        let error = is_shared(&proc, &proc).unwrap_err();
        assert!(error.detail.contains("no mount"), "{error}");
    }

    #[test]
    fn the_filesystem_type_comes_from_the_mount_table() {
        let (_keep, proc) = fake_proc(" shared:2", "devtmpfs");
        assert_eq!(fs_type(&proc, &proc).unwrap(), "devtmpfs");
    }

    #[test]
    fn all_mounts_of_a_device_are_found() {
        let proc = tempfile::tempdir().unwrap();
        fs::create_dir(proc.path().join("self")).unwrap();
        let text = "1 0 259:1 / /staging rw - ext4 /dev/nvme0n1 rw\n\
                    2 0 259:1 /sub /a\\040b\\134c ro - ext4 /dev/nvme0n1 rw\n\
                    3 0 0:6 / /dev rw - devtmpfs udev rw\n\
                    4 0 0:6 /nvme0n1 /raw rw - devtmpfs udev rw\n\
                    5 0 0:6 /nvme0n1//deleted /old rw - devtmpfs udev rw\n\
                    6 0 0:6 /nvme0n10 /other rw - devtmpfs udev rw\n";
        fs::write(proc.path().join("self/mountinfo"), text).unwrap();
        let mount_points = |shown| {
            let mounts = mounts_of(proc.path(), shown).unwrap();
            mounts.into_iter().map(|m| m.path).collect::<Vec<_>>()
        };
        let id = |major, minor| DevId { major, minor };
        assert_eq!(
            mount_points(Shown::Filesystem(id(259, 1))),
            [PathBuf::from("/staging"), PathBuf::from("/a b\\c")]
        );
        let node = Shown::Node {
            filesystem: id(0, 6),
            name: "nvme0n1",
        };
        assert_eq!(mount_points(node), [PathBuf::from("/raw")]);
        assert!(mount_points(Shown::Filesystem(id(8, 1))).is_empty());
    }

    #[test]
    fn the_name_of_a_mount_point_may_have_any_bytes() {
        let process = tempfile::tempdir().unwrap();
        let line = b"1 0 259:1 / /b\xe4r\xff rw - ext4 /dev/nvme0n1 rw\n";
        fs::write(process.path().join("mountinfo"), line).unwrap();
        let found = mounts(process.path()).unwrap();
        let expected = OsStr::from_bytes(b"/b\xe4r\xff");
        assert_eq!(found[0].path.as_os_str(), expected);
    }

    #[test]
    fn a_filesystem_that_became_read_only_differs_from_a_read_only_mount() {
        let options = |mount: &str, filesystem: &str| Options {
            mount: mount.into(),
            filesystem: filesystem.into(),
        };
        let remounted = options("rw,relatime", "ro,errors=remount-ro");
        assert!(!remounted.mount_is_read_only() && remounted.filesystem_is_read_only());
        assert!(options("rw", "rw,emergency_ro").filesystem_is_read_only());
        assert!(!options("rw", "rw,errors=remount-ro").filesystem_is_read_only());
        assert!(options("nosuid,ro", "ro").mount_is_read_only());
    }

    #[test]
    fn a_descriptor_and_a_path_lead_to_the_same_mount_id() {
        let directory = tempfile::tempdir().unwrap();
        let opened = fs::File::open(directory.path()).unwrap();
        assert_eq!(
            mount_id(&opened),
            Some(mount_id_of(directory.path()).unwrap())
        );
    }
}
