//! Deletes the controllers that a move or a failover has left behind. The kernel would reconnect them for ever if their host is dead, if
//! they use TLS, or before Linux 6.12. A live controller stays, unless its host does not remove a namespace that has failed over.

use std::iter;
use std::time::Instant;

use uuid::Uuid;
use zvolt_kernel::block;
use zvolt_kernel::nvme::{self, Controller, NamespacePath};

use super::disconnect::disconnect;
use super::gates::Purpose;
use super::in_flight;
use crate::model::authentication::Guest;
use crate::model::subsystem::Subsystem;
use crate::node::devices::layer;
use crate::node::devices::request_size::limit_disk;
use crate::node::relocations::{ByVolume, NamespaceName};
use crate::node::{Error, Node};

/// A controller, and where it leads.
pub(crate) struct Connection {
    pub(crate) controller: Controller,
    pub(crate) paths: Vec<NamespacePath>,
    /// The storage hosts that have its address. There are none if its host is not listed.
    pub(crate) hosts: Vec<String>,
}

impl Connection {
    fn is_live(&self) -> bool {
        self.controller.state == "live"
    }

    fn is_pooled(&self) -> bool {
        Subsystem::parse(&self.controller.subsystem_nqn).is_some_and(|s| s.has_many_volumes())
    }

    /// Whether it has a path to the namespace that neither serves nor fails its requests.
    fn stalls(&self, namespace: &NamespaceName, is_slow: impl Fn(&NamespacePath) -> bool) -> bool {
        let serves = |path: &NamespacePath| self.is_live() && path.is_optimized && !is_slow(path);
        namespace.nqn == self.controller.subsystem_nqn
            && self
                .paths
                .iter()
                .any(|path| path.uuid == namespace.uuid && !serves(path))
    }

    fn may_lead_to(&self, hosts: &[String]) -> bool {
        hosts
            .iter()
            .any(|host| self.hosts.is_empty() || self.hosts.contains(host))
    }

    /// Whether it keeps requests waiting for a volume that has failed over. A pooled one takes its other volumes with it, so
    /// its host must be off, unless it is dead and has no others.
    pub(crate) fn is_lost(
        &self,
        list: &ByVolume,
        is_slow: impl Fn(&NamespacePath) -> bool,
    ) -> bool {
        let has_failed_over = |path: &NamespacePath| {
            list.values()
                .flat_map(|known| &known.lost)
                .any(|lost| lost.uuid == path.uuid)
        };
        let is_shared =
            self.is_pooled() && (self.is_live() || !self.paths.iter().all(has_failed_over));
        list.values().any(|known| {
            let is_off = self.may_lead_to(&known.hosts_off);
            // If a host that was declared off still serves, a pod would go on writing to the copy that was given up.
            let is_unfit = |path: &NamespacePath| (is_off && !self.is_pooled()) || is_slow(path);
            (!is_shared || is_off)
                && known
                    .lost
                    .as_ref()
                    .is_some_and(|lost| self.stalls(lost, is_unfit))
        })
    }

    /// Whether it is down, and has a paused path to a disk that no live connection has. A write cache that is lost during a move leads to that.
    pub(crate) fn strands_a_disk(&self, all: &[Self]) -> bool {
        let is_last = |path: &NamespacePath| {
            all.iter()
                .filter(|other| other.is_live())
                .flat_map(|other| &other.paths)
                .all(|other| other.uuid != path.uuid)
        };
        !self.is_live()
            && self
                .paths
                .iter()
                .any(|path| !path.is_optimized && is_last(path))
    }

    /// Whether its host has nothing to serve through it any more, and no disk depends on it. `all` are the connections of its subsystem.
    pub(crate) fn is_useless(
        &self,
        all: &[Self],
        list: &ByVolume,
        is_unused: impl Fn(Uuid) -> bool,
    ) -> bool {
        let kept = || {
            list.values()
                .filter_map(|known| Some((known.kept.as_ref()?, &known.hosts)))
                .filter(|(kept, _)| kept.nqn == self.controller.subsystem_nqn)
        };
        let is_dispensable = |path: &NamespacePath| {
            let mut working = all
                .iter()
                .filter(|other| other.is_live())
                .flat_map(|other| &other.paths);
            working.any(|other| other.uuid == path.uuid && other.is_optimized)
                || (kept().all(|(kept, _)| kept.uuid != path.uuid)
                    && (!path.is_optimized || is_unused(path.uuid)))
        };
        !self.is_live()
            && (is_guest(&self.controller) || !self.is_pooled())
            && !kept().any(|(_, hosts)| self.may_lead_to(hosts))
            && self.paths.iter().all(is_dispensable)
    }
}

