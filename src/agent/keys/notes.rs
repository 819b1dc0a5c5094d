//! Notes record the agent's unfinished work on keys. They are stored as user properties of `<pool>/csi/keys`, so that they survive a crash
//! and move with the pool.

use std::collections::BTreeMap;

use uuid::Uuid;

use crate::agent::host::properties::property_name;

const UNUSED: &str = "unused-key.";
const SHARED: &str = "shared-key.";
const OTHER_POOL: &str = "key-in-pool.";
const OLD: &str = "old-versions.";
const HELD: &str = "held-key.";

/// The name of the note that says the agent is destroying this owner's dataset. Its value is the dataset's `encryptionKeyRef`.
pub(crate) fn unused_name(owner: &str) -> String {
    name(UNUSED, owner)
}

/// The name of the note with the [`OldVersions`] of a key.
pub(crate) fn old_name(reference: &str) -> String {
    name(OLD, reference)
}

/// The name of the note that says that a host with another store may need a key. Its value is the `encryptionKeyRef`.
pub(crate) fn shared_name(reference: &str) -> String {
    name(SHARED, reference)
}

/// The start of the names of the notes that say that another pool has users of a key. That pool's GUID follows.
pub(crate) fn other_pool_prefix(reference: &str) -> String {
    name(OTHER_POOL, reference) + "."
}

/// Whether the note of this name says that another pool, another host or a backup may need a key, or a version of it.
pub(crate) fn names_other_user(name: &str) -> bool {
    [SHARED, OTHER_POOL, HELD, OLD]
        .iter()
        .any(|kind| name.starts_with(&property_name(kind)))
}

/// The name of the note that says until when a key is kept for backups, in seconds since the Unix epoch.
pub(crate) fn held_name(reference: &str) -> String {
    name(HELD, reference)
}

/// Uses a digest of `subject`, which may contain characters that are not allowed in property names.
fn name(kind: &str, subject: &str) -> String {
    let digest = Uuid::new_v5(&Uuid::NAMESPACE_OID, subject.as_bytes());
    property_name(&format!("{kind}{}", digest.simple()))
}

pub(crate) fn is_unused(name: &str) -> bool {
    name.starts_with(&property_name(UNUSED))
}

pub(crate) fn is_old(name: &str) -> bool {
    name.starts_with(&property_name(OLD))
}

/// The versions of a key that are kept for replicas: `<encryptionKeyRef> <version>:<until> …`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct OldVersions {
    pub(crate) reference: String,
    /// Until when each version is kept, in seconds since the Unix epoch.
    pub(crate) until: BTreeMap<u64, u64>,
}

impl OldVersions {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let mut words = text.split(' ');
        let reference = words.next()?.to_owned();
        let entry = |word: &str| {
            let (version, until) = word.split_once(':')?;
            Some((version.parse().ok()?, until.parse().ok()?))
        };
        let until = words.map(entry).collect::<Option<_>>()?;
        Some(Self { reference, until })
    }
}

impl std::fmt::Display for OldVersions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.reference)?;
        let mut entries = self.until.iter();
        entries.try_for_each(|(version, until)| write!(f, " {version}:{until}"))
    }
}

/// Parses a text both as a note and as a key record ([`crate::fuzz`]).
#[cfg(debug_assertions)]
pub(crate) fn fuzz(text: &str) {
    if let Some(old) = OldVersions::parse(text) {
        assert_eq!(OldVersions::parse(&old.to_string()), Some(old));
    }
    if let Some(record) = crate::agent::host::key_record::KeyRecord::parse(text) {
        let _ = record.version();
    }
}
