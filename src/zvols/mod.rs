//! Finds the block device of a zvol, for the agent and for the node driver.
//!
//! udev's links below `/dev/zvol` may appear late or point to another zvol, and the number in `zdN` changes with every pool import. So we
//! only use a device after asking the kernel for its dataset name (`BLKZNAME`).

pub mod by_hand;
pub mod exported;
mod links;
mod wait;

use std::collections::{HashMap, HashSet};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::mpsc::Sender;
use std::sync::{Condvar, Mutex};

use rustix::fs::{Access, access};
use zvolt_kernel::SysError;
use zvolt_kernel::block::{self, DevId};
use zvolt_kernel::error::Errno;
use zvolt_kernel::zfs;

pub use self::links::linked_bases;
use crate::model::names;
use crate::ops::Locked as _;

/// The kernel names of all zvols begin with this.
const PREFIX: &str = "zd";

const PROC: &str = "/proc";

/// An open zvol device. While it is open, its device number cannot be reused for another zvol. Further opens are also faster: the first
/// open of a zvol is expensive, and if two happen at once, ZFS makes one sleep for 10 ms or more (`zvol_open`).
#[derive(Debug)]
pub struct Opened {
    /// The device node.
    pub device: PathBuf,
    /// The device number.
    pub id: DevId,
    /// The dataset name, as reported by the kernel.
    pub dataset: String,
    _file: File,
}

/// Opens a device and reads the name of its zvol.
pub fn open(device: &Path) -> Result<Opened, SysError> {
    let id = block::dev_id(device)?;
    let file = block::open(device)?;
    Ok(Opened {
        device: device.to_owned(),
        id,
        dataset: block::zvol_name(&file, device)?,
        _file: file,
    })
}

/// Opens the zvol with this kernel name (`zd16`). Returns `None` if the device is not a zvol, has disappeared, or is locked.
pub fn identify(dev: &Path, name: &str) -> Result<Option<Opened>, SysError> {
    if !name.starts_with(PREFIX) {
        return Ok(None);
    }
    let device = dev.join(name);
    match open(&device) {
        Ok(zvol) => Ok(Some(zvol)),
        Err(error) => match error.errno {
            Errno::ENOENT | Errno::ENXIO | Errno::ENODEV | Errno::ENOTBLK | Errno::ENOTTY => {
                Ok(None)
            }
            // A locked zvol has no device, unless a promotion has locked it. ZFS refuses only a first open, so nobody uses this one.
            Errno::EACCES if access(&device, Access::READ_OK).is_ok() => Ok(None),
            _ => Err(error),
        },
    }
}

/// Fails if a pool that `is_needed` selects is suspended. The first open of a zvol in such a pool can hang while holding a lock that all
/// other pools and `zpool clear` need.
fn refuse_suspended(proc: &Path, is_needed: impl Fn(&str) -> bool) -> Result<(), SysError> {
    let suspended = zfs::suspended_pools(proc)?;
    match suspended.iter().find(|pool| is_needed(pool.as_str())) {
        None => Ok(()),
        Some(pool) => Err(SysError::new("open", "zvols", Errno::EAGAIN).with_detail(format!(
            "pool {pool} is suspended, and all pools could hang if its zvols were opened: zpool clear {pool}, \
             unless another host has the pool"
        ))),
    }
}

/// Fails if the pool of this zvol is suspended, so that it must not be opened.
pub fn refuse_suspended_pool_of(dataset: &str) -> Result<(), SysError> {
    let own = dataset.split('/').next();
    refuse_suspended(Path::new(PROC), |pool| Some(pool) == own)
}

/// The devices of all zvols of this machine.
#[derive(Debug)]
pub struct Zvols {
    sys: PathBuf,
    dev: PathBuf,
    state: Mutex<State>,
    /// Notified when an awaited device has appeared.
    appeared: Condvar,
    /// Passes the kernel names of new devices to the thread that identifies them.
    new_devices: Sender<String>,
}

#[derive(Debug, Default)]
struct State {
    /// The last known kernel name of each zvol, keyed both by dataset and by volume handle. An entry is verified before it is used.
    devices: HashMap<String, String>,
    /// Datasets whose devices somebody waits for.
    awaited: HashSet<String>,
    /// Datasets that were looked up while their pool was not imported.
    missing: HashSet<String>,
}

