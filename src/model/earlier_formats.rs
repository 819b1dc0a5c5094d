//! Compatibility with earlier releases: their subsystem names, the fields that they omit from a Volume's status, and their NFS file
//! handles.
//!
//! "Format 1" is the subsystem layout of the first version of zvolt. We keep serving such a subsystem as long as a node uses it.

use std::net::{IpAddr, Ipv6Addr};

use uuid::{Uuid, Version};

use super::access::ReadOnly;
use super::names::{self, Identity, NQN_PREFIX};
use super::subsystem::Subsystem;
use super::volume::{Admission, NamespaceAdmission, Volume};

/// The NQN of a volume's own subsystem in format 1.
pub fn volume_nqn(handle: &str) -> String {
    format!("{NQN_PREFIX}:{handle}")
}

pub(super) fn pooled_nqn(owner: &str, node: &str, number: u32) -> String {
    format!("{NQN_PREFIX}.pooled:{owner}:{node}:{number}")
}

/// Parses what follows the prefix in an NQN of format 1.
pub(super) fn parse_subsystem<'a>(kind: &str, parts: &[&'a str]) -> Option<Subsystem<'a>> {
    match (kind, parts) {
        ("", &[handle]) if names::is_handle(handle) => Some(Subsystem::Format1Volume { handle }),
        (".pooled", &[owner, node, number])
            if names::is_node_label(owner) && names::is_node_label(node) =>
        {
            let number = number.parse().ok()?;
            Some(Subsystem::Format1Pooled {
                owner,
                node,
                number,
            })
        }
        _ => None,
    }
}

/// The properties of a subsystem that depend on its format.
impl<'a> Subsystem<'a> {
    /// The storage host, if the NQN contains it.
    pub fn storage_host(&self) -> Option<&'a str> {
        match *self {
            Self::Format1Pooled { owner, .. } => Some(owner),
            _ => None,
        }
    }

    /// Whether this subsystem fits a node with this access. Readers need a `Readers` subsystem and writers any other kind, except that
    /// a format 1 volume subsystem serves both.
    pub fn suits(&self, access: ReadOnly) -> bool {
        match self {
            Self::Format1Volume { .. } => true,
            _ => access.is_set() == matches!(self, Self::Readers { .. }),
        }
    }

    /// The serial number, 20 hex digits. In format 1, a volume's own subsystem derives it from `namespace`, the UUID of its first
    /// namespace.
    pub fn serial(&self, namespace: Uuid) -> String {
        let uuid = match self {
            Self::Format1Volume { .. } => namespace,
            _ => names::derived_uuid(&self.nqn()),
        };
        let mut digits = uuid.simple().to_string();
        digits.truncate(20);
        digits
    }
}

/// The client's address, if the file handles for this token depend on it. An earlier release hashed the address into its file handles,
/// and we recognize its tokens by their UUID version. We must keep producing the same handles for those tokens, or the node would think
/// that they belong to a different filesystem.
pub(super) fn address_in_file_handles(token: Uuid, client: IpAddr) -> Option<Ipv6Addr> {
    (token.get_version() != Some(Version::Custom)).then(|| match client.to_canonical() {
        IpAddr::V4(address) => address.to_ipv6_mapped(),
        IpAddr::V6(address) => address,
    })
}

/// All admissions of a volume. Format 1 recorded only those of pooled volumes.
pub(super) fn admissions(volume: &Volume) -> Vec<Admission> {
    let status = &volume.status;
    let mut admissions = status.admissions.clone();
    if status.target_nqn == Some(volume_nqn(&volume.metadata.name)) {
        let local = volume.local_host();
        let is_recorded = |host: &str| status.admissions.iter().any(|a| a.host() == host);
        let published = status.published_initiators.iter();
        let unrecorded = published.filter(|host| **host != local && !is_recorded(host));
        admissions.extend(
            unrecorded.map(|host| Admission::Namespace(volume_namespace(volume, host.clone()))),
        );
    }
    for admission in &mut admissions {
        if let Admission::Namespace(namespace) = admission {
            complete(volume, namespace);
        }
    }
    admissions
}

/// The single namespace that all nodes of a volume shared in format 1. It uses the volume's own identifiers.
pub(super) fn volume_namespace(volume: &Volume, host: String) -> NamespaceAdmission {
    NamespaceAdmission {
        initiator_id: host,
        target_nqn: volume_nqn(&volume.metadata.name),
        nsid: 1,
        device_uuid: volume.status.device_uuid,
        device_guid: volume.status.device_guid.clone(),
        portal: None,
        authentication: None,
        guest: None,
    }
}

/// Fills in the identifiers and the portal, which an older controller drops when it writes the status.
fn complete(volume: &Volume, admission: &mut NamespaceAdmission) {
    let status = &volume.status;
    if admission.device_uuid.is_none() || admission.device_guid.is_none() {
        let (uuid, guid) = match Subsystem::parse(&admission.target_nqn).and_then(|s| s.pool()) {
            Some(pool) => {
                let identity = Identity::of_namespace(&volume.metadata.name, pool, admission.nsid);
                (Some(identity.namespace_uuid), Some(identity.nguid_hex()))
            }
            None => (status.device_uuid, status.device_guid.clone()),
        };
        admission.device_uuid = admission.device_uuid.or(uuid);
        admission.device_guid = admission.device_guid.take().or(guid);
    }
    if admission.portal.is_none() {
        admission.portal.clone_from(&status.portal);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// If the identifiers were lost, the agent would assign new ones, and the node's kernel would drop the namespace.
    #[test]
    fn an_admission_keeps_its_identifiers_when_an_older_controller_drops_them() {
        let (handle, node) = ("pvc-1", "node0");
        let subsystems = [
            Subsystem::Pool {
                pool: 7,
                node,
                number: 0,
            },
            Subsystem::Volume {
                pool: 7,
                node,
                handle,
                nsid: 9,
            },
            Subsystem::Readers {
                pool: 7,
                handle,
                nsid: 9,
            },
        ];
        for subsystem in subsystems {
            let recorded = NamespaceAdmission {
                portal: Some("192.0.2.1:4420".into()),
                ..NamespaceAdmission::new("host", subsystem.nqn(), handle, 7, 9)
            };
            let dropped = NamespaceAdmission {
                device_uuid: None,
                device_guid: None,
                ..recorded.clone()
            };
            let volume = serde_json::json!({
                "metadata": {"name": handle},
                "spec": {
                    "pool": "tank", "capacity": 1 << 30, "ownerNode": "storage0", "volName": handle, "volumeID": handle,
                },
                "status": {
                    "deviceUUID": Uuid::from_u128(1), "deviceGUID": "77".repeat(16), "placements": [dropped],
                },
            });
            let volume: Volume = serde_json::from_value(volume).unwrap();
            assert_eq!(volume.namespaces(), [recorded]);
        }
    }
}
