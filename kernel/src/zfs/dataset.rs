//! Datasets: zvols, and the filesystems that contain them.

use std::collections::BTreeMap;
use std::ffi::{CStr, CString};

use nix::errno::Errno;
use nix::libc;

use super::ffi::Kind;
use super::ffi::handle::{Dataset, Handle, Relatives};
use super::keys::{CIPHER, Encryption};
use super::pool::{PoolState, SUSPENDED};
use super::props::{self, Creation, PropertyList};
use super::{Error, Zfs, error, name};
use crate::error::SysError;

/// A zvol to create. All properties are set in a single `lzc_create`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ZvolSpec {
    /// Full dataset name.
    pub dataset: String,
    /// `volsize` in bytes, a multiple of `volblocksize`.
    pub volsize: u64,
    /// `volblocksize` in bytes.
    pub volblocksize: u64,
    /// Native properties by name and text value, such as `compression`=`zstd-3`, `volmode`=`dev`, `snapdev`=`hidden` or
    /// `refreservation`=bytes. The values are converted with libzfs's property tables.
    pub properties: Vec<(String, String)>,
    /// User properties (names with a `:`).
    pub user_properties: Vec<(String, String)>,
}

/// A filesystem to create. All properties are set in a single `lzc_create`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FilesystemSpec {
    /// Full dataset name.
    pub dataset: String,
    /// Native properties, as in [`ZvolSpec`].
    pub properties: Vec<(String, String)>,
    /// User properties (names with a `:`).
    pub user_properties: Vec<(String, String)>,
}

/// The properties of a dataset: name to text value. Native numbers are plain decimal, in bytes. A user property is included only if it is
/// set on this dataset, not if it is inherited or received. Native properties may be missing when they have their default value. `type` is
/// `volume` or `filesystem`.
pub type Properties = BTreeMap<String, String>;

/// The dataset whose key must be loaded (`zfs load-key`) before the dataset with these properties
/// can be read; `None` when no key is missing.
pub fn locked_by(properties: &Properties) -> Option<&String> {
    let is_locked = properties
        .get("keystatus")
        .is_some_and(|status| status == "unavailable");
    properties.get("encryptionroot").filter(|_| is_locked)
}

/// All properties of a dataset.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DatasetProperties {
    /// The same as [`Zfs::properties`] returns.
    pub properties: Properties,
    /// The local properties, neither inherited nor received: those that [`Zfs::set_property`] has
    /// set and [`Zfs::inherit_property`] has not reset.
    pub own: Properties,
}

/// The full names of the datasets directly below another one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Children {
    /// Those that are filesystems.
    pub filesystems: Vec<String>,
    /// Those that are zvols.
    pub zvols: Vec<String>,
}

/// A dataset and the state of its pool.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DatasetLookup {
    /// The pool.
    pub pool: PoolState,
    /// `None` when the dataset does not exist, and also when it could not be read because the pool is [`SUSPENDED`].
    pub dataset: Option<DatasetProperties>,
}

impl Zfs {
    /// Creates a zvol with all its properties in a single `lzc_create`. The parent must exist;
    /// otherwise [`Error::NotFound`] names it.
    pub fn create_zvol(&self, spec: &ZvolSpec) -> Result<(), Error> {
        self.create_zvol_with(spec, None)
    }

    /// Like [`Self::create_zvol`], but the zvol becomes an encryption root.
    pub fn create_encrypted_zvol(
        &self,
        spec: &ZvolSpec,
        encryption: &Encryption,
    ) -> Result<(), Error> {
        self.create_zvol_with(spec, Some(encryption))
    }