impl Zvols {
    /// Finds the device of `dataset`, if it exists. Fails if there is no match but some device could not be identified, because that may be
    /// the one we want. Without a udev link, this may open every zvol, and then blocks if any of their pools hangs.
    pub fn find(&self, dataset: &str) -> Result<Option<Opened>, SysError> {
        if let Ok(Some(zvol)) = self.find_known(dataset) {
            return Ok(Some(zvol));
        }
        self.find_among(self.list()?, |found| found == dataset)
    }

    /// Lists the kernel names of all zvols, in the order in which a scan should open them. Known devices come last, so that repeated scans
    /// open each device only about once in total. Fails while any pool is suspended.
    fn list(&self) -> Result<Vec<String>, SysError> {
        refuse_suspended(Path::new(PROC), |_| true)?;
        let mut names = block::list(&self.sys, PREFIX)?;
        let known: HashSet<String> = self.state.locked().devices.values().cloned().collect();
        names.sort_by_key(|name| known.contains(name));
        Ok(names)
    }

    /// Finds the device of `dataset`, trying only its last known device and its udev link. It does not scan, because a scan would open the
    /// zvols of other pools, and one of them might hang.
    pub fn find_known(&self, dataset: &str) -> Result<Option<Opened>, SysError> {
        let last = self.last_device(dataset);
        let names = last.into_iter().chain(self.linked_device(dataset));
        self.find_among(names, |found| found == dataset)
    }

    /// Like `find_known`, but fails while the zvol's pool is suspended.
    pub fn find_unless_suspended(&self, dataset: &str) -> Result<Option<Opened>, SysError> {
        refuse_suspended_pool_of(dataset)?;
        self.find_known(dataset)
    }

    /// Finds the zvol of a volume from its handle alone. It does not scan the devices, so the cost does not grow with the number of
    /// volumes. An imported volume, or one below a dataset, also needs a search of udev's links. Fails while the zvol's pool is suspended.
    pub fn find_by_handle(&self, handle: &str) -> Result<Option<Opened>, SysError> {
        let linked = match names::is_import_handle(handle) {
            true => self.linked_import(handle),
            false => None,
        };
        refuse_suspended(Path::new(PROC), |pool| match &linked {
            Some(dataset) => dataset.split('/').next() == Some(pool),
            None => self.has_zvol(pool, handle),
        })?;
        let pools = fs::read_dir(self.dev.join("zvol")).into_iter().flatten();
        let pools: Vec<String> = pools
            .flatten()
            .filter_map(|pool| pool.file_name().into_string().ok())
            .collect();
        // The search for other bases runs only if no pool has the zvol itself.
        let others = pools.iter().flat_map(|pool| linked_bases(&self.dev, pool));
        let own = pools
            .iter()
            .cloned()
            .chain(others)
            .map(|base| names::zvol(&base, handle));
        let linked = linked.into_iter().chain(own);
        let linked = linked.filter_map(|dataset| self.linked_device(&dataset));
        let names = self.last_device(handle).into_iter().chain(linked);
        self.find_among(names, |found| {
            names::handle_of_any_zvol(found).as_deref() == Some(handle)
        })
    }

    /// Whether a look-up by this handle would open a zvol of this pool.
    fn has_zvol(&self, pool: &str, handle: &str) -> bool {
        let is_its = |dataset: &String| names::is_dataset_of(dataset, pool, handle);
        let was_seen = self.state.locked().devices.keys().any(is_its);
        let mut bases = linked_bases(&self.dev, pool)
            .into_iter()
            .chain([pool.to_owned()]);
        was_seen || bases.any(|base| self.is_linked(&names::zvol(&base, handle)))
    }

    /// Finds the dataset of an imported volume. It can be anywhere in any pool, so this walks all links below `/dev/zvol`.
    fn linked_import(&self, handle: &str) -> Option<String> {
        links::find_linked(&self.dev, "", |dataset| {
            names::import_handle(dataset).as_deref() == Some(handle)
        })
    }

    /// Finds a zvol of this pool whose device ZFS will remove as soon as it is closed. Fails while the pool is suspended.
    pub fn find_being_removed(&self, pool: &str) -> Result<Option<String>, SysError> {
        refuse_suspended_pool_of(pool)?;
        Ok(links::find_linked(&self.dev, pool, |dataset| {
            let opened = block::open(&self.dev.join("zvol").join(dataset));
            opened.is_err_and(|error| error.errno == Errno::ENXIO)
        }))
    }