pub(crate) fn is_guest(controller: &Controller) -> bool {
    Guest::in_host_nqn(&controller.host_nqn).is_some()
}

impl Node {
    /// Returns whether more controllers may be left behind without a change of `list`. Blocks.
    pub(in crate::node) fn tidy_controllers(&self, list: &ByVolume) -> Result<bool, Error> {
        let (mut concerned, mut outcome) = (Vec::new(), Ok(()));
        for known in list.values() {
            if let Some(kept) = &known.kept {
                concerned.push(kept.nqn.clone());
                // Large requests must have ended before a move removes their path, as in a switch of keys. So we limit them early.
                if let Some(disk) = self.devices.namespace(kept.uuid)? {
                    outcome = outcome
                        .and(limit_disk(&self.config.roots.sys, &disk.block).map_err(Error::from));
                }
            }
            if let Some(lost) = &known.lost
                && self.devices.namespace(lost.uuid)?.is_some()
            {
                concerned.push(lost.nqn.clone());
                outcome = outcome.and(self.tidy_subsystem(&lost.nqn));
            }
        }
        for nqn in self.devices.connected_subsystems() {
            let controllers = self.devices.controllers(&nqn)?;
            if controllers.iter().any(is_guest) {
                concerned.push(nqn.clone());
            }
            if concerned.contains(&nqn) && controllers.iter().any(|c| c.state != "live") {
                outcome = outcome.and(self.tidy_subsystem(&nqn));
            }
        }
        outcome.map(|()| !concerned.is_empty())
    }

    fn tidy_subsystem(&self, nqn: &str) -> Result<(), Error> {
        // A lost controller is deleted even without the gate, because a stage may hold that while it waits for the dead host.
        let alone = self.gates.enter(nqn, Purpose::Replace, Instant::now());
        let (list, mut all) = (self.relocations.list().unwrap_or_default(), Vec::new());
        for controller in self.devices.controllers(nqn)? {
            all.push(Connection {
                paths: nvme::paths_of(&self.config.roots.sys, &controller.name)?,
                hosts: controller
                    .portal()
                    .map(|portal| self.logins.names_at(portal.ip()))
                    .unwrap_or_default(),
                controller,
            });
        }
        let is_unused = |uuid| self.is_disk_unused(uuid).unwrap_or(false);
        let sys = &self.config.roots.sys;
        let is_slow = |path: &NamespacePath| in_flight::is_any_slow(sys, iter::once(path));
        for connection in &all {
            let controller = &connection.controller;
            if connection.is_lost(&list, is_slow) {
                tracing::warn!(
                    controller = controller.name,
                    subsystem = nqn,
                    "a volume has failed over from its host: its pods get I/O errors and must be restarted"
                );
                in_flight::give_up(sys, controller, &connection.paths)?;
            } else if alone.is_ok() && connection.is_useless(&all, &list, is_unused) {
                tracing::info!(
                    controller = controller.name,
                    subsystem = nqn,
                    "its volumes have left its host, so it is deleted"
                );
            } else if alone.is_ok()
                && connection.strands_a_disk(&all)
                && let Some(live) = all.iter().find(|other| other.is_live())
                && self.keeps_only_replaced_disks(controller, &live.controller)?
            {
                self.drop_for_successor(controller, &live.controller)?;
                continue;
            } else {
                continue;
            }
            disconnect(self, std::slice::from_ref(controller))?;
        }
        Ok(())
    }

