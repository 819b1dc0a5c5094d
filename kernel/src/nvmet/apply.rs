//! Changes the NVMe target's configfs tree. Each call brings one object to the wanted state.

use std::fs;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use uuid::Uuid;

use super::disable::{disable, is_marked, mark};
use super::hold_back::with_ana_group;
use super::observe::{is_link, observe_namespace};
use super::pause::converge_pause;
use super::{
    CONTROLLER_IDS, Error, NamespaceSpec, ObservedNamespace, Outcome, PortSpec, SubsystemSpec,
    names,
};
use crate::attr::{self, list_if_present};
use crate::dhchap::{DhchapKey, DhchapKeys};
use crate::error::{Errno, SysError};

/// The ANA group of inaccessible namespaces. There are 128 groups, but we cannot use the last, because `nvmet_ns_ana_grpid_store` treats
/// 128 as 0.
pub(super) const INACCESSIBLE_ANA_GROUP: &str = "127";

/// Up to this size, a host sends a write together with its command. For a larger write, it first waits until the target asks for the data,
/// which costs a round trip. The kernel's default is 16 KiB. nvmet-tcp allocates for each request, so a larger value reserves no memory.
const INLINE_BYTES: u32 = 128 * 1024;

/// The largest request that a port announces, as a power of two of 4 KiB: 1 MiB. Only recent kernels have this setting. Without it, a host
/// sends requests to zero more blocks than the command can count.
const MDTS: &str = "8";

/// The configfs tree of the NVMe target.
#[derive(Debug, Clone)]
pub struct Target {
    root: PathBuf,
}

impl Target {
    /// The tree below `root` (`/sys/kernel/config/nvmet`).
    pub fn at(root: impl Into<PathBuf>) -> Self {
        Self { root: root.into() }
    }

    /// The path of the tree.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Creates and configures a port. [`Error::Foreign`] when the port is in use with another
    /// address.
    pub fn converge_port(&self, port: &PortSpec) -> Result<Outcome, Error> {
        let dir = self.port_dir(port.id);
        let mut wanted = port_attributes(port)?;
        let mut outcome = make_dir(&dir)?;
        if port.address.is_some() {
            wanted.extend(tls_attributes(&dir, port.has_tls)?);
        }
        let in_use = !list_if_present(&dir.join("subsystems"))?.is_empty();
        for (name, value) in &wanted {
            let path = dir.join(name);
            let found = attr::read(&path)?;
            if found == *value {
                continue;
            }
            if in_use {
                return Err(Error::Foreign {
                    path,
                    wanted: value.clone(),
                    found,
                    remedy: "the port is in use by another configuration: choose another port ID, or unlink its subsystems",
                });
            }
            write_and_read_back(&path, value)?;
            outcome = Outcome::Changed;
        }
        // The kernel refuses this for a port in use, which works with any value.
        if !in_use && port.address.is_some() {
            let path = dir.join("param_inline_data_size");
            outcome = outcome.and(converge_attribute(&path, &INLINE_BYTES.to_string())?);
            let path = dir.join("param_mdts");
            if path.exists() {
                outcome = outcome.and(converge_attribute(&path, MDTS)?);
            }
        }
        Ok(outcome)
    }

    /// Removes a port that has no subsystem linked. Does nothing when it does not exist.
    pub fn remove_port(&self, id: u16) -> Result<Outcome, Error> {
        Ok(remove_dir(&self.port_dir(id))?)
    }

