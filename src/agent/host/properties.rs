//! The user properties that zvolt keeps on datasets. The names here are without their prefix.

use crate::model::names::PROPERTY_PREFIX;

/// The user property of a dataset with its key's reference.
pub const KEY: &str = "key";
/// The user property with the label of the last change of the key.
pub(crate) const KEY_ROTATION: &str = "key-rotation";
/// The user property with the time for which old versions of the key are kept.
pub(crate) const KEY_RETENTION: &str = "key-retention";

/// The full name of the user property `key` of zvolt.
pub fn property_name(key: &str) -> String {
    format!("{PROPERTY_PREFIX}:{key}")
}

/// Lists the admissions of a dataset that have ended: a digest for each, the newest first.
pub const ENDED: &str = "ended";
/// How many admissions that list keeps.
pub const ENDED_MAX_ENTRIES: usize = 256;
pub const ENDED_MAX_BYTES: usize = ENDED_MAX_ENTRIES * (ENDED_DIGITS + 1) - 1;
/// The hex digits of each digest.
pub const ENDED_DIGITS: usize = 12;
/// The record of a write cache: the boot ID of the host that has it in memory, or [`FLUSHED`].
pub const WRITE_CACHE: &str = "write-cache";
/// The record of a zvol whose cache was written to disk after its nodes were cut off.
pub const FLUSHED: &str = "flushed";
/// The user property that says when a lost cache was last found, for the commands that do not ask the store.
pub const CACHE_LOST_AT: &str = "write-cache-lost";

/// Properties with their full names and their values, in the order in which they are set.
pub type PropertyList = Vec<(String, String)>;
