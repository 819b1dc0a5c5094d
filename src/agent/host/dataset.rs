//! The observed state of a dataset and its pool.

use uuid::Uuid;
use zvolt_kernel::zfs::{PoolState, Properties, locked_by};

use super::ended;
use super::failure::Failure;
use super::key_record::reference_in;
use super::properties::{KEY, SIZE, property_name};
use super::space::Space;
use crate::model::names;
pub use crate::model::names::pool_of;
use crate::model::volume::{FsType, VolumeType};
use crate::model::write_cache::CacheMode;

/// Pool and dataset of a volume.
#[derive(Debug, Clone, Default)]
pub struct Storage {
    /// The pool; `None` if no pool of that name is imported.
    pub pool: Option<PoolState>,
    /// The dataset; `None` when it does not exist, or was not looked for because its pool is suspended.
    pub dataset: Option<Dataset>,
}

/// The format record of a zvol, which says whether it was formatted (user property `…:format`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Format {
    /// There is no record: zvolt has not created the zvol, and never formats it.
    Absent,
    /// zvolt has created the zvol and has not formatted it yet.
    Pending,
    /// zvolt has created the zvol for a raw volume, and never formats it.
    Raw,
    /// The zvol has this filesystem, which was made on it or cloned with it.
    Made(FsType, Uuid),
    /// The dataset is a ZFS filesystem, and the owner and mode of its root directory have been set.
    Dataset,
    /// A record that this version does not know.
    Unknown(String),
}

impl Format {
    /// The record of a zvol that has just been created.
    pub const PENDING: &'static str = "pending";
    /// The record of a zvol for a raw volume.
    pub const RAW: &'static str = "none";

    /// The record of a dataset that is a filesystem.
    pub const DATASET: &'static str = "zfs";

    /// The record of a filesystem on a zvol.
    pub fn record(kind: FsType, uuid: Uuid) -> String {
        format!("{}:{uuid}", kind.as_str())
    }

    fn parse(record: Option<&str>) -> Self {
        let Some(text) = record else {
            return Self::Absent;
        };
        match text {
            Self::PENDING => Self::Pending,
            Self::RAW => Self::Raw,
            Self::DATASET => Self::Dataset,
            _ => text
                .split_once(':')
                .and_then(|(kind, uuid)| Some(Self::Made(FsType::parse(kind)?, uuid.parse().ok()?)))
                .unwrap_or_else(|| Self::Unknown(text.to_owned())),
        }
    }
}

/// How much space is reserved for a zvol (`refreservation`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reserved {
    /// None: the zvol is thin.
    Nothing,
    /// Less than the zvol needs when it is full.
    Part,
    /// All the space that the zvol needs when it is full: the zvol is thick.
    All,
}

/// A dataset, as its properties describe it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Dataset {
    /// `guid`.
    pub guid: u64,
    /// `volsize` in bytes; `None` for a dataset that is not a zvol.
    pub volsize: Option<u64>,
    /// `volblocksize` in bytes; `None` for a dataset that is not a zvol.
    pub volblocksize: Option<u64>,
    /// Its quotas, its reservations and the space that it uses.
    pub space: Space,
    /// How much of its space is reserved.
    pub reserved: Reserved,
    /// When it writes data to disk, according to its `sync` property.
    pub cache: CacheMode,
    /// The properties that are set locally on the dataset, without inherited or received ones.
    pub own: Properties,
    /// The snapshot that it is a clone of.
    pub origin: Option<String>,
    /// The volume handle that was written when it was created.
    pub handle: Option<String>,
    /// The Volume's uid that was written when it was created.
    pub uid: Option<String>,
    /// Its format record.
    pub format: Format,
    /// The dataset whose encryption key must be loaded before this dataset can be read; `None` if it is readable.
    pub locked_by: Option<String>,
    /// Its encryption root; `None` if it is not encrypted.
    pub encryption_root: Option<String>,
}

