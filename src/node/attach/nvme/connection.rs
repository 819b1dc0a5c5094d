//! Connects this node to subsystems of storage hosts.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Instant;

use zvolt_kernel::error::Errno;
use zvolt_kernel::nvme::{
    self, ConnectOptions, Connected, Controller, Credentials, HostIdentity, Transport,
};
use zvolt_kernel::{keyring, net};

use crate::model::authentication::{Authentication, Guest, KeyMaterial, NodeSecret};
use crate::model::host_access::AccessLevel;
use crate::model::login::tls_subsystem;
use crate::model::names;
use crate::model::subsystem::Subsystem;
use crate::node::devices::Waiter;
use crate::node::devices::request_size::{limit_new_paths, limit_waiting_requests};
use crate::node::relocations::PathRequest;
use crate::node::{Error, Logins, Node, PoolLogin, Roots, StageRequest};

/// The advice for a node that may lack a ticket.
pub(super) const NEEDS_TICKET: &str =
    "if the storage host is closed, this node needs a ticket for it (--tickets or --tickets-from)";

/// A subsystem, and how this node gets into it.
#[derive(Clone, Copy)]
pub(crate) struct Entrance<'a> {
    pub(crate) nqn: &'a str,
    authentication: Option<&'a Authentication>,
    guest: Option<Guest>,
    secret: Option<&'a NodeSecret>,
}

impl<'a> Entrance<'a> {
    pub(crate) fn of(request: &'a StageRequest) -> Self {
        let target = &request.target;
        Self {
            nqn: &target.nqn,
            authentication: target.authentication.as_ref(),
            guest: target.guest,
            secret: request.secret.as_ref(),
        }
    }

    pub(super) fn by_login(nqn: &'a str) -> Self {
        Self {
            nqn,
            authentication: None,
            guest: None,
            secret: None,
        }
    }

    pub(crate) fn of_path(asked: &'a PathRequest) -> Self {
        Self {
            nqn: &asked.namespace.nqn,
            authentication: asked.authentication.as_ref(),
            guest: asked.guest,
            secret: None,
        }
    }

    fn guest_nqn(self, node_nqn: &str) -> Option<String> {
        Some(
            self.guest?
                .host_nqn(node_nqn, self.nqn, self.authentication),
        )
    }

    /// The controllers that use this entrance. After a move, the subsystem's others lead to another host, with other namespaces.
    pub(crate) fn controllers(self, node: &Node) -> Result<Vec<Controller>, Error> {
        Ok(self.select(&node.host.nqn, node.devices.controllers(self.nqn)?))
    }

    /// Like [`Self::controllers`], given all controllers of the subsystem.
    pub(crate) fn select(self, node_nqn: &str, mut found: Vec<Controller>) -> Vec<Controller> {
        match self.guest_nqn(node_nqn) {
            Some(own) => found.retain(|c| c.host_nqn == own),
            None => found.retain(|c| Guest::in_host_nqn(&c.host_nqn).is_none()),
        }
        found
    }
}

/// As whom this node connects, and where.
pub(crate) struct Initiator {
    /// The host NQN.
    pub(crate) nqn: String,
    pub(crate) portal: SocketAddr,
    pub(crate) keys: Option<KeyMaterial>,
}