    /// Creates a subsystem with `attr_allow_any_host` 0, and sets its controller IDs, model and serial
    /// number. [`Error::Foreign`] when the model or serial number differs and a host has already
    /// connected, because the kernel then refuses to change them.
    ///
    /// The serial number is written last, so it marks the subsystem as complete. The controller IDs of
    /// a complete subsystem are left alone.
    pub fn converge_subsystem(&self, subsystem: &SubsystemSpec) -> Result<Outcome, Error> {
        let dir = self.subsystem_dir(&subsystem.nqn)?;
        let serial = names::text("serial number", &subsystem.serial, 20)?;
        let model = names::text("model", &subsystem.model, 40)?;
        let made = make_dir(&dir)?;
        let mut outcome = made.and(converge_attribute(&dir.join("attr_allow_any_host"), "0")?);
        let is_complete = attr::read(&dir.join("attr_serial"))? == serial;
        if !is_complete && subsystem.controller_ids != CONTROLLER_IDS {
            write_controller_ids(&dir, &subsystem.controller_ids)?;
        }
        for (name, value) in [("attr_model", model), ("attr_serial", serial)] {
            outcome = outcome.and(converge_identity(&dir.join(name), value)?);
        }
        Ok(outcome)
    }

    /// The range of controller IDs that a subsystem assigns; `None` if it does not exist.
    pub fn controller_ids(&self, nqn: &str) -> Result<Option<RangeInclusive<u16>>, Error> {
        let dir = self.subsystem_dir(nqn)?;
        let read = |name| attr::parse_if_present(&dir.join(name), |text| text.parse().ok());
        let bounds = read("attr_cntlid_min")?.zip(read("attr_cntlid_max")?);
        Ok(bounds.map(|(min, max)| min..=max))
    }

    /// Changes the range of controller IDs that an existing subsystem assigns. Connected controllers keep their IDs.
    pub fn set_controller_ids(&self, nqn: &str, ids: &RangeInclusive<u16>) -> Result<(), Error> {
        let dir = self.subsystem_dir(nqn)?;
        if attr::read(&dir.join("attr_cntlid_max"))? == ids.end().to_string() {
            let min = ids.start().to_string();
            return Ok(attr::write(&dir.join("attr_cntlid_min"), &min)?);
        }
        write_controller_ids(&dir, ids)
    }

    /// Creates and enables a namespace. One that is enabled with the wanted attributes is only
    /// paused or resumed; one that differs is disabled, changed and enabled again. One that was made inaccessible stays so.
    pub fn converge_namespace(
        &self,
        nqn: &str,
        namespace: &NamespaceSpec,
    ) -> Result<Outcome, Error> {
        let dir = self.namespace_dir(nqn, namespace.nsid)?;
        let found = match make_dir(&dir)? {
            // Do not read the attributes of a new namespace. We know the defaults, and the reads would take as long as the writes.
            Outcome::Changed => ObservedNamespace::new(namespace.nsid),
            Outcome::Unchanged => observe_namespace(&dir, namespace.nsid)?
                .ok_or_else(|| SysError::new("open", dir.display(), Errno::ENOENT))?,
        };
        let is_same = found.device == namespace.device
            && found.uuid == namespace.uuid
            && found.nguid == namespace.nguid;
        if found.enabled && is_same {
            return converge_pause(&dir, &found, namespace.is_paused);
        }
        if found.enabled {
            disable(&dir)?;
        } else if namespace.is_paused {
            // A host may know its ID from an earlier path.
            mark(&dir)?;
        }
        if found.device != namespace.device {
            let device = namespace.device.to_str().ok_or(Error::BadName {
                what: "device path",
                value: namespace.device.display().to_string(),
                why: "it is not UTF-8",
            })?;
            write_and_read_back(&dir.join("device_path"), device)?;
        }
        if found.uuid != namespace.uuid {
            write_and_read_back(&dir.join("device_uuid"), &namespace.uuid.to_string())?;
        }
        if found.nguid != namespace.nguid {
            let nguid = Uuid::from_bytes(namespace.nguid).to_string();
            write_and_read_back(&dir.join("device_nguid"), &nguid)?;
        }
        converge_pause(&dir, &found, namespace.is_paused)?;
        write_and_read_back(&dir.join("enable"), "1")?;
        Ok(Outcome::Changed)
    }

    /// Makes the target read the size of the backing device again (`revalidate_size`).
    pub fn revalidate_size(&self, nqn: &str, nsid: u32) -> Result<(), Error> {
        Ok(attr::write(
            &self.namespace_dir(nqn, nsid)?.join("revalidate_size"),
            "1",
        )?)
    }

