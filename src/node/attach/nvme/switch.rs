//! Switches the connections of a pool to a new login, without a pause of I/O. Each controller gets a successor as a second path, and is
//! deleted only when that leads to all its namespaces. After a crash, the next attempt finds both and goes on.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use zvolt_kernel::keyring;
use zvolt_kernel::nvme::{self, Controller};

use super::gates::Purpose;
use super::{connection, disconnect, in_flight, refused};
use crate::model::login::{Login, tls_subsystem};
use crate::model::names;
use crate::model::subsystem::Subsystem;
use crate::node::devices::request_size::{limit_new_paths, limit_waiting_requests};
use crate::node::observe::any_live;
use crate::node::{Error, Node, PoolLogin};
use crate::ops::Timeline;

/// The time limit for the waits of one subsystem.
pub(crate) const LIMIT: Duration = Duration::from_secs(20);

impl Node {
    /// Makes the kernel split large requests before it chooses their path. Many kernels fail the rest of a request that a path has split if
    /// that path is deleted meanwhile. Returns whether any connection to the pool has to switch. Blocks.
    pub fn prepare_switch(&self, pool: u64) -> Result<bool, Error> {
        let (switch, mut is_needed) = (Switch::new(self, pool)?, false);
        for nqn in switch.subsystems() {
            if !switch.controllers(&nqn)?.old.is_empty() {
                limit_waiting_requests(&self.config.roots.sys, &nqn)?;
                is_needed = true;
            }
        }
        Ok(is_needed)
    }

    /// Makes all connections to a pool use its newest login. Returns the host NQN of that login. Blocks.
    pub fn switch_login(self: &Arc<Self>, pool: u64) -> Result<String, Error> {
        let (switch, mut outcome) = (Switch::new(self, pool)?, Ok(()));
        for nqn in switch.subsystems() {
            match switch.run(&nqn) {
                Ok(lost) => lost
                    .into_iter()
                    .for_each(|portal| self.restore_paths_through(portal)),
                Err(error) => outcome = Err(error),
            }
        }
        outcome?;
        switch.remove_old_tls_keys()?;
        Ok(switch.host_nqn)
    }
}

struct Switch<'a> {
    node: &'a Node,
    pool: u64,
    login: PoolLogin,
    host_nqn: String,
}

/// The controllers of a subsystem, by their login.
pub(crate) struct Controllers {
    pub(crate) old: Vec<Controller>,
    pub(crate) new: Vec<Controller>,
}

impl Controllers {
    /// `host_nqn` is that of the newest login. Controllers that use no login are left out.
    pub(crate) fn sort(all: Vec<Controller>, host_nqn: &str) -> Self {
        let with_logins = all
            .into_iter()
            .filter(|c| Login::node_in(&c.host_nqn).is_some());
        let (new, old) = with_logins.partition(|c| c.host_nqn == host_nqn);
        Self { old, new }
    }
}

/// Without a working path, the successor would get requests before their size is limited. So we wait for the kernel to reconnect,
/// unless that may never happen: the old login is revoked, or TLS is the very thing that does not work.
pub(crate) fn awaits_reconnect(old: &[Controller], login: &PoolLogin, host_nqn: &str) -> bool {
    let leaves_tls = !names::has_tls(host_nqn) && old.iter().all(|c| names::has_tls(&c.host_nqn));
    !leaves_tls && !login.is_only
}

impl<'a> Switch<'a> {
    fn new(node: &'a Node, pool: u64) -> Result<Self, Error> {
        let unknown = || Error::unavailable("the pool's storage host is not listed any more");
        let login = node.logins.login_of(pool).ok_or_else(unknown)?;
        let host_nqn = login.login.host_nqn(names::node_of(&node.host.nqn));
        Ok(Self {
            node,
            pool,
            login,
            host_nqn,
        })
    }

    fn check_is_newest(&self) -> Result<(), Error> {
        match self.node.logins.login_of(self.pool).as_ref() == Some(&self.login) {
            true => Ok(()),
            false => Err(Error::aborted("a newer key has arrived")),
        }
    }

    fn subsystems(&self) -> BTreeSet<String> {
        // A connect that has taken an older login is either still at work, or has indexed its controller. So read these in this order.
        let mut subsystems = BTreeSet::from_iter(self.node.gates.busy());
        subsystems.extend(self.node.devices.connected_subsystems());
        subsystems.retain(|nqn| Subsystem::parse(nqn).and_then(|s| s.pool()) == Some(self.pool));
        subsystems
    }

    fn controllers(&self, nqn: &str) -> Result<Controllers, Error> {
        Ok(Controllers::sort(
            self.node.devices.controllers(nqn)?,
            &self.host_nqn,
        ))
    }

    /// The deletion of an old controller would keep a slow pool's requests waiting until their timeout, even if the pool recovers.
    fn check_answers_promptly(&self, nqn: &str) -> Result<(), Error> {
        let sys = &self.node.config.roots.sys;
        let mut paths = Vec::new();
        for controller in self.controllers(nqn)?.old {
            paths.extend(nvme::paths_of(sys, &controller.name)?);
        }
        match in_flight::is_any_slow(sys, paths.iter()) {
            true => Err(Error::unavailable(format!(
                "the pool of {nqn} is slow or hangs"
            ))),
            false => Ok(()),
        }
    }