/// How the node with the host NQN `node_nqn` connects to a volume at `portal`. Waits for the keys.
pub(crate) fn initiator_for(
    node_nqn: &str,
    logins: &Logins,
    entrance: Entrance<'_>,
    mut portal: SocketAddr,
    deadline: Instant,
) -> Result<Initiator, Error> {
    let subsystem = entrance.nqn;
    let (nqn, authentication) = match (entrance.guest_nqn(node_nqn), entrance.authentication) {
        (None, None) => {
            let login = logins.wait_for_login(subsystem, portal.ip(), deadline)?;
            return initiator_of(node_nqn, &login, portal);
        }
        (Some(nqn), None) => {
            return Ok(Initiator {
                nqn,
                portal,
                keys: None,
            });
        }
        (Some(nqn), Some(authentication)) => (nqn, authentication),
        (None, Some(authentication)) => {
            (authentication.host_nqn(node_nqn, subsystem), authentication)
        }
    };
    if let Some(guest) = entrance.guest.filter(|_| authentication.has_tls()) {
        // The portal of a class with TLS has no twin.
        let login = logins.wait_for_pool(Some(guest.pool), portal.ip(), deadline)?;
        if let Some(twin) = login.tls_ports.get(&portal.port()) {
            portal.set_port(*twin);
        }
    }
    let material = match entrance.secret {
        Some(secret) => Some(
            authentication
                .derive(secret, &nqn, subsystem)
                .map_err(Error::failed_precondition)?,
        ),
        None => logins.fetch_keys(
            (subsystem, portal.ip()),
            authentication,
            entrance.guest,
            deadline,
        )?,
    };
    let material = material.ok_or_else(|| {
        Error::failed_precondition(match authentication.is_by_pool() {
            true => format!("the volume asks this node to authenticate: {NEEDS_TICKET}"),
            false => format!(
                "the volume asks this node to authenticate, and the call has no node secret {}: name the Secret in the class \
                 (csi.storage.k8s.io/node-stage-secret-name and node-publish-secret-name)",
                authentication.secret()
            ),
        })
    })?;
    Ok(Initiator {
        nqn,
        portal,
        keys: Some(material),
    })
}

/// How a login connects at `portal`. TLS has a port of its own.
pub(crate) fn initiator_of(
    node_nqn: &str,
    PoolLogin {
        login, tls_ports, ..
    }: &PoolLogin,
    mut portal: SocketAddr,
) -> Result<Initiator, Error> {
    if login.level() == AccessLevel::Tls {
        let no_port = || {
            Error::unavailable(format!(
                "the storage host has no port with TLS for {portal}"
            ))
        };
        portal.set_port(*tls_ports.get(&portal.port()).ok_or_else(no_port)?);
    }
    Ok(Initiator {
        nqn: login.host_nqn(names::node_of(node_nqn)),
        portal,
        keys: login.keys(),
    })
}

/// The identity with which this node connects to a volume at `portal`, and the address to connect to.
pub(super) fn identity_for(
    node: &Node,
    entrance: Entrance<'_>,
    portal: SocketAddr,
    deadline: Instant,
) -> Result<(HostIdentity, SocketAddr), Error> {
    let initiator = initiator_for(&node.host.nqn, &node.logins, entrance, portal, deadline)?;
    install_keys(initiator, entrance)
}

/// The identity with which a login connects to a subsystem at `portal`, and the address to connect to.
pub(super) fn identity_of(
    node: &Node,
    login: &PoolLogin,
    (subsystem, portal): (&str, SocketAddr),
) -> Result<(HostIdentity, SocketAddr), Error> {
    let initiator = initiator_of(&node.host.nqn, login, portal)?;
    install_keys(initiator, Entrance::by_login(subsystem))
}

/// Puts the keys where the kernel looks for them: that for TLS into its keyring, and the others into the identity.
fn install_keys(
    Initiator { nqn, portal, keys }: Initiator,
    entrance: Entrance<'_>,
) -> Result<(HostIdentity, SocketAddr), Error> {
    let subsystem = entrance.nqn;
    let credentials = match (keys, entrance.authentication) {
        (Some(material), Some(authentication)) => {
            let keys = authentication.keys(&material);
            match keys.tls {
                None => keys.dhchap.map(Credentials::Dhchap),
                Some(key) => {
                    keyring::add(&nqn, subsystem, &key)?;
                    Some(keys.dhchap.map_or(Credentials::Tls, |keys| {
                        Credentials::DhchapInTls(keys, None)
                    }))
                }
            }
        }
        (Some(keys), None) if names::has_tls(&nqn) => {
            let pool = Subsystem::parse(subsystem).and_then(|s| s.pool());
            let serial =
                keyring::add_once(&nqn, &tls_subsystem(pool.unwrap_or_default()), &keys.tls())?;
            Some(Credentials::DhchapInTls(keys.mutual(), Some(serial)))
        }
        (keys, _) => keys.map(|keys| Credentials::Dhchap(keys.mutual())),
    };
    Ok((identity(nqn, credentials), portal))
}

fn identity(nqn: String, credentials: Option<Credentials>) -> HostIdentity {
    HostIdentity {
        id: names::host_id(&nqn),
        nqn,
        credentials,
    }
}

/// Whether a controller is connected to a portal, or to the port for TLS at its address.
pub(super) fn leads_to(controller: &Controller, portal: SocketAddr) -> bool {
    controller.portal().is_some_and(|own| {
        own == portal || (names::has_tls(&controller.host_nqn) && own.ip() == portal.ip())
    })
}

