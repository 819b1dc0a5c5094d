//! Clones: creating one from a snapshot, and promoting it.

use std::ffi::c_int;

use nix::errno::Errno;
use nix::libc;

use super::dataset::{check_size, if_found, never_shrinks};
use super::ffi::Kind;
use super::props::{Creation, PropertyList};
use super::{Error, Zfs, error, name};
use crate::error::SysError;

/// A clone to create. All properties are set in a single `lzc_clone`. The clone gets the `volblocksize` of its origin, and also the
/// origin's size if no `volsize` is given. It gets none of the origin's user properties or local settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CloneSpec {
    /// Full dataset name.
    pub dataset: String,
    /// `dataset@snapshot`, in the same pool.
    pub origin: String,
    /// Native properties by name and text value, as in [`super::ZvolSpec`]. `volsize` (plain bytes)
    /// may be larger than that of the origin.
    pub properties: Vec<(String, String)>,
    /// User properties (names with a `:`).
    pub user_properties: Vec<(String, String)>,
}

impl Zfs {
    /// Creates a clone with all its properties in a single `lzc_clone`. [`Error::NotFound`] names
    /// the origin or the parent, whichever is missing; [`Error::Exists`] names the clone.
    ///
    /// If the kernel cannot set a property, it destroys the new clone, unless udev already has the device open. So we check sizes and space
    /// first, and destroy a leftover clone ourselves. If that also fails, the error says so, and the clone remains with all properties
    /// except those that failed. A caller that finds an existing clone must therefore read back `volsize` and `refreservation`.
    pub fn create_clone(&self, spec: &CloneSpec) -> Result<(), Error> {
        let (dataset, origin) = (name::dataset(&spec.dataset)?, name::snapshot(&spec.origin)?);
        name::same_pool("lzc_clone", &spec.dataset, &spec.origin)?;
        let kind = self.check_size_of_clone(spec)?;
        let mut properties =
            PropertyList::new(self.libraries, &spec.dataset, Creation::Clone(kind))?;
        properties.add(&spec.properties, &spec.user_properties)?;
        let (mut list, names) = properties.finish();
        if self.is_there(&spec.dataset)? {
            return Err(Error::Exists {
                name: spec.dataset.clone(),
            });
        }
        self.check_space(spec)?;
        let cloned = self.with_core("lzc_clone", &spec.dataset, move |zfs| {
            zfs.clone_snapshot(&dataset, &origin, &mut list)
        })?;
        let Err(code) = cloned else { return Ok(()) };
        let error = error::create_failed("lzc_clone", &spec.dataset, &names, code);
        Err(match code {
            libc::ENOENT => self.not_found_or(&spec.origin, error),
            // If the clean-up times out, return that error. The caller's retry will find any leftover clone.
            _ if error::may_leave_a_clone(code) => match self.destroy_leftover(spec)? {
                Ok(()) => error,
                Err(code) => error::with_leftover_clone(error, code),
            },
            _ => error,
        })
    }

    /// Checks that the clone of a zvol is not smaller than its origin, because the kernel would cut off data, and that its size is a
    /// multiple of the block size. Returns whether the clone will be a zvol or a filesystem.
    fn check_size_of_clone(&self, spec: &CloneSpec) -> Result<Kind, Error> {
        let origin = self.snapshot_info(&spec.origin)?;
        let Some(volsize) = origin.volsize else {
            return match property_of(spec, "volsize") {
                None => Ok(Kind::Filesystem),
                Some(_) => Err(SysError::new("lzc_clone", &spec.origin, Errno::EINVAL)
                    .with_detail("it is not a snapshot of a zvol")
                    .into()),
            };
        };
        let Some(requested) =
            property_of(spec, "volsize").filter(|requested| **requested != volsize.to_string())
        else {
            return Ok(Kind::Volume);
        };
        // A snapshot has the block size of its dataset.
        let dataset = self.properties(name::dataset_of(&spec.origin))?;
        let block = dataset
            .get("volblocksize")
            .and_then(|text| text.parse().ok());
        check_sizes(spec, requested, (volsize, block.unwrap_or_default()))?;
        Ok(Kind::Volume)
    }

