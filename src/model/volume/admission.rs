//! Admissions: how one node reaches a volume. "Host" in this file means the NVMe host, that is, the node.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::model::authentication::{Authentication, Guest};
use crate::model::names::Identity;
use crate::model::share::Share;

/// The access of one host to a volume over the network, until the host is fenced.
// The API has only one entry format, which describes a namespace. A share is stored in that format, with its path in place of the NQN.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(from = "NamespaceAdmission", into = "NamespaceAdmission")]
pub enum Admission {
    /// To a zvol, over NVMe/TCP.
    Namespace(NamespaceAdmission),
    /// To a filesystem, over NFS.
    Share(ShareAdmission),
}

impl Admission {
    /// The host NQN of the node.
    pub fn host(&self) -> &str {
        match self {
            Self::Namespace(admission) => &admission.initiator_id,
            Self::Share(admission) => &admission.initiator_id,
        }
    }

    /// The `address:port` that the node was given.
    pub fn portal(&self) -> Option<&str> {
        match self {
            Self::Namespace(admission) => admission.portal.as_deref(),
            Self::Share(admission) => admission.portal.as_deref(),
        }
    }
}

impl From<NamespaceAdmission> for Admission {
    fn from(stored: NamespaceAdmission) -> Self {
        match Share::parse_path(&stored.target_nqn) {
            None => Self::Namespace(stored),
            Some(share) => Self::Share(ShareAdmission {
                initiator_id: stored.initiator_id,
                share,
                portal: stored.portal,
            }),
        }
    }
}

impl From<Admission> for NamespaceAdmission {
    fn from(admission: Admission) -> Self {
        match admission {
            Admission::Namespace(stored) => stored,
            Admission::Share(admission) => Self {
                initiator_id: admission.initiator_id,
                target_nqn: admission.share.path(),
                nsid: ShareAdmission::STORED_NSID,
                device_uuid: None,
                device_guid: None,
                portal: admission.portal,
                authentication: None,
                guest: None,
            },
        }
    }
}

/// The path through which one host reaches a filesystem volume.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ShareAdmission {
    /// The host NQN of the node.
    pub initiator_id: String,
    /// The NFS path, which only this node knows.
    pub share: Share,
    /// The `address:port` of the server.
    pub portal: Option<String>,
}

impl ShareAdmission {
    /// The placeholder that is stored as the namespace ID of a share.
    pub const STORED_NSID: u32 = 1;

    /// Admits a host to the volume `handle` through a new path.
    pub fn new(host: &str, handle: &str) -> Self {
        Self {
            initiator_id: host.to_owned(),
            share: Share::new(handle),
            portal: None,
        }
    }
}

/// The namespace through which one host reaches a volume, from ControllerPublishVolume until the host is fenced.
///
/// A host never gets the same namespace again after it was fenced. Its kernel may still hold old writes, and sends them
/// to a namespace with the same number as soon as it reaches the target, even if another host has written to the volume
/// since. When a target is rebuilt, every host gets back the namespace that it had; if a write cache was
/// lost meanwhile, with another number.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct NamespaceAdmission {
    /// The host NQN of the node.
    #[serde(rename = "initiatorID")]
    #[cfg_attr(test, schemars(length(max = 223)))]
    pub initiator_id: String,
    /// The NQN of the subsystem. For a filesystem volume, the path that this node mounts.
    #[serde(rename = "targetNQN")]
    #[cfg_attr(test, schemars(length(max = 223)))]
    pub target_nqn: String,
    /// The number of the namespace in the subsystem. For a filesystem volume it is 1.
    #[cfg_attr(test, schemars(range(min = 1, max = u32::MAX)))]
    pub nsid: u32,
    /// The namespace's UUID.
    ///
    /// If it is missing, [`Volume::admissions`](super::Volume::admissions) fills it in.
    #[serde(
        rename = "deviceUUID",
        default,
        skip_serializing_if = "Option::is_none"
    )]
    #[cfg_attr(test, schemars(with = "Option<String>", length(max = 36)))]
    pub device_uuid: Option<Uuid>,
    /// The namespace's NGUID, 32 lower-case hex digits.
    ///
    /// If it is missing, [`Volume::admissions`](super::Volume::admissions) fills it in.
    #[serde(
        rename = "deviceGUID",
        default,
        skip_serializing_if = "Option::is_none"
    )]
    #[cfg_attr(test, schemars(length(max = 32)))]
    pub device_guid: Option<String>,
    /// The address and port that the node was given. The storage host listens there for as long as the node has the volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(length(max = 255)))]
    pub portal: Option<String>,
    /// How the node authenticates: the method, and the name and fingerprint of the secret. If absent, it does not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(with = "Option<String>", length(max = 96)))]
    pub authentication: Option<Authentication>,
    /// The GUID of the pool to which the volume has moved in use, while it kept its subsystem. The keys come from that pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(with = "Option<String>", length(max = 20)))]
    pub guest: Option<Guest>,
}