    /// Makes a namespace inaccessible: the target refuses all further requests to it, at once and
    /// even if its device hangs. Other namespaces are not affected.
    ///
    /// The namespace joins an ANA group that is inaccessible on every port
    /// (`nvmet_check_ana_state`; all groups except the first are inaccessible until they are
    /// configured, `nvmet_ports_make`). Hosts keep their pending writes until the namespace is
    /// removed. Requests that the target has already accepted continue. Does nothing when the
    /// namespace does not exist.
    pub fn make_inaccessible(&self, nqn: &str, nsid: u32) -> Result<Outcome, Error> {
        with_ana_group(
            &self.namespace_dir(nqn, nsid)?,
            |group| match attr::read_if_present(group)? {
                None => Ok(Outcome::Unchanged),
                Some(found) if found == INACCESSIBLE_ANA_GROUP => Ok(Outcome::Unchanged),
                Some(_) => {
                    write_and_read_back(group, INACCESSIBLE_ANA_GROUP).map(|()| Outcome::Changed)
                }
            },
        )
    }

    /// Disables and removes a namespace, and waits until all its requests have ended. Does nothing
    /// when it does not exist.
    ///
    /// We only remove the directory, and the kernel disables the namespace as it frees it
    /// (`nvmet_ns_free`). Writing 0 to `enable` would hold the target's global lock during the wait
    /// (`nvmet_ns_enable_store`). One host that is slow to send the data of a write would then block
    /// all other hosts. The exception is a namespace that the kernel may never free.
    pub fn remove_namespace(&self, nqn: &str, nsid: u32) -> Result<Outcome, Error> {
        let dir = self.namespace_dir(nqn, nsid)?;
        if is_marked(&dir) {
            disable(&dir)?;
        }
        Ok(remove_dir(&dir)?)
    }

    /// Links a subsystem to a port.
    pub fn link_port(&self, nqn: &str, port: u16) -> Result<Outcome, Error> {
        let link = self.port_link(nqn, port)?;
        Ok(make_link(&self.subsystem_dir(nqn)?, &link)?)
    }

    /// Unlinks a subsystem from a port, which disconnects its controllers on that port (`nvmet_port_subsys_drop_link`). Does nothing when
    /// it is not linked.
    pub fn unlink_port(&self, nqn: &str, port: u16) -> Result<Outcome, Error> {
        Ok(remove_link(&self.port_link(nqn, port)?)?)
    }

    /// Allows a host to connect, and creates its `hosts/` entry if needed.
    pub fn allow_host(&self, nqn: &str, host_nqn: &str) -> Result<Outcome, Error> {
        let host = self.host_dir(host_nqn)?;
        let link = self.allowed_hosts_dir(nqn)?.join(host_nqn);
        if is_link(&link)? {
            return Ok(Outcome::Unchanged);
        }
        make_dir(&host)?;
        Ok(make_link(&host, &link)?)
    }

    /// Makes the target require these DH-HMAC-CHAP keys from a host, in every subsystem that allows the host. Creates the `hosts/` entry if
    /// needed. Removing that entry also removes the keys.
    pub fn set_host_keys(&self, host_nqn: &str, keys: &DhchapKeys) -> Result<(), Error> {
        let host = self.host_dir(host_nqn)?;
        // Do not replace a key with itself: older kernels free it without a lock, while a connect may be reading it.
        let found = attr::read_if_present(&host.join("dhchap_key"))?;
        if found.and_then(DhchapKey::from_kernel).as_ref() == Some(&keys.host) {
            return Ok(());
        }
        // The kernel lets everybody read the keys. Close the parent first, so that nobody opens the new files in time.
        attr::set_mode(&self.root.join("hosts"), 0o700)?;
        make_dir(&host)?;
        for name in ["dhchap_key", "dhchap_ctrl_key"] {
            attr::set_mode(&host.join(name), 0o600)?;
        }
        // The target uses this key only if the host asks for bidirectional authentication.
        if let Some(target) = &keys.target {
            attr::write_secret(&host.join("dhchap_ctrl_key"), target.text())?;
        }
        Ok(attr::write_secret(
            &host.join("dhchap_key"),
            keys.host.text(),
        )?)
    }

