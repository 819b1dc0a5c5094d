//! The user properties that zvolt keeps on datasets. The names here are without their prefix.

use crate::model::names::PROPERTY_PREFIX;

/// The user property with the record of a dataset's key (see `key_record`).
pub const KEY: &str = "key";
/// The user property with the label of the last key rotation.
pub(crate) const KEY_ROTATION: &str = "key-rotation";
/// The user property that says how long old versions of the key are kept.
pub(crate) const KEY_RETENTION: &str = "key-retention";

/// The user property with the size of a filesystem volume, in bytes. It is set only while the dataset's quota may be above that size.
pub const SIZE: &str = "size";

/// The user property with the number of the volume's last complete move or failover. Copies get it like any other property.
pub(crate) const ARRIVAL: &str = "arrival";

/// The user property of a pool's container with the lowest namespace ID that was never given out.
pub(crate) const NAMESPACES: &str = "namespaces";

/// The user property of a raw volume that has failed over to a time when a node had it. Such a volume is not converted.
pub(crate) const PARTIAL_IMAGE: &str = "partial-image";

/// The user property of an imported zvol that had nothing after its filesystem. It has the uid of the Volume for which that was checked.
pub(crate) const END_CHECKED: &str = "end-checked";

/// The full name of the user property `key` of zvolt.
pub fn property_name(key: &str) -> String {
    format!("{PROPERTY_PREFIX}:{key}")
}

/// The user property that lists a dataset's ended admissions, as one digest each, newest first.
pub const ENDED: &str = "ended";
/// How many of the newest entries that list keeps. Pinned ones stay behind them, and then in `ended.1`, `ended.2` and so on.
pub const ENDED_MAX_ENTRIES: usize = 256;
pub const ENDED_MAX_BYTES: usize = ENDED_MAX_ENTRIES * (ENDED_DIGITS + 1) - 1;
/// The number of hex digits in each digest.
pub const ENDED_DIGITS: usize = 12;
/// The user property with the state of a zvol's write cache: the boot ID of the host that holds the cache in memory, or one of
/// the next two values.
pub const WRITE_CACHE: &str = "write-cache";
/// The value of `WRITE_CACHE` for a zvol whose cache was written to disk after its nodes were cut off.
pub const FLUSHED: &str = "flushed";
/// The value of `WRITE_CACHE` for a zvol that `zvolt attach` has opened for writing, or that was found mounted. Older agents take it for
/// another boot's ID, so they end the mounts of writers too.
pub const WRITTEN_BY_HAND: &str = "by-hand";
/// The user property that says when the loss of a write cache was last detected. It is for commands that do not read the store.
pub const CACHE_LOST_AT: &str = "write-cache-lost";

/// Properties with their full names and their values, in the order in which they are set.
pub type PropertyList = Vec<(String, String)>;
