//! The clients of the NFS server and their open files, in the folder `clients` of the `nfsd` filesystem (`fs/nfsd/nfs4state.c`, Linux 5.3).

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use crate::attr;
use crate::block::DevId;
use crate::error::SysError;

/// A client that the server has a record of. The record stays until the client's requests and copies have ended.
#[derive(Debug)]
pub struct Client {
    folder: PathBuf,
}

/// The clients with one of these addresses, or all if none is given. `control` is where the `nfsd` filesystem is mounted.
pub fn clients(control: &Path, addresses: &[IpAddr]) -> Result<Vec<Client>, SysError> {
    let all = control.join("clients");
    let mut found = Vec::new();
    for name in attr::list_if_present(&all)? {
        let client = Client {
            folder: all.join(name),
        };
        let is_meant = |info: String| {
            addresses.is_empty() || address_in(&info).is_none_or(|a| addresses.contains(&a))
        };
        if client.read("info")?.is_some_and(is_meant) {
            found.push(client);
        }
    }
    Ok(found)
}

impl Client {
    /// Whether the server may be copying files of this filesystem for it. `lease` is the server's lease time in seconds.
    ///
    /// A copy needs open files. But when the server expires a client, it marks the lease as over, closes the files, and only then stops the
    /// copies (`__destroy_client`). Before Linux 5.19, it does not show the lease.
    pub fn may_have_copies(&self, filesystem: DevId, lease: u32) -> Result<bool, SysError> {
        let superblock = format!(
            "superblock: \"{:02x}:{:02x}:",
            filesystem.major, filesystem.minor
        );
        let has_open_files = |states: String| states.contains(&superblock);
        let may_be_expired = |info: String| lease_age_in(&info).is_none_or(|age| age > lease);
        Ok(self.read("states")?.is_some_and(has_open_files)
            || self.read("info")?.is_some_and(may_be_expired))
    }

    /// `None` if the client is gone.
    fn read(&self, file: &str) -> Result<Option<String>, SysError> {
        let path = self.folder.join(file);
        match fs::read(&path) {
            Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).into_owned())),
            Err(_) if !self.folder.exists() => Ok(None),
            Err(error) => Err(SysError::io("read", &path, &error)),
        }
    }
}

fn field_in<'a>(info: &'a str, name: &str) -> Option<&'a str> {
    info.lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
}

fn address_in(info: &str) -> Option<IpAddr> {
    let address: SocketAddr = field_in(info, "address")?.trim_matches('"').parse().ok()?;
    Some(address.ip().to_canonical())
}

fn lease_age_in(info: &str) -> Option<u32> {
    field_in(info, "seconds from last renew")?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_04_a_client_may_have_copies_if_it_has_open_files_or_its_lease_is_over() {
        let control = tempfile::tempdir().unwrap();
        let client = control.path().join("clients/3");
        fs::create_dir_all(&client).unwrap();
        let set_lease = |line: &str| {
            let info = format!("clientid: 0x1\naddress: \"[fd77::20]:812\"\n{line}\n");
            fs::write(client.join("info"), info).unwrap();
        };
        let open = "- 0x1: { type: open, access: -w, deny: --, superblock: \"00:2f:130\", filename: \"a\" }\n";
        fs::write(client.join("states"), open).unwrap();
        let finds = |address: &str, minor| {
            let found = clients(control.path(), &Vec::from_iter(address.parse())).unwrap();
            let filesystem = DevId { major: 0, minor };
            Some(found.first()?.may_have_copies(filesystem, 15).unwrap())
        };
        set_lease("seconds from last renew: 15");
        assert_eq!(finds("fd77::20", 0x2f), Some(true));
        assert_eq!(finds("", 0x2f), Some(true));
        assert_eq!(finds("fd77::21", 0x2f), None);
        assert_eq!(finds("fd77::20", 0x2), Some(false));
        for line in ["seconds from last renew: 16", ""] {
            set_lease(line);
            assert_eq!(finds("fd77::20", 0x2), Some(true));
        }
    }
}
