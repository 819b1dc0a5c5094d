//! Imports and exports pools, and reads disk labels to find out which machine last imported a pool.
//!
//! Two machines that see the same disks must never have a pool imported at the same time. If a pool has `multihost=on` and was last
//! imported on another machine, the kernel watches it for about 30 seconds to see whether that machine still writes to it
//! (`spa_activity_check`). We never skip that check. A pool that another machine may still be using is imported only after the check has
//! passed.

use std::ffi::{CStr, CString};
#[cfg(debug_assertions)]
use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::time::Instant;

use rustix::fs::{Mode, OFlags};

#[cfg(debug_assertions)]
use super::ffi::libraries;
use super::ffi::nvlist::{NvList, NvRef};
use super::pool::{Vdev, describe, open_pool, text};
use super::{Error, Zfs, error, name};
use crate::attr;
use crate::error::{Errno, SysError};

/// The label of a pool on a disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Label {
    /// The disk or its partition.
    pub device: PathBuf,
    /// The name of the pool.
    pub pool: String,
    /// The pool's GUID.
    pub guid: u64,
    /// The machine that last imported the pool; `None` when the pool was exported.
    pub host: Option<String>,
    /// Whether `host` is this machine: both the name and the host ID match.
    pub is_own: bool,
}

/// Which machine last imported a pool, according to the host ID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LastHost {
    /// This one.
    This,
    /// Another one.
    Other {
        /// The disks that the other machine may still write to, and that this machine cannot open. Empty if the pool was exported.
        unseen: Vec<String>,
    },
}

/// `POOL_STATE_EXPORTED`.
const EXPORTED: u64 = 1;
/// `POOL_STATE_DESTROYED`.
const DESTROYED: u64 = 2;

/// The first of three results of the activity check (`mmp_state_t`): another machine is using the pool.
const ACTIVE: u64 = 0;
/// No other machine is using the pool.
const INACTIVE: u64 = 1;
/// The check could not run, because this machine has no host ID.
const NO_HOST_ID: u64 = 2;

impl Zfs {
    /// The label on a disk or a partition; `None` if it cannot be read, or belongs to a destroyed pool.
    pub fn label(&self, device: PathBuf) -> Option<Label> {
        // Use `O_DIRECT`, because the page cache would not reflect what another machine has written.
        let flags = OFlags::RDONLY | OFlags::DIRECT | OFlags::CLOEXEC;
        let file = rustix::fs::open(&device, flags, Mode::empty()).ok()?;
        let label = self.libraries.read_label(file.as_raw_fd())?;
        parse_label(device, label.as_ref(), &OwnHost::read())
    }

    /// Imports the pool with this GUID from these directories or devices. Mounts nothing, and does not record the pool for import at the
    /// next boot (`cachefile=none`). Does nothing if the pool is already imported.
    ///
    /// [`Error::InUse`] when another machine is using the pool, or may be. No import begins after the deadline.
    ///
    /// `fence` runs after ZFS has found that no other machine writes to the pool, and before this machine starts writing. If `fence` fails,
    /// its message is returned as an `InUse` error. The kernel checks again if the pool has changed in between.
    pub fn import(
        &self,
        pool: &str,
        guid: u64,
        paths: &[PathBuf],
        fence: impl FnOnce(LastHost) -> Result<(), String> + Send + 'static,
    ) -> Result<(), Error> {
        if self
            .pool_state(pool)?
            .is_some_and(|found| found.guid == guid)
        {
            return Ok(());
        }
        name::dataset(pool)?;
        let own = pool.to_owned();
        let paths: Vec<CString> = paths
            .iter()
            .filter_map(|path| CString::new(path.as_os_str().as_encoded_bytes()).ok())
            .collect();
        let deadline = self.deadline();
        let pending = self.submit("zpool_import_props", pool, move |handle| {
            let paths: Vec<&CStr> = paths.iter().map(CString::as_c_str).collect();
            let missing = || Error::not_found(&own);
            let found = handle.find_pool(guid, &paths).ok_or_else(missing)?;
            let (_, configuration) = found.as_ref().lists().next().ok_or_else(missing)?;
            let root = configuration.list("vdev_tree");
            let vdevs =
                root.map_or_else(Vec::new, |root| describe(root, handle.libraries()).children);
            let last = check_last_host(&own, configuration, &vdevs, &OwnHost::read())?;
            // Do not continue after the deadline: the caller may have stopped waiting, and left the pool to another machine.
            let check_deadline = || match Instant::now() < deadline {
                true => Ok(()),
                false => Err(SysError::new("zpool_search_import", &own, Errno::ETIMEDOUT)),
            };
            check_deadline()?;
            fence(last).map_err(|detail| Error::InUse {
                pool: own.clone(),
                host: text(configuration, "hostname"),
                detail,
            })?;
            check_deadline()?;
            let mut properties =
                NvList::of_strings(handle.libraries(), &own, &[(c"cachefile", c"none")])?;
            handle
                .import_pool(configuration, &mut properties)
                .map_err(|failure| error::libzfs_failed("zpool_import_props", &own, failure))
        })?;
        pending.wait(deadline)
    }