    /// Checks that the parent has enough free space for the clone's reservation.
    fn check_space(&self, spec: &CloneSpec) -> Result<(), Error> {
        let given = |name| property_of(spec, name).and_then(|text| text.parse().ok());
        let wanted: u64 = given("refreservation")
            .max(given("reservation"))
            .unwrap_or(0);
        let parent = name::parent(&spec.dataset).unwrap_or(&spec.dataset);
        let properties = self.properties(parent)?;
        let available = properties
            .get("available")
            .and_then(|text| text.parse::<u64>().ok());
        match available {
            Some(available) if available < wanted => Err(Error::no_space(
                &spec.dataset,
                format!("{parent} has {available} bytes, {wanted} are to be reserved"),
            )),
            _ => Ok(()),
        }
    }

    /// Destroys the clone that a failed `lzc_clone` has left behind. The caller has checked that the clone did not exist before. The inner
    /// error is the kernel's error code.
    fn destroy_leftover(&self, spec: &CloneSpec) -> Result<Result<(), c_int>, Error> {
        let found = if_found(self.properties(&spec.dataset))?.unwrap_or_default();
        if found.get("origin") != Some(&spec.origin) {
            return Ok(Ok(()));
        }
        let name = name::dataset(&spec.dataset)?;
        match self.with_core("lzc_destroy", &spec.dataset, move |zfs| zfs.destroy(&name))? {
            Err(libc::ENOENT) => Ok(Ok(())),
            destroyed => Ok(destroyed),
        }
    }

    /// Promotes a clone (`lzc_promote`): the origin snapshot and all older snapshots move to the clone, and keep their GUIDs. The dataset
    /// that they came from becomes a clone of the promoted one.
    ///
    /// [`Error::Exists`] names a snapshot of the clone that has the same name as one that would
    /// move. `EINVAL` when the dataset is not a clone. [`Error::NoSpace`] when a quota of the clone
    /// or of an ancestor is too small for the snapshots.
    pub fn promote(&self, dataset: &str) -> Result<(), Error> {
        let name = name::dataset(dataset)?;
        let promoted = self.with_core("lzc_promote", dataset, move |zfs| zfs.promote(&name))?;
        promoted.map_err(|(code, conflict)| match code {
            libc::ENOENT => self.not_found(dataset),
            code => error::promote_failed(dataset, &conflict, code),
        })
    }
}

fn property_of<'a>(spec: &'a CloneSpec, property: &str) -> Option<&'a str> {
    let mut all = spec.properties.iter();
    all.find(|(name, _)| name == property)
        .map(|(_, value)| value.as_str())
}

fn check_sizes(
    spec: &CloneSpec,
    requested: &str,
    (volsize, volblocksize): (u64, u64),
) -> Result<(), Error> {
    never_shrinks(&spec.dataset, Some(volsize), requested)?;
    check_size(&spec.dataset, requested.parse().unwrap_or(0), volblocksize)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_07_a_clone_has_whole_blocks_and_is_not_smaller_than_its_origin() {
        let check = |volsize: &str| {
            let spec = CloneSpec {
                dataset: "t/c".to_owned(),
                origin: "t/v@s".to_owned(),
                properties: vec![("volsize".to_owned(), volsize.to_owned())],
                user_properties: Vec::new(),
            };
            check_sizes(&spec, volsize, (1 << 30, 16384))
        };
        for good in ["1073741824", "1073758208", "2147483648"] {
            check(good).unwrap();
        }
        for bad in ["1073725440", "1073741825", "0", "2G", "none", ""] {
            assert!(
                matches!(check(bad), Err(Error::BadProperty { property, .. }) if property == "volsize"),
                "{bad}"
            );
        }
    }
}
