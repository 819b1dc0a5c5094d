//! Connects this node to pooled subsystems in advance, so that no pod has to wait for the connection. This happens when the driver starts,
//! and whenever a storage host creates another pooled subsystem for this node. With multipath, also connects to the other portals.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep_until, timeout};
use zvolt_kernel::SysError;
use zvolt_kernel::error::Errno;
use zvolt_kernel::nvme::{self, Discovery, HostIdentity};

use super::connection::{self, Entrance};
use super::gates::Purpose;
use crate::model::publish::Published;
use crate::model::subsystem::Subsystem;
use crate::node::{Error, Node, StageRequest};
use crate::ops::Locked as _;
use crate::ops::backoff::Backoff;

/// How long a portal may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// The minimum and maximum delay before a portal is tried again. The delay doubles with every failure.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), LONGEST_DELAY);
const LONGEST_DELAY: Duration = Duration::from_secs(60);

impl Node {
    /// Watches a portal's discovery log for as long as the process runs, and connects to the subsystems in it. If the storage host does not
    /// answer, we just retry from time to time. That is harmless, because staging a volume also connects.
    pub async fn follow_discovery(self: Arc<Self>, portal: SocketAddr) {
        let mut backoff = BACKOFF;
        loop {
            self.wait_until(|| self.needs_discovery(portal)).await;
            let begin = Instant::now();
            let error = tokio::select! {
                Err(error) = self.follow_until_error(portal) => error,
                () = self.wait_until(|| !self.needs_discovery(portal)) => continue,
            };
            tracing::debug!(%error, %portal, "the list of subsystems cannot be followed; this is tried again");
            let node = Arc::clone(&self);
            if let Ok(Err(error)) =
                spawn_blocking(move || node.drop_paths_to_replaced_disks(portal)).await
            {
                tracing::debug!(%error, %portal, "the paths through the portal were not checked");
            }
            if begin.elapsed() > LONGEST_DELAY {
                backoff = BACKOFF;
            }
            sleep_until(Instant::now() + backoff.next_pause()).await;
        }
    }

    fn needs_discovery(&self, portal: SocketAddr) -> bool {
        !self.logins.can_skip_discovery(portal.ip()) || self.path_portals.locked().contains(&portal)
    }

    /// Looks again whenever an agent has sent something.
    async fn wait_until(&self, is_reached: impl Fn() -> bool) {
        let mut changes = self.logins.subscribe();
        while !is_reached() && changes.changed().await.is_ok() {}
    }

    async fn follow_until_error(self: &Arc<Self>, portal: SocketAddr) -> Result<!, SysError> {
        let (from, interface) = self.source();
        let connect = Discovery::connect(portal, from, interface, &self.host);
        let mut discovery = with_timeout(portal, connect).await?;
        loop {
            let subsystems = with_timeout(portal, discovery.subsystems()).await?;
            // A closed host lists nothing for this node's name. Its agent offers the subsystems instead.
            let mut log_changed = pin!(discovery.wait_for_change());
            let (mut changes, mut seen) = (self.logins.subscribe(), None);
            loop {
                let version = Some(self.logins.version_at(portal.ip()));
                if seen != version {
                    seen = version;
                    let mut listed = BTreeSet::from_iter(self.logins.offered_at(portal));
                    listed.extend(subsystems.iter().cloned());
                    let node = Arc::clone(self);
                    let connects = spawn_blocking(move || node.connect_to_listed(portal, &listed));
                    // An offer can arrive by another route while this portal is down. Starting over tells us when it is back.
                    if matches!(connects.await, Ok(false)) {
                        return Err(SysError::new("connect", portal, Errno::EAGAIN));
                    }
                }
                tokio::select! {
                    changed = &mut log_changed => break changed?,
                    _ = changes.changed() => {}
                }
            }
        }
    }

