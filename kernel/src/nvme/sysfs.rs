//! Controllers, namespaces and subsystems as sysfs shows them.
//!
//! Any object may disappear while it is read. Then an attribute cannot be opened (`ENOENT`), or its
//! device has gone since the open (`ENODEV`).

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::fs;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use uuid::Uuid;

use super::{Controller, Credentials, HostIdentity, Namespace, Subsystem};
use crate::attr::{self, check_name, list_if_present};
use crate::error::{SysError, errno_of};

/// One controller; `None` when it does not exist or disappears while it is read.
pub fn controller(sys: &Path, name: &str) -> Result<Option<Controller>, SysError> {
    let directory = controller_dir(sys, name)?;
    let get = |attribute: &str| attr::read_if_present(&directory.join(attribute));
    let (Some(state), Some(transport), Some(nqn)) =
        (get("state")?, get("transport")?, get("subsysnqn")?)
    else {
        return Ok(None);
    };
    Ok(Some(Controller {
        name: name.to_owned(),
        state,
        transport,
        // Transports without an address or a host NQN lack these attributes.
        address: get("address")?.unwrap_or_default(),
        host_nqn: get("hostnqn")?.unwrap_or_default(),
        // Before a controller has identified itself, it has no subsystem, and the kernel prints a
        // null pointer: "(efault)" or "(null)".
        subsystem_nqn: if nqn.starts_with('(') {
            String::new()
        } else {
            nqn
        },
    }))
}

/// The host identity that a controller connected with; `None` when the controller does not exist. It includes DH-HMAC-CHAP keys, but never
/// `Credentials::Tls`.
pub fn host_identity(sys: &Path, name: &str) -> Result<Option<HostIdentity>, SysError> {
    let directory = controller_dir(sys, name)?;
    let get = |attribute: &str| attr::read_if_present(&directory.join(attribute));
    let (Some(nqn), Some(id)) = (get("hostnqn")?, get("hostid")?) else {
        return Ok(None);
    };
    let unexpected = |_| attr::unexpected_value(&directory.join("hostid"), &id);
    Ok(Some(HostIdentity {
        id: id.parse().map_err(unexpected)?,
        nqn,
        credentials: super::key_files::read_keys(&directory)?.map(Credentials::Dhchap),
    }))
}

/// Every controller. The cost grows with their number: for start-up and repair only.
pub fn controllers(sys: &Path) -> Result<Vec<Controller>, SysError> {
    let mut found = Vec::new();
    for name in list_if_present(&sys.join("class/nvme"))? {
        found.extend(controller(sys, &name)?);
    }
    Ok(found)
}

/// The namespace of the block device `block` (`nvme0n1`). `None` when the device does not exist, is
/// not an NVMe namespace, or is a hidden path of a multipath head.
pub fn namespace(sys: &Path, block: &str) -> Result<Option<Namespace>, SysError> {
    let directory = sys.join("block").join(check_name(block)?);
    let get = |attribute: &str| attr::read_if_present(&directory.join(attribute));
    if get("hidden")?.is_some_and(|hidden| hidden != "0") {
        return Ok(None);
    }
    let Some(nsid) = get("nsid")? else {
        return Ok(None);
    };
    let (uuid, nguid) = (get("uuid")?, get("nguid")?);
    let unexpected =
        |attribute: &str, value: &str| attr::unexpected_value(&directory.join(attribute), value);
    let parse = |attribute: &str, value: Option<String>| match value {
        None => Ok(None),
        Some(text) => match text.parse::<Uuid>() {
            Ok(identifier) => Ok(Some(identifier).filter(|i| !i.is_nil())),
            Err(_) => Err(unexpected(attribute, &text)),
        },
    };
    Ok(Some(Namespace {
        block: block.to_owned(),
        nguid: parse("nguid", nguid)?.map(Uuid::into_bytes),
        uuid: parse("uuid", uuid)?,
        nsid: parse_nsid(&nsid).ok_or_else(|| unexpected("nsid", &nsid))?,
    }))
}

/// Every usable namespace: with native multipath the heads, not their paths. For start-up and
/// repair only.
pub fn namespaces(sys: &Path) -> Result<Vec<Namespace>, SysError> {
    let mut found = Vec::new();
    for name in list_if_present(&sys.join("block"))? {
        if name.starts_with("nvme") {
            found.extend(namespace(sys, &name)?);
        }
    }
    Ok(found)
}

