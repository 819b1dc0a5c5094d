//! The key record of an encryption root, which says how to get its data key. It is stored in the ZFS property `keylocation`, and never
//! contains the key in plain text.

/// The prefix that makes a record a valid `keylocation`. ZFS accepts any absolute path, and never opens it on its own.
const LOCATION: &str = "file:///zvolt/1/";

/// How to get a data key: `<encryptionKeyRef>#<wrapped>`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct KeyRecord {
    /// The `encryptionKeyRef`.
    pub(crate) reference: String,
    /// What the key source needs in addition to the reference: the encrypted data key, or the version of a KV secret.
    pub(crate) wrapped: String,
}

impl KeyRecord {
    /// Parses a record, with or without the `keylocation` prefix.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let record = text.strip_prefix(LOCATION).unwrap_or(text);
        let (reference, wrapped) = record.split_once('#')?;
        Some(Self {
            reference: reference.to_owned(),
            wrapped: wrapped.to_owned(),
        })
    }

    /// The version of a key in OpenBao that this data key needs.
    pub(crate) fn version(&self) -> Option<u64> {
        version_in(&self.wrapped)
    }

    /// The value of `keylocation`.
    pub(crate) fn location(&self) -> String {
        format!("{LOCATION}{self}")
    }
}

impl std::fmt::Display for KeyRecord {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}#{}", self.reference, self.wrapped)
    }
}

/// Extracts the version from the wrapped form of a KV secret (`3`) or from a ciphertext of the transit engine (`vault:v3:…`).
pub(crate) fn version_in(wrapped: &str) -> Option<u64> {
    let number = match wrapped.split(':').nth(1) {
        Some(version) => version.strip_prefix('v')?,
        None => wrapped,
    };
    number.parse().ok()
}

/// Extracts the `encryptionKeyRef` from a dataset's user property `key`. The property normally contains the whole record, but older
/// versions of zvolt stored only the reference on clones.
pub(crate) fn reference_in(property: &str) -> &str {
    property.split('#').next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_is_read_back_from_both_places() {
        let record = KeyRecord {
            reference: "transit/zvolt-pvc-1-0a".into(),
            wrapped: "vault:v1:a/b+c==".into(),
        };
        assert_eq!(KeyRecord::parse(&record.location()), Some(record.clone()));
        assert_eq!(KeyRecord::parse(&record.to_string()), Some(record.clone()));
        assert_eq!(reference_in(&record.to_string()), record.reference);
        assert_eq!(reference_in(&record.reference), record.reference);
        for other in ["prompt", "none", "file:///root/key", "transit/x"] {
            assert_eq!(KeyRecord::parse(other), None, "{other}");
        }
    }
}
