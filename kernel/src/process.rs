//! Which processes use a device or a filesystem, from `/proc/<pid>` (`proc_pid_fd(5)`,
//! `proc_pid_maps(5)`, `proc_pid_cgroup(5)`).
//!
//! Only the processes in the PID namespace of `proc` are visible. Needs `CAP_SYS_PTRACE`. If a process
//! cannot be examined, we fail instead of assuming that it holds nothing. Processes that exit and
//! descriptors that are closed during the search are skipped.

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, FileType, Mode, OFlags, StatxFlags, open, statx};

use crate::block::DevId;
use crate::error::SysError;
use crate::mount::{self, Mount};

/// How a process holds a device, or a file on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Hold {
    /// An open descriptor.
    Open,
    /// The working directory.
    WorkingDirectory,
    /// The root directory.
    Root,
    /// A memory mapping.
    Mapped,
}

/// A process that holds a device or a file on it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Process {
    /// Process ID.
    pub pid: u32,
    /// Its name (`comm`).
    pub command: String,
    /// Its control group, which identifies its container; empty when unknown.
    pub cgroup: String,
    /// What it holds, each path once.
    pub holds: Vec<(Hold, PathBuf)>,
}

/// A mount namespace with all its mounts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MountNamespace {
    /// Inode number, the number in `mnt:[4026531841]`.
    pub inode: u64,
    /// ID of one of the processes in it.
    pub pid: u32,
    /// Its mounts.
    pub mounts: Vec<Mount>,
}

/// Whether all processes of the machine are visible: this process is in the initial PID namespace,
/// which has a fixed inode number (`PROC_PID_INIT_INO`, include/linux/proc_ns.h).
pub fn sees_all_processes(proc: &Path) -> Result<bool, SysError> {
    let link = proc.join("self/ns/pid");
    let namespace = std::fs::read_link(&link).map_err(|e| SysError::io("readlink", &link, &e))?;
    Ok(namespace.as_os_str() == "pid:[4026531836]")
}

/// The sorted IDs of the other processes that have one of the block devices open. Devices are matched by number and not by name. A process
/// that has mapped the device and then closed it is not found.
pub fn openers(proc: &Path, devices: &[DevId]) -> Result<Vec<u32>, SysError> {
    let mut found = Vec::new();
    for (pid, process) in other_processes(proc)? {
        for descriptor in entries(&process.join("fd"))? {
            if matches!(inspect(&descriptor)?, Some(LinkTarget::File { device: Some(device), .. }) if devices.contains(&device))
            {
                found.push(pid);
                break;
            }
        }
    }
    Ok(found)
}

/// The processes, except this one, that hold one of the devices or a file on the filesystem of one
/// of them. The cost grows with all open files and mappings of the machine.
///
/// `namespaces` is the result of [`mount_namespaces`]. If `statx` fails on a broken filesystem, we find
/// its device there by the mount ID.
pub fn holders(
    proc: &Path,
    devices: &[DevId],
    namespaces: &[MountNamespace],
) -> Result<Vec<Process>, SysError> {
    let mounts = namespaces.iter().flat_map(|namespace| &namespace.mounts);
    let devices_by_mount: HashMap<u64, DevId> = mounts.map(|m| (m.id, m.device)).collect();
    let is_held = |file: &Path| -> Result<bool, SysError> {
        Ok(match inspect(file)? {
            Some(LinkTarget::File { device, filesystem }) => {
                devices.contains(&filesystem) || device.is_some_and(|d| devices.contains(&d))
            }
            Some(LinkTarget::Dead { mount }) => devices_by_mount
                .get(&mount)
                .is_some_and(|device| devices.contains(device)),
            None => false,
        })
    };
    let mut found = Vec::new();
    for (pid, process) in other_processes(proc)? {
        let mut holds = Vec::new();
        let descriptors = entries(&process.join("fd"))?;
        let directories = [
            (Hold::WorkingDirectory, process.join("cwd")),
            (Hold::Root, process.join("root")),
        ];
        let files = descriptors.into_iter().map(|path| (Hold::Open, path));
        for (hold, file) in files.chain(directories) {
            if is_held(&file)? {
                // Use the text of the link: the file may have been deleted.
                holds.push((hold, fs::read_link(&file).unwrap_or_default()));
            }
        }
        holds.extend(mappings(&process, devices)?);
        if holds.is_empty() {
            continue;
        }
        holds.sort_unstable();
        holds.dedup();
        found.push(Process {
            pid,
            command: read_text(&process.join("comm")),
            cgroup: cgroup(proc, pid),
            holds,
        });
    }
    Ok(found)
}