impl NamespaceAdmission {
    /// Admits a host to the volume `handle` through the namespace `nsid`. A pool uses each namespace number only once,
    /// so the identifiers that are derived from it are unique too.
    pub fn new(host: &str, target_nqn: String, handle: &str, pool: u64, nsid: u32) -> Self {
        let identity = Identity::of_namespace(handle, pool, nsid);
        Self {
            initiator_id: host.to_owned(),
            target_nqn,
            nsid,
            device_uuid: Some(identity.namespace_uuid),
            device_guid: Some(identity.nguid_hex()),
            portal: None,
            authentication: None,
            guest: None,
        }
    }

    /// The host NQN with which the host connects.
    pub fn connecting_nqn(&self) -> String {
        if let Some(guest) = self.guest {
            return guest.host_nqn(
                &self.initiator_id,
                &self.target_nqn,
                self.authentication.as_ref(),
            );
        }
        match &self.authentication {
            Some(authentication) => authentication.host_nqn(&self.initiator_id, &self.target_nqn),
            None => self.initiator_id.clone(),
        }
    }

    /// The namespace's NGUID as bytes.
    pub fn nguid(&self) -> Option<[u8; 16]> {
        let text = self.device_guid.as_deref()?;
        Uuid::try_parse(text).ok().map(Uuid::into_bytes)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn volume_move_guests_are_told_apart_by_their_host_nqns() {
        use crate::model::authentication::Method;
        use crate::model::login::Login;
        use crate::model::names;

        let node = names::host_nqn("guest-1");
        assert_eq!(Guest::in_host_nqn(&node), None);
        for method in [None, Some(Method::MutualChap), Some(Method::Tls)] {
            let guest = |handle, member| NamespaceAdmission {
                guest: Some(Guest { pool: u64::MAX }),
                authentication: method.map(|method| Authentication::for_guest(method, "", member)),
                ..NamespaceAdmission::new(&node, "nqn.pooled".into(), handle, 7, 1025)
            };
            let nqn = guest("a", "uid").connecting_nqn();
            assert_eq!(nqn, guest("b", "uid").connecting_nqn());
            assert_eq!(
                nqn == guest("a", "successor").connecting_nqn(),
                method.is_none()
            );
            assert_eq!(Guest::in_host_nqn(&nqn), Some(Guest { pool: u64::MAX }));
            assert_eq!(names::is_authenticated(&nqn), method.is_some());
            assert_eq!(names::has_tls(&nqn), method == Some(Method::Tls));
            assert_eq!(
                (names::node_of(&nqn), Login::node_in(&nqn)),
                ("guest-1", None)
            );
            assert_eq!(json!(guest("a", "uid"))["guest"], u64::MAX.to_string());
        }
    }

    #[test]
    fn a_share_is_stored_as_earlier_releases_stored_it() {
        let path = format!("/pvc-1.{}", "0a".repeat(16));
        let stored = json!({"initiatorID": "host", "targetNQN": path, "nsid": 1, "portal": "192.0.2.1:2049"});
        let read: Admission = serde_json::from_value(stored.clone()).unwrap();
        assert!(matches!(&read, Admission::Share(found) if found.share.path() == path));
        assert_eq!(serde_json::to_value(read).unwrap(), stored);
    }
}
