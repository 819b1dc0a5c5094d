//! The NFS paths and file handle identifiers by which a node reaches a filesystem volume.
//!
//! Each admission has its own path, which contains a random token. The server treats a client as that node if it knows the path and its
//! address is in the volume's networks. On a closed host, the address must also be one of the node's. The node's file handles contain an
//! identifier that is derived from the token. So they stay valid when the node's address changes, and become useless when the admission
//! ends.

use std::net::IpAddr;

use sha2::{Digest, Sha256};
use uuid::{Builder, Uuid};

use super::earlier_formats;
use super::names::{self, Tag, is_handle};

/// The path of one admission, below the root of the server.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Share {
    /// The volume's handle.
    pub handle: String,
    token: Uuid,
}

impl Share {
    /// A path for a new admission.
    pub fn new(handle: &str) -> Self {
        Self {
            handle: handle.to_owned(),
            token: Builder::from_custom_bytes(super::random_uuid().into_bytes()).into_uuid(),
        }
    }

    /// The name of its folder: `<handle>.<token>`. A handle has no dot.
    pub fn name(&self) -> String {
        format!("{}.{}", self.handle, self.token.simple())
    }

    /// Its path for clients.
    pub fn path(&self) -> String {
        format!("/{}", self.name())
    }

    /// Parses a [`Self::name`].
    pub fn parse_name(name: &str) -> Option<Self> {
        let (handle, token) = name.split_once('.')?;
        let is_token = token.len() == 32 && !token.bytes().any(|b| b.is_ascii_uppercase());
        Some(Self {
            handle: Some(handle).filter(|h| is_handle(h))?.to_owned(),
            token: Uuid::try_parse(token).ok().filter(|_| is_token)?,
        })
    }

    /// Parses a [`Self::path`].
    pub fn parse_path(path: &str) -> Option<Self> {
        Self::parse_name(path.strip_prefix('/')?)
    }

    /// The filesystem identifier in the file handles of the client with this address. It begins with the volume's [`Tag`], which both
    /// the nodes and the server use to find the volume.
    pub fn id_for(&self, client: IpAddr) -> [u8; 16] {
        let mut digest = Sha256::new().chain_update(self.token.as_bytes());
        if let Some(address) = earlier_formats::address_in_file_handles(self.token, client) {
            digest.update(address.octets());
        }
        let digest = digest.finalize();
        let mut id = [0; 16];
        id[..8].copy_from_slice(&names::tag(&self.handle));
        id[8..].copy_from_slice(&digest[..8]);
        id
    }
}

/// The tag of the volume that an identifier of [`Share::id_for`] belongs to.
pub fn tag_of(id: &[u8; 16]) -> Tag {
    names::nguid_tag(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_parsed_as_it_is_written() {
        let share = Share::new("pvc-1");
        assert_eq!(Share::parse_path(&share.path()), Some(share.clone()));
        let token = share.token.simple().to_string();
        for bad in [
            "/pvc-1".to_owned(),
            share.name(),
            format!("/{}/x", share.name()),
            format!("/../{}", share.name()),
            format!("/pvc-1.{}", &token[1..]),
            format!("/pvc-1.{{{}}}", &token[2..]),
            format!("/Pvc.{token}"),
        ] {
            assert_eq!(Share::parse_path(&bad), None, "{bad}");
        }
    }

    #[test]
    fn rule_04_an_identifier_is_for_one_admission_from_any_address() {
        let (one, next) = (Share::new("pvc-1"), Share::new("pvc-1"));
        let [client, other] = ["10.0.0.1", "10.0.0.2"].map(|a| a.parse().unwrap());
        let id = one.id_for(client);
        assert_eq!(Share::parse_name(&one.name()).unwrap().id_for(other), id);
        assert_ne!(next.id_for(client), id);
        assert_eq!(tag_of(&id), names::tag("pvc-1"));
    }

    #[test]
    fn an_admission_of_an_earlier_release_keeps_its_identifiers() {
        let share = Share::parse_name("pvc-1.0123456789ab4def8123456789abcdef").unwrap();
        for client in ["10.0.0.1", "::ffff:10.0.0.1"] {
            let id = share.id_for(client.parse().unwrap());
            assert_eq!(id[8..], 0x94d5_740c_8730_2fba_u64.to_be_bytes());
        }
    }
}
