//! Ends a reconnect whose network has stalled, before that can cost this node its disks (rule 17).
//!
//! After one keep-alive timeout, the target forgets a controller or an authentication. A node that is still connecting does not notice
//! that. If its next command arrives after the stall, the target refuses it for good, and the kernel removes the controller with all its
//! disks (`nvmf_should_reconnect`). So we reset the connections before the timeout has passed. The command then times out on this node
//! (`nvme_core.admin_timeout`), and the kernel tries again.
//!
//! We poll, because the kernel sends no event when a controller loses its connection.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpSocket;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep_until, timeout_at};
use zvolt_kernel::nvme::{self, StateFile};
use zvolt_kernel::{SysError, net};

use super::empty::EmptyControllers;
use crate::node::Node;

/// The files of further controllers are opened anew each time, because a container may have only 1,024 descriptors.
const MAX_OPEN_FILES: usize = 128;

/// The controllers that are connecting.
#[derive(Default)]
struct Reconnecting {
    with_disks: Vec<nvme::Controller>,
    empty: Vec<nvme::Controller>,
    /// For each portal, the state of one with disks. One is enough, because a guard protects all connections to its portal, and is
    /// renewed when it ends.
    by_portal: BTreeMap<SocketAddr, Arc<StateFile>>,
}

impl Node {
    /// Watches the reconnects of this node's controllers for as long as the process runs.
    pub async fn guard_reconnects(self: Arc<Self>) {
        let mut states = BTreeMap::new();
        let mut empty = EmptyControllers::default();
        let mut guarded = BTreeSet::new();
        let mut guards = JoinSet::new();
        let mut following = JoinSet::new();
        // The kernel waits for the reconnect delay first, so we see each attempt before it can have been silent for long.
        let period =
            Duration::from_secs(self.config.reconnect_delay.into()) + self.tenths_of_keep_alive(4);
        loop {
            let found = self.reconnecting(&mut states);
            self.delete_empty_controllers(&mut empty, found.empty);
            following.try_join_next();
            if following.is_empty() && !found.with_disks.is_empty() {
                following.spawn(self.clone().follow_new_addresses(found.with_disks));
            }
            for (portal, state) in found.by_portal {
                if guarded.insert(portal) {
                    guards.spawn(self.clone().guard_portal(portal, state));
                }
            }
            tokio::select! {
                () = sleep_until(Instant::now() + period) => {}
                // Another controller of that portal may still be connecting.
                Some(Ok(portal)) = guards.join_next() => { guarded.remove(&portal); }
            }
        }
    }

    fn tenths_of_keep_alive(&self, tenths: u32) -> Duration {
        Duration::from_secs(self.config.keep_alive_tmo.into()) * tenths / 10
    }

    /// `states` keeps a file open for each controller.
    fn reconnecting(&self, states: &mut BTreeMap<String, Arc<StateFile>>) -> Reconnecting {
        let sys = &self.config.roots.sys;
        let mut found = Reconnecting::default();
        let mut known = std::mem::take(states);
        for name in self.devices.controller_names() {
            let read = |file: Arc<StateFile>| Some((file.is_connecting().ok()?, file));
            let open = || read(Arc::new(StateFile::open(sys, &name).ok()?));
            let Some((is_connecting, file)) = known.remove(&name).and_then(read).or_else(open)
            else {
                continue; // The controller is gone.
            };
            if is_connecting
                && let Ok(Some(controller)) = nvme::controller(sys, &name)
                && let Some(portal) = controller.portal()
                && let Ok(paths) = nvme::paths_of(sys, &name)
            {
                if paths.is_empty() {
                    found.empty.push(controller);
                } else {
                    found.with_disks.push(controller);
                    found.by_portal.insert(portal, file.clone());
                }
            }
            if states.len() < MAX_OPEN_FILES {
                states.insert(name, file);
            }
        }
        found
    }

    /// Looks for stalls until this controller is live or gone. Returns the portal.
    async fn guard_portal(
        self: Arc<Self>,
        portal: SocketAddr,
        state: Arc<StateFile>,
    ) -> SocketAddr {
        while state.is_connecting() == Ok(true) {
            let mut pause = self.tenths_of_keep_alive(1);
            if let Err(error) = self.reset_if_stalled(portal).await {
                tracing::warn!(
                    %error,
                    "a stall during this reconnect can cost the node its disks: the kernel needs tcp_diag and CONFIG_INET_DIAG_DESTROY"
                );
                pause = Duration::from_secs(60);
            }
            sleep_until(Instant::now() + pause).await;
        }
        portal
    }

    async fn reset_if_stalled(&self, portal: SocketAddr) -> Result<(), SysError> {
        if silent_connections(portal, self.tenths_of_keep_alive(4))
            .await?
            .is_empty()
        {
            return Ok(());
        }
        // A target that is only slow keeps its controllers, and a reset would delay the reconnect by a minute.
        let end = Instant::now() + self.tenths_of_keep_alive(3);
        let is_reachable = matches!(timeout_at(end, self.knock(portal)).await, Ok(Ok(())));
        sleep_until(end).await;
        if is_reachable {
            return Ok(());
        }
        // sysfs does not say which sockets a controller has. Those of live controllers are about to time out anyway.
        let silent = silent_connections(portal, self.tenths_of_keep_alive(6)).await?;
        silent.iter().try_for_each(net::Connection::reset)?;
        if !silent.is_empty() {
            tracing::warn!(%portal, "the network has stalled during a reconnect: the connections are reset, and the kernel tries again");
        }
        Ok(())
    }

    /// Opens a TCP connection by the route of the controllers, and closes it again.
    pub(super) async fn knock(&self, portal: SocketAddr) -> io::Result<()> {
        let socket = match portal {
            SocketAddr::V4(_) => TcpSocket::new_v4()?,
            SocketAddr::V6(_) => TcpSocket::new_v6()?,
        };
        let (address, interface) = self.source();
        if let Some(name) = interface {
            socket.bind_device(Some(name.as_bytes()))?;
        }
        if let Some(address) = address {
            socket.bind(SocketAddr::new(address, 0))?;
        }
        socket.connect(portal).await.map(drop)
    }
}

/// All connections to a portal, if none of them has received data for this long.
async fn silent_connections(
    portal: SocketAddr,
    time: Duration,
) -> Result<Vec<net::Connection>, SysError> {
    // This fails only if the thread panics, which is logged.
    let listed = spawn_blocking(move || net::connections_to(&[portal])).await;
    let mut connections = listed.unwrap_or(Ok(Vec::new()))?;
    connections.retain(net::Connection::is_owned_by_root);
    if connections.iter().any(|connection| connection.idle < time) {
        connections.clear();
    }
    Ok(connections)
}
