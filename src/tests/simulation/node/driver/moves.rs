//! Follows volumes to other hosts. Mirrors `new_path.rs` and `left_behind.rs` in `node/attach/nvme/`, and `node/relocations.rs`.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use uuid::Uuid;
use zvolt_kernel::nvme::Controller;

use super::Driver;
use crate::model::authentication::Guest;
use crate::model::publish::SharedTarget;
use crate::node::Error;
use crate::node::decisions::connection::{Entrance, initiator_for};
use crate::node::decisions::gates::Purpose;
use crate::node::decisions::left_behind::Connection;
use crate::node::decisions::new_path::{check_may_serve, must_connect};
use crate::node::relocations::{ByVolume, PathRequest};
use crate::ops::clock;
use crate::tests::simulation::node::kernel::State;
use crate::tests::simulation::node::kernel::mounts::{Backing, Filesystem, reaches_server};
use crate::tests::simulation::node::kernel::nvme::number_of;
use crate::tests::simulation::storage;

/// A request that takes longer is slow.
const PROMPT: Duration = Duration::from_secs(3);

impl Driver {
    pub(super) fn confirm_path(
        &self,
        host: &str,
        asked: &PathRequest,
        deadline: Instant,
    ) -> Result<bool, Error> {
        let nqn = &asked.namespace.nqn;
        let _entered = self.gates.enter(nqn, Purpose::Connect, deadline)?;
        let state = self.kernel.state();
        let found = state.nvme.find(asked.namespace.uuid);
        let Some((number, disk)) = found.filter(|(_, disk)| disk.nsid == asked.nsid) else {
            return Ok(false);
        };
        if disk.nqn != *nqn || !state.disks_of(&asked.volume).contains_key(&number) {
            return Err(Error::failed_precondition(
                "the namespace belongs to another volume or subsystem",
            ));
        }
        drop(state);
        let outcome = self.await_path(host, asked, number, deadline);
        self.relocations.has_work.notify_one();
        outcome.map(|()| true)
    }

    fn await_path(
        &self,
        host: &str,
        asked: &PathRequest,
        disk: u32,
        deadline: Instant,
    ) -> Result<(), Error> {
        let entrance = Entrance::of_path(asked);
        let look = |state: &mut State| {
            let mut controllers = self.controllers(state, entrance);
            if must_connect(&controllers, asked) {
                return (clock::now() < deadline).then_some(false);
            }
            controllers.retain(|c| c.state == "live");
            let paths = &state.nvme.disks.get(&disk)?.paths;
            let has_path = |number| {
                paths.contains_key(&number)
                    && state
                        .nvme
                        .active_namespaces(number)
                        .is_some_and(|active| active.contains(&asked.nsid))
            };
            (!controllers.is_empty() && controllers.iter().map(number_of).all(has_path))
                .then_some(true)
        };
        while !self.wait_for("the new path", deadline, look)? {
            check_may_serve(&self.logins, &self.relocations, host, asked, deadline)?;
            let initiator = initiator_for(
                &self.host_nqn,
                &self.logins,
                entrance,
                asked.portal,
                deadline,
            )?;
            self.connect(entrance.nqn, initiator)?;
        }
        Ok(())
    }

    /// Whether the mount at this place is from before a failover.
    pub(super) fn is_lost_share(&self, volume: &str, place: &str) -> bool {
        let list = self.relocations.list().unwrap_or_default();
        self.kernel
            .state()
            .mounted(volume, place)
            .is_some_and(|(_, found)| is_lost(found, &list))
    }

    pub(super) fn shut_down_lost_shares(&self, list: &ByVolume) -> bool {
        let state = self.kernel.state();
        let is_deserted = |target: &SharedTarget| {
            let has_server = |other: &&Filesystem| matches!(&other.backing, Backing::Share(own) if own.server == target.server);
            let listens = reaches_server(self.kernel.node, target)
                && storage::at(target.server.ip()).is_some_and(|host| host.serves_nfs());
            !listens
                && state
                    .filesystems
                    .values()
                    .filter(has_server)
                    .all(|other| is_lost(other, list))
        };
        let mut due = Vec::new();
        let mut is_any_left = false;
        for (number, found) in &state.filesystems {
            if let Backing::Share(target) = &found.backing
                && found.failure.is_none()
                && is_lost(found, list)
            {
                match !list[&found.volume].hosts_off.is_empty() || is_deserted(target) {
                    true => due.push(*number),
                    false => is_any_left = true,
                }
            }
        }
        drop(state);
        for number in due {
            self.kernel.change(|state| {
                if let Some(found) = state.filesystems.get_mut(&number) {
                    found.shut_down("stale: shut down by the driver after a failover");
                }
            });
        }
        is_any_left
    }

