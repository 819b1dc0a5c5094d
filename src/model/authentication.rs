//! How a node proves that it may connect to a block volume: by NVMe in-band authentication (DH-HMAC-CHAP), or by the pre-shared key
//! of a TLS connection.
//!
//! Storage hosts and nodes share a set of named secrets. Both sides derive the keys of an admission from one of these secrets, so the
//! keys are never sent or stored. Each admission records the name of its secret. New admissions use the newest secret.

use std::fmt;

use ring::hmac;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;
use zvolt_kernel::dhchap::{DhchapKey, DhchapKeys};
use zvolt_kernel::keyring::TlsKey;

use super::names::is_label_value;
use super::values::parse_variant;

/// Minimum length of a secret, in bytes.
const MIN_LENGTH: usize = 32;

/// Who proves who they are before a node is connected, and how.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Method {
    /// The node, by in-band authentication.
    Chap,
    /// The node and the target, by in-band authentication.
    MutualChap,
    /// The node and the target, by TLS 1.3, which also encrypts the connection.
    Tls,
}

impl Method {
    /// The name in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Chap => "chap",
            Self::MutualChap => "mutual-chap",
            Self::Tls => "tls",
        }
    }

    /// Parses the name in the API.
    pub fn parse(name: &str) -> Option<Self> {
        parse_variant(name)
    }
}

/// The keys of one admission.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Keys {
    /// For in-band authentication.
    Dhchap(DhchapKeys),
    /// For TLS.
    Tls(TlsKey),
}

/// How a node authenticates for one admission: `METHOD/SECRET/FINGERPRINT`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Authentication {
    method: Method,
    secret: String,
    fingerprint: String,
}

impl Authentication {
    /// Authentication by `method`, with the secret called `name`.
    pub fn new(method: Method, name: &str, secret: &NodeSecret) -> Self {
        Self {
            method,
            secret: name.to_owned(),
            fingerprint: secret.fingerprint(),
        }
    }

    /// Parses the text form.
    pub fn parse(text: &str) -> Option<Self> {
        let mut parts = text.splitn(3, '/');
        let (method, secret, fingerprint) = (parts.next()?, parts.next()?, parts.next()?);
        let is_fingerprint =
            fingerprint.len() == 8 && fingerprint.bytes().all(|b| b.is_ascii_hexdigit());
        (is_label_value(secret) && is_fingerprint).then_some(Self {
            method: Method::parse(method)?,
            secret: secret.to_owned(),
            fingerprint: fingerprint.to_owned(),
        })
    }

    /// Whether the connection uses TLS.
    pub fn has_tls(&self) -> bool {
        self.method == Method::Tls
    }

    /// The name of the secret.
    pub fn secret(&self) -> &str {
        &self.secret
    }

    /// Derives the keys for a host NQN and a subsystem. Fails if `secret` is not the secret that the admission was created with.
    pub fn keys(
        &self,
        secret: &NodeSecret,
        host_nqn: &str,
        subsystem_nqn: &str,
    ) -> Result<Keys, String> {
        if secret.fingerprint() != self.fingerprint {
            return Err(format!(
                "node secret {} is not the one that the node was admitted with: put that back, and add the new one under another name",
                self.secret
            ));
        }
        let key = |purpose: &str| secret.derive(&[purpose, host_nqn, subsystem_nqn]);
        let dhchap = |purpose: &str| DhchapKey::new(&key(purpose));
        Ok(match self.method {
            Method::Chap | Method::MutualChap => Keys::Dhchap(DhchapKeys {
                host: dhchap("host"),
                target: (self.method == Method::MutualChap).then(|| dhchap("target")),
            }),
            Method::Tls => Keys::Tls(TlsKey::new(&key("tls"))),
        })
    }
}

impl fmt::Display for Authentication {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}/{}/{}",
            self.method.as_str(),
            self.secret,
            self.fingerprint
        )
    }
}

impl From<Authentication> for String {
    fn from(authentication: Authentication) -> Self {
        authentication.to_string()
    }
}