    /// Exports a pool, after unmounting its filesystems. [`Error::Busy`] when one of them is in use. From 2.2.7 to 2.4.3, the kernel waits
    /// until every zvol is closed, and the pool cannot be used meanwhile: make sure first that nothing keeps a zvol open for long.
    pub fn export(&self, pool: &str) -> Result<(), Error> {
        let name = name::dataset(pool)?;
        let own = pool.to_owned();
        let pending = self.submit("zpool_export", pool, move |handle| {
            let mut open = open_pool(handle, &name)?;
            open.export()
                .map_err(|failure| error::libzfs_failed("zpool_export", &own, failure))
        })?;
        pending.wait(self.deadline())
    }
}

fn parse_label(device: PathBuf, label: NvRef<'_>, own: &OwnHost) -> Option<Label> {
    if label.number("state") == Some(DESTROYED) {
        return None;
    }
    let host = Some(text(label, "hostname")).filter(|host| !host.is_empty());
    let host = host.filter(|_| label.number("state") != Some(EXPORTED));
    let host_id = label.number("hostid").filter(|id| *id != 0);
    Some(Label {
        device,
        // A spare or a cache device has a label without a pool.
        guid: label.number("pool_guid")?,
        pool: Some(text(label, "name")).filter(|name| !name.is_empty())?,
        is_own: host.as_ref() == Some(&own.name) && host_id == own.id,
        host,
    })
}

#[cfg(debug_assertions)]
impl Label {
    /// An entry point for [`crate::fuzz`]. Reads the label of a device, and parses the fields that an import would use; `None` when there
    /// is no label.
    ///
    /// # Panics
    ///
    /// If the libraries of ZFS are not installed.
    #[doc(hidden)]
    pub fn fuzz(device: &File) -> Option<Self> {
        let libraries = libraries(None).expect("the libraries of ZFS");
        let label = libraries.read_label(device.as_raw_fd())?;
        let own = OwnHost {
            id: Some(1),
            name: "host".to_owned(),
        };
        drop(check_last_host("tank", label.as_ref(), &[], &own));
        if let Some(root) = label.as_ref().list("vdev_tree") {
            describe(root, libraries);
        }
        parse_label(PathBuf::new(), label.as_ref(), &own)
    }
}

/// This machine's host ID and name, which ZFS records in the pools that it imports.
struct OwnHost {
    id: Option<u64>,
    name: String,
}

impl OwnHost {
    fn read() -> Self {
        let name = rustix::system::uname();
        Self {
            id: host_id(),
            name: name.nodename().to_string_lossy().into_owned(),
        }
    }
}