    /// Whether a namespace is neither mounted nor published as a raw device.
    pub(super) fn is_disk_unused(&self, uuid: Uuid) -> Result<bool, Error> {
        let roots = &self.config.roots;
        let Some(disk) = self.devices.namespace(uuid)? else {
            return Ok(true);
        };
        let Some(device) = block::number(&roots.sys, &disk.block)? else {
            return Ok(true);
        };
        let device = layer::number_above(&roots.sys, &disk.block)?.unwrap_or(device);
        Ok(self.observer().binds_of(device)?.is_empty()
            && !layer::is_held(&roots.sys, &roots.dev, &disk.block)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::relocations::Relocation;
    use crate::node::tests::fixtures::{controller, own_nqn, pooled_nqn};

    const UUID: Uuid = Uuid::from_u128(1);

    /// A connection with one path. Only host `a` has the pool that is in the NQN.
    fn connection(nqn: &str, host: &str, state: &str, is_optimized: bool) -> Connection {
        let mut controller = Controller {
            subsystem_nqn: nqn.into(),
            ..controller(state)
        };
        if host != "a" {
            controller.host_nqn = Guest { pool: 8 }.host_nqn(&controller.host_nqn, nqn, None);
        }
        Connection {
            controller,
            paths: vec![NamespacePath {
                disk: "nvme0c0n1".into(),
                uuid: UUID,
                is_optimized,
            }],
            hosts: vec![host.into()],
        }
    }

    fn name(nqn: &str) -> Option<NamespaceName> {
        Some(NamespaceName {
            nqn: nqn.into(),
            uuid: UUID,
        })
    }

    #[test]
    fn volume_move_deletes_only_controllers_that_nothing_needs() {
        let (own, pooled) = (own_nqn("v"), pooled_nqn());
        for (nqn, host, state, other_serves, is_useless) in [
            (&own, "a", "connecting", true, true),
            (&own, "a", "connecting", false, false),
            (&own, "a", "live", true, false),
            (&own, "b", "connecting", true, false),
            (&pooled, "a", "connecting", true, false),
            (&pooled, "c", "connecting", true, true),
        ] {
            let known = Relocation {
                kept: name(nqn),
                hosts: vec!["b".into()],
                ..Relocation::default()
            };
            let all = [
                connection(nqn, host, state, true),
                connection(nqn, "b", "live", other_serves),
            ];
            let list = ByVolume::from([("v".into(), known)]);
            assert_eq!(
                all[0].is_useless(&all, &list, |_| true),
                is_useless,
                "{nqn} {host} {state}"
            );
        }
        let ended = connection(&pooled, "b", "connecting", true);
        for is_unused in [false, true] {
            assert_eq!(
                ended.is_useless(&[], &ByVolume::new(), |_| is_unused),
                is_unused
            );
        }
    }

    #[test]
    fn replica_failover_ends_a_shared_connection_only_if_its_host_is_off() {
        for (nqn, state, off, is_lost) in [
            (own_nqn("v"), "connecting", None, true),
            (own_nqn("v"), "live", Some("a"), true),
            (own_nqn("v"), "live", None, false),
            (pooled_nqn(), "live", Some("a"), false),
            (own_nqn("v"), "live but slow", None, true),
            (pooled_nqn(), "live but slow", None, false),
            (pooled_nqn(), "live but slow", Some("a"), true),
            (pooled_nqn(), "connecting", None, false),
            (pooled_nqn(), "connecting", Some("c"), false),
            (pooled_nqn(), "connecting", Some("a"), true),
        ] {
            let known = Relocation {
                lost: name(&nqn),
                hosts_off: Vec::from_iter(off.map(String::from)),
                ..Relocation::default()
            };
            let list = ByVolume::from([("v".into(), known)]);
            let mut connection = connection(&nqn, "a", state.trim_end_matches(" but slow"), true);
            if connection.is_pooled() {
                assert_eq!(
                    connection.is_lost(&list, |_| false),
                    state == "connecting",
                    "alone"
                );
                connection.paths.push(NamespacePath {
                    disk: "nvme0c0n2".into(),
                    uuid: Uuid::from_u128(2),
                    is_optimized: true,
                });
            }
            assert_eq!(
                connection.is_lost(&list, |_| state.ends_with("slow")),
                is_lost,
                "{nqn} {state} {off:?}"
            );
        }
    }
}