    fn create_zvol_with(
        &self,
        spec: &ZvolSpec,
        encryption: Option<&Encryption>,
    ) -> Result<(), Error> {
        check_size(&spec.dataset, spec.volsize, spec.volblocksize)?;
        let (volsize, volblocksize) = (spec.volsize.to_string(), spec.volblocksize.to_string());
        let mut properties =
            PropertyList::new(self.libraries, &spec.dataset, Creation::New(Kind::Volume))?;
        properties.native("volsize", &volsize)?;
        properties.native("volblocksize", &volblocksize)?;
        properties.add(&spec.properties, &spec.user_properties)?;
        self.create(&spec.dataset, Kind::Volume, properties, encryption)
    }

    /// Creates a filesystem with all its properties in a single `lzc_create`. The parent must exist; otherwise
    /// [`Error::NotFound`] names it.
    pub fn create_filesystem(&self, spec: &FilesystemSpec) -> Result<(), Error> {
        self.create_filesystem_with(spec, None)
    }

    /// Like [`Self::create_filesystem`], but the filesystem becomes an encryption root.
    pub fn create_encrypted_filesystem(
        &self,
        spec: &FilesystemSpec,
        encryption: &Encryption,
    ) -> Result<(), Error> {
        self.create_filesystem_with(spec, Some(encryption))
    }

    fn create_filesystem_with(
        &self,
        spec: &FilesystemSpec,
        encryption: Option<&Encryption>,
    ) -> Result<(), Error> {
        let creation = Creation::New(Kind::Filesystem);
        let mut properties = PropertyList::new(self.libraries, &spec.dataset, creation)?;
        properties.add(&spec.properties, &spec.user_properties)?;
        self.create(&spec.dataset, Kind::Filesystem, properties, encryption)
    }