/// Every mount namespace that has a process in it.
pub fn mount_namespaces(proc: &Path) -> Result<Vec<MountNamespace>, SysError> {
    let mut found: Vec<MountNamespace> = Vec::new();
    for (pid, process) in all_processes(proc)? {
        let Ok(link) = fs::read_link(process.join("ns/mnt")) else {
            continue; // it has ended
        };
        let number = link.to_string_lossy();
        let number = number
            .strip_prefix("mnt:[")
            .and_then(|n| n.strip_suffix(']'));
        let Some(inode) = number.and_then(|n| n.parse().ok()) else {
            continue;
        };
        // A process sees only the mounts below its root. So until we have a table that contains `/`, we keep the longest one. The table of
        // a chrooted process or a kernel thread may lack `/`.
        let known = found.iter_mut().find(|namespace| namespace.inode == inode);
        let mut known_mounts = known.iter().flat_map(|namespace| &namespace.mounts);
        if known_mounts.any(|mount| mount.path == Path::new("/")) {
            continue;
        }
        // A process that is ending has no mount table; another process in the same namespace
        // provides it.
        let Ok(mounts) = mount::mounts(&process) else {
            continue;
        };
        let seen = MountNamespace { inode, pid, mounts };
        match known {
            Some(known) if known.mounts.len() < seen.mounts.len() => *known = seen,
            Some(_) => {}
            None => found.push(seen),
        }
    }
    Ok(found)
}

/// The control group of a process: the last line of `<proc>/<pid>/cgroup`, which is the only line
/// with cgroup v2. Empty when unknown.
pub fn cgroup(proc: &Path, pid: u32) -> String {
    let lines = read_text(&proc.join(pid.to_string()).join("cgroup"));
    lines.rsplit(':').next().unwrap_or_default().to_owned()
}

/// What a link in `/proc/<pid>` leads to.
enum LinkTarget {
    File {
        /// The device number, if the file is a block device.
        device: Option<DevId>,
        /// The device of the filesystem that it is on.
        filesystem: DevId,
    },
    /// The filesystem only returns errors, so only the mount ID is known.
    Dead { mount: u64 },
}

/// Examines the target of a link in `/proc/<pid>`; `None` when it has gone.
fn inspect(link: &Path) -> Result<Option<LinkTarget>, SysError> {
    // STATX_DONT_SYNC: a file on a network server that does not respond must not block this call.
    match statx(CWD, link, AtFlags::STATX_DONT_SYNC, StatxFlags::TYPE) {
        Ok(stat) => {
            let kind = FileType::from_raw_mode(stat.stx_mode.into());
            Ok(Some(LinkTarget::File {
                device: (kind == FileType::BlockDevice).then(|| DevId::of_node(&stat)),
                filesystem: DevId::of_filesystem(&stat),
            }))
        }
        Err(rustix::io::Errno::NOENT | rustix::io::Errno::SRCH) => Ok(None),
        Err(errno) => match mount_id_of(link) {
            Some(mount) => Ok(Some(LinkTarget::Dead { mount })),
            None => Err(access_error("statx", link, errno.into())),
        },
    }
}

fn mount_id_of(link: &Path) -> Option<u64> {
    let opened = open(link, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok()?;
    mount::mount_id(&opened)
}

/// Mapped files on one of the devices. A line of `maps` is `7f…-7f… r--s 00000000 103:05 12 /path`,
/// with the device number in hexadecimal digits.
fn mappings(process: &Path, devices: &[DevId]) -> Result<Vec<(Hold, PathBuf)>, SysError> {
    let path = process.join("maps");
    let maps = match fs::read(&path) {
        Ok(maps) => maps,
        Err(e) if is_gone(&e) => return Ok(Vec::new()),
        Err(e) => return Err(access_error("read", &path, e)),
    };
    let maps = String::from_utf8_lossy(&maps);
    let device_of = |line: &str| {
        let (major, minor) = line.split(' ').nth(3)?.split_once(':')?;
        let hex = |digits| u32::from_str_radix(digits, 16).ok();
        let (major, minor) = (hex(major)?, hex(minor)?);
        Some(DevId { major, minor })
    };
    let is_held = |line: &&str| device_of(line).is_some_and(|device| devices.contains(&device));
    let path_of = |line: &str| line.find('/').map_or("", |at| &line[at..]).into();
    let lines = maps.lines().filter(is_held);
    Ok(lines.map(|line| (Hold::Mapped, path_of(line))).collect())
}

fn other_processes(proc: &Path) -> Result<impl Iterator<Item = (u32, PathBuf)>, SysError> {
    let own = std::process::id();
    Ok(all_processes(proc)?
        .into_iter()
        .filter(move |(pid, _)| *pid != own))
}

/// The IDs and `/proc` directories of all processes, sorted.
fn all_processes(proc: &Path) -> Result<Vec<(u32, PathBuf)>, SysError> {
    let mut found: Vec<_> = entries(proc)?
        .into_iter()
        .filter_map(|path| Some((path.file_name()?.to_str()?.parse().ok()?, path)))
        .collect();
    found.sort_unstable();
    Ok(found)
}

/// The entries of a directory in `/proc`; none when its process has ended.
fn entries(directory: &Path) -> Result<Vec<PathBuf>, SysError> {
    let failed = |e| access_error("readdir", directory, e);
    let found = match fs::read_dir(directory) {
        Err(e) if is_gone(&e) => return Ok(Vec::new()),
        found => found.map_err(failed)?,
    };
    let mut paths = Vec::new();
    for entry in found {
        match entry {
            Err(e) if is_gone(&e) => break,
            entry => paths.push(entry.map_err(failed)?.path()),
        }
    }
    Ok(paths)
}

/// The text of a file, without its final newline. Invalid UTF-8 is replaced, because the kernel truncates a process name to 15 bytes,
/// possibly in the middle of a character.
fn read_text(path: &Path) -> String {
    let text = fs::read(path).unwrap_or_default();
    String::from_utf8_lossy(text.strip_suffix(b"\n").unwrap_or(&text)).into_owned()
}

fn is_gone(error: &std::io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ESRCH))
}