    /// Switches one subsystem. Returns the portals whose paths were down, and so have no successor yet.
    fn run(&self, nqn: &str) -> Result<Vec<SocketAddr>, Error> {
        self.check_answers_promptly(nqn)?;
        let (node, deadline) = (self.node, Instant::now() + LIMIT);
        let _alone = node.gates.enter(nqn, Purpose::Replace, deadline)?;
        self.check_is_newest()?;
        let Controllers { old, new } = self.controllers(nqn)?;
        if old.is_empty() {
            return Ok(Vec::new());
        }
        let offered = node.logins.portals_of(&self.login.host, nqn);
        let is_down = !any_live(&old) && !any_live(&new);
        let sys = &node.config.roots.sys;
        let is_empty =
            |c: &Controller| nvme::paths_of(sys, &c.name).is_ok_and(|paths| paths.is_empty());
        if is_down && old.iter().chain(&new).all(is_empty) {
            // Without a namespace, there is no data to lose. The next connect uses the new login.
            disconnect::disconnect(node, &old)?;
            node.logins.repeat_offers(&self.login.host);
            return Ok(Vec::new());
        }
        if offered.is_empty() && is_down {
            // The node was probably fenced, and kernels before 6.12 would keep these controllers for ever.
            refused::delete_controllers(node, &old)?;
        }
        if offered.is_empty() || (is_down && awaits_reconnect(&old, &self.login, &self.host_nqn)) {
            return Err(Error::unavailable(format!(
                "{nqn} cannot be reached at the moment"
            )));
        }
        let volume = Subsystem::parse(nqn).and_then(|s| s.handle());
        node.run_operation(
            "node.switch-key",
            volume.unwrap_or_default(),
            deadline,
            |timeline| {
                // Keep requests off the new paths until their size is limited there.
                nvme::use_one_path(sys, nqn)?;
                let replaced = self.replace(nqn, (&old, &offered), deadline, timeline);
                let Controllers { old, new } = self.controllers(nqn)?;
                if matches!((old.len(), new.len()), (0, 2..) | (2.., 0)) {
                    nvme::use_all_paths(sys, nqn)?;
                }
                replaced
            },
        )
    }

    fn replace(
        &self,
        nqn: &str,
        (old, offered): (&[Controller], &[SocketAddr]),
        deadline: Instant,
        timeline: &mut Timeline,
    ) -> Result<Vec<SocketAddr>, Error> {
        let (mut lost, mut last_error) = (Vec::new(), None);
        for controller in old {
            // An address that the host no longer offers is replaced by its first one.
            let portal = plain_portal(controller, offered).or(offered.first().copied());
            let connect = || portal.map_or(Ok(()), |portal| self.connect(nqn, portal, deadline));
            match timeline.step("successor.connect", connect) {
                Err(error) if controller.state != "live" => {
                    lost.extend(portal);
                    last_error = Some(error);
                }
                connected => connected?,
            }
        }
        let successors = self.controllers(nqn)?.new;
        if successors.is_empty() {
            return Err(last_error
                .unwrap_or_else(|| Error::unavailable("the new connection is gone again")));
        }
        let events = self.node.devices.watch_controllers(nqn);
        for successor in &successors {
            // This fails unless the controller is live, and has a path to every namespace.
            let limit =
                || limit_new_paths(&self.node.config.roots, &successor.name, &events, deadline);
            timeline.step("queue.bound", limit)?;
        }
        // The connects may have taken seconds.
        self.check_answers_promptly(nqn)?;
        timeline.step("predecessor.delete", || {
            disconnect::disconnect(self.node, old)
        })?;
        if !lost.is_empty() {
            self.node.logins.repeat_offers(&self.login.host);
        }
        Ok(lost)
    }

    fn connect(&self, nqn: &str, portal: SocketAddr, deadline: Instant) -> Result<(), Error> {
        let identity = connection::identity_of(self.node, &self.login, (nqn, portal))?;
        connection::connect_with_any_queues(self.node, nqn, identity, deadline)
    }

    fn remove_old_tls_keys(&self) -> Result<(), Error> {
        let subsystem = tls_subsystem(self.pool);
        let hosts = keyring::hosts_of(&subsystem)?;
        // A stage may have added the key of an even newer login.
        self.check_is_newest()?;
        for host in hosts.iter().filter(|host| **host != self.host_nqn) {
            if Login::node_in(host) == Login::node_in(&self.host_nqn) {
                keyring::remove(host, &subsystem)?;
            }
        }
        Ok(())
    }
}

/// The offered portal that a controller leads to. It keeps the scope of a link-local address, which differs from machine to machine.
pub(crate) fn plain_portal(controller: &Controller, offered: &[SocketAddr]) -> Option<SocketAddr> {
    let mut portal = controller.portal()?;
    let has_tls = names::has_tls(&controller.host_nqn);
    let is_same = |plain: &&SocketAddr| {
        plain.ip() == portal.ip() && (has_tls || plain.port() == portal.port())
    };
    portal.set_port(offered.iter().find(is_same)?.port());
    Some(portal)
}
