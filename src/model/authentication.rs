//! How a node proves that it may connect to a block volume: by NVMe in-band authentication (DH-HMAC-CHAP), or by the pre-shared key
//! of a TLS connection.
//!
//! This is for volumes whose class has `authentication`; all others use the node's [login](super::login). Each admission has its own keys,
//! and records the name of the secret from which they are derived. On a closed host that is a secret in the pool, and the node gets only the
//! keys. On an open host it is the newest of the secrets that storage hosts and nodes share.

use std::fmt;

use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;
use zvolt_kernel::dhchap::{DhchapKey, DhchapKeys};
use zvolt_kernel::keyring::TlsKey;

use super::login::Secret;
use super::names::{self, GUEST_MARK, TLS_SUFFIX, is_label_value};
use super::values::parse_variant;

/// Minimum length of a secret, in bytes.
const MIN_LENGTH: usize = 32;
/// The beginning of the names of secrets in a pool.
const POOL_SECRET: &str = "zvolt.pool-";

/// The name of a pool's secret for this value of `--access-rotation`.
pub fn pool_secret_name(rotation: &str) -> String {
    format!(
        "{POOL_SECRET}{:08x}",
        names::derived_uuid(rotation).as_fields().0
    )
}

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
pub struct Keys {
    /// For in-band authentication.
    pub dhchap: Option<DhchapKeys>,
    /// For TLS.
    pub tls: Option<TlsKey>,
}

/// The keys of the host, of the target and of TLS, whether or not a connection uses them all.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyMaterial([Secret; 3]);

impl KeyMaterial {
    pub(super) fn derive(key_for: impl Fn(&str) -> Secret) -> Self {
        Self(["host", "target", "tls"].map(key_for))
    }

