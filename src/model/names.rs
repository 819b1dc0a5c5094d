//! The volume handle, and every name and identifier that is derived from it.
//!
//! A handle is a DNS label. It does not contain the pool, because pools are renamed and moved to other machines.

mod datasets;

use std::fmt::Write;

use sha2::{Digest, Sha256};
use uuid::Uuid;

pub use self::datasets::*;

/// Maximum length of a handle, which is a DNS label (RFC 1123).
pub const HANDLE_MAX: usize = 63;
/// Maximum length of a string in CSI (CSI spec, "Size Limits").
pub const CSI_STRING_MAX: usize = 128;
/// Prefix of every NQN of the driver. A whole NQN may have at most 223 bytes (NVMe base spec 4.5).
pub const NQN_PREFIX: &str = "nqn.2026-11.uk.co.randomvariable.csi.zfs";
/// Prefix of every ZFS user property of the driver.
pub const PROPERTY_PREFIX: &str = "zfs.csi.randomvariable.co.uk";
/// When a name is not a valid label, we keep this many of its characters and append a hash.
const READABLE_MAX: usize = 44;
/// The handles of imports begin with this.
const IMPORT_PREFIX: &str = "import-";
/// How many characters of an imported dataset's name are in its handle.
const IMPORT_READABLE_MAX: usize = 36;

/// Whether `text` is a DNS label: 1 to 63 of `a-z`, `0-9` and `-`, with no `-` at either end.
pub fn is_handle(text: &str) -> bool {
    let bytes = text.as_bytes();
    !bytes.is_empty()
        && bytes.len() <= HANDLE_MAX
        && bytes
            .iter()
            .all(|b| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'-'))
        && bytes[0] != b'-'
        && bytes[bytes.len() - 1] != b'-'
}

/// The handle for a CSI volume name: the name itself if it is a DNS label, else a readable prefix and 18 hex digits of
/// the SHA-256 of the whole name. The full name is stored and compared, so that two names never share a volume.
pub fn handle_of(csi_name: &str) -> String {
    if is_handle(csi_name) {
        return csi_name.to_owned();
    }
    let mut readable = readable(csi_name, READABLE_MAX);
    if readable.is_empty() {
        readable.push('v');
    }
    format!("{readable}-{}", digest(csi_name))
}

/// The first `max` characters of `text`, in lower case. Characters that a DNS label cannot contain become `-`.
fn readable(text: &str, max: usize) -> String {
    let plain = |c: char| match c.to_ascii_lowercase() {
        c @ ('a'..='z' | '0'..='9') => c,
        _ => '-',
    };
    let text: String = text.chars().map(plain).take(max).collect();
    text.trim_matches('-').to_owned()
}

/// The handle of the volume that an import of `dataset` creates. `None` if the name is invalid, is a pool's root dataset, or is in a
/// [`container`], where zvolt keeps its own datasets.
pub fn import_handle(dataset: &str) -> Option<String> {
    let parts: Vec<&str> = dataset.split('/').collect();
    let is_name = |part: &&str| {
        let is_plain = |b: u8| b.is_ascii_alphanumeric() || b"-_.: ".contains(&b);
        !part.is_empty() && !matches!(*part, "." | "..") && part.bytes().all(is_plain)
    };
    if parts.len() < 2
        || dataset.len() > 255
        || own_base(dataset).is_some()
        || !parts.iter().all(is_name)
    {
        return None;
    }
    let mut handle = IMPORT_PREFIX.to_owned();
    handle.push_str(&readable(parts[parts.len() - 1], IMPORT_READABLE_MAX));
    handle.push('-');
    handle.push_str(&digest(dataset));
    Some(handle)
}

/// Whether a volume with this handle is an import.
pub fn is_import_handle(handle: &str) -> bool {
    handle.starts_with(IMPORT_PREFIX)
}