/// Runs `connect`, so that other users cannot read the new controller's keys in sysfs. Returns the controller's name.
pub(super) fn with_hidden_keys(
    node: &Node,
    options: &ConnectOptions,
    connect: fn(&Path, &ConnectOptions) -> Result<Connected, nvme::Error>,
) -> Result<String, nvme::Error> {
    let Roots { sys, dev, .. } = &node.config.roots;
    let keys = options
        .host
        .credentials
        .as_ref()
        .and_then(Credentials::dhchap);
    let hidden = keys
        .map(|_| nvme::HiddenControllers::new(sys))
        .transpose()?;
    let controller = format!("nvme{}", connect(dev, options)?.instance);
    if hidden.is_some()
        && let Err(error) = nvme::hide_keys(sys, &controller)
    {
        tracing::warn!(%error, controller, "its keys stay readable");
    }
    Ok(controller)
}

impl Node {
    /// This machine's ends of the connections to these portals that the driver answers for. Blocks.
    pub fn own_sockets(&self, portals: &[SocketAddr]) -> Result<Vec<SocketAddr>, Error> {
        let mut portals = portals.to_vec();
        // sysfs does not say which sockets a controller has. So we answer for none at a portal where somebody poses as another node.
        for controller in nvme::controllers(&self.config.roots.sys)? {
            if Subsystem::parse(&controller.subsystem_nqn).is_some()
                && !names::is_host_nqn_of(&controller.host_nqn, &self.host.nqn)
            {
                portals.retain(|portal| Some(*portal) != controller.portal());
            }
        }
        // Another user may have connected while the host was open.
        let own = net::connections_to(&portals)?
            .into_iter()
            .filter(net::Connection::is_owned_by_root);
        Ok(own.map(|connection| connection.local).collect())
    }

    /// Hides the keys of the controllers that an earlier driver has connected.
    pub fn hide_all_keys(&self) -> Result<(), Error> {
        let sys = &self.config.roots.sys;
        // This also opens the directories again if that driver was killed during a connect.
        let _hidden = nvme::HiddenControllers::new(sys)?;
        for controller in nvme::controllers(sys)? {
            if names::is_authenticated(&controller.host_nqn) {
                nvme::hide_keys(sys, &controller.name)?;
            }
        }
        Ok(())
    }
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
    let others = node.devices.controllers(nqn)?;
    let has_others = !others.is_empty();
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
    let controller = match with_hidden_keys(node, &options, nvme::connect_once) {
        Err(nvme::Error::AlreadyConnected { .. }) => return Ok(None),
        Err(error) => {
            // Remove the TLS key only if no other controller has it. A controller needs the key to reconnect.
            if matches!(
                options.host.credentials,
                Some(Credentials::Tls | Credentials::DhchapInTls(_, None))
            ) && others.iter().all(|c| c.host_nqn != options.host.nqn)
            {
                keyring::remove(&options.host.nqn, nqn)?;
            }
            return Err(error);
        }
        Ok(controller) => controller,
    };
    // Index the controller right away, because the namespace's uevent may arrive before the controller's.
    if let Err(error) = node.devices.add_controller(&controller) {
        tracing::debug!(%error, controller, "it is indexed once its uevent comes");
    }
    if has_others && let Err(error) = limit_new_paths(roots, &controller, events, deadline) {
        tracing::warn!(%error, controller, "large writes to other volumes may fail on this new connection");
    }
    Ok(Some(controller))
}

/// Like [`connect`], but tries again with fewer queues if one would have no online CPU.
pub(super) fn connect_with_any_queues(
    node: &Node,
    nqn: &str,
    (host, portal): (HostIdentity, SocketAddr),
    deadline: Instant,
) -> Result<(), Error> {
    let events = node.devices.watch_controllers(nqn);
    let mut queues = node.config.nr_io_queues;
    loop {
        let connected = connect(node, (nqn, portal), host.clone(), queues, &events, deadline);
        queues = nvme::fewer_queues(queues);
        match connected {
            Err(nvme::Error::Sys(error)) if error.errno == Errno::EXDEV && queues.is_some() => {}
            connected => return Ok(connected.map(drop)?),
        }
    }
}