impl TryFrom<String> for Authentication {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        Self::parse(&text).ok_or_else(|| format!("{text:?} is no METHOD/SECRET/FINGERPRINT"))
    }
}

/// A secret that storage hosts and nodes share. It is never printed.
#[derive(Clone, PartialEq, Eq)]
pub struct NodeSecret(Zeroizing<Vec<u8>>);

impl NodeSecret {
    /// Validates the content of the secret called `name`. Trailing whitespace is ignored, because editors add a newline.
    pub fn new(name: &str, content: &[u8]) -> Result<Self, String> {
        let content = content.trim_ascii_end();
        if content.len() < MIN_LENGTH {
            return Err(format!(
                "node secret {name} has {} bytes, and at least {MIN_LENGTH} are needed: openssl rand -hex 32 makes one",
                content.len()
            ));
        }
        Ok(Self(Zeroizing::new(content.to_vec())))
    }

    /// HMAC-SHA256 of these words, which contain no NUL.
    fn sign(&self, words: &[&str]) -> hmac::Tag {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &self.0);
        hmac::sign(&key, words.join("\0").as_bytes())
    }

    fn derive(&self, words: &[&str]) -> Zeroizing<[u8; 32]> {
        let mut key = Zeroizing::new([0; 32]);
        key.copy_from_slice(self.sign(words).as_ref());
        key
    }

    /// A short ID that distinguishes secrets without revealing their content.
    fn fingerprint(&self) -> String {
        let tag = self.sign(&["fingerprint"]);
        let digits = tag.as_ref().iter().take(4).map(|b| format!("{b:02x}"));
        digits.collect()
    }
}

impl fmt::Debug for NodeSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("NodeSecret")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secret(letter: &str) -> NodeSecret {
        NodeSecret::new("first", letter.repeat(64).as_bytes()).unwrap()
    }

    #[test]
    fn both_sides_derive_the_same_keys_and_each_connection_has_its_own() {
        let admission = Authentication::new(Method::MutualChap, "first", &secret("1"));
        let sent = Authentication::parse(&admission.to_string()).unwrap();
        assert_eq!(sent, admission);
        let dhchap = |of: &Authentication, host, subsystem| match of
            .keys(&secret("1"), host, subsystem)
            .unwrap()
        {
            Keys::Dhchap(keys) => keys,
            Keys::Tls(_) => panic!("{of} is not for TLS"),
        };
        let first = dhchap(&sent, "a", "s");
        assert_eq!(first, dhchap(&admission, "a", "s"));
        assert_ne!(Some(&first.host), first.target.as_ref());
        assert_ne!(first.host, dhchap(&sent, "b", "s").host);
        assert_ne!(first.host, dhchap(&sent, "a", "t").host);
        let one_way = Authentication::new(Method::Chap, "first", &secret("1"));
        let keys = dhchap(&one_way, "a", "s");
        assert_eq!((keys.host, keys.target), (first.host, None));
    }

    #[test]
    fn the_error_for_a_changed_secret_names_the_secret() {
        let admission = Authentication::new(Method::Chap, "first", &secret("1"));
        let problem = admission.keys(&secret("2"), "a", "s").unwrap_err();
        assert!(problem.contains("node secret first"), "{problem}");
        let short = NodeSecret::new("first", b"secret").unwrap_err();
        assert!(
            short.contains("at least 32") && !short.contains("secret secret"),
            "{short}"
        );
        assert_eq!(format!("{:?}", secret("1")), "NodeSecret");
    }

    #[test]
    fn rule_12_malformed_authentication_strings_are_rejected() {
        for bad in [
            "",
            "chap",
            "chap/first",
            "chap/first/1234567",
            "chap/../12345678",
            "chap/a,b/12345678",
            "chap/a/b/12345678",
            "none/first/12345678",
        ] {
            assert_eq!(Authentication::parse(bad), None, "{bad}");
        }
    }
}