/// The handle of the volume whose zvol is `dataset`. For a zvol that zvolt did not create, this is the handle that it would get if it
/// were imported.
pub fn handle_of_any_zvol(dataset: &str) -> Option<String> {
    let own = handle_of_zvol(dataset).map(str::to_owned);
    own.or_else(|| import_handle(dataset))
}

/// The handle that a volume with this zvol or filesystem would have.
pub fn handle_of_any_dataset(dataset: &str) -> String {
    let own_name = dataset.rsplit('/').next().unwrap_or_default();
    import_handle(dataset).unwrap_or_else(|| own_name.to_owned())
}

/// 18 hex digits of the SHA-256 of `name`.
fn digest(name: &str) -> String {
    let mut text = String::new();
    for byte in &Sha256::digest(name.as_bytes())[..9] {
        // Writing to a String cannot fail.
        let _ = write!(text, "{byte:02x}");
    }
    text
}

/// The first half of the NGUID of a pooled volume's namespace, derived from the volume's handle. The subsystem of a
/// pooled volume does not name the volume and a node keeps no state files, so a node finds the volume of a namespace by
/// this tag.
pub type Tag = [u8; 8];

/// The tag of the volume with this handle.
pub fn tag(handle: &str) -> Tag {
    nguid_tag(derived_uuid(&format!("handle:{handle}")).as_bytes())
}

/// The tag in the NGUID of a pooled volume's namespace.
pub fn nguid_tag(nguid: &[u8; 16]) -> Tag {
    let mut tag = Tag::default();
    tag.copy_from_slice(&nguid[..8]);
    tag
}

/// The host NQN of a node. We derive it from the node ID and never use the machine's default NQN, because cloned machines share that.
pub fn host_nqn(node_id: &str) -> String {
    host_nqn_of_label(&node_label(node_id))
}

/// The host NQN of the node with this [`node_label`].
pub fn host_nqn_of_label(label: &str) -> String {
    format!("{NQN_PREFIX}.node:{label}")
}

/// The end of host NQNs that authenticate in-band inside TLS. sysfs does not reliably show whether a lost connection uses TLS.
pub const TLS_SUFFIX: &str = "-tls";

/// What follows the node's name in the host NQN of a [guest](super::authentication::Guest).
pub(super) const GUEST_MARK: &str = ":guest-";

/// Whether the host with this NQN authenticates in-band inside TLS.
pub fn has_tls(host_nqn: &str) -> bool {
    is_authenticated(host_nqn) && host_nqn.ends_with(TLS_SUFFIX)
}

/// The node ID as it appears in an NQN. A node ID that is a valid label value, as most are, is used as it is; any other
/// becomes a readable prefix and 18 hex digits of its SHA-256. They are separated by `~`, which no label value
/// contains, so that two nodes never get the same name.
pub fn node_label(node_id: &str) -> String {
    if is_label_value(node_id) {
        return node_id.to_owned();
    }
    let readable = |c: char| match c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_') {
        true => c,
        false => '-',
    };
    let mut label: String = node_id.chars().map(readable).take(READABLE_MAX).collect();
    label.push('~');
    label.push_str(&digest(node_id));
    label
}

/// Whether `text` has the form of a [`node_label`].
pub fn is_node_label(text: &str) -> bool {
    let (readable, digest) = text.split_once('~').unwrap_or((text, ""));
    let is_plain = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'-' | b'_');
    !text.is_empty()
        && text.len() <= HANDLE_MAX
        && readable.bytes().all(is_plain)
        && digest.bytes().all(|b| b.is_ascii_hexdigit())
}

/// The host NQN that a node uses for a subsystem that requires authentication. The kernel's target stores keys by host NQN, so a node
/// needs a separate host NQN for each such subsystem.
pub fn authenticated_host_nqn(host_nqn: &str, subsystem_nqn: &str) -> String {
    let digest = derived_uuid(subsystem_nqn);
    format!("{host_nqn}:{}", digest.simple())
}

