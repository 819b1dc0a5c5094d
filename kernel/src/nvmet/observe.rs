//! Reads the state of the NVMe target from configfs.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use uuid::Uuid;

use super::apply::{INACCESSIBLE_ANA_GROUP, Target};
use super::pause::PAUSED_ANA_GROUP;
use super::{Error, ObservedNamespace, ObservedSubsystem, names};
use crate::attr::{self, list_if_present};
use crate::error::SysError;

impl Target {
    /// The present state of a subsystem; `None` when it does not exist. Reads only this subsystem,
    /// and one link for each port.
    pub fn observe(&self, nqn: &str) -> Result<Option<ObservedSubsystem>, Error> {
        let dir = self.subsystem_dir(nqn)?;
        let mut namespaces = Vec::new();
        for name in list_if_present(&dir.join("namespaces"))? {
            let Ok(nsid) = name.parse() else { continue };
            namespaces.extend(observe_namespace(&dir.join("namespaces").join(name), nsid)?);
        }
        namespaces.sort_by_key(|n| n.nsid);
        self.observe_with(nqn, namespaces)
    }

    /// Like [`Self::observe`], but with only one of the namespaces, so that the cost does not grow
    /// with their number.
    pub fn observe_one(&self, nqn: &str, nsid: u32) -> Result<Option<ObservedSubsystem>, Error> {
        let namespace = observe_namespace(&self.namespace_dir(nqn, nsid)?, nsid)?;
        self.observe_with(nqn, namespace.into_iter().collect())
    }

    /// Like [`Self::observe`], but without the namespaces.
    pub fn observe_links(&self, nqn: &str) -> Result<Option<ObservedSubsystem>, Error> {
        self.observe_with(nqn, Vec::new())
    }

    /// The host NQNs that a subsystem allows.
    pub fn allowed_hosts(&self, nqn: &str) -> Result<Vec<String>, Error> {
        Ok(list_if_present(
            &self.subsystem_dir(nqn)?.join("allowed_hosts"),
        )?)
    }

    fn observe_with(
        &self,
        nqn: &str,
        namespaces: Vec<ObservedNamespace>,
    ) -> Result<Option<ObservedSubsystem>, Error> {
        let dir = self.subsystem_dir(nqn)?;
        let Some(serial) = attr::read_if_present(&dir.join("attr_serial"))? else {
            return Ok(None);
        };
        let mut ports = Vec::new();
        for name in list_if_present(&self.root().join("ports"))? {
            let Ok(id) = name.parse() else { continue };
            if is_link(&self.port_link(nqn, id)?)? {
                ports.push(id);
            }
        }
        ports.sort_unstable();
        Ok(Some(ObservedSubsystem {
            nqn: nqn.to_owned(),
            serial,
            allowed_hosts: self.allowed_hosts(nqn)?,
            namespaces,
            ports,
        }))
    }

    /// Whether the port listens, which it does while a subsystem is linked to it
    /// (`nvmet_port_subsys_allow_link`).
    pub fn is_listening(&self, port: u16) -> Result<bool, Error> {
        Ok(!self.linked_subsystems(port)?.is_empty())
    }

    /// The ID and address of every TCP port.
    pub fn tcp_ports(&self) -> Result<Vec<(u16, SocketAddr)>, Error> {
        let mut found = Vec::new();
        for name in list_if_present(&self.root().join("ports"))? {
            let dir = self.root().join("ports").join(&name);
            let get = |attribute: &str| attr::read_if_present(&dir.join(attribute));
            let (Ok(id), Some(kind)) = (name.parse(), get("addr_trtype")?) else {
                continue;
            };
            let (Some(address), Some(service)) = (get("addr_traddr")?, get("addr_trsvcid")?) else {
                continue;
            };
            if kind == "tcp"
                && let Some(address) = socket_address(&address, &service)
            {
                found.push((id, address));
            }
        }
        found.sort_unstable();
        Ok(found)
    }