    /// Parses what [`Self::to_bytes`] returns.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let keys: Option<Vec<Secret>> = bytes.chunks(32).map(Secret::from_bytes).collect();
        keys?.try_into().ok().map(Self)
    }

    /// The three keys, one after the other.
    pub fn to_bytes(&self) -> Vec<u8> {
        self.0.iter().flat_map(Secret::bytes).copied().collect()
    }

    /// The keys for in-band authentication of both sides.
    pub fn mutual(&self) -> DhchapKeys {
        DhchapKeys {
            host: DhchapKey::new(self.0[0].bytes()),
            target: Some(DhchapKey::new(self.0[1].bytes())),
        }
    }

    /// The key for TLS.
    pub fn tls(&self) -> TlsKey {
        TlsKey::new(self.0[2].bytes())
    }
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

    /// Authentication by `method`, with the secret in the pool. A random salt takes the place of the fingerprint.
    pub fn by_pool(method: Method, rotation: &str) -> Self {
        Self {
            method,
            secret: pool_secret_name(rotation),
            fingerprint: format!("{:08x}", super::random_uuid().as_fields().0),
        }
    }

    /// Like [`Self::by_pool`], but the same for all guests of one member, so that they can share a connection.
    pub fn for_guest(method: Method, rotation: &str, member: &str) -> Self {
        Self {
            method,
            secret: pool_secret_name(rotation),
            fingerprint: format!("{:08x}", names::derived_uuid(member).as_fields().0),
        }
    }

    /// Whether the keys are derived from the secret in the pool.
    pub fn is_by_pool(&self) -> bool {
        self.secret.starts_with(POOL_SECRET)
    }

    /// The host NQN with which the node with the host NQN `node` connects to a subsystem.
    pub fn host_nqn(&self, node: &str, subsystem_nqn: &str) -> String {
        let nqn = names::authenticated_host_nqn(node, subsystem_nqn);
        match self.has_tls() && self.is_by_pool() {
            true => nqn + TLS_SUFFIX,
            false => nqn,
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
    pub fn derive(
        &self,
        secret: &NodeSecret,
        host_nqn: &str,
        subsystem_nqn: &str,
    ) -> Result<KeyMaterial, String> {
        if secret.fingerprint() != self.fingerprint {
            return Err(format!(
                "node secret {} is not the one that the node was admitted with: put that back, and add the new one under another name",
                self.secret
            ));
        }
        Ok(KeyMaterial::derive(|purpose| {
            secret.derive(&[purpose, host_nqn, subsystem_nqn])
        }))
    }

    /// Derives the keys for a host NQN and a subsystem from the secret in the pool.
    pub fn derive_from_pool(
        &self,
        secret: &Secret,
        host_nqn: &str,
        subsystem_nqn: &str,
    ) -> KeyMaterial {
        KeyMaterial::derive(|purpose| {
            secret.derive(&[purpose, host_nqn, subsystem_nqn, &self.fingerprint])
        })
    }

    /// The keys that this admission uses.
    pub fn keys(&self, material: &KeyMaterial) -> Keys {
        let dhchap = match self.method {
            Method::Chap => Some(DhchapKeys {
                target: None,
                ..material.mutual()
            }),
            Method::MutualChap => Some(material.mutual()),
            // TLS alone does not tell nodes apart. With a shared secret nothing would.
            Method::Tls => self.is_by_pool().then(|| material.mutual()),
        };
        Keys {
            dhchap,
            tls: self.has_tls().then(|| material.tls()),
        }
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

/// Marks an admission that has moved in use, and so has kept the subsystem of another pool. The node connects with a host NQN that names
/// the new pool. That tells its controllers from those to the old host, and both sides which pool has the keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Guest {
    /// The GUID of the pool that has the volume now.
    pub pool: u64,
}

impl Guest {
    /// Parses the text form, which is the GUID in decimal.
    pub fn parse(text: &str) -> Option<Self> {
        text.parse().ok().map(|pool| Self { pool })
    }

    /// The guest that connects with this host NQN; `None` for any other NQN.
    pub fn in_host_nqn(host_nqn: &str) -> Option<Self> {
        let node = names::host_nqn_of_label(names::node_of(host_nqn));
        let rest = host_nqn.strip_prefix(&node)?.strip_prefix(GUEST_MARK)?;
        Self::parse(rest.split('-').next()?)
    }

    /// The host NQN with which the node with the host NQN `node` connects to a subsystem. No two keys share one.
    pub fn host_nqn(
        self,
        node: &str,
        subsystem_nqn: &str,
        authentication: Option<&Authentication>,
    ) -> String {
        let nqn = format!("{node}{GUEST_MARK}{}", self.pool);
        let Some(authentication) = authentication else {
            return nqn;
        };
        let (digest, _) =
            names::derived_uuid(&format!("{subsystem_nqn} {authentication}")).as_u64_pair();
        let suffix = if authentication.has_tls() {
            TLS_SUFFIX
        } else {
            ""
        };
        format!("{nqn}-{digest:016x}{suffix}")
    }

    /// The namespace ID that a guest gets for one that its pool has allocated. The subsystem's own pool counts through the same
    /// numbers, so it is scattered over a range that a counter reaches only after 2,000 starts of the agent. A higher range would stall
    /// nodes, because many kernels try every ID up to the highest in each scan (`nvme_scan_ns_list`).
    pub fn namespace_id(self, allocated: u32) -> u32 {
        const FIRST: u32 = 1 << 23;
        let offset = names::derived_uuid(&self.pool.to_string()).as_fields().0;
        FIRST + offset.wrapping_add(allocated) % FIRST
    }
}

impl From<Guest> for String {
    fn from(guest: Guest) -> Self {
        guest.pool.to_string()
    }
}

impl TryFrom<String> for Guest {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        Self::parse(&text).ok_or_else(|| format!("{text:?} is not the GUID of a pool"))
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

    fn derive(&self, words: &[&str]) -> Secret {
        Secret::derived_from(&self.0, words)
    }

    /// A short ID that distinguishes secrets without revealing their content.
    fn fingerprint(&self) -> String {
        let tag = self.derive(&["fingerprint"]);
        let digits = tag.bytes().iter().take(4).map(|b| format!("{b:02x}"));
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
        let dhchap = |of: &Authentication, host, subsystem| {
            let material = of.derive(&secret("1"), host, subsystem).unwrap();
            of.keys(&material).dhchap.unwrap()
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
        let problem = admission.derive(&secret("2"), "a", "s").unwrap_err();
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
