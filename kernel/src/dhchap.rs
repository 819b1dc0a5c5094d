//! Keys for NVMe in-band authentication (DH-HMAC-CHAP), in the text format that the kernel's NVMe host and target accept (NVMe base spec
//! 8.3.5.5.7, "Secret Representation").

use std::fmt;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use zeroize::Zeroizing;

/// A key of 32 bytes. It is never printed.
#[derive(Clone, PartialEq, Eq)]
pub struct DhchapKey(Zeroizing<String>);

impl DhchapKey {
    /// Makes a key from random or derived bytes. The kernel uses them without a transformation.
    pub fn new(bytes: &[u8; 32]) -> Self {
        let mut key_with_crc = Zeroizing::new(bytes.to_vec());
        key_with_crc.extend(crc32fast::hash(bytes).to_le_bytes());
        let encoded = Zeroizing::new(BASE64_STANDARD.encode(&*key_with_crc));
        Self(Zeroizing::new(format!("DHHC-1:00:{}:", *encoded)))
    }

    /// Takes the key from the text of a kernel attribute; `None` if the text is not a key.
    pub(crate) fn from_kernel(text: String) -> Option<Self> {
        let text = Zeroizing::new(text);
        text.starts_with("DHHC-1:").then_some(Self(text))
    }

    /// The key as text. It must not get into a log or an error.
    pub fn text(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for DhchapKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DhchapKey")
    }
}

/// The keys of one connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DhchapKeys {
    /// The key that authenticates the NVMe host.
    pub host: DhchapKey,
    /// The key that authenticates the target; `None` if the host does not require that.
    pub target: Option<DhchapKey>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_ends_with_its_crc_32_and_is_never_printed() {
        let key = DhchapKey::new(&[0; 32]);
        let text = "DHHC-1:00:AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAACtVQoZ:";
        assert_eq!(key.text(), text);
        assert_eq!(DhchapKey::from_kernel(text.into()), Some(key.clone()));
        assert_eq!(DhchapKey::from_kernel("none".into()), None);
        assert_eq!(format!("{key:?}"), "DhchapKey");
    }
}