    fn create<'a>(
        &self,
        dataset: &'a str,
        kind: Kind,
        mut properties: PropertyList<'a>,
        encryption: Option<&Encryption>,
    ) -> Result<(), Error> {
        let name = name::dataset(dataset)?;
        let mut key = None;
        if let Some(encryption) = encryption {
            properties.native("encryption", CIPHER)?;
            properties.encryption(encryption)?;
            key = Some(encryption.key.clone());
        }
        let (mut list, names) = properties.finish();
        self.with_core("lzc_create", dataset, move |zfs| {
            zfs.create(&name, kind, &mut list, key)
        })?
        .map_err(|code| error::create_failed("lzc_create", dataset, &names, code))
    }

    /// Creates a filesystem that only contains other datasets and is never mounted (`canmount=off`,
    /// `mountpoint=none`). Missing parents are created in the same way; the pool must be imported.
    /// Does nothing when the dataset exists.
    pub fn ensure_parent_filesystem(&self, dataset: &str) -> Result<(), Error> {
        let create = || match self.create_parent_filesystem(dataset) {
            Err(Error::Exists { .. }) => Ok(()),
            other => other,
        };
        match create() {
            Err(Error::NotFound { name }) if name.contains('/') => {
                self.ensure_parent_filesystem(&name)?;
                create()
            }
            other => other,
        }
    }

    /// Like [`Self::ensure_parent_filesystem`], but creates only this dataset. [`Error::NotFound`] names a missing parent, and
    /// [`Error::Exists`] the dataset.
    pub fn create_parent_filesystem(&self, dataset: &str) -> Result<(), Error> {
        let mut properties =
            PropertyList::new(self.libraries, dataset, Creation::New(Kind::Filesystem))?;
        properties.native("canmount", "off")?;
        properties.native("mountpoint", "none")?;
        self.create(dataset, Kind::Filesystem, properties, None)
    }

    /// Destroys a single dataset (`lzc_destroy`), never recursively. [`Error::NotFound`] when it
    /// does not exist, [`Error::Busy`] when it is open or has snapshots or children.
    pub fn destroy(&self, dataset: &str) -> Result<(), Error> {
        let name = name::dataset(dataset)?;
        let destroyed = self.with_core("lzc_destroy", dataset, move |zfs| zfs.destroy(&name))?;
        destroyed.map_err(|code| match code {
            libc::ENOENT => self.not_found(dataset),
            libc::EBUSY => {
                let snapshots = self.snapshots(dataset).ok();
                Error::busy(dataset, error::why_dataset_is_busy(snapshots.as_deref()))
            }
            code => error::destroy_failed(dataset, code),
        })
    }

    /// Renames a dataset within its pool (`lzc_rename`), together with its descendants and snapshots. Nothing is mounted or shared again.
    /// The rename is refused if any new name, including that of a snapshot, would exceed 255 bytes. [`Error::NotFound`] names the dataset
    /// or the new parent, [`Error::Exists`] the new name.
    ///
    /// An open zvol can be renamed. Its device stays the same and reports the new name.
    pub fn rename(&self, from: &str, to: &str) -> Result<(), Error> {
        let (old, new) = (name::dataset(from)?, name::dataset(to)?);
        name::same_pool("lzc_rename", from, to)?;
        let renamed = self.with_core("lzc_rename", from, move |zfs| zfs.rename(&old, &new))?;
        renamed.map_err(|code| match code {
            libc::ENOENT => {
                self.not_found_or(from, Error::not_found(name::parent(to).unwrap_or(to)))
            }
            code => error::rename_failed(from, to, code),
        })
    }

    /// Whether the dataset exists. Any failure other than "does not exist" is an error and never
    /// "no". When the pool is not imported, the error is [`Error::NotFound`] with the name of the
    /// pool (rule 2 in docs/architecture.md).
    pub fn exists(&self, dataset: &str) -> Result<bool, Error> {
        name::dataset(dataset)?;
        self.is_there(dataset)
    }

    /// Like [`Self::exists`], for snapshots too.
    pub(super) fn is_there(&self, subject: &str) -> Result<bool, Error> {
        let name = name::dataset_or_snapshot(subject)?;
        let copy = name.clone();
        if self.with_core("lzc_exists", subject, move |zfs| zfs.surely_exists(&copy))? {
            return Ok(true);
        }
        // lzc_exists returns no reason, so ask libzfs.
        let found = self.find_in_pool(subject, name, |_| ())?;
        let pool = name::pool(subject).to_owned();
        match found {
            None => Err(Error::NotFound { name: pool }),
            Some((state, None)) if state.health == SUSPENDED => Err(Error::Suspended { pool }),
            Some((_, found)) => Ok(found.is_some()),
        }
    }

    /// Builds the error after the kernel did not find a dataset or snapshot. [`Error::NotFound`] names `subject` only if its pool is
    /// imported, and otherwise names the pool. If `subject` exists by now, the error is `EAGAIN`.
    pub(super) fn not_found(&self, subject: &str) -> Error {
        let created = SysError::new("zfs_open", subject, Errno::EAGAIN)
            .with_detail("it was created during this call: try again");
        self.not_found_or(subject, created.into())
    }

    /// Like [`Self::not_found`], but the error is `otherwise` if `subject` exists.
    pub(super) fn not_found_or(&self, subject: &str, otherwise: Error) -> Error {
        match self.is_there(subject) {
            Ok(true) => otherwise,
            Ok(false) => Error::not_found(subject),
            Err(error) => error,
        }
    }

    /// The properties of a dataset. They include `guid`, `volsize`, `volblocksize`, `available`, `used`, `logicalused`, `written`,
    /// `usedbysnapshots`, `refreservation` and, for a clone, `origin`. `available` is what this dataset can still allocate given its own
    /// quotas and reservations and those of its ancestors.
    pub fn properties(&self, dataset: &str) -> Result<Properties, Error> {
        self.read_dataset(dataset, props::read)
    }

    /// All properties of a dataset, and which of them are local.
    pub fn properties_and_sources(&self, dataset: &str) -> Result<DatasetProperties, Error> {
        self.read_dataset(dataset, describe)
    }

    /// The received user properties of a dataset: those that came with it from another pool (`zfs
    /// receive`) and were not set here.
    pub fn received_properties(&self, dataset: &str) -> Result<Properties, Error> {
        self.read_dataset(dataset, props::received)
    }

    /// Like [`Self::received_properties`], for the native properties.
    pub fn received_native_properties(&self, dataset: &str) -> Result<Properties, Error> {
        self.read_dataset(dataset, props::received_native)
    }

    /// Opens a filesystem or volume, and calls `read` on it.
    pub(super) fn read_dataset<T: Send + 'static>(
        &self,
        dataset: &str,
        read: impl FnOnce(&Dataset<'_>) -> T + Send + 'static,
    ) -> Result<T, Error> {
        self.with_dataset("zfs_open", name::dataset(dataset)?, |open| Ok(read(open)))
    }

    /// Opens a dataset or snapshot on one of its pool's worker threads, and runs `job` on it. `call` is the name to use in errors.
    pub(super) fn with_dataset<T: Send + 'static>(
        &self,
        call: &'static str,
        name: CString,
        job: impl FnOnce(&mut Dataset<'_>) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let subject = name.to_string_lossy().into_owned();
        self.with_handle(call, &subject, move |handle| {
            job(&mut open_dataset(handle, &name)?)
        })
    }

    /// A dataset and the state of its pool. `None` when the pool is not imported or was exported
    /// during the call: then nothing is known about the dataset (rule 2 in docs/architecture.md).
    /// `EAGAIN` when another pool of the same name was imported during the call.
    pub fn look_up(&self, dataset: &str) -> Result<Option<DatasetLookup>, Error> {
        let found = self.find_in_pool(dataset, name::dataset(dataset)?, describe)?;
        Ok(found.map(|(pool, dataset)| DatasetLookup { pool, dataset }))
    }

    /// Opens a dataset or snapshot, and returns the state of its pool and the result of `read`. The outer `None` means that the pool is not
    /// imported.
    ///
    /// The inner `None` means that the dataset is missing, or that the pool is suspended: then we open nothing, because the call would
    /// hang. A dataset is reported as missing only if the same pool was imported both before and after we tried to open it.
    fn find_in_pool<T: Send + 'static>(
        &self,
        subject: &str,
        name: CString,
        read: fn(&Dataset<'_>) -> T,
    ) -> Result<Option<(PoolState, Option<T>)>, Error> {
        let pool = name::pool(subject);
        let Some(before) = self.pool_state(pool)? else {
            return Ok(None);
        };
        if before.health == SUSPENDED {
            return Ok(Some((before, None)));
        }
        let found = if_found(self.with_dataset("zfs_open", name, move |open| Ok(read(open))))?;
        if found.is_none() {
            match self.pool_state(pool)? {
                None => return Ok(None),
                Some(after) if after.guid != before.guid => {
                    return Err(SysError::new("zfs_open", subject, Errno::EAGAIN)
                        .with_detail("the pool was imported during this call: try again")
                        .into());
                }
                Some(_) => {}
            }
        }
        Ok(Some((before, found)))
    }

    /// The full names of the datasets directly below `parent`; empty when the parent does not
    /// exist. When the pool is not imported, the error is [`Error::NotFound`] with its name.
    pub fn children(&self, parent: &str) -> Result<Vec<String>, Error> {
        self.read_children(parent, |child| Ok(Some(child.name())))
    }

    /// Like [`Self::children`], but tells filesystems from zvols.
    pub fn children_by_type(&self, parent: &str) -> Result<Children, Error> {
        let mut children = Children::default();
        for (name, kind) in self.read_children(parent, |c| Ok(Some((c.name(), c.kind()))))? {
            match kind {
                Some(Kind::Volume) => children.zvols.push(name),
                _ => children.filesystems.push(name),
            }
        }
        Ok(children)
    }

    /// Like [`Self::children`], but calls `read` on each child, and collects the results that are not `None`.
    pub(super) fn read_children<T: Send + 'static>(
        &self,
        parent: &str,
        read: impl Fn(&Dataset<'_>) -> Result<Option<T>, Error> + Send + 'static,
    ) -> Result<Vec<T>, Error> {
        let found = self.list(name::dataset(parent)?, Relatives::Children, read);
        match found {
            Err(Error::NotFound { .. }) => match self.not_found(parent) {
                Error::NotFound { name } if name == parent && name.contains('/') => Ok(Vec::new()),
                error => Err(error),
            },
            found => found,
        }
    }
}