impl Dataset {
    /// Parses the properties of the dataset `name`. `own` are the ones that are set locally. `full` computes the `refreservation` of a
    /// thick zvol from its size and block size, all in bytes.
    pub fn from_properties(
        name: &str,
        properties: &Properties,
        own: Properties,
        full: impl FnOnce(u64, u64) -> Result<u64, Failure>,
    ) -> Result<Self, Failure> {
        let number = |property: &str| match properties.get(property) {
            None => Ok(None),
            Some(text) => text.parse::<u64>().map(Some).map_err(|_| {
                Failure::kernel(format!(
                    "{name}: property {property} is {text:?}, not a number"
                ))
            }),
        };
        let dataset_name_in = |property: &str| {
            let found = properties.get(property);
            found
                .filter(|name| !name.is_empty() && *name != "-")
                .cloned()
        };
        let zvolt_property = |key: &str| properties.get(&property_name(key)).cloned();
        let (volsize, volblocksize) = (number("volsize")?, number("volblocksize")?);
        let quota = |property: &str| number(property).map(|found| found.filter(|n| *n != 0));
        let amount = |property: &str| number(property).map(Option::unwrap_or_default);
        let recorded_size = zvolt_property(SIZE).and_then(|text| text.parse().ok());
        let space = Space {
            refquota: quota("refquota")?,
            quota: quota("quota")?,
            refreservation: amount("refreservation")?,
            reservation: amount("reservation")?,
            referenced: amount("referenced")?,
            logical: amount("logicalreferenced")?,
            used: amount("used")?,
            unused_refreservation: amount("usedbyrefreservation")?,
            available: amount("available")?,
            recorded_size: recorded_size.filter(|bytes| *bytes != 0),
        };
        let handle = zvolt_property("handle");
        let size = filesystem_size(&space, handle.as_deref());
        // The reservation is complete if it covers a full zvol, or the size of a filesystem (which has no `volsize`).
        let reserved = match (space.refreservation, volsize, volblocksize) {
            (0, ..) => Reserved::Nothing,
            (bytes, Some(size), Some(block)) if bytes >= full(size, block)? => Reserved::All,
            (bytes, None, _) if size.is_some_and(|size| bytes >= size) => Reserved::All,
            _ => Reserved::Part,
        };
        Ok(Self {
            guid: number("guid")?
                .ok_or_else(|| Failure::kernel(format!("{name}: ZFS gives no guid")))?,
            volsize,
            volblocksize,
            space,
            reserved,
            cache: CacheMode::of(properties.get("sync").map(String::as_str)),
            own,
            origin: dataset_name_in("origin"),
            handle,
            uid: zvolt_property("uid"),
            format: Format::parse(zvolt_property("format").as_deref()),
            locked_by: locked_by(properties).cloned(),
            encryption_root: dataset_name_in("encryptionroot"),
        })
    }

    /// The volume type that matches this kind of dataset.
    pub fn volume_type(&self) -> VolumeType {
        match self.volsize {
            Some(_) => VolumeType::Block,
            None => VolumeType::Filesystem,
        }
    }

    /// One of zvolt's user properties, by its name without the prefix, if it is set on the dataset itself.
    pub fn property(&self, key: &str) -> Option<&str> {
        self.own.get(&property_name(key)).map(String::as_str)
    }

    /// Whether its record of ended admissions has this entry.
    pub fn has_ended(&self, entry: &str) -> bool {
        ended::is_recorded(&self.own, entry)
    }

    /// The size of the volume, in bytes; `None` for a filesystem without a quota.
    pub fn size(&self) -> Option<u64> {
        self.volsize
            .or_else(|| filesystem_size(&self.space, self.handle.as_deref()))
    }

    /// The `encryptionKeyRef` of the volume that it was created for.
    pub fn key_reference(&self) -> Option<&str> {
        self.property(KEY).map(reference_in)
    }

    /// The dataset that this one, which is called `name`, was cloned from, if it gets its key through that origin; `None` if the encryption
    /// root is the dataset itself or a parent.
    pub fn origin_with_key(&self, name: &str) -> Option<String> {
        let has_own_key = names::is_within(name, self.encryption_root.as_deref()?);
        let origin = self.origin.as_ref().filter(|_| !has_own_key)?;
        Some(names::split_snapshot(origin).0.to_owned())
    }