/// Whether the host with this NQN has a key: it is an [`authenticated_host_nqn`], or that of a login or a guest with a key.
pub fn is_authenticated(host_nqn: &str) -> bool {
    let node = host_nqn.strip_prefix(NQN_PREFIX);
    node.and_then(|rest| rest.strip_prefix(".node:"))
        .is_some_and(|rest| match rest.split_once(GUEST_MARK) {
            Some((_, guest)) => guest.contains('-'),
            None => rest.contains(':'),
        })
}

/// Whether a controller with `host_nqn` was connected by the node with the host NQN `node`.
pub fn is_host_nqn_of(host_nqn: &str, node: &str) -> bool {
    let rest = host_nqn.strip_prefix(node);
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(':'))
}

/// The [`node_label`] in a host NQN of the driver; any other NQN is returned unchanged.
pub fn node_of(host_nqn: &str) -> &str {
    let node = host_nqn
        .strip_prefix(NQN_PREFIX)
        .and_then(|rest| rest.strip_prefix(".node:")?.split(':').next());
    node.unwrap_or(host_nqn)
}

/// The trace ID of all work on a volume (W3C Trace Context, "trace-id"). It is derived from the handle, so that every
/// process finds the same one.
pub fn trace_id(handle: &str) -> Uuid {
    derived_uuid(&format!("trace:{handle}"))
}

/// The host NQN with which the agent of a storage host connects to its own target.
pub fn agent_nqn(node_id: &str) -> String {
    format!("{NQN_PREFIX}.agent:{}", node_label(node_id))
}

/// The host ID for a host NQN. The kernel requires both, and rejects a host ID that it already knows with another host
/// NQN.
pub fn host_id(host_nqn: &str) -> Uuid {
    derived_uuid(&format!("host:{host_nqn}"))
}

/// Maximum length of a node ID (CSI spec, NodeGetInfo).
pub const NODE_ID_MAX: usize = 256;

/// Whether `text` is a valid node ID: what CSI allows, but without control characters, which no Kubernetes node name
/// has.
pub fn is_node_id(text: &str) -> bool {
    !text.is_empty() && text.len() <= NODE_ID_MAX && !text.contains(char::is_control)
}

/// Whether `text` is a valid value of a label and of a topology segment: 1 to 63 letters, digits, `.`, `-` or `_`, with
/// a letter or digit at both ends.
pub fn is_label_value(text: &str) -> bool {
    let bytes = text.as_bytes();
    !bytes.is_empty()
        && bytes.len() <= 63
        && bytes
            .iter()
            .all(|b| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'-' | b'_'))
        && bytes[0].is_ascii_alphanumeric()
        && bytes[bytes.len() - 1].is_ascii_alphanumeric()
}

/// Whether `text` is a valid name of a Kubernetes object: a DNS subdomain (RFC 1123).
pub fn is_object_name(text: &str) -> bool {
    // Kubernetes does not limit the length of a single label.
    let is_label = |label: &str| {
        !label.is_empty()
            && !label.starts_with('-')
            && !label.ends_with('-')
            && label
                .bytes()
                .all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-')
    };
    text.len() <= 253 && text.split('.').all(is_label)
}

/// The identifiers of a volume. They stay the same when a target is rebuilt or the pool is imported on another machine,
/// and differ when a volume name is reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Identity {
    /// The namespace's UUID.
    pub namespace_uuid: Uuid,
    /// The namespace's NGUID.
    pub nguid: [u8; 16],
    /// The UUID of the filesystem that the agent creates.
    pub filesystem_uuid: Uuid,
}

impl Identity {
    /// Derives the identifiers from the GUIDs of the pool and the dataset.
    pub fn new(pool_guid: u64, dataset_guid: u64) -> Self {
        let derive = |what: &str| derived_uuid(&format!("{what}:{pool_guid}:{dataset_guid}"));
        Self {
            namespace_uuid: derive("namespace"),
            nguid: *derive("nguid").as_bytes(),
            filesystem_uuid: derive("filesystem"),
        }
    }