/// Opens a dataset or snapshot.
pub(super) fn open_dataset<'h>(handle: &'h Handle, name: &CStr) -> Result<Dataset<'h>, Error> {
    let failed = |failure| error::libzfs_failed("zfs_open", &name.to_string_lossy(), failure);
    handle.open(name).map_err(failed)
}

/// Turns [`Error::NotFound`] into `None`.
pub(super) fn if_found<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Ok(found) => Ok(Some(found)),
        Err(Error::NotFound { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

fn describe(open: &Dataset<'_>) -> DatasetProperties {
    DatasetProperties {
        properties: props::read(open),
        own: props::local(open),
    }
}

/// `SPA_MINBLOCKSIZE`, `SPA_MAXBLOCKSIZE` (`sys/fs/zfs.h`).
const BLOCK_MIN: u64 = 512;
const BLOCK_MAX: u64 = 16 << 20;

/// Checks the sizes of a zvol. This gives a better error than the kernel, which returns only `EINVAL` or `EDOM`.
pub(super) fn check_size(name: &str, volsize: u64, volblocksize: u64) -> Result<(), Error> {
    let bad = |property, n: u64, why| Err(Error::bad_property(name, property, &n.to_string(), why));
    if !volblocksize.is_power_of_two() || !(BLOCK_MIN..=BLOCK_MAX).contains(&volblocksize) {
        let why = "must be a power of two from 512 to 16777216";
        return bad("volblocksize", volblocksize, why);
    }
    if volsize == 0 || !volsize.is_multiple_of(volblocksize) {
        let why = "must be a multiple of volblocksize, and not 0";
        return bad("volsize", volsize, why);
    }
    Ok(())
}

/// Refuses a `volsize` below `current`, which is the size in bytes of the volume or of the origin
/// of a clone.
pub(super) fn never_shrinks(
    dataset: &str,
    current: Option<u64>,
    requested: &str,
) -> Result<(), Error> {
    let bad = |why: &str| Error::bad_property(dataset, "volsize", requested, why);
    let current = current.ok_or_else(|| bad("the dataset has no volsize"))?;
    match requested.parse::<u64>() {
        Ok(requested) if requested >= current => Ok(()),
        Ok(_) => Err(bad(&format!(
            "the volume has {current} bytes, and shrinking would cut off data"
        ))),
        Err(_) => Err(bad("is not a plain number of bytes")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrong_sizes_are_refused_with_the_property() {
        assert!(check_size("t/x", 1 << 30, 16384).is_ok());
        for (volsize, volblocksize, property) in [
            (0, 16384, "volsize"),
            ((1 << 30) + 512, 16384, "volsize"),
            (1 << 30, 0, "volblocksize"),
            (1 << 30, 256, "volblocksize"),
            (1 << 30, 12288, "volblocksize"),
            (1 << 30, 32 << 20, "volblocksize"),
        ] {
            let error = check_size("t/x", volsize, volblocksize).unwrap_err();
            assert!(
                matches!(&error, Error::BadProperty { property: p, .. } if p == property),
                "{error}"
            );
        }
    }

    #[test]
    fn rule_09_volsize_never_shrinks() {
        let current = Some(1 << 30);
        assert!(never_shrinks("t/x", current, "1073741824").is_ok());
        assert!(never_shrinks("t/x", current, "2147483648").is_ok());
        for requested in ["1073741823", "0", "1G", ""] {
            assert!(
                never_shrinks("t/x", current, requested).is_err(),
                "{requested}"
            );
        }
        assert!(never_shrinks("t/x", None, "1").is_err());
    }
}