    /// Removes a host from the subsystem's allowed hosts. Its existing controllers stay connected. To disconnect them, unlink the subsystem
    /// from the port and link it again.
    pub fn disallow_host(&self, nqn: &str, host_nqn: &str) -> Result<Outcome, Error> {
        names::nqn("host NQN", host_nqn)?;
        let link = self.allowed_hosts_dir(nqn)?.join(host_nqn);
        Ok(remove_link(&link)?)
    }

    /// Removes a `hosts/` entry, unless a subsystem still refers to it.
    pub fn remove_host(&self, host_nqn: &str) -> Result<Outcome, Error> {
        match remove_dir(&self.host_dir(host_nqn)?) {
            // configfs refuses to remove the target of a link.
            Err(e) if e.errno == Errno::EBUSY => Ok(Outcome::Unchanged),
            other => Ok(other?),
        }
    }

    /// Removes a subsystem and all that belongs to it, in the order of rule 8 in
    /// docs/architecture.md. Works on a subsystem that is partly removed, and does nothing when it
    /// does not exist.
    pub fn remove_subsystem(&self, nqn: &str) -> Result<Outcome, Error> {
        let Some(found) = self.observe(nqn)? else {
            return Ok(Outcome::Unchanged);
        };
        for port in found.ports {
            self.unlink_port(nqn, port)?;
        }
        // The links are removed by the names in the directory, because an administrator may have
        // created links with other names.
        let allowed = self.allowed_hosts_dir(nqn)?;
        for host in &found.allowed_hosts {
            remove_link(&allowed.join(host))?;
        }
        for namespace in &found.namespaces {
            self.remove_namespace(nqn, namespace.nsid)?;
        }
        let outcome = remove_dir(&self.subsystem_dir(nqn)?)?;
        for host in &found.allowed_hosts {
            match self.remove_host(host) {
                // The driver never creates such a name, so the entry belongs to somebody else.
                Err(Error::BadName { .. }) => {}
                other => drop(other?),
            }
        }
        Ok(outcome)
    }

    fn allowed_hosts_dir(&self, nqn: &str) -> Result<PathBuf, Error> {
        Ok(self.subsystem_dir(nqn)?.join("allowed_hosts"))
    }

    /// The folder that a namespace has while it exists.
    pub fn namespace_dir(&self, nqn: &str, nsid: u32) -> Result<PathBuf, Error> {
        let nsid = names::nsid(nsid)?.to_string();
        Ok(self.subsystem_dir(nqn)?.join("namespaces").join(nsid))
    }
}

impl Outcome {
    /// `Changed` if either is.
    fn and(self, other: Self) -> Self {
        if self == Self::Changed { self } else { other }
    }
}

/// The attributes of a port, in the order in which they must be written.
fn port_attributes(port: &PortSpec) -> Result<Vec<(&'static str, String)>, Error> {
    let Some(address) = port.address else {
        // The port ID as address lets a host select this port among the loop ports of the machine.
        return Ok(vec![
            ("addr_trtype", "loop".into()),
            ("addr_traddr", port.id.to_string()),
        ]);
    };
    // The kernel needs a link-local address with `%` and its interface (`inet_pton_with_scope`).
    let traddr = match address {
        SocketAddr::V6(v6) if v6.ip().is_unicast_link_local() => match v6.scope_id() {
            0 => {
                return Err(Error::BadName {
                    what: "portal",
                    value: address.to_string(),
                    why: "a link-local address needs its interface: write [fe80::1%2]:4420, with the index that ip link shows",
                });
            }
            index => format!("{}%{index}", v6.ip()),
        },
        _ => address.ip().to_string(),
    };
    let family = if address.is_ipv4() { "ipv4" } else { "ipv6" };
    Ok(vec![
        ("addr_trtype", "tcp".into()),
        ("addr_adrfam", family.into()),
        ("addr_traddr", traddr),
        ("addr_trsvcid", address.port().to_string()),
    ])
}

