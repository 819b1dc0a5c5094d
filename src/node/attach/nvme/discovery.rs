//! Connects this node early to the subsystems that serve many volumes of a pool, so that no pod waits for that. It does so when
//! the driver starts, and when a storage host makes another such subsystem for this node.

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
/// The shortest and the longest pause before a portal is tried again. It doubles with every failure.
const PAUSES: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(60)];

impl Node {
    /// Follows the list of subsystems at a portal, for as long as the process runs. A storage host that does not answer costs
    /// nothing but a try from time to time: when a volume is staged, the driver connects anyway.
    pub async fn follow_discovery(self: Arc<Self>, portal: SocketAddr) {
        let [shortest, longest] = PAUSES;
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
        let mut discovery = in_time(portal, connect).await?;
        loop {
            let subsystems = in_time(portal, discovery.subsystems()).await?;
            let node = Arc::clone(self);
            // This fails only if the thread panics, which is logged. The next change of the list tries again.
            let _ = spawn_blocking(move || node.connect_to_listed(portal, &subsystems)).await;
            discovery.wait_for_change().await?;
        }
    }

    /// Connects to the subsystems that serve many volumes. That of a single volume is connected when the volume is staged: its
    /// connection ends with the unstage, and would stay if the volume was never staged. Where all portals are used, a subsystem that
    /// is connected by another one gets this path too.
    fn connect_to_listed(&self, portal: SocketAddr, subsystems: &[String]) {
        let is_path = self.path_portals.locked().contains(&portal);
        for nqn in subsystems {
            let connect = || match self.devices.controllers(nqn)?.is_empty() {
                true if matches!(Subsystem::parse(nqn), Some(Subsystem::Pool { .. })) => {
                    self.connect_to(nqn, portal, self.host.clone())
                }
                false if is_path => self.add_path(nqn, portal, self.host.clone()),
                // The kernel restores a lost connection. If its address is gone for good, the driver connects to another one when
                // the next volume is staged.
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

    /// Adds the other paths to a volume that has just been staged, in the background. A portal that does not answer is connected as
    /// soon as it does.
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
        let mut new = portals.clone();
        new.retain(|portal| self.path_portals.locked().insert(*portal));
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
            for portal in new {
                tokio::spawn(self.clone().follow_discovery(portal));
            }
        });
    }

    /// Adds a path to a subsystem that is connected, unless it has this one.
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
        // The volume may have been unstaged meanwhile. An unstage that comes later deletes this path with the others.
        let is_last = self
            .devices
            .controllers(nqn)?
            .iter()
            .all(|c| c.name == added);
        let has_others = Subsystem::parse(nqn).is_some_and(|s| s.has_many_volumes());
        if is_last && !has_others {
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

async fn in_time<T>(
    portal: SocketAddr,
    answer: impl Future<Output = Result<T, SysError>>,
) -> Result<T, SysError> {
    let answer = timeout(ANSWER_TIMEOUT, answer).await;
    answer.unwrap_or_else(|_| Err(SysError::new("recv", portal, Errno::ETIMEDOUT)))
}