    pub(super) fn tidy_controllers(&self, list: &ByVolume) -> bool {
        let state = self.kernel.state();
        let controllers = || state.nvme.controllers.values();
        let lost = list.values().filter_map(|known| known.lost.as_ref());
        let lost = lost.filter(|lost| state.nvme.find(lost.uuid).is_some());
        let mut due = BTreeSet::from_iter(lost.map(|lost| lost.nqn.clone()));
        let kept = list
            .values()
            .filter_map(|known| Some(&known.kept.as_ref()?.nqn));
        let guests = controllers().filter(|c| Guest::in_host_nqn(&c.initiator.nqn).is_some());
        let moved = Vec::from_iter(kept.chain(guests.map(|c| &c.nqn)));
        let down = controllers().filter(|c| c.id().is_none() && moved.contains(&&c.nqn));
        due.extend(down.map(|c| c.nqn.clone()));
        let is_concerned = !due.is_empty() || !moved.is_empty();
        drop(state);
        due.iter().for_each(|nqn| self.tidy_subsystem(nqn));
        is_concerned
    }

    fn tidy_subsystem(&self, nqn: &str) {
        let alone = self.gates.enter(nqn, Purpose::Replace, clock::now());
        let list = self.relocations.list().unwrap_or_default();
        let controllers = self.kernel.state().nvme.controllers_of(nqn);
        let describe = |controller: Controller| Connection {
            hosts: self.logins.names_at(controller.portal().unwrap().ip()),
            paths: self.kernel.state().nvme.paths_of(number_of(&controller)),
            controller,
        };
        let all = Vec::from_iter(controllers.into_iter().map(describe));
        for connection in &all {
            let number = number_of(&connection.controller);
            if connection.is_lost(&list, |path| self.is_slow(number, |uuid| uuid == path.uuid)) {
                self.disconnect([number], "a volume has failed over from its host");
            } else if alone.is_ok()
                && connection.is_useless(&all, &list, |uuid| self.is_disk_unused(uuid))
            {
                self.disconnect([number], "its volumes have left its host");
            } else if alone.is_ok()
                && connection.strands_a_disk(&all)
                && let Some(live) = all.iter().find(|other| other.controller.state == "live")
                && self
                    .kernel
                    .state()
                    .nvme
                    .has_replaced_all(number_of(&live.controller), number)
            {
                self.disconnect([number], "it kept a disk whose write cache was lost");
            }
        }
    }

    fn is_disk_unused(&self, uuid: Uuid) -> bool {
        let state = self.kernel.state();
        state.nvme.find(uuid).is_none_or(|(disk, _)| {
            state
                .filesystems
                .values()
                .all(|found| found.disk() != Some(disk))
        })
    }

    /// Whether a controller takes too long for a request to one of the chosen disks. Blocks until that is known.
    pub(super) fn is_slow(&self, controller: u32, is_chosen: impl Fn(Uuid) -> bool) -> bool {
        let finished = self.kernel.wait(clock::now() + PROMPT, |state| {
            let mut chosen = state
                .nvme
                .disks
                .values()
                .filter(|disk| is_chosen(disk.uuid));
            chosen
                .all(|disk| !state.nvme.is_stuck(controller, disk))
                .then_some(())
        });
        finished.is_none()
    }
}

fn is_lost(filesystem: &Filesystem, list: &ByVolume) -> bool {
    let lost = list
        .get(&filesystem.volume)
        .and_then(|known| known.lost_share.as_ref());
    matches!(&filesystem.backing, Backing::Share(target) if Some(&target.share) == lost)
}