    /// Connects to the listed pooled subsystems. Skips per-volume subsystems: only an unstage disconnects those, so the connection would
    /// leak if the volume were never staged. If this portal is used for multipath, also adds it as a path to every listed subsystem that is
    /// already connected through another portal. Returns false if a connect has failed.
    fn connect_to_listed(&self, portal: SocketAddr, subsystems: &BTreeSet<String>) -> bool {
        let mut is_done = true;
        let is_multipath_portal = self.path_portals.locked().contains(&portal);
        for nqn in subsystems {
            let is_pooled = matches!(Subsystem::parse(nqn), Some(Subsystem::Pool { .. }));
            let connect = || -> Result<Option<String>, Error> {
                let _entered = self.gates.enter(nqn, Purpose::Connect, soon())?;
                let Some(login) = self.logins.login_for_listed(nqn, portal.ip()) else {
                    return Ok(None);
                };
                let identity = || connection::identity_of(self, &login, (nqn, portal));
                let entrance = Entrance::by_login(nqn);
                match entrance.controllers(self)?.is_empty() {
                    true if is_pooled => self.connect_to(nqn, identity()?),
                    false if is_multipath_portal => self.add_path(entrance, portal, identity),
                    // The kernel reconnects a lost connection by itself, and `new_address` replaces one whose address is gone.
                    _ => Ok(None),
                }
            };
            if !is_pooled && !is_multipath_portal {
                continue;
            }
            let began = Instant::now();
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
                    tracing::debug!(%error, "connecting ahead has failed");
                    is_done = false;
                    // The kernel runs one connect at a time, so more timeouts would hold up other storage hosts.
                    if began.elapsed() > ANSWER_TIMEOUT {
                        break;
                    }
                }
            }
        }
        is_done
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
                    let entrance = Entrance::of(&request);
                    let identity = || connection::identity_for(&node, entrance, portal, soon());
                    let entered = node
                        .gates
                        .enter(&request.target.nqn, Purpose::Connect, soon());
                    let added =
                        entered.and_then(|_entered| node.add_path(entrance, portal, identity));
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

    /// Adds the missing paths through this portal as soon as it answers.
    pub(super) fn restore_paths_through(self: &Arc<Self>, portal: SocketAddr) {
        if self.path_portals.locked().insert(portal) {
            tokio::spawn(self.clone().follow_discovery(portal));
        }
    }

    /// Adds a path through `portal` to a connected subsystem, unless that path already exists.
    fn add_path(
        &self,
        entrance: Entrance<'_>,
        portal: SocketAddr,
        identity: impl FnOnce() -> Result<(HostIdentity, SocketAddr), Error>,
    ) -> Result<Option<String>, Error> {
        let (nqn, controllers) = (entrance.nqn, entrance.controllers(self)?);
        if controllers.is_empty() || controllers.iter().any(|c| connection::leads_to(c, portal)) {
            return Ok(None);
        }
        let added = self.connect_to(nqn, identity()?)?;
        nvme::use_all_paths(&self.config.roots.sys, nqn)?;
        Ok(added)
    }

    fn connect_to(
        &self,
        nqn: &str,
        (host, portal): (HostIdentity, SocketAddr),
    ) -> Result<Option<String>, Error> {
        let (events, queues) = (
            self.devices.watch_controllers(nqn),
            self.config.nr_io_queues,
        );
        Ok(connection::connect(
            self,
            (nqn, portal),
            host,
            queues,
            &events,
            soon(),
        )?)
    }
}

/// The deadline of a wait in the background.
fn soon() -> std::time::Instant {
    (Instant::now() + ANSWER_TIMEOUT).into_std()
}

async fn with_timeout<T>(
    portal: SocketAddr,
    answer: impl Future<Output = Result<T, SysError>>,
) -> Result<T, SysError> {
    let answer = timeout(ANSWER_TIMEOUT, answer).await;
    answer.unwrap_or_else(|_| Err(SysError::new("recv", portal, Errno::ETIMEDOUT)))
}
