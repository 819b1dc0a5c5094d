//! Connects this node to pooled subsystems in advance, so that no pod has to wait for the connection. This happens when the driver starts,
//! and whenever a storage host creates another pooled subsystem for this node. With multipath, also connects to the other portals.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep_until, timeout};
use zvolt_kernel::SysError;
use zvolt_kernel::error::Errno;
use zvolt_kernel::nvme::{self, Discovery, HostIdentity};

use super::connection;
use crate::model::publish::Published;
use crate::model::subsystem::Subsystem;
use crate::node::{Node, StageRequest};
use crate::ops::Locked as _;

/// How long a portal may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// The minimum and maximum delay before a portal is tried again. The delay doubles with every failure.
const RETRY_DELAY_RANGE: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(60)];

impl Node {
    /// Watches a portal's discovery log for as long as the process runs, and connects to the subsystems in it. If the storage host does not
    /// answer, we just retry from time to time. That is harmless, because staging a volume also connects.
    pub async fn follow_discovery(self: Arc<Self>, portal: SocketAddr) {
        let [shortest, longest] = RETRY_DELAY_RANGE;
        let mut pause = shortest;
        loop {
            let begin = Instant::now();
            let Err(error) = self.follow_until_error(portal).await;
            tracing::debug!(%error, %portal, "the list of subsystems cannot be followed; this is tried again");
            if begin.elapsed() > longest {
                pause = shortest;
            }
            sleep_until(Instant::now() + pause).await;
            pause = longest.min(2 * pause);
        }
    }

    async fn follow_until_error(
        self: &Arc<Self>,
        portal: SocketAddr,
    ) -> Result<Infallible, SysError> {
        let (from, interface) = (self.config.host_traddr, self.config.host_iface.as_deref());
        let connect = Discovery::connect(portal, from, interface, &self.host);
        let mut discovery = with_timeout(portal, connect).await?;
        loop {
            let subsystems = with_timeout(portal, discovery.subsystems()).await?;
            let node = Arc::clone(self);
            // This fails only if the thread panics, which is logged. The next change of the list tries again.
            let _ = spawn_blocking(move || node.connect_to_listed(portal, &subsystems)).await;
            discovery.wait_for_change().await?;
        }
    }

    /// Connects to the listed pooled subsystems. Skips per-volume subsystems: only an unstage disconnects those, so the connection would
    /// leak if the volume were never staged. If this portal is used for multipath, also adds it as a path to every listed subsystem that is
    /// already connected through another portal.
    fn connect_to_listed(&self, portal: SocketAddr, subsystems: &[String]) {
        let is_multipath_portal = self.path_portals.locked().contains(&portal);
        for nqn in subsystems {
            let connect = || match self.devices.controllers(nqn)?.is_empty() {
                true if matches!(Subsystem::parse(nqn), Some(Subsystem::Pool { .. })) => {
                    self.connect_to(nqn, portal, self.host.clone())
                }
                false if is_multipath_portal => self.add_path(nqn, portal, self.host.clone()),
                // The kernel reconnects a lost connection by itself. If the old address never comes back, the next stage
                // connects to another one.
                _ => Ok(None),
            };
            match connect() {
                Ok(None) => {}
                Ok(Some(controller)) => {
                    tracing::info!(
                        controller,
                        subsystem = nqn,
                        "connected before a volume needs it"
                    );
                }
                Err(error) => {
                    tracing::debug!(%error, "the connection is made when a volume is staged")
                }
            }
        }
    }

    /// Connects the remaining multipath paths of a volume that was just staged, in the background. If a portal does not answer, we connect
    /// to it once it does. The exception is a volume with authentication, which gets the missing path only at its next stage.
    pub fn add_paths(self: Arc<Self>, request: &StageRequest<Published>) {
        let target = match &request.target {
            Published::Device(target) if !target.other_portals.is_empty() => target,
            _ => return,
        };
        let request = request.with_target(target.clone());
        let portals = [target.portal]
            .into_iter()
            .chain(target.other_portals.clone());
        let portals: Vec<SocketAddr> = portals.collect();
        let mut new_portals = portals.clone();
        new_portals.retain(|portal| self.path_portals.locked().insert(*portal));
        tokio::spawn(async move {
            let node = Arc::clone(&self);
            let add = move || {
                for portal in portals {
                    let host = connection::identity_for(&node, &request);
                    let added = host
                        .and_then(|host| Ok(node.add_path(&request.target.nqn, portal, host)?));
                    if let Err(error) = added {
                        tracing::warn!(%error, volume = request.volume, %portal, "this path is not used yet");
                    }
                }
            };
            // This fails only if the thread panics, which is logged.
            let _ = spawn_blocking(add).await;
            for portal in new_portals {
                tokio::spawn(self.clone().follow_discovery(portal));
            }
        });
    }

    /// Adds a path through `portal` to a connected subsystem, unless that path already exists.
    fn add_path(
        &self,
        nqn: &str,
        portal: SocketAddr,
        host: HostIdentity,
    ) -> Result<Option<String>, nvme::Error> {
        let controllers = self.devices.controllers(nqn)?;
        if controllers.is_empty() || controllers.iter().any(|c| c.portal() == Some(portal)) {
            return Ok(None);
        }
        let sys = &self.config.roots.sys;
        let Some(added) = self.connect_to(nqn, portal, host)? else {
            return Ok(None);
        };
        // If the volume was unstaged while we were connecting, this is its only path, and nothing else would delete it. If other paths
        // exist, the unstage is still to come and deletes them all.
        let is_only_path = self
            .devices
            .controllers(nqn)?
            .iter()
            .all(|c| c.name == added);
        let is_pooled = Subsystem::parse(nqn).is_some_and(|s| s.has_many_volumes());
        if is_only_path && !is_pooled {
            nvme::delete(sys, &added)?;
            return Ok(None);
        }
        nvme::use_all_paths(sys, nqn)?;
        Ok(Some(added))
    }

    fn connect_to(
        &self,
        nqn: &str,
        portal: SocketAddr,
        host: HostIdentity,
    ) -> Result<Option<String>, nvme::Error> {
        let events = self.devices.watch_controllers(nqn);
        let (queues, deadline) = (self.config.nr_io_queues, Instant::now() + ANSWER_TIMEOUT);
        connection::connect(
            self,
            (nqn, portal),
            host,
            queues,
            &events,
            deadline.into_std(),
        )
    }
}

async fn with_timeout<T>(
    portal: SocketAddr,
    answer: impl Future<Output = Result<T, SysError>>,
) -> Result<T, SysError> {
    let answer = timeout(ANSWER_TIMEOUT, answer).await;
    answer.unwrap_or_else(|_| Err(SysError::new("recv", portal, Errno::ETIMEDOUT)))
}
