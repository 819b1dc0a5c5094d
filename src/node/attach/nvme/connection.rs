//! Connects this node to subsystems of storage hosts.

use std::net::SocketAddr;
use std::time::Instant;

use zvolt_kernel::keyring;
use zvolt_kernel::nvme::{self, ConnectOptions, Credentials, HostIdentity, Transport};

use crate::model::authentication::Keys;
use crate::model::names;
use crate::node::devices::Waiter;
use crate::node::devices::request_size::{limit_new_paths, limit_waiting_requests};
use crate::node::{Error, Node, StageRequest};

/// The identity with which this node connects to a volume.
pub(super) fn identity_for(node: &Node, request: &StageRequest) -> Result<HostIdentity, Error> {
    let Some(authentication) = &request.target.authentication else {
        return Ok(node.host.clone());
    };
    let refuse = |why| Error::failed_precondition(why);
    let secret = request.secret.as_ref().ok_or_else(|| {
        refuse(format!(
            "the volume asks this node to authenticate, and the call has no node secret {}: name the Secret in the class \
             (csi.storage.k8s.io/node-stage-secret-name and node-publish-secret-name)",
            authentication.secret()
        ))
    })?;
    let subsystem = &request.target.nqn;
    let nqn = names::authenticated_host_nqn(&node.host.nqn, subsystem);
    let keys = authentication.keys(secret, &nqn, subsystem);
    let credentials = match keys.map_err(refuse)? {
        Keys::Dhchap(keys) => Credentials::Dhchap(keys),
        Keys::Tls(key) => {
            keyring::add(&nqn, subsystem, &key)?;
            Credentials::Tls
        }
    };
    Ok(HostIdentity {
        id: names::host_id(&nqn),
        credentials: Some(credentials),
        nqn,
    })
}

/// Connects to the subsystem `nqn` as `host`. Returns the name of the new controller, or `None` if someone else has just made the same
/// connection. `events` must be watching the subsystem's controllers.
pub(super) fn connect(
    node: &Node,
    (nqn, portal): (&str, SocketAddr),
    host: HostIdentity,
    nr_io_queues: Option<u32>,
    events: &Waiter<String>,
    deadline: Instant,
) -> Result<Option<String>, nvme::Error> {
    let (config, roots) = (&node.config, &node.config.roots);
    let has_others = !node.devices.controllers(nqn)?.is_empty();
    if has_others {
        limit_waiting_requests(&roots.sys, nqn)?;
    }
    let options = ConnectOptions {
        transport: Transport::Tcp {
            portal,
            host_traddr: config.host_traddr,
            host_iface: config.host_iface.clone(),
        },
        subsystem_nqn: nqn.to_owned(),
        host,
        nr_io_queues,
        queue_size: None,
        ctrl_loss_tmo: Some(-1),
        reconnect_delay: Some(config.reconnect_delay),
        fast_io_fail_tmo: Some(config.fast_io_fail_tmo),
        keep_alive_tmo: Some(config.keep_alive_tmo),
    };
    let connected = match nvme::connect_once(&roots.dev, &options) {
        Err(nvme::Error::AlreadyConnected { .. }) => return Ok(None),
        Err(error) => {
            // Remove the TLS key only if the subsystem has no other controller. A controller needs the key to reconnect.
            if options.host.credentials == Some(Credentials::Tls) && !has_others {
                keyring::remove(&options.host.nqn, nqn)?;
            }
            return Err(error);
        }
        Ok(connected) => connected,
    };
    let controller = format!("nvme{}", connected.instance);
    // Index the controller right away, because the namespace's uevent may arrive before the controller's.
    if let Err(error) = node.devices.add_controller(&controller) {
        tracing::debug!(%error, controller, "it is indexed once its uevent comes");
    }
    if has_others && let Err(error) = limit_new_paths(roots, &controller, events, deadline) {
        tracing::warn!(%error, controller, "large writes to other volumes may fail on this new connection");
    }
    Ok(Some(controller))
}