fn access_error(call: &'static str, path: &Path, error: std::io::Error) -> SysError {
    SysError::io(call, path, &error)
        .with_detail("examining other processes needs root (CAP_SYS_PTRACE)")
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn put(proc: &Path, pid: &str, name: &str, target: &str) {
        let link = proc.join(pid).join(name);
        fs::create_dir_all(link.parent().unwrap()).unwrap();
        symlink(target, link).unwrap();
    }

    #[test]
    fn only_the_initial_pid_namespace_sees_all_processes() {
        let proc = tempfile::tempdir().unwrap();
        for (inode, all) in [("4026531836", true), ("4026532000", false)] {
            put(proc.path(), "self", "ns/pid", &format!("pid:[{inode}]"));
            assert_eq!(sees_all_processes(proc.path()).unwrap(), all);
            fs::remove_file(proc.path().join("self/ns/pid")).unwrap();
        }
        assert!(sees_all_processes(proc.path()).is_err());
    }

    #[test]
    fn a_character_device_with_the_same_number_is_not_an_opener() {
        let proc = tempfile::tempdir().unwrap();
        let own = std::process::id().to_string();
        for (pid, target) in [
            ("100", "/dev/null"),
            ("101", "/no/such/file"),
            (&own, "/dev/null"),
        ] {
            put(proc.path(), pid, "fd/3", target);
        }
        fs::create_dir_all(proc.path().join("102")).unwrap();
        fs::create_dir_all(proc.path().join("sys/fd")).unwrap();
        // 1:3 is the number of /dev/null among the character devices.
        let null = DevId { major: 1, minor: 3 };
        assert!(openers(proc.path(), &[null]).unwrap().is_empty());
    }

    #[test]
    fn every_way_to_hold_a_filesystem_is_found() {
        let files = tempfile::tempdir().unwrap();
        let device = mount::filesystem_of(files.path()).unwrap();
        let target = files.path().to_str().unwrap();
        let proc = tempfile::tempdir().unwrap();
        put(proc.path(), "100", "fd/3", target);
        put(proc.path(), "101", "cwd", target);
        put(proc.path(), "102", "root", target);
        put(proc.path(), "103", "fd/3", "/proc");
        fs::write(proc.path().join("100/comm"), "writer\n").unwrap();
        fs::write(proc.path().join("101/comm"), b"f\xc3\xbcnfzehn-bytes\xc3\n").unwrap();
        fs::write(proc.path().join("100/cgroup"), "0::/pod1/x.scope\n").unwrap();
        let line = format!(
            "7f00-7f01 r--s 00000000 {:02x}:{:02x} 12    /a b\n7f02-7f03 rw-p 0 00:00 0\n",
            device.major, device.minor
        );
        fs::write(proc.path().join("103/maps"), line).unwrap();
        let found = holders(proc.path(), &[device], &[]).unwrap();
        let holds: Vec<_> = found.iter().map(|p| (p.pid, p.holds[0].0)).collect();
        let expected = [
            (100, Hold::Open),
            (101, Hold::WorkingDirectory),
            (102, Hold::Root),
            (103, Hold::Mapped),
        ];
        assert_eq!(holds, expected);
        assert_eq!(found[3].holds[0].1, Path::new("/a b"));
        assert_eq!(
            (&*found[0].command, &*found[0].cgroup),
            ("writer", "/pod1/x.scope")
        );
        assert_eq!(found[1].command, "fünfzehn-bytes\u{fffd}");
    }

    #[test]
    fn a_process_with_another_root_hides_no_mounts() {
        let proc = tempfile::tempdir().unwrap();
        let whole = "20 1 8:1 / / rw - ext4 /dev/sda1 rw\n";
        for (pid, table) in [("2", ""), ("3", whole), ("4", "")] {
            fs::create_dir_all(proc.path().join(pid).join("ns")).unwrap();
            put(proc.path(), pid, "ns/mnt", "mnt:[7]");
            fs::write(proc.path().join(pid).join("mountinfo"), table).unwrap();
        }
        let found = mount_namespaces(proc.path()).unwrap();
        let found: Vec<_> = found.iter().map(|n| (n.pid, n.mounts.len())).collect();
        assert_eq!(found, [(3, 1)]);
    }

    #[test]
    fn the_mount_namespace_of_this_process_is_listed() {
        let found = mount_namespaces(Path::new("/proc")).unwrap();
        let own = mount::mounts(Path::new("/proc/self")).unwrap();
        assert!(found.iter().any(|n| n.mounts.len() == own.len()));
    }
}
