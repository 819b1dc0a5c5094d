//! Parses the two settings that select a volume's key: the StorageClass parameter `encryption`, and `spec.encryptionKeyRef`, which
//! names the key of one volume. Neither is secret.

/// Name prefix of the transit keys that zvolt creates. It never deletes a transit key without this prefix.
pub const OWN_KEY_PREFIX: &str = "zvolt-";
/// The default folder for data keys in the KV store.
pub const KV_FOLDER: &str = "zvolt";
/// Maximum length of the parameter, so that the resulting reference fits into the Volume API.
const MAX_LENGTH: usize = 128;

/// The source of the keys for the volumes of a StorageClass.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Encryption {
    /// `transit`: OpenBao has a key for each volume.
    OwnTransitKey,
    /// `transit/NAME`: all volumes of the class share one key in OpenBao. It is kept when they are deleted.
    TransitKey(String),
    /// `kv` or `kv/PATH`: OpenBao keeps the data key of each volume below this path.
    Kv(String),
    /// `file/NAME`: a file on the storage host.
    KeyFile(String),
}

impl Encryption {
    /// Parses the parameter.
    pub fn parse(text: &str) -> Option<Self> {
        if text.len() > MAX_LENGTH {
            return None;
        }
        match text.split_once('/') {
            None if text == "transit" => Some(Self::OwnTransitKey),
            None if text == "kv" => Some(Self::Kv(KV_FOLDER.to_owned())),
            Some(("transit", name)) if is_name(name) && !name.starts_with(OWN_KEY_PREFIX) => {
                Some(Self::TransitKey(name.to_owned()))
            }
            Some(("kv", path)) if path.split('/').all(is_name) => Some(Self::Kv(path.to_owned())),
            Some(("file", name)) if is_name(name) => Some(Self::KeyFile(name.to_owned())),
            _ => None,
        }
    }

    /// The `encryptionKeyRef` of a new volume in the pool with this GUID. A per-volume key gets the [`pool_prefix`].
    pub fn new_reference_in(&self, pool_guid: u64, handle: &str) -> String {
        self.new_reference(&format!("{}{handle}", pool_prefix(pool_guid)))
    }

    /// The `encryptionKeyRef` of a new volume whose pool is not known. A per-volume key gets a random suffix, because a volume name can be
    /// reused while a clone still needs the key of the earlier volume.
    pub fn new_reference(&self, handle: &str) -> String {
        let own = || {
            let mut id = super::random_uuid().simple().to_string();
            id.truncate(8);
            format!("{handle}-{id}")
        };
        match self {
            Self::OwnTransitKey => format!("transit/{OWN_KEY_PREFIX}{}", own()),
            Self::TransitKey(name) => format!("transit/{name}"),
            Self::Kv(path) => format!("kv/{path}/{}", own()),
            Self::KeyFile(name) => format!("file/{name}"),
        }
    }

    /// Whether this class could have produced this key reference.
    pub fn admits(&self, reference: &str) -> bool {
        match (self, KeyRef::parse(reference)) {
            (Self::OwnTransitKey, Some(KeyRef::Transit(name))) => name.starts_with(OWN_KEY_PREFIX),
            (Self::TransitKey(wanted), Some(KeyRef::Transit(name))) => wanted == name,
            (Self::Kv(folder), Some(KeyRef::Kv(path))) => path
                .rsplit_once('/')
                .is_some_and(|(above, _)| above == folder),
            (Self::KeyFile(wanted), Some(KeyRef::File(name))) => wanted == name,
            _ => false,
        }
    }
}

/// What comes before the handle in the names of the keys that are created for a pool, so that a policy can allow just these. A key keeps
/// its name for good, so the prefix does not prove which pool uses it now.
///
/// It ends with a dot, which no handle contains, so it matches no key without a prefix. A slash is not allowed in a transit key's name.
pub fn pool_prefix(pool_guid: u64) -> String {
    format!("{pool_guid}.")
}