/// Like [`namespaces`], each with the NQN of its subsystem. An NQN is read once for each subsystem,
/// however many namespaces that has.
pub fn namespaces_by_nqn(sys: &Path) -> Result<Vec<(String, Namespace)>, SysError> {
    let mut nqns = HashMap::new();
    let mut found = Vec::new();
    for namespace in namespaces(sys)? {
        let device = sys.join("block").join(&namespace.block).join("device");
        let Some(parent) = link_name(&device)? else {
            continue;
        };
        let nqn = match nqns.entry(parent) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert(attr::read_if_present(&device.join("subsysnqn"))?),
        };
        found.extend(nqn.clone().map(|nqn| (nqn, namespace)));
    }
    Ok(found)
}

/// The subsystem of the block device of a namespace. `<sys>/block/<name>/device` leads to the
/// subsystem for a multipath head, and to the controller otherwise. `None` when the device does not
/// exist or is not an NVMe namespace.
pub fn subsystem_of(sys: &Path, block: &str) -> Result<Option<Subsystem>, SysError> {
    let device = sys.join("block").join(check_name(block)?).join("device");
    let Some(nqn) = attr::read_if_present(&device.join("subsysnqn"))? else {
        return Ok(None);
    };
    let Some(target) = link_name(&device)? else {
        return Ok(None);
    };
    // The directory of a subsystem has a link to each of its controllers, and a subdirectory for each multipath head.
    let mut controllers = match is_controller_name(&target) {
        true => vec![target],
        false => list_if_present(&device)?,
    };
    controllers.retain(|name| is_controller_name(name));
    Ok(Some(Subsystem { nqn, controllers }))
}

/// True for `nvme0`, and false for `nvme0n1` and `nvme-subsys0`.
fn is_controller_name(name: &str) -> bool {
    name.strip_prefix("nvme")
        .is_some_and(|instance| instance.parse::<u32>().is_ok())
}

/// Makes a controller scan for namespaces (`rescan_controller`). Does nothing when the controller
/// does not exist.
pub fn rescan(sys: &Path, controller: &str) -> Result<(), SysError> {
    let directory = controller_dir(sys, controller)?;
    attr::write_if_present(&directory.join("rescan_controller"), "1")
}

/// Deletes a controller (`delete_controller`), and blocks until it has gone. Does nothing when the
/// controller does not exist.
///
/// If another process is already deleting it, this returns at once, with the controller still there
/// in state `deleting`. `EBUSY` when the connect that creates the controller has not returned yet.
pub fn delete(sys: &Path, controller: &str) -> Result<(), SysError> {
    let directory = controller_dir(sys, controller)?;
    attr::write_if_present(&directory.join("delete_controller"), "1")
}

/// Reads a controller again; `None` if it is gone. The kernel gives the name of a removed controller to the next one.
pub fn observe_again(sys: &Path, seen: &Controller) -> Result<Option<Controller>, SysError> {
    let is_same = |now: &Controller| {
        (&now.subsystem_nqn, &now.host_nqn) == (&seen.subsystem_nqn, &seen.host_nqn)
    };
    Ok(controller(sys, &seen.name)?.filter(is_same))
}

/// Like [`delete`], but leaves alone another controller that has got the same name.
pub fn delete_observed(sys: &Path, seen: &Controller) -> Result<(), SysError> {
    trigger(sys, seen, "delete_controller")
}

/// Cancels the requests of a controller, and blocks until it has tried to reconnect. A deletion would wait for these requests instead.
/// Fails if the controller was not connected before, or is not afterwards.
pub fn reset_observed(sys: &Path, seen: &Controller) -> Result<(), SysError> {
    trigger(sys, seen, "reset_controller")
}

fn trigger(sys: &Path, seen: &Controller, attribute: &str) -> Result<(), SysError> {
    let path = controller_dir(sys, &seen.name)?.join(attribute);
    // Open the file before the check. The descriptor stays with its controller.
    let written = match fs::File::options().write(true).open(&path) {
        Ok(mut file) if observe_again(sys, seen)?.is_some() => {
            std::io::Write::write_all(&mut file, b"1")
        }
        opened => opened.map(drop),
    };
    match written {
        Err(e) if !attr::is_gone(errno_of(&e)) => Err(SysError::io("write", &path, &e)),
        _ => Ok(()),
    }
}