    /// Like [`Self::is_linked`], and the device still exists: udev removes a link only some time after its device.
    pub fn has_linked_device(&self, dataset: &str) -> bool {
        self.dev.join("zvol").join(dataset).exists()
    }

    /// Whether udev has made the link of the zvol, which makes a scan unnecessary.
    pub fn is_linked(&self, dataset: &str) -> bool {
        self.linked_device(dataset).is_some()
    }

    fn linked_device(&self, dataset: &str) -> Option<String> {
        let target = fs::read_link(self.dev.join("zvol").join(dataset)).ok()?;
        Some(target.file_name()?.to_str()?.to_owned())
    }

    fn last_device(&self, dataset_or_handle: &str) -> Option<String> {
        self.state.locked().devices.get(dataset_or_handle).cloned()
    }

    /// Opens one device after the other until it finds the wanted one.
    fn find_among(
        &self,
        names: impl IntoIterator<Item = String>,
        is_wanted: impl Fn(&str) -> bool,
    ) -> Result<Option<Opened>, SysError> {
        let mut failed = None;
        for name in names {
            match self.identify(&name) {
                Ok(Some(zvol)) if is_wanted(&zvol.dataset) => return Ok(Some(zvol)),
                Ok(_) => {}
                Err(error) => failed = Some(error),
            }
        }
        failed.map_or(Ok(None), Err)
    }

    /// Like the function [`identify`], and records the result for later look-ups.
    pub fn identify(&self, name: &str) -> Result<Option<Opened>, SysError> {
        let found = identify(&self.dev, name)?;
        if let Some(zvol) = &found {
            self.record(name, &zvol.dataset);
        }
        Ok(found)
    }

    fn record(&self, name: &str, dataset: &str) {
        let mut state = self.state.locked();
        let keys = [Some(dataset.to_owned()), names::handle_of_any_zvol(dataset)];
        for key in keys.into_iter().flatten() {
            state.devices.insert(key, name.to_owned());
        }
        if state.awaited.remove(dataset) {
            self.appeared.notify_all();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lookups_find_nothing_on_a_machine_without_zvols() {
        let root = tempfile::tempdir().unwrap();
        let zvols = Zvols::start(root.path(), root.path(), drop).unwrap();
        assert!(zvols.find_known("tank/csi/block/pvc-1").unwrap().is_none());
        assert!(zvols.find_by_handle("pvc-1").unwrap().is_none());
        assert!(zvols.identify("zd0").unwrap().is_none());
    }

    #[test]
    fn fault_a_zvol_of_a_suspended_pool_is_not_opened() {
        let root = tempfile::tempdir().unwrap();
        for (pool, health) in [("sick", zfs::SUSPENDED), ("tank", "ONLINE")] {
            let stats = root.path().join("spl/kstat/zfs").join(pool);
            fs::create_dir_all(&stats).unwrap();
            fs::write(stats.join("state"), health).unwrap();
        }
        let zvols = Zvols::start(root.path(), root.path(), drop).unwrap();
        zvols.record("zd0", "sick/csi/block/pvc-1");
        zvols.record("zd16", "tank/csi/block/pvc-2");
        let look_up =
            |handle: &str| refuse_suspended(root.path(), |pool| zvols.has_zvol(pool, handle));
        let error = look_up("pvc-1").unwrap_err().to_string();
        assert!(error.contains("zpool clear sick"), "{error}");
        look_up("pvc-2").unwrap();
        zvols.record("zd32", &names::zvol("sick/k8s", "pvc-3"));
        look_up("pvc-3").unwrap_err();
    }

    #[test]
    fn a_link_to_the_wrong_device_is_ignored() {
        let root = tempfile::tempdir().unwrap();
        let links = root.path().join("zvol/tank/csi/block");
        fs::create_dir_all(&links).unwrap();
        fs::write(root.path().join("zd0"), "no device").unwrap();
        let zvols = Zvols::start(root.path(), root.path(), drop).unwrap();
        for target in ["../../../../zd0", "../../../../none", "..", "/"] {
            let link = links.join("pvc-1");
            std::os::unix::fs::symlink(target, &link).unwrap();
            let found = zvols.find_by_handle("pvc-1").unwrap();
            assert!(found.is_none(), "{target}");
            fs::remove_file(link).unwrap();
        }
    }
}
