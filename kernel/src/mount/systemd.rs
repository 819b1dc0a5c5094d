//! Making systemd unmount volumes before it stops the network (systemd.mount(5)).
//!
//! systemd has a unit for every line of the mount table, and treats a filesystem on a block device
//! as a local one. So at a shutdown it may stop the network before the unmount, which then waits
//! for the storage host.
//!
//! mount(8) passes `_netdev` on to systemd in `/run/mount/utab`, a private file of libmount. That
//! would need a line for each volume and each pod that uses it, and a container has its own copy of
//! the file. Instead, one drop-in for all units below a directory is written once, before the first
//! mount.

use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use crate::error::SysError;

/// By default, systemd stops the network before it unmounts a local filesystem. `After=network.target` asks for the opposite order.
/// `DefaultDependencies=no` removes the default order, because the two would form a cycle.
const DROP_IN: &str = "# Written by zvolt: volumes below this folder are reached over the network.\n\
    [Unit]\nDefaultDependencies=no\nConflicts=umount.target\nBefore=umount.target\nAfter=network.target\n";

/// Makes systemd unmount everything that is mounted below `folder` before it stops the network.
/// Returns the drop-in file, or `None` where systemd does not run.
///
/// Nothing that the network needs may be mounted below the folder: at a boot, systemd would mount it
/// only after the network. Call this before the first mount; existing units need a `systemctl
/// daemon-reload`. `units` is `/run/systemd/system`, which exists where systemd runs
/// (sd_booted(3)).
pub fn unmount_before_network(units: &Path, folder: &Path) -> Result<Option<PathBuf>, SysError> {
    if !units.is_dir() {
        return Ok(None);
    }
    let dir = units.join(format!("{}-.mount.d", escaped(folder)));
    let file = dir.join("zvolt.conf");
    if fs::read(&file).is_ok_and(|text| text == DROP_IN.as_bytes()) {
        return Ok(Some(file));
    }
    match fs::create_dir(&dir) {
        Err(e) if e.kind() != io::ErrorKind::AlreadyExists => {
            return Err(SysError::io("mkdir", &dir, &e));
        }
        _ => {}
    }
    fs::write(&file, DROP_IN).map_err(|e| SysError::io("write", &file, &e))?;
    Ok(Some(file))
}

/// Escapes a path for the name of a unit (systemd.unit(5), string escaping).
fn escaped(path: &Path) -> String {
    let parts = path.as_os_str().as_bytes().split(|&byte| byte == b'/');
    let parts: Vec<_> = parts.filter(|part| !part.is_empty()).collect();
    let mut name = String::new();
    for &byte in &parts.join(&b'/') {
        match byte {
            b'/' => name.push('-'),
            b'.' if name.is_empty() => name.push_str("\\x2e"),
            _ if byte.is_ascii_alphanumeric() || b":_.".contains(&byte) => name.push(byte.into()),
            _ => name.push_str(&format!("\\x{byte:02x}")),
        }
    }
    name
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected names are the output of `systemd-escape --path`.
    #[test]
    fn a_path_is_escaped_as_systemd_does() {
        for (path, name) in [
            ("/var/lib/kubelet/pods", "var-lib-kubelet-pods"),
            ("/data/my-kubelet//x y/", r"data-my\x2dkubelet-x\x20y"),
            ("/.a/.b", r"\x2ea-.b"),
            ("/\u{e9}", r"\xc3\xa9"),
        ] {
            assert_eq!(escaped(Path::new(path)), name);
        }
    }

    #[test]
    fn the_drop_in_is_only_written_where_systemd_runs() {
        let units = tempfile::tempdir().unwrap();
        let write = || unmount_before_network(units.path(), Path::new("/var/lib/kubelet/pods"));
        let file = units
            .path()
            .join("var-lib-kubelet-pods-.mount.d/zvolt.conf");
        for _ in 0..2 {
            assert_eq!(write(), Ok(Some(file.clone())));
            assert_eq!(fs::read_to_string(&file).unwrap(), DROP_IN);
        }
        let none = units.path().join("none");
        assert_eq!(unmount_before_network(&none, Path::new("/a")), Ok(None));
    }
}