pub(super) fn controller_dir(sys: &Path, name: &str) -> Result<PathBuf, SysError> {
    Ok(sys.join("class/nvme").join(check_name(name)?))
}

/// Sets the `iopolicy` of the subsystem `nqn` to round-robin, so that requests use all working paths and not just one. Does nothing on
/// kernels without native multipath.
pub fn use_all_paths(sys: &Path, nqn: &str) -> Result<(), SysError> {
    set_io_policy(sys, nqn, "round-robin")
}

/// Sets the `iopolicy` to the kernel's default, with which requests stay on the oldest working path when another one is added.
pub fn use_one_path(sys: &Path, nqn: &str) -> Result<(), SysError> {
    set_io_policy(sys, nqn, "numa")
}

fn set_io_policy(sys: &Path, nqn: &str, policy: &str) -> Result<(), SysError> {
    let subsystems = sys.join("class/nvme-subsystem");
    for name in list_if_present(&subsystems)? {
        let directory = subsystems.join(name);
        if attr::read_if_present(&directory.join("subsysnqn"))?.as_deref() == Some(nqn) {
            attr::write_if_present(&directory.join("iopolicy"), policy)?;
        }
    }
    Ok(())
}

/// The last component of the target of a symbolic link; `None` when the path is not a link or does
/// not exist.
fn link_name(path: &Path) -> Result<Option<String>, SysError> {
    match fs::read_link(path) {
        Ok(target) => Ok(target
            .file_name()
            .and_then(|n| n.to_str())
            .map(str::to_owned)),
        Err(e) if errno_of(&e) == Errno::EINVAL || attr::is_gone(errno_of(&e)) => Ok(None),
        Err(e) => Err(SysError::io("readlink", path, &e)),
    }
}