    /// The identifiers of the namespace with number `nsid`, which is used only once in a pool. The NGUID begins with
    /// the [`Tag`] of the handle. There is no filesystem UUID.
    pub fn of_namespace(handle: &str, pool_guid: u64, nsid: u32) -> Self {
        let derive = |what: &str| derived_uuid(&format!("{what}:{pool_guid}:{nsid}"));
        Self {
            namespace_uuid: derive("admission"),
            nguid: *derive("admission-nguid").as_bytes(),
            filesystem_uuid: Uuid::nil(),
        }
        .tagged(handle)
    }

    /// Replaces the first half of the NGUID with the [`Tag`] of the handle, as for a pooled volume's namespace.
    #[must_use]
    pub fn tagged(mut self, handle: &str) -> Self {
        let tag = tag(handle);
        self.nguid[..tag.len()].copy_from_slice(&tag);
        self
    }

    /// The NGUID as 32 lower-case hex digits.
    pub fn nguid_hex(&self) -> String {
        Uuid::from_bytes(self.nguid).simple().to_string()
    }
}

/// The UUID that zvolt derives from a text (RFC 9562, version 5).
pub(super) fn derived_uuid(text: &str) -> Uuid {
    let namespace = Uuid::new_v5(&Uuid::NAMESPACE_DNS, PROPERTY_PREFIX.as_bytes());
    Uuid::new_v5(&namespace, text.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Identity {
        /// The subsystem's serial number: 20 hex digits.
        pub fn serial(&self) -> String {
            let mut digits = self.namespace_uuid.simple().to_string();
            digits.truncate(20);
            digits
        }
    }

    #[test]
    fn a_label_is_its_own_handle() {
        let name = "pvc-9f4e8c1a-3c75-4d1b-8a57-0d2f6b1f7f10";
        assert_eq!(handle_of(name), name);
    }

    #[test]
    fn the_handle_of_any_other_name_has_a_readable_part_and_a_hash() {
        let handle = handle_of("My Volume/..");
        assert!(handle.starts_with("my-volume-"), "{handle}");
        assert!(is_handle(&handle));
        assert!(is_handle(&handle_of("///")));
        assert!(is_handle(&handle_of(&"x".repeat(128))));
        assert_eq!(handle_of(&"x".repeat(128)).len(), HANDLE_MAX);
    }

    #[test]
    fn an_import_has_a_handle_of_its_own_and_zvolts_datasets_have_none() {
        let handle = import_handle("tank/k8s/Data_1").unwrap();
        assert!(handle.starts_with("import-data-1-"), "{handle}");
        assert!(is_handle(&handle) && is_import_handle(&handle));
        assert_ne!(Some(handle), import_handle("tank/k8s/data-1"));
        let long = format!("tank/{}", "x".repeat(200));
        assert!(is_handle(&import_handle(&long).unwrap()));
        assert!(is_handle(&import_handle("tank/_").unwrap()));
        for other in [
            "tank",
            "tank/",
            "tank/csi",
            "tank/csi/block/v",
            "tank/a@b",
            "tank/../a",
            "tank/a\n",
            "",
        ] {
            assert_eq!(import_handle(other), None, "{other:?}");
        }
        assert_eq!(handle_of_any_zvol("tank/csi/block/v").as_deref(), Some("v"));
    }

    #[test]
    fn similar_names_have_different_handles() {
        assert_ne!(handle_of("a.b"), handle_of("a-b"));
        assert_ne!(handle_of("A"), handle_of("a"));
    }

    #[test]
    fn an_invalid_handle_is_rejected() {
        for bad in ["", "a/b", "..", "a\0", "a\n", "-a", "a-", "A", "a,b", "a b"] {
            assert!(!is_handle(bad), "{bad:?}");
        }
        assert!(!is_handle(&"a".repeat(64)));
    }

    /// A Kubernetes node name has up to 253 bytes. A CSI node ID has up to 256, of any characters.
    #[test]
    fn every_valid_node_id_has_its_own_host_nqn() {
        let long = "worker-0.rack-12.".repeat(14);
        let names = [
            &long[..200],
            &long[..201],
            "a b",
            "a-b",
            "a/b",
            "a~b",
            "ä",
            "-",
        ];
        let mut seen = std::collections::HashSet::new();
        for name in names {
            let label = node_label(name);
            assert!(
                is_node_id(name) && is_node_label(&label),
                "{name:?}: {label}"
            );
            for nqn in [host_nqn(name), agent_nqn(name)] {
                assert!(!nqn.contains(['/', ' ']), "{nqn}");
                assert!(nqn.len() <= 222 && seen.insert(nqn), "{name:?}");
            }
        }
        assert_eq!(node_label("node-1.example"), "node-1.example");
        for bad in ["", "a\nb", &"n".repeat(257)] {
            assert!(!is_node_id(bad), "{bad:?}");
        }
    }

    /// Cloned machine images share a machine-wide host NQN; the driver derives its own from the node ID alone.
    #[test]
    fn the_host_nqn_of_a_node_is_stable_and_unique() {
        let pair = |node: &str| (host_nqn(node), host_id(&host_nqn(node)));
        assert_eq!(pair("node0"), pair("node0"));
        let mut seen = std::collections::HashSet::new();
        for node in ["node0", "node1", "node-1", "node.1", "Node1", "node11"] {
            let (nqn, id) = pair(node);
            assert!(nqn.len() <= 223 && nqn.ends_with(node), "{nqn}");
            assert!(seen.insert(nqn) && seen.insert(id.to_string()), "{node}");
        }
        assert!(host_nqn(&"n".repeat(63)).len() <= 222);
    }

    #[test]
    fn an_authenticated_host_nqn_still_identifies_its_node() {
        let (node, other) = (host_nqn(&"n".repeat(63)), host_nqn("node1"));
        let own = authenticated_host_nqn(&node, "nqn.a");
        assert!(own.len() <= 222, "{own}");
        assert_ne!(own, authenticated_host_nqn(&node, "nqn.b"));
        assert_eq!(node_of(&own), "n".repeat(63));
        assert!(is_host_nqn_of(&own, &node) && is_host_nqn_of(&node, &node));
        assert!(is_authenticated(&own) && !is_authenticated(&node));
        assert!(!is_host_nqn_of(&own, &other));
        assert!(!is_host_nqn_of(&host_nqn("node11"), &other));
    }

    #[test]
    fn the_nguid_of_a_pooled_namespace_identifies_its_volume() {
        let (plain, tagged) = (Identity::new(1, 2), Identity::new(1, 2).tagged("pvc-1"));
        assert_eq!(nguid_tag(&tagged.nguid), tag("pvc-1"));
        assert_ne!(tag("pvc-1"), tag("pvc-2"));
        assert_eq!(tagged.namespace_uuid, plain.namespace_uuid);
        assert_eq!(tagged.nguid[8..], plain.nguid[8..], "the second half stays");
        assert_ne!(
            tagged.nguid,
            Identity::new(1, 3).tagged("pvc-1").nguid,
            "a reused name is another volume"
        );
    }

    #[test]
    fn identifiers_are_stable_and_unique() {
        assert_eq!(Identity::new(1, 2), Identity::new(1, 2));
        assert_ne!(
            Identity::new(1, 2).namespace_uuid,
            Identity::new(1, 3).namespace_uuid
        );
        assert_ne!(
            Identity::new(1, 2).namespace_uuid,
            Identity::new(2, 2).namespace_uuid
        );
        assert_eq!(Identity::new(1, 2).serial().len(), 20);
    }
}