/// An `encryptionKeyRef`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyRef<'a> {
    /// A key of OpenBao's transit engine. It encrypts data keys.
    Transit(&'a str),
    /// The path of a data key in OpenBao's KV store.
    Kv(&'a str),
    /// The name of a key file. Its key encrypts data keys.
    File(&'a str),
}

impl<'a> KeyRef<'a> {
    /// Parses a reference.
    pub fn parse(text: &'a str) -> Option<Self> {
        let (kind, name) = text.split_once('/')?;
        match kind {
            "transit" if is_name(name) => Some(Self::Transit(name)),
            "kv" if name.split('/').all(is_name) => Some(Self::Kv(name)),
            "file" if is_name(name) => Some(Self::File(name)),
            _ => None,
        }
    }

    /// Whether zvolt created the key for a single volume. Such a key must be deleted with the volume's data.
    pub fn is_per_volume(self) -> bool {
        match self {
            Self::Transit(name) => name.starts_with(OWN_KEY_PREFIX),
            Self::Kv(_) => true,
            Self::File(_) => false,
        }
    }
}

/// Parses `keyRetention` into seconds: up to four digits, and `h` or `d`.
pub fn retention_seconds(text: &str) -> Option<u64> {
    let (digits, unit) = match text.strip_suffix('h') {
        Some(hours) => (hours, 3600),
        None => (text.strip_suffix('d')?, 86_400),
    };
    let is_number = digits.len() <= 4 && digits.bytes().all(|b| b.is_ascii_digit());
    let number: u64 = digits.parse().ok().filter(|_| is_number)?;
    Some(number * unit)
}

/// Whether the text is safe as one path component in a URL, a file name and a ZFS property.
fn is_name(text: &str) -> bool {
    let is_plain = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.');
    text.bytes().all(is_plain) && text.bytes().any(|b| b != b'.')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_volume_gets_a_reference_that_matches_its_class() {
        for (class, prefix, is_own) in [
            ("transit", "transit/zvolt-pvc-1-", true),
            ("transit/team-a", "transit/team-a", false),
            ("kv", "kv/zvolt/pvc-1-", true),
            ("kv/a/b", "kv/a/b/pvc-1-", true),
            ("file/2026", "file/2026", false),
        ] {
            let parsed = Encryption::parse(class).expect(class);
            let reference = parsed.new_reference("pvc-1");
            assert!(reference.starts_with(prefix), "{reference}");
            assert!(parsed.admits(&reference));
            let key = KeyRef::parse(&reference).unwrap();
            assert_eq!(key.is_per_volume(), is_own, "{reference}");
            let is_used_again = reference == parsed.new_reference("pvc-1");
            assert_eq!(is_used_again, !is_own, "{reference}");
        }
        let class = |text: &str| Encryption::parse(text).unwrap();
        assert!(!class("transit").admits("transit/team-a"));
        assert!(!class("transit/a").admits("transit/b"));
        assert!(!class("kv/a").admits("kv/b/pvc-1-0"));
        assert!(!class("file/a").admits("transit/a"));
    }

    #[test]
    fn a_retention_is_in_hours_or_days() {
        for (text, seconds) in [("0d", 0), ("36h", 129_600), ("9999d", 863_913_600)] {
            assert_eq!(retention_seconds(text), Some(seconds), "{text}");
        }
        for bad in [
            "", "d", "30", "30m", "+1d", "-1h", "1.5d", "10000d", "1dd", "1 d",
        ] {
            assert_eq!(retention_seconds(bad), None, "{bad:?}");
        }
    }

    #[test]
    fn rule_12_a_name_cannot_leave_its_folder() {
        let long = format!("kv/{}", "a".repeat(MAX_LENGTH));
        for bad in [
            "",
            "on",
            "transit/",
            "transit/a/b",
            "transit/zvolt-x",
            "transit/a b",
            "kv/",
            "kv//a",
            "kv/../a",
            "kv/a/..",
            "file",
            "file/..",
            "file/a/b",
            "file/a#b",
            "file/a\n",
            "Transit",
            &long,
        ] {
            assert_eq!(Encryption::parse(bad), None, "{bad:?}");
        }
        for bad in ["transit", "transit/a?b", "kv/a/./b", "file/.", "s3/a"] {
            assert_eq!(KeyRef::parse(bad), None, "{bad:?}");
        }
    }
}