/// Parses a namespace ID. The kernel prints it as a signed number (`nsid_show`), so the upper half
/// of the range is negative.
fn parse_nsid(text: &str) -> Option<u32> {
    let signed = text.parse().ok().map(i32::cast_unsigned);
    signed.or_else(|| text.parse().ok())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    const HEAD: &str = "devices/virtual/nvme-subsystem/nvme-subsys3/nvme3n2";
    const CONTROLLER: &str = "devices/virtual/nvme-fabrics/ctl/nvme0";
    const PATH: &str = "devices/virtual/nvme-fabrics/ctl/nvme0/nvme0c3n2";

    fn put(sys: &Path, directory: &str, attributes: &[(&str, &str)]) {
        fs::create_dir_all(sys.join(directory)).unwrap();
        for (name, value) in attributes {
            fs::write(sys.join(directory).join(name), format!("{value}\n")).unwrap();
        }
    }

    fn link(sys: &Path, at: &str, target: &str) {
        fs::create_dir_all(sys.join(at).parent().unwrap()).unwrap();
        symlink(target, sys.join(at)).unwrap();
    }

    /// The sysfs tree of Linux 6.12 for a TCP controller with native multipath and a PCIe disk
    /// without.
    fn sysfs() -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        let sys = root.path();
        let identifiers = [
            ("nsid", "7"),
            ("uuid", "aaaaaaaa-0000-0000-0000-000000000001"),
            ("nguid", "00010203-0405-0607-0809-0a0b0c0d0e0f"),
        ];
        put(sys, HEAD, &identifiers);
        put(sys, HEAD, &[("hidden", "0")]);
        put(sys, PATH, &identifiers);
        put(sys, PATH, &[("hidden", "1")]);
        put(
            sys,
            "devices/virtual/nvme-subsystem/nvme-subsys3",
            &[("subsysnqn", "nqn.t:1")],
        );
        put(
            sys,
            CONTROLLER,
            &[
                ("state", "live"),
                ("transport", "tcp"),
                (
                    "address",
                    "traddr=192.0.2.1,trsvcid=4420,src_addr=192.0.2.7",
                ),
                ("subsysnqn", "nqn.t:1"),
                ("hostnqn", "nqn.t:host"),
                ("rescan_controller", ""),
                ("delete_controller", ""),
            ],
        );
        link(
            sys,
            "devices/virtual/nvme-subsystem/nvme-subsys3/nvme0",
            "../../nvme-fabrics/ctl/nvme0",
        );
        link(
            sys,
            "devices/virtual/nvme-subsystem/nvme-subsys3/subsystem",
            "../../../../class/nvme-subsystem",
        );
        link(sys, &format!("{HEAD}/device"), "../../nvme-subsys3");
        link(
            sys,
            &format!("{CONTROLLER}/subsystem"),
            "../../../../../class/nvme",
        );
        link(sys, &format!("{PATH}/device"), "../../nvme0");
        link(
            sys,
            "class/nvme/nvme0",
            "../../devices/virtual/nvme-fabrics/ctl/nvme0",
        );
        link(sys, "block/nvme3n2", &format!("../{HEAD}"));
        link(sys, "block/nvme0c3n2", &format!("../{PATH}"));

        put(
            sys,
            "devices/pci0/nvme/nvme1",
            &[
                ("state", "live"),
                ("transport", "pcie"),
                ("subsysnqn", "nqn.disk"),
            ],
        );
        put(
            sys,
            "devices/pci0/nvme/nvme1/nvme1n1",
            &[
                ("nsid", "1"),
                ("hidden", "0"),
                ("nguid", "00000000-0000-0000-0000-000000000000"),
            ],
        );
        link(
            sys,
            "devices/pci0/nvme/nvme1/subsystem",
            "../../../../class/nvme",
        );
        link(sys, "devices/pci0/nvme/nvme1/nvme1n1/device", "../../nvme1");
        link(sys, "class/nvme/nvme1", "../../devices/pci0/nvme/nvme1");
        link(sys, "block/nvme1n1", "../devices/pci0/nvme/nvme1/nvme1n1");

        put(sys, "devices/virtual/block/zd0", &[("hidden", "0")]);
        link(sys, "block/zd0", "../devices/virtual/block/zd0");
        root
    }

    #[test]
    fn a_negative_namespace_id_is_read_as_unsigned() {
        for (text, nsid) in [("7", Some(7)), ("-2", Some(u32::MAX - 1)), ("x", None)] {
            assert_eq!(parse_nsid(text), nsid);
        }
    }

    #[test]
    fn the_nsid_is_read_from_sysfs_and_not_from_the_name() {
        let root = sysfs();
        let namespace = namespace(root.path(), "nvme3n2").unwrap().unwrap();
        assert_eq!((namespace.block.as_str(), namespace.nsid), ("nvme3n2", 7));
        assert_eq!(
            namespace.uuid.unwrap().to_string(),
            "aaaaaaaa-0000-0000-0000-000000000001"
        );
        assert_eq!(
            namespace.nguid,
            Some([0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15])
        );
    }

    #[test]
    fn an_identifier_that_is_all_zeros_is_none() {
        let root = sysfs();
        let namespace = namespace(root.path(), "nvme1n1").unwrap().unwrap();
        assert_eq!((namespace.uuid, namespace.nguid), (None, None));
    }

    #[test]
    fn an_identifier_that_cannot_be_parsed_is_an_error() {
        let root = sysfs();
        put(root.path(), HEAD, &[("uuid", "nonsense")]);
        let error = namespace(root.path(), "nvme3n2").unwrap_err();
        assert!(error.subject.ends_with("nvme3n2/uuid"), "{error}");
    }

    #[test]
    fn hidden_paths_and_other_devices_are_not_listed() {
        let root = sysfs();
        let blocks: Vec<_> = namespaces(root.path())
            .unwrap()
            .into_iter()
            .map(|n| n.block)
            .collect();
        assert_eq!(blocks, ["nvme1n1", "nvme3n2"]);
        assert_eq!(namespace(root.path(), "nvme0c3n2").unwrap(), None);
        assert_eq!(namespace(root.path(), "zd0").unwrap(), None);
        assert_eq!(namespace(root.path(), "nvme9n1").unwrap(), None);
    }

    #[test]
    fn the_subsystem_is_found_with_and_without_multipath() {
        let root = sysfs();
        let subsystem = |nqn: &str, controller: &str| {
            Some(Subsystem {
                nqn: nqn.into(),
                controllers: vec![controller.into()],
            })
        };
        assert_eq!(
            subsystem_of(root.path(), "nvme3n2").unwrap(),
            subsystem("nqn.t:1", "nvme0")
        );
        assert_eq!(
            subsystem_of(root.path(), "nvme1n1").unwrap(),
            subsystem("nqn.disk", "nvme1")
        );
        assert_eq!(subsystem_of(root.path(), "zd0").unwrap(), None);
        assert_eq!(subsystem_of(root.path(), "nvme9n1").unwrap(), None);
        let all = namespaces_by_nqn(root.path()).unwrap();
        let all: Vec<_> = all.iter().map(|(nqn, n)| (&**nqn, &*n.block)).collect();
        assert_eq!(all, [("nqn.disk", "nvme1n1"), ("nqn.t:1", "nvme3n2")]);
    }

    #[test]
    fn attributes_that_a_transport_lacks_are_empty() {
        let root = sysfs();
        let found = controllers(root.path()).unwrap();
        assert_eq!(found.len(), 2);
        assert_eq!(
            (found[0].name.as_str(), found[0].host_nqn.as_str()),
            ("nvme0", "nqn.t:host")
        );
        assert_eq!(
            (found[1].transport.as_str(), found[1].address.as_str()),
            ("pcie", "")
        );
        assert_eq!(found[0].portal(), "192.0.2.1:4420".parse().ok());
        assert_eq!(found[1].portal(), None);
        assert_eq!(controller(root.path(), "nvme7").unwrap(), None);
    }

    #[test]
    fn an_ipv6_portal_has_its_interface_if_it_is_link_local() {
        for (traddr, portal) in [
            ("fd00::1", Some("[fd00::1]:4420")),
            ("fe80::1%3", Some("[fe80::1%3]:4420")),
            // The loopback interface is the first one in every network namespace.
            ("fe80::1%lo", Some("[fe80::1%1]:4420")),
            ("fe80::1%no-such-name", None),
        ] {
            let address = format!("traddr={traddr},trsvcid=4420,src_addr=fd00::2");
            let expected = portal.map(|p| p.parse::<std::net::SocketAddr>().unwrap());
            assert_eq!(crate::nvme::portal(&address), expected, "{traddr}");
        }
    }

    #[test]
    fn a_controller_that_has_not_identified_itself_belongs_to_no_subsystem() {
        let root = sysfs();
        put(
            root.path(),
            CONTROLLER,
            &[("subsysnqn", "(efault)"), ("state", "connecting")],
        );
        let found = controller(root.path(), "nvme0").unwrap().unwrap();
        assert_eq!(
            (found.subsystem_nqn.as_str(), found.state.as_str()),
            ("", "connecting")
        );
    }

    #[test]
    fn a_machine_without_nvme_has_no_controllers_or_namespaces() {
        let root = tempfile::tempdir().unwrap();
        assert!(controllers(root.path()).unwrap().is_empty());
        assert!(namespaces(root.path()).unwrap().is_empty());
    }

    #[test]
    fn deleting_a_missing_controller_succeeds() {
        let root = sysfs();
        delete(root.path(), "nvme7").unwrap();
        rescan(root.path(), "nvme7").unwrap();
        delete(root.path(), "nvme0").unwrap();
        let written =
            fs::read_to_string(root.path().join(CONTROLLER).join("delete_controller")).unwrap();
        assert!(written.starts_with('1'), "{written:?}");
    }

    #[test]
    fn rule_12_a_name_stays_in_its_directory() {
        let root = sysfs();
        for name in [
            "",
            ".",
            "..",
            "../block",
            "nvme0/nvme0c3n2",
            "/etc",
            "nvme0\0",
        ] {
            assert_eq!(
                delete(root.path(), name).unwrap_err().errno,
                Errno::EINVAL,
                "{name:?}"
            );
            assert_eq!(
                namespace(root.path(), name).unwrap_err().errno,
                Errno::EINVAL,
                "{name:?}"
            );
            assert_eq!(
                subsystem_of(root.path(), name).unwrap_err().errno,
                Errno::EINVAL,
                "{name:?}"
            );
        }
    }
}
