//! Parses what a node is told about volumes that move. Nothing in a message is trusted.

use std::time::Duration;

use zvolt_proto::access as proto;

use crate::model::authentication::{Authentication, Guest};
use crate::model::share::Share;
use crate::model::subsystem::Subsystem;
use crate::node::link::LinkedNode;
use crate::node::relocations::{NamespaceName, PathRequest, Relocation};
use crate::ops::clock;

/// The longest time for which a node tries to get a path.
const PATH_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) fn decode_namespace(message: proto::Export) -> Option<NamespaceName> {
    Subsystem::parse(&message.name)?;
    Some(NamespaceName {
        uuid: message.namespace_uuid.parse().ok()?,
        nqn: message.name,
    })
}

/// Returns the volume's handle too. Invalid parts are left out.
pub fn decode_relocation(message: proto::Relocation) -> (String, Relocation) {
    let relocation = Relocation {
        arrival: message.arrival,
        context: message.publish_context,
        kept: message.kept.and_then(decode_namespace),
        hosts: message.hosts,
        lost_share: message
            .lost
            .as_ref()
            .and_then(|lost| Share::parse_path(&lost.name)),
        lost: message.lost.and_then(decode_namespace),
        hosts_off: message.hosts_off,
    };
    (message.volume, relocation)
}

pub fn decode_request(message: proto::ConfirmPath) -> Option<PathRequest> {
    Some(PathRequest {
        volume: message.volume,
        namespace: decode_namespace(message.namespace?)?,
        nsid: message.nsid,
        portal: message.portal.parse().ok()?,
        authentication: message
            .authentication
            .map(Authentication::try_from)
            .transpose()
            .ok()?,
        guest: message.guest.map(|pool| Guest { pool }),
    })
}

/// Does what the agent of `host` has asked for. Blocks.
pub(super) fn answer(
    node: &dyn LinkedNode,
    host: &str,
    message: proto::ConfirmPath,
) -> proto::PathAnswer {
    let timeout = PATH_TIMEOUT.min(Duration::from_millis(message.timeout_millis.into()));
    let request = message.request;
    let outcome = match decode_request(message) {
        Some(asked) => {
            node.relocations().note_request(host, &asked);
            node.confirm_path(host, &asked, clock::now() + timeout)
                .map_err(|error| error.message)
        }
        None => Err("its driver does not understand the request: upgrade it".to_owned()),
    };
    proto::PathAnswer {
        request,
        has_path: outcome == Ok(true),
        problem: outcome.err(),
    }
}
