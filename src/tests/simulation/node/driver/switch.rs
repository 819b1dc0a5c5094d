//! Switches the connections of a pool to a new login. Mirrors `node/attach/nvme/switch.rs`.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Instant;

use zvolt_kernel::nvme::Controller;

use super::Driver;
use crate::model::names;
use crate::model::subsystem::Subsystem;
use crate::node::decisions::any_live;
use crate::node::decisions::connection::initiator_of;
use crate::node::decisions::gates::Purpose;
use crate::node::decisions::switch::{Controllers, LIMIT, awaits_reconnect, plain_portal};
use crate::node::{Error, PoolLogin};
use crate::ops::clock;
use crate::tests::simulation::node::kernel::nvme::number_of;

pub(super) struct Switch<'a> {
    driver: &'a Driver,
    pool: u64,
    login: PoolLogin,
    host_nqn: String,
}

impl<'a> Switch<'a> {
    pub(super) fn new(driver: &'a Driver, pool: u64) -> Result<Self, Error> {
        let unknown = || Error::unavailable("the pool's storage host is not listed any more");
        let login = driver.logins.login_of(pool).ok_or_else(unknown)?;
        let host_nqn = login.login.host_nqn(names::node_of(&driver.host_nqn));
        Ok(Self {
            driver,
            pool,
            login,
            host_nqn,
        })
    }

    pub(super) fn is_needed(&self) -> bool {
        self.subsystems()
            .iter()
            .any(|nqn| !self.controllers(nqn).old.is_empty())
    }

    pub(super) fn run_all(self) -> Result<String, Error> {
        let mut outcome = Ok(());
        for nqn in self.subsystems() {
            outcome = self.run(&nqn).and(outcome);
        }
        outcome?;
        self.check_is_newest()?;
        Ok(self.host_nqn)
    }

    fn subsystems(&self) -> BTreeSet<String> {
        let mut subsystems = BTreeSet::from_iter(self.driver.gates.busy());
        let state = self.driver.kernel.state();
        subsystems.extend(state.nvme.controllers.values().map(|c| c.nqn.clone()));
        subsystems.retain(|nqn| Subsystem::parse(nqn).and_then(|s| s.pool()) == Some(self.pool));
        subsystems
    }

    fn controllers(&self, nqn: &str) -> Controllers {
        Controllers::sort(
            self.driver.kernel.state().nvme.controllers_of(nqn),
            &self.host_nqn,
        )
    }

    fn check_is_newest(&self) -> Result<(), Error> {
        match self.driver.logins.login_of(self.pool).as_ref() == Some(&self.login) {
            true => Ok(()),
            false => Err(Error::aborted("a newer key has arrived")),
        }
    }

    fn check_answers_promptly(&self, nqn: &str) -> Result<(), Error> {
        let old = self.controllers(nqn).old;
        match old
            .iter()
            .any(|c| self.driver.is_slow(number_of(c), |_| true))
        {
            true => Err(Error::unavailable("the pool is slow or hangs")),
            false => Ok(()),
        }
    }

    fn run(&self, nqn: &str) -> Result<(), Error> {
        self.check_answers_promptly(nqn)?;
        let driver = self.driver;
        let deadline = clock::now() + LIMIT;
        let _alone = driver.gates.enter(nqn, Purpose::Replace, deadline)?;
        self.check_is_newest()?;
        let Controllers { old, new } = self.controllers(nqn);
        let is_down = !any_live(&old) && !any_live(&new);
        let is_empty =
            |c: &Controller| driver.kernel.state().nvme.paths_of(number_of(c)).is_empty();
        if old.is_empty() || (is_down && old.iter().chain(&new).all(is_empty)) {
            driver.disconnect(old.iter().map(number_of), "it had an old login and no disk");
            return Ok(());
        }
        let offered = driver.logins.portals_of(&self.login.host, nqn);
        if offered.is_empty() || (is_down && awaits_reconnect(&old, &self.login, &self.host_nqn)) {
            return Err(Error::unavailable(format!(
                "{nqn} cannot be reached at the moment"
            )));
        }
        self.replace(nqn, &old, &offered, deadline)
    }

    fn replace(
        &self,
        nqn: &str,
        old: &[Controller],
        offered: &[SocketAddr],
        deadline: Instant,
    ) -> Result<(), Error> {
        let driver = self.driver;
        for controller in old {
            let portal = plain_portal(controller, offered).unwrap_or(offered[0]);
            let initiator = initiator_of(&driver.host_nqn, &self.login, portal);
            let connected = initiator.and_then(|initiator| driver.connect(nqn, initiator));
            if controller.state == "live" {
                connected?;
            }
        }
        let successors = self.controllers(nqn).new;
        if successors.is_empty() {
            return Err(Error::unavailable("there is no new connection"));
        }
        for number in successors.iter().map(number_of) {
            driver.wait_for("the paths of the new connection", deadline, |state| {
                let has_path = |nsid| {
                    state
                        .nvme
                        .disks
                        .values()
                        .any(|disk| disk.nsid == nsid && disk.paths.contains_key(&number))
                };
                state
                    .nvme
                    .active_namespaces(number)?
                    .into_iter()
                    .all(has_path)
                    .then_some(())
            })?;
        }
        self.check_answers_promptly(nqn)?;
        driver.disconnect(old.iter().map(number_of), "it had an old login");
        Ok(())
    }
}