/// Refuses a pool that another machine is using, or may be. That includes a pool that the other machine has not exported, unless the
/// activity check has found it inactive.
fn check_last_host(
    pool: &str,
    configuration: NvRef<'_>,
    vdevs: &[Vdev],
    own: &OwnHost,
) -> Result<LastHost, Error> {
    let details = configuration.list("load_info");
    let check = details.and_then(|details| details.number("mmp_state"));
    let last = details.map(|details| text(details, "mmp_hostname"));
    let last = last.filter(|host| !host.is_empty());
    let in_use = |detail: &str| Error::InUse {
        pool: pool.to_owned(),
        host: last
            .clone()
            .unwrap_or_else(|| text(configuration, "hostname")),
        detail: detail.to_owned(),
    };
    let is_exported = configuration.number("state") == Some(EXPORTED);
    let host_id = configuration.number("hostid");
    let has_own_id = host_id.is_some() && host_id == own.id;
    // Refuse a pool of another machine that has our host ID. The kernel would mistake that machine for this one, and skip the check.
    if has_own_id && !is_exported && text(configuration, "hostname") != own.name {
        return Err(in_use(
            "it has the same host ID as this machine, so ZFS cannot tell them apart: give each an ID of its own (zgenhostid -f)",
        ));
    }
    match check {
        Some(ACTIVE) => Err(in_use("it writes to the pool")),
        Some(NO_HOST_ID) => Err(in_use(
            "this machine has no host ID, which the pool's property multihost needs: zgenhostid",
        )),
        _ if has_own_id => Ok(LastHost::This),
        _ if is_exported => Ok(LastHost::Other { unseen: Vec::new() }),
        Some(INACTIVE) => Ok(LastHost::Other {
            unseen: unavailable(vdevs),
        }),
        _ => Err(in_use(
            "it has not exported the pool, and whether it still writes cannot be told without the pool's property multihost=on; \
             only if that machine is off: zpool import -f",
        )),
    }
}

/// The names of the disks that could not be opened.
fn unavailable(vdevs: &[Vdev]) -> Vec<String> {
    let of = |vdev: &Vdev| match vdev.children.is_empty() {
        true if matches!(vdev.state.as_str(), "ONLINE" | "DEGRADED" | "OFFLINE") => Vec::new(),
        true => vec![vdev.name.clone()],
        false => unavailable(&vdev.children),
    };
    vdevs.iter().flat_map(of).collect()
}

/// The host ID of this machine, as the kernel reads it (`zone_get_hostid`): the `spl_hostid` module parameter, or else `/etc/hostid`.
pub fn host_id() -> Option<u64> {
    own_host_id(Path::new("/"))
}

fn own_host_id(root: &Path) -> Option<u64> {
    let parameter = root.join("sys/module/spl/parameters/spl_hostid");
    let parameter = attr::read_if_present(&parameter).ok().flatten();
    let parameter = parameter.and_then(|text| text.trim().parse::<u64>().ok());
    let from_file = || {
        let bytes = std::fs::read(root.join("etc/hostid")).ok()?;
        let bytes: [u8; 4] = bytes.get(..4)?.try_into().ok()?;
        Some(u64::from(u32::from_le_bytes(bytes)))
    };
    parameter
        .filter(|id| *id != 0)
        .or_else(from_file)
        .filter(|id| *id != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_host_id_comes_from_the_module_parameter_or_else_from_etc_hostid() {
        let root = tempfile::tempdir().unwrap();
        let write = |file: &str, bytes: &[u8]| {
            let path = root.path().join(file);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, bytes).unwrap();
        };
        assert_eq!(own_host_id(root.path()), None);
        write("etc/hostid", &[1, 2]);
        assert_eq!(own_host_id(root.path()), None, "the file is cut short");
        write("etc/hostid", &[0x78, 0x56, 0x34, 0x12]);
        assert_eq!(own_host_id(root.path()), Some(0x1234_5678));
        write("sys/module/spl/parameters/spl_hostid", b"0\n");
        assert_eq!(own_host_id(root.path()), Some(0x1234_5678));
        write("sys/module/spl/parameters/spl_hostid", b"7\n");
        assert_eq!(own_host_id(root.path()), Some(7));
    }
}
