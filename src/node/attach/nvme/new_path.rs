//! Gives a disk a path to the storage host to which its volume moves. Nothing here reads the disk, because all its paths may be paused.

use std::time::{Duration, Instant};

use zvolt_kernel::nvme;

use super::connection::{self, Entrance};
use super::gates::Purpose;
use crate::model::subsystem::pool_with_keys;
use crate::node::devices::request_size::{limit_disk, limit_paths};
use crate::node::observe::any_live;
use crate::node::relocations::{PathRequest, Relocations};
use crate::node::{Error, Logins, Node};

/// How often we look for the path. The kernel sends no uevent for it.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long the target may take to list its namespaces.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

impl Node {
    /// Makes sure that a namespace has a live path to `host`. Returns false if this node has no disk for it. Blocks.
    pub(crate) fn confirm_path(
        &self,
        host: &str,
        asked: &PathRequest,
        deadline: Instant,
    ) -> Result<bool, Error> {
        let (sys, nqn) = (&self.config.roots.sys, &asked.namespace.nqn);
        let _entered = self.gates.enter(nqn, Purpose::Connect, deadline)?;
        // After the loss of a write cache, a disk with the old ID must go, and needs no path.
        let found = self.devices.namespace(asked.namespace.uuid)?;
        let Some(disk) = found.filter(|disk| disk.nsid == asked.nsid) else {
            return Ok(false);
        };
        if !self.devices.blocks(&asked.volume).contains(&disk.block)
            || nvme::subsystem_of(sys, &disk.block)?.is_none_or(|found| found.nqn != *nqn)
        {
            return Err(Error::failed_precondition(
                "the namespace belongs to another volume or subsystem",
            ));
        }
        if !nvme::is_multipath(sys, &disk.block)? {
            return Err(Error::failed_precondition(
                "its kernel has no native NVMe multipath: boot it with nvme_core.multipath=Y, or stop the pod",
            ));
        }
        // The new host may be of a version that changes `sync` without asking this node.
        self.disk_settings
            .keep_flushes(&asked.volume, &disk, deadline)?;
        let outcome =
            self.run_operation("node.confirm-path", &asked.volume, deadline, |timeline| {
                timeline.step("queue.bound", || limit_disk(sys, &disk.block))?;
                timeline.step("path.await", || {
                    self.await_path(host, asked, &disk, deadline)
                })
            });
        self.relocations.has_work.notify_one();
        outcome.map(|()| true)
    }

    fn await_path(
        &self,
        host: &str,
        asked: &PathRequest,
        disk: &nvme::Namespace,
        deadline: Instant,
    ) -> Result<(), Error> {
        let (roots, nqn) = (&self.config.roots, asked.namespace.nqn.as_str());
        let entrance = Entrance::of_path(asked);
        let (events, mut has_rescanned) = (self.devices.watch_controllers(nqn), false);
        while Instant::now() < deadline {
            let mut controllers = entrance.controllers(self)?;
            if must_connect(&controllers, asked) {
                check_may_serve(&self.logins, &self.relocations, host, asked, deadline)?;
                let identity = connection::identity_for(self, entrance, asked.portal, deadline)?;
                connection::connect_with_any_queues(self, nqn, identity, deadline)?;
            }
            controllers.retain(|c| c.state == "live");
            let mut is_complete = !controllers.is_empty();
            for controller in &controllers {
                // The state and the path in sysfs can be out of date, so we ask the target too.
                is_complete &= nvme::has_path(&roots.sys, &controller.name, &disk.block)?
                    && nvme::active_namespaces(&roots.dev, &controller.name, ANSWER_TIMEOUT)
                        .is_ok_and(|active| active.contains(&disk.nsid));
            }
            if is_complete {
                for controller in &controllers {
                    limit_paths(roots, &controller.name, [disk.nsid], &events, deadline)?;
                }
                // A further path of a disk has no uevent.
                self.devices.note_scan(nqn);
                return Ok(());
            }
            has_rescanned = has_rescanned || self.observer().rescan(&controllers)?;
            events.wait(Instant::now() + POLL_INTERVAL);
        }
        Err(Error::deadline_exceeded(format!(
            "no path through {} has appeared: {}",
            asked.portal,
            zvolt_kernel::kmsg::quote(&["nvme"])
        )))
    }
}

/// A controller that has lost its connection may hold the last path of a disk. So we wait until it is back, or is refused.
pub(crate) fn must_connect(controllers: &[nvme::Controller], asked: &PathRequest) -> bool {
    !any_live(controllers)
        && !controllers
            .iter()
            .any(|c| connection::leads_to(c, asked.portal))
}

/// A host may serve the subsystems of its own pools, and those that the controller names. Its request can arrive before that word.
pub(crate) fn check_may_serve(
    logins: &Logins,
    relocations: &Relocations,
    host: &str,
    asked: &PathRequest,
    deadline: Instant,
) -> Result<(), Error> {
    let pool = pool_with_keys(&asked.namespace.nqn, asked.guest);
    let login = logins.wait_for_pool(pool, asked.portal.ip(), deadline)?;
    let is_named = || {
        relocations.wait_for(deadline, |list| {
            list.get(&asked.volume).is_some_and(|known| {
                known.kept.as_ref() == Some(&asked.namespace)
                    && known.hosts.iter().any(|named| named == host)
            })
        })
    };
    match login.host == host && (asked.guest.is_none() || is_named()) {
        true => Ok(()),
        false => Err(Error::failed_precondition(
            "the controller has not told the node that this host may serve the volume",
        )),
    }
}
