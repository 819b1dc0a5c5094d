//! The kernel's NFS client: lists its mounted filesystems and servers, and sets its client identifier.

use std::fs;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::Path;

use crate::attr;
use crate::block::{DevId, Traffic};
use crate::error::SysError;

/// A filesystem that this machine has mounted over NFS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Mounted {
    /// Its device number here.
    pub device: DevId,
    /// The address of its server.
    pub server: Option<IpAddr>,
    /// The identifier that the server has given it (`fattr4_fsid`, RFC 8881, 5.8.1.9).
    pub id: [u8; 16],
}

/// All filesystems that are mounted over NFS. A lazily unmounted filesystem stays in the list until all its data is written.
pub fn mounted(proc: &Path) -> Result<Vec<Mounted>, SysError> {
    let volumes = read_table(proc, "volumes")?;
    Ok(volumes.lines().filter_map(parse).collect())
}

/// Whether the kernel has an NFSv4 client for the server at this address (`nfs_server_list_show`).
pub fn has_client(proc: &Path, server: IpAddr) -> Result<bool, SysError> {
    let digits = match server {
        IpAddr::V4(address) => format!("{:08x}", address.to_bits()),
        IpAddr::V6(address) => format!("{:032x}", address.to_bits()),
    };
    Ok(read_table(proc, "servers")?.lines().any(|line| {
        let mut words = line.split_whitespace();
        words.next() == Some("v4") && words.next() == Some(&digits)
    }))
}

/// The source (`server:/path`) of each NFSv4 mount, with its reads and its writes (`nfs_show_stats`). No server is asked.
pub fn traffic(proc: &Path) -> Result<Vec<(String, [Traffic; 2])>, SysError> {
    let path = proc.join("self/mountstats");
    let table = fs::read(&path).map_err(|error| SysError::io("read", &path, &error))?;
    let table = String::from_utf8_lossy(&table);
    Ok(table.split("\ndevice ").filter_map(parse_traffic).collect())
}

fn parse_traffic(mount: &str) -> Option<(String, [Traffic; 2])> {
    let (source, rest) = mount.trim_start_matches("device ").split_once(' ')?;
    let (_, counters) = rest.split_once(" with fstype nfs4 ")?;
    let field = |label: &str, at: usize| -> Option<u64> {
        let numbers = counters
            .lines()
            .find_map(|line| line.trim_start().strip_prefix(label))?;
        numbers.split_whitespace().nth(at)?.parse().ok()
    };
    // The bytes in the line of an operation include its headers, so they are taken from another line.
    let of = |operation: &str, bytes_at: usize| {
        Some(Traffic {
            requests: field(operation, 0)?,
            bytes: field("bytes:", bytes_at)?,
            millis: field(operation, 7)?,
        })
    };
    let mut reads = of("READ:", 4)?;
    // With NFS 4.2, a client may read by this operation instead.
    let sparse = of("READ_PLUS:", 4).unwrap_or_default();
    reads.requests = reads.requests.wrapping_add(sparse.requests);
    reads.millis = reads.millis.wrapping_add(sparse.millis);
    Some((source.to_owned(), [reads, of("WRITE:", 5)?]))
}

/// A table of the NFS client; empty before the module `nfs` is loaded.
fn read_table(proc: &Path, name: &str) -> Result<String, SysError> {
    let path = proc.join("net/nfsfs").join(name);
    match fs::read_to_string(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(String::new()),
        read => read.map_err(|error| SysError::io("read", &path, &error)),
    }
}

/// Sets the string that makes the identity of the next new NFS client differ from this machine's other clients (`nfs4_get_uniquifier`).
/// Does nothing if the module `nfs` is not loaded.
pub fn set_client_identifier(sys: &Path, identifier: &str) -> Result<(), SysError> {
    attr::write_if_present(&sys.join("fs/nfs/net/nfs_client/identifier"), identifier)
}

/// Makes all present and future requests of a mounted filesystem fail (`shutdown_store`). Does nothing before Linux 6.5. Some kernels
/// also stop renewing the lease of the server's other filesystems, so this is only for a server that is gone.
pub fn shut_down(sys: &Path, device: DevId) -> Result<(), SysError> {
    let path = format!("fs/nfs/{}:{}/shutdown", device.major, device.minor);
    attr::write_if_present(&sys.join(path), "1")
}

/// Whether a mounted filesystem was [shut down](shut_down).
pub fn is_shut_down(sys: &Path, device: DevId) -> Result<bool, SysError> {
    let path = format!("fs/nfs/{}:{}/shutdown", device.major, device.minor);
    Ok(attr::read_if_present(&sys.join(path))?.as_deref() == Some("1"))
}