    /// The NQNs of the subsystems that are linked to a port.
    pub fn linked_subsystems(&self, port: u16) -> Result<Vec<String>, Error> {
        Ok(list_if_present(&self.port_dir(port).join("subsystems"))?)
    }

    /// The NQNs of all subsystems. For start-up and repair only.
    pub fn subsystems(&self) -> Result<Vec<String>, Error> {
        Ok(list_if_present(&self.root().join("subsystems"))?)
    }

    pub(super) fn subsystem_dir(&self, nqn: &str) -> Result<PathBuf, Error> {
        let nqn = names::nqn("subsystem NQN", nqn)?;
        Ok(self.root().join("subsystems").join(nqn))
    }

    pub(super) fn port_dir(&self, port: u16) -> PathBuf {
        self.root().join("ports").join(port.to_string())
    }

    pub(super) fn port_link(&self, nqn: &str, port: u16) -> Result<PathBuf, Error> {
        let nqn = names::nqn("subsystem NQN", nqn)?;
        Ok(self.port_dir(port).join("subsystems").join(nqn))
    }

    pub(super) fn host_dir(&self, host_nqn: &str) -> Result<PathBuf, Error> {
        let host_nqn = names::nqn("host NQN", host_nqn)?;
        Ok(self.root().join("hosts").join(host_nqn))
    }
}

/// Parses the address of a port. A link-local one contains the index of its interface, as in
/// `fe80::1%2`.
fn socket_address(address: &str, service: &str) -> Option<SocketAddr> {
    match address.contains(':') {
        true => format!("[{address}]:{service}").parse().ok(),
        false => format!("{address}:{service}").parse().ok(),
    }
}

/// The present state of a namespace; `None` when it does not exist or disappears while it is read.
pub(super) fn observe_namespace(dir: &Path, nsid: u32) -> Result<Option<ObservedNamespace>, Error> {
    let get = |attribute: &str| attr::read_if_present(&dir.join(attribute));
    let (Some(enable), Some(device), Some(uuid), Some(nguid), Some(ana_group)) = (
        get("enable")?,
        get("device_path")?,
        get("device_uuid")?,
        get("device_nguid")?,
        get("ana_grpid")?,
    ) else {
        return Ok(None);
    };
    Ok(Some(ObservedNamespace {
        nsid,
        // The device path of a new namespace is the text "(null)" (`nvmet_ns_device_path_show`).
        device: match device.as_str() {
            "(null)" => PathBuf::new(),
            path => path.into(),
        },
        uuid: parse_uuid(&dir.join("device_uuid"), &uuid)?,
        nguid: parse_uuid(&dir.join("device_nguid"), &nguid)?.into_bytes(),
        enabled: enable == "1",
        is_inaccessible: ana_group == INACCESSIBLE_ANA_GROUP,
        is_paused: ana_group == PAUSED_ANA_GROUP,
    }))
}

/// The NGUID of the namespace that has this [folder](Target::namespace_dir), if it exists and is enabled.
pub fn nguid_if_enabled(dir: &Path) -> Result<Option<[u8; 16]>, Error> {
    if attr::read_if_present(&dir.join("enable"))?.is_none_or(|enable| enable != "1") {
        return Ok(None);
    }
    let path = dir.join("device_nguid");
    let nguid = attr::read_if_present(&path)?.map(|text| parse_uuid(&path, &text));
    Ok(nguid.transpose()?.map(Uuid::into_bytes))
}

/// configfs shows an NGUID in the form of a UUID too.
fn parse_uuid(attribute: &Path, text: &str) -> Result<Uuid, SysError> {
    Uuid::try_parse(text).map_err(|_| attr::unexpected_value(attribute, text))
}

/// Whether a symbolic link is there.
pub(super) fn is_link(path: &Path) -> Result<bool, SysError> {
    match std::fs::symlink_metadata(path) {
        Ok(found) => Ok(found.is_symlink()),
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(false),
        Err(e) => Err(SysError::io("lstat", path, &e)),
    }
}