    /// The UUID of its filesystem, according to the format record.
    pub fn filesystem(&self) -> Option<Uuid> {
        match &self.format {
            Format::Made(_, uuid) => Some(*uuid),
            _ => None,
        }
    }
}

/// The size of a filesystem with this `handle` property. A filesystem that zvolt has made gets its size from its `refquota`, even if
/// somebody has added a `quota`. For any other, the smaller of the two counts.
fn filesystem_size(space: &Space, handle: Option<&str>) -> Option<u64> {
    let quota = (space.quota).filter(|_| handle.is_none() || space.refquota.is_none());
    let limits = [space.refquota, quota, space.recorded_size];
    limits.into_iter().flatten().min()
}

/// The parent datasets of a base's block volumes, filesystem volumes, and deleted volumes that are kept for their snapshots.
pub fn volume_parents(base: &str) -> [String; 3] {
    [
        names::block_parent(base),
        names::filesystem_parent(base),
        names::deleted_parent(base),
    ]
}

/// Whether a dataset belongs to a deleted volume, and is only kept for its snapshots.
pub fn is_deleted(dataset: &str) -> bool {
    names::is_below(dataset, &names::deleted_parent(names::base_of(dataset)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn properties(pairs: &[(&str, &str)]) -> Properties {
        pairs
            .iter()
            .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
            .collect()
    }

    /// In this pool, the metadata of a full zvol takes a tenth of its size.
    fn read(properties: &Properties) -> Result<Dataset, Failure> {
        let full = |size: u64, _| Ok(size + size / 10);
        Dataset::from_properties("tank/csi/block/v", properties, Properties::new(), full)
    }

    #[test]
    fn a_dataset_is_read_from_its_properties() {
        let uuid = Uuid::from_u128(5);
        let dataset = read(&properties(&[
            ("guid", "18446744073709551615"),
            ("volsize", "1073741824"),
            ("origin", "-"),
            (&property_name("handle"), "v"),
            (&property_name("format"), &Format::record(FsType::Xfs, uuid)),
        ]))
        .unwrap();
        assert_eq!(dataset.guid, u64::MAX);
        assert_eq!(dataset.volsize, Some(1 << 30));
        assert_eq!(
            (dataset.origin, dataset.handle.as_deref()),
            (None, Some("v"))
        );
        assert_eq!(dataset.format, Format::Made(FsType::Xfs, uuid));
    }

    #[test]
    fn rule_01_a_record_that_cannot_be_read_is_not_pending() {
        assert_eq!(Format::parse(None), Format::Absent);
        assert_eq!(Format::parse(Some("pending")), Format::Pending);
        assert_eq!(Format::parse(Some("none")), Format::Raw);
        for unknown in [
            "",
            "Pending",
            "pending ",
            "None",
            "none:",
            "btrfs:1",
            "ext4:",
            "ext4:nonsense",
        ] {
            assert_eq!(
                Format::parse(Some(unknown)),
                Format::Unknown(unknown.into()),
                "{unknown:?}"
            );
        }
    }

    #[test]
    fn a_number_that_cannot_be_parsed_is_an_error() {
        assert!(read(&properties(&[])).is_err());
        assert!(read(&properties(&[("guid", "x")])).is_err());
        assert!(read(&properties(&[("guid", "1"), ("volsize", "1G")])).is_err());
    }

    #[test]
    fn a_thick_zvol_reserves_what_it_takes_when_full_not_its_size() {
        let reserved = |bytes: &str| {
            let pairs = [
                ("guid", "1"),
                ("volsize", "1000"),
                ("volblocksize", "10"),
                ("refreservation", bytes),
            ];
            read(&properties(&pairs)).unwrap().reserved
        };
        assert_eq!(reserved("0"), Reserved::Nothing);
        assert_eq!(
            reserved("1000"),
            Reserved::Part,
            "reserving only the volume's size is a partial reservation"
        );
        assert_eq!(reserved("1100"), Reserved::All);
        assert_eq!(reserved("2000"), Reserved::All);
    }
}