/// The attributes to write in order to turn TLS on or off for a port. Kernels before 6.7 have no TLS support, so we turn TLS off only if it
/// is on.
fn tls_attributes(dir: &Path, has_tls: bool) -> Result<Vec<(&'static str, String)>, Error> {
    if has_tls {
        return Ok(vec![
            ("addr_tsas", "tls1.3".into()),
            ("addr_treq", "required".into()),
        ]);
    }
    let found = attr::read_if_present(&dir.join("addr_tsas"))?;
    let had_tls = found.is_some_and(|found| found == "tls1.3");
    Ok(match had_tls {
        true => vec![("addr_tsas", "none".into())],
        false => Vec::new(),
    })
}

/// Writes the range of controller IDs. The minimum must never be above the maximum (`nvmet_subsys_attr_cntlid_max_store`), so we first
/// lower the minimum to 1.
fn write_controller_ids(dir: &Path, ids: &RangeInclusive<u16>) -> Result<(), Error> {
    let (min, max) = (dir.join("attr_cntlid_min"), dir.join("attr_cntlid_max"));
    converge_attribute(&min, "1")?;
    converge_attribute(&max, &ids.end().to_string())?;
    converge_attribute(&min, &ids.start().to_string())?;
    Ok(())
}

/// Sets the serial number or the model. The kernel refuses to change them once a host has read them
/// (`nvmet_subsys_attr_serial_store`).
fn converge_identity(path: &Path, value: &str) -> Result<Outcome, Error> {
    match converge_attribute(path, value) {
        Err(Error::Sys(error)) if error.errno == Errno::EINVAL => Err(Error::Foreign {
            path: path.to_owned(),
            wanted: value.to_owned(),
            found: attr::read(path)?,
            remedy: "a host has connected to the subsystem since it was made: unpublish the volume, remove the subsystem \
                     and let it be made again",
        }),
        outcome => outcome,
    }
}

fn converge_attribute(path: &Path, value: &str) -> Result<Outcome, Error> {
    if attr::read(path)? == value {
        return Ok(Outcome::Unchanged);
    }
    write_and_read_back(path, value)?;
    Ok(Outcome::Changed)
}

/// Writes an attribute and verifies it by reading: a successful write does not prove that the
/// target has taken the value.
pub(super) fn write_and_read_back(path: &Path, value: &str) -> Result<(), Error> {
    attr::write(path, value)?;
    let found = attr::read(path)?;
    if found == value {
        return Ok(());
    }
    Err(Error::ReadBack {
        path: path.to_owned(),
        wanted: value.to_owned(),
        found,
    })
}

fn make_dir(dir: &Path) -> Result<Outcome, SysError> {
    match fs::create_dir(dir) {
        Ok(()) => Ok(Outcome::Changed),
        Err(e) if e.kind() == ErrorKind::AlreadyExists => Ok(Outcome::Unchanged),
        Err(e) => Err(SysError::io("mkdir", dir, &e)),
    }
}

fn remove_dir(dir: &Path) -> Result<Outcome, SysError> {
    match fs::remove_dir(dir) {
        Ok(()) => Ok(Outcome::Changed),
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(Outcome::Unchanged),
        Err(e) => Err(SysError::io("rmdir", dir, &e)),
    }
}

fn make_link(target: &Path, link: &Path) -> Result<Outcome, SysError> {
    match symlink(target, link) {
        Ok(()) => Ok(Outcome::Changed),
        Err(e) if e.kind() == ErrorKind::AlreadyExists => Ok(Outcome::Unchanged),
        Err(e) => Err(SysError::io("symlink", link, &e)),
    }
}

fn remove_link(link: &Path) -> Result<Outcome, SysError> {
    match fs::remove_file(link) {
        Ok(()) => Ok(Outcome::Changed),
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(Outcome::Unchanged),
        Err(e) => Err(SysError::io("unlink", link, &e)),
    }
}
