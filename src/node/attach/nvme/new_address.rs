//! Moves connections to the new address of their storage host. The kernel would try the old one for ever.
//!
//! The new controller becomes a second path of the same disks, so requests that have waited go on. The old one is deleted afterwards.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::task::spawn_blocking;
use tokio::time::{sleep_until, timeout};
use zvolt_kernel::nvme::{self, Controller};

use super::connection::{self, Entrance};
use super::disconnect::disconnect;
use super::gates::Purpose;
use super::switch::LIMIT;
use crate::model::login::Login;
use crate::model::names;
use crate::node::{Error, Node, PoolLogin};
use crate::ops::Locked as _;

const KNOCK_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after an attempt that has failed.
const PAUSE: Duration = Duration::from_secs(10);

impl Node {
    /// Takes controllers that are connecting, and replaces those whose host has given up their address.
    pub(super) async fn follow_new_addresses(self: Arc<Self>, mut lost: Vec<Controller>) {
        lost.retain(|c| Login::node_in(&c.host_nqn) == Some(names::node_of(&self.host.nqn)));
        let mut has_failed = false;
        for old in lost {
            let nqn = old.subsystem_nqn.clone();
            let Some(address) = old.portal().map(|portal| portal.ip()) else {
                continue;
            };
            let Some((login, portals)) = self.logins.portals_instead_of(address, &nqn) else {
                continue;
            };
            let uses_all_portals = self.path_portals.locked().iter().any(|p| p.ip() == address);
            if uses_all_portals {
                portals.iter().for_each(|p| self.restore_paths_through(*p));
            }
            let Some(portal) = self.first_that_answers(portals).await else {
                continue;
            };
            let node = self.clone();
            let outcome = spawn_blocking(move || node.move_to(portal, &login, &old)).await;
            if let Ok(Err(error)) = outcome {
                tracing::info!(%error, %portal, subsystem = nqn, "the host's new address is tried again");
                has_failed = true;
            }
        }
        if has_failed {
            sleep_until((Instant::now() + PAUSE).into()).await;
        }
    }

    /// The kernel runs one connect at a time, so one that gets no answer would hold up stages.
    async fn first_that_answers(&self, portals: Vec<SocketAddr>) -> Option<SocketAddr> {
        for portal in portals {
            if let Ok(Ok(())) = timeout(KNOCK_TIMEOUT, self.knock(portal)).await {
                return Some(portal);
            }
        }
        None
    }

    /// Takes the next step: connects to `portal`, or deletes `old` if that has happened.
    fn move_to(
        &self,
        portal: SocketAddr,
        login: &PoolLogin,
        old: &Controller,
    ) -> Result<(), Error> {
        let nqn = &old.subsystem_nqn;
        let deadline = Instant::now() + LIMIT;
        let entered = self.gates.enter(nqn, Purpose::Connect, deadline)?;
        if !self.is_in_state(old, "connecting")? || !self.has_multipath_disks(old)? {
            return Ok(());
        }
        let all = Entrance::by_login(nqn).controllers(self)?;
        if let Some(live) = all.iter().find(|c| c.state == "live") {
            drop(entered);
            return self.delete_if_replaced(old, live);
        }
        // A switch of keys may have ended while we waited, and would not see this controller.
        if all.iter().any(|c| connection::leads_to(c, portal))
            || self.logins.login_for_listed(nqn, portal.ip()).as_ref() != Some(login)
        {
            return Ok(());
        }
        let identity = connection::identity_of(self, login, (nqn, portal))?;
        // The target usually gives out the ID of `old` first, which Linux refuses as a duplicate.
        connection::connect_with_any_queues(self, nqn, identity, deadline)
            .inspect_err(|_| self.logins.ask_for_controller_ids(&login.host, nqn))?;
        tracing::warn!(%portal, subsystem = nqn, "connected to the host's new address");
        Ok(())
    }

    /// Deletes `old` unless it is the only path of a disk in use that could work again (rule 17).
    fn delete_if_replaced(&self, old: &Controller, live: &Controller) -> Result<(), Error> {
        let sys = &self.config.roots.sys;
        let working = nvme::paths_of(sys, &live.name)?;
        let is_needless = nvme::paths_of(sys, &old.name)?.iter().all(|path| {
            working.iter().any(|other| other.uuid == path.uuid)
                || self.is_disk_unused(path.uuid).unwrap_or(false)
        });
        if !is_needless && !self.keeps_only_replaced_disks(old, live)? {
            return Ok(());
        }
        let nqn = &old.subsystem_nqn;
        let _alone = self.gates.enter(nqn, Purpose::Replace, Instant::now())?;
        if self.is_in_state(old, "connecting")? && self.is_in_state(live, "live")? {
            disconnect(self, std::slice::from_ref(old))?;
            // The kernel has refused the namespaces that replace the disks of `old`.
            nvme::rescan(sys, &live.name)?;
        }
        Ok(())
    }

    fn is_in_state(&self, controller: &Controller, state: &str) -> Result<bool, Error> {
        let now = nvme::observe_again(&self.config.roots.sys, controller)?;
        Ok(now.is_some_and(|now| now.state == state))
    }

    /// Without native multipath, a new controller has disks of its own, which help no mount.
    fn has_multipath_disks(&self, controller: &Controller) -> Result<bool, Error> {
        let sys = &self.config.roots.sys;
        for path in nvme::paths_of(sys, &controller.name)? {
            if let Some(disk) = self.devices.namespace(path.uuid)? {
                return Ok(nvme::is_multipath(sys, &disk.block)?);
            }
        }
        Ok(false)
    }
}