/// Makes this machine's NFS client send its reads and writes through the server, even if that is on the same machine. With LOCALIO it
/// bypasses the server. The kernel looks at the setting for each request (`nfs_server_is_local`), so this also reaches open files. Does
/// nothing on a kernel without LOCALIO.
pub fn turn_off_local_io(sys: &Path) -> Result<(), SysError> {
    let path = sys.join("module/nfs/parameters/localio_enabled");
    match attr::read_if_present(&path)?.as_deref() {
        None | Some("N") => Ok(()),
        Some(_) => attr::write(&path, "N"),
    }
}

/// Parses a line such as `v4 0a4d000a 801 0:58 1a2b:3c4d no` (`nfs_volume_list_show`).
fn parse(line: &str) -> Option<Mounted> {
    let mut words = line.split_whitespace().skip(1);
    let digits = words.next()?;
    let server = match digits.len() {
        8 => u32::from_str_radix(digits, 16).map(|bits| bits.to_be_bytes().into()),
        _ => u128::from_str_radix(digits, 16).map(|bits| bits.to_be_bytes().into()),
    };
    let device = DevId::parse(words.nth(1)?)?;
    let (major, minor) = words.next()?.split_once(':')?;
    let half = |digits| u64::from_str_radix(digits, 16).ok().map(u64::to_be_bytes);
    let mut id = [0; 16];
    id[..8].copy_from_slice(&half(major)?);
    id[8..].copy_from_slice(&half(minor)?);
    Some(Mounted {
        device,
        server: server.ok(),
        id,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_04_local_io_is_turned_off_where_the_kernel_has_it() {
        let sys = tempfile::tempdir().unwrap();
        turn_off_local_io(sys.path()).unwrap();
        let setting = sys.path().join("module/nfs/parameters/localio_enabled");
        fs::create_dir_all(setting.parent().unwrap()).unwrap();
        fs::write(&setting, "Y\n").unwrap();
        turn_off_local_io(sys.path()).unwrap();
        assert_eq!(attr::read(&setting).unwrap(), "N");
    }

    #[test]
    fn the_traffic_of_a_mount_includes_both_kinds_of_reads() {
        let mount = "10.0.0.1:/a mounted on /b with fstype nfs4 statvers=1.1\n\tbytes:\t1 2 3 4 500 600 7 8\n\
                     \t READ: 10 0 0 0 0 0 0 30 0\n\t WRITE: 20 0 0 0 0 0 0 40 0\n\t READ_PLUS: 1 0 0 0 0 0 0 2 0\n";
        let (source, traffic) = parse_traffic(mount).unwrap();
        assert_eq!(source, "10.0.0.1:/a");
        assert_eq!(
            traffic.map(|t| (t.requests, t.bytes, t.millis)),
            [(11, 500, 32), (20, 600, 40)]
        );
    }

    #[test]
    fn a_client_is_found_by_the_address_of_its_server() {
        let proc = tempfile::tempdir().unwrap();
        let has = |server: &str| has_client(proc.path(), server.parse().unwrap()).unwrap();
        assert!(!has("10.77.0.10"), "without the module");
        let text = "NV SERVER   PORT USE HOSTNAME\n\
            v4 0a4d000a  801   1 10.77.0.10\n\
            v4 fd770000000000000000000000000010  801   1 fd77::10\n";
        fs::create_dir_all(proc.path().join("net/nfsfs")).unwrap();
        fs::write(proc.path().join("net/nfsfs/servers"), text).unwrap();
        assert!(has("10.77.0.10") && has("fd77::10"));
        assert!(!has("10.77.0.50") && !has("::"));
    }

    #[test]
    fn each_line_but_the_first_is_a_filesystem() {
        let proc = tempfile::tempdir().unwrap();
        assert_eq!(mounted(proc.path()).unwrap(), [], "without the module");
        let text = "NV SERVER   PORT DEV          FSID                              FSC\n\
            v4 0a4d000a  801 0:58         0:0                               no \n\
            v4 0a4d000a  801 0:5          102030405060708:ff                no \n";
        fs::create_dir_all(proc.path().join("net/nfsfs")).unwrap();
        fs::write(proc.path().join("net/nfsfs/volumes"), text).unwrap();
        let expected = [
            (58, [0; 16]),
            (5, [1, 2, 3, 4, 5, 6, 7, 8, 0, 0, 0, 0, 0, 0, 0, 0xff]),
        ]
        .map(|(minor, id)| Mounted {
            device: DevId { major: 0, minor },
            server: "10.77.0.10".parse().ok(),
            id,
        });
        assert_eq!(mounted(proc.path()).unwrap(), expected);
    }
}
