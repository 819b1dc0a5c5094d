//! The NVMe host, with native multipath, and with the timeouts that the driver sets by default.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sim;
use uuid::Uuid;
use zvolt_kernel::nvme as sysfs;

use crate::node::decisions::connection::Initiator;
use crate::ops::clock;
use crate::tests::simulation::io::{Answer, Request};
use crate::tests::simulation::network;
use crate::tests::simulation::storage::{self, Connect, Namespace, Refusal, StorageMachine};

const KEEP_ALIVE: Duration = Duration::from_secs(5);
const RECONNECT_DELAY: Duration = Duration::from_secs(2);

/// Controllers and disks have numbers that are never used again.
#[derive(Default)]
pub(crate) struct Nvme {
    node: &'static str,
    pub(crate) controllers: BTreeMap<u32, Controller>,
    pub(crate) disks: BTreeMap<u32, Disk>,
    /// Why each former disk has lost its last path.
    gone: BTreeMap<u32, String>,
    last_number: u32,
}

pub(crate) struct Controller {
    pub(crate) nqn: String,
    pub(crate) initiator: Initiator,
    host: &'static str,
    pub(crate) target: Arc<StorageMachine>,
    link: Link,
}

#[derive(Clone, Copy)]
enum Link {
    /// With its ID at the target. During a stall, also when the keep-alive fails.
    Live(u64, Option<Instant>),
    /// With the time of the next attempt. There is none while nothing has changed since the last one.
    Connecting(Option<Instant>),
}

pub(crate) struct Disk {
    pub(crate) nqn: String,
    pub(crate) nsid: u32,
    pub(crate) uuid: Uuid,
    pub(crate) nguid: [u8; 16],
    pub(crate) size: u64,
    /// For each controller, whether its target has last said that the namespace is accessible.
    pub(crate) paths: BTreeMap<u32, bool>,
    /// A disk gets its device with its first accessible path.
    pub(crate) has_device: bool,
    /// The volume for which the last request was meant, if that still waits.
    queued_for: Option<String>,
}

impl Controller {
    /// Its ID at the target, while it is live.
    pub(crate) fn id(&self) -> Option<u64> {
        match self.link {
            Link::Live(id, _) => Some(id),
            Link::Connecting(_) => None,
        }
    }

    /// Its ID, if a command would get an answer now.
    fn answering(&self, node: &str) -> Option<u64> {
        self.id()
            .filter(|id| network::is_open(node, self.host) && self.target.has_controller(*id))
    }

    fn connect(&mut self, node: &'static str) -> Result<(), Refusal> {
        self.link = Link::Connecting(None);
        if !network::is_open(node, self.host) {
            return Err(Refusal::Silent);
        }
        let id = self.target.connect(Connect {
            node: node.into(),
            portal: self.initiator.portal,
            nqn: self.nqn.clone(),
            host_nqn: self.initiator.nqn.clone(),
            keys: self.initiator.keys.clone(),
        })?;
        self.link = Link::Live(id, None);
        Ok(())
    }

    fn hang_up(&self) {
        if let Some(id) = self.id() {
            self.target.disconnect(id);
        }
    }
}

/// The number in a controller's name.
pub(crate) fn number_of(controller: &sysfs::Controller) -> u32 {
    controller.name["nvme".len()..].parse().unwrap()
}

impl Nvme {
    pub(super) fn new(node: &'static str) -> Self {
        Self {
            node,
            ..Self::default()
        }
    }

    /// Returns the new controller, or `None` if the same connection exists. Its namespaces appear a moment later.
    pub(crate) fn connect(
        &mut self,
        nqn: &str,
        initiator: Initiator,
    ) -> Result<Option<u32>, Refusal> {
        let is_same = |c: &Controller| {
            c.nqn == nqn
                && c.initiator.nqn == initiator.nqn
                && c.initiator.portal == initiator.portal
        };
        if self.controllers.values().any(is_same) {
            return Ok(None);
        }
        let address = initiator.portal.ip();
        let mut controller = Controller {
            nqn: nqn.to_owned(),
            initiator,
            host: network::machine_of(address).ok_or(Refusal::Silent)?,
            target: storage::at(address).ok_or(Refusal::Silent)?,
            link: Link::Connecting(None),
        };
        controller.connect(self.node)?;
        self.last_number += 1;
        sim::note(format_args!(
            "nvme{} is connected to {nqn} on {}",
            self.last_number, controller.host
        ));
        self.controllers.insert(self.last_number, controller);
        Ok(Some(self.last_number))
    }

    pub(crate) fn delete(&mut self, number: u32, why: &str) {
        if let Some(controller) = self.controllers.remove(&number) {
            controller.hang_up();
            let why = format!("nvme{number} to {} was {why}", controller.host);
            sim::note(&why);
            self.remove_paths(number, |_| Some(why.clone()));
        }
    }

    /// Removes the paths of a controller for which there is a reason.
    fn remove_paths(&mut self, controller: u32, reason: impl Fn(&Disk) -> Option<String>) {
        self.disks.retain(|number, disk| {
            if disk.paths.contains_key(&controller)
                && let Some(why) = reason(disk)
            {
                disk.paths.remove(&controller);
                if disk.paths.is_empty() {
                    sim::note(format_args!("disk{number} has lost its last path: {why}"));
                    self.gone.insert(*number, why);
                }
            }
            !disk.paths.is_empty()
        });
    }

    /// Linux tries all the time. The model leaves out the attempts that could only fail like the one before.
    pub(super) fn resume_reconnects(&mut self) {
        for controller in self.controllers.values_mut() {
            if let Link::Connecting(next @ None) = &mut controller.link {
                *next = Some(clock::now() + sim::millis(0..RECONNECT_DELAY.as_millis() as u64));
            }
        }
    }

    /// Returns when the next timer expires.
    pub(super) fn react(&mut self) -> Option<Instant> {
        let mut numbers = Vec::from_iter(self.controllers.keys().copied());
        while !numbers.is_empty() {
            self.tend(numbers.swap_remove(sim::random(0..numbers.len() as u64) as usize));
        }
        let timers = self.controllers.values().filter_map(|c| match c.link {
            Link::Live(_, timer) | Link::Connecting(timer) => timer,
        });
        timers.min()
    }

    fn tend(&mut self, number: u32) {
        let now = clock::now();
        let controller = self.controllers.get_mut(&number).unwrap();
        let is_open = network::is_open(self.node, controller.host);
        match controller.link {
            Link::Live(id, _) if is_open && controller.target.has_controller(id) => {
                controller.link = Link::Live(id, None);
                self.scan(number, id);
            }
            Link::Live(id, end) if !is_open && end.is_none_or(|end| now < end) => {
                controller.link = Link::Live(id, end.or(Some(now + KEEP_ALIVE)));
            }
            Link::Live(..) => {
                sim::note(format_args!("nvme{number} has lost its connection"));
                controller.hang_up();
                controller.link = Link::Connecting(Some(now + RECONNECT_DELAY));
            }
            Link::Connecting(Some(next)) if next <= now => match controller.connect(self.node) {
                Ok(()) => {
                    sim::note(format_args!("nvme{number} has reconnected"));
                    self.tend(number);
                }
                Err(Refusal::Silent) => {}
                Err(Refusal::Rejected(why)) => self.delete(number, &format!("rejected: {why}")),
            },
            Link::Connecting(_) => {}
        }
    }

    fn scan(&mut self, number: u32, id: u64) {
        let controller = &self.controllers[&number];
        let host = controller.host;
        let active = BTreeMap::from_iter(controller.target.namespaces(id));
        self.remove_paths(number, |disk| match active.get(&disk.nsid) {
            None => Some(format!(
                "namespace gone: {host} no longer has ID {}",
                disk.nsid
            )),
            Some(found) if disk.has_identifiers_of(found) => None,
            Some(found) => {
                // Queued requests are sent before the scan, and carry only the ID.
                if found.is_accessible
                    && let Some(volume) = &disk.queued_for
                {
                    check_dataset(volume, found);
                }
                Some(format!(
                    "namespace gone: ID {} has other identifiers on {host}",
                    disk.nsid
                ))
            }
        });
        for (nsid, found) in &active {
            self.add_path(number, *nsid, found);
        }
    }

    /// Adds or updates a path. Linux ignores a namespace that has only some of the identifiers of a disk.
    fn add_path(&mut self, controller: u32, nsid: u32, found: &Namespace) {
        let nqn = &self.controllers[&controller].nqn;
        let has_id = |disk: &Disk| disk.nsid == nsid && disk.nqn == *nqn;
        let is_related =
            |disk: &&mut Disk| has_id(disk) || disk.uuid == found.uuid || disk.nguid == found.nguid;
        match self.disks.values_mut().find(is_related) {
            Some(disk) if has_id(disk) && disk.has_identifiers_of(found) => {
                disk.paths.insert(controller, found.is_accessible);
                if found.is_accessible {
                    disk.has_device = true;
                    disk.size = found.size;
                }
            }
            Some(_) => {}
            None => {
                self.last_number += 1;
                sim::note(format_args!(
                    "disk{} is namespace {nsid} of nvme{controller}, {}",
                    self.last_number, found.dataset
                ));
                let disk = Disk {
                    nqn: nqn.clone(),
                    nsid,
                    uuid: found.uuid,
                    nguid: found.nguid,
                    size: found.size,
                    paths: [(controller, found.is_accessible)].into(),
                    has_device: found.is_accessible,
                    queued_for: None,
                };
                self.disks.insert(self.last_number, disk);
            }
        }
    }

    /// Sends a request that is meant for `volume` through the first path that works.
    pub(crate) fn request(&mut self, number: u32, volume: &str, request: &Request) -> Answer {
        let Some(disk) = self.disks.get_mut(&number) else {
            return Answer::Failed(self.gone[&number].clone());
        };
        let mut usable = disk
            .paths
            .iter()
            .filter(|(_, is_accessible)| **is_accessible);
        let answer = usable.find_map(|(path, _)| {
            let controller = &self.controllers[path];
            let id = controller.answering(self.node)?;
            let found = controller
                .target
                .namespace(id, disk.nsid)
                .filter(|found| found.is_accessible);
            found.iter().for_each(|found| check_dataset(volume, found));
            // A path error leads to the next path. The error for a missing namespace does not.
            Some(controller.target.nvme_request(id, disk.nsid, request))
                .filter(|answer| found.is_some() || *answer != Answer::Waits)
        });
        let answer = answer.unwrap_or(Answer::Waits);
        disk.queued_for = matches!(answer, Answer::Waits).then(|| volume.to_owned());
        answer
    }

    /// The IDs that a controller's target lists now; `None` if it does not answer.
    pub(crate) fn active_namespaces(&self, number: u32) -> Option<Vec<u32>> {
        let controller = self.controllers.get(&number)?;
        let active = controller
            .target
            .namespaces(controller.answering(self.node)?);
        Some(active.into_iter().map(|(nsid, _)| nsid).collect())
    }

    /// Whether the target of `live` has another ID for each disk to which only `down` leads.
    pub(crate) fn has_replaced_all(&self, live: u32, down: u32) -> bool {
        let listed = self
            .controllers
            .get(&live)
            .and_then(|c| Some(c.target.namespaces(c.answering(self.node)?)))
            .unwrap_or_default();
        let mut stranded = self
            .disks
            .values()
            .filter(|disk| disk.paths.contains_key(&down) && !disk.paths.contains_key(&live));
        stranded.all(|disk| {
            listed
                .iter()
                .any(|(nsid, found)| found.nguid == disk.nguid && *nsid != disk.nsid)
        })
    }

    /// Whether a request for this disk is in flight on the controller, and gets no answer.
    pub(crate) fn is_stuck(&self, number: u32, disk: &Disk) -> bool {
        let is_silent = |c: &Controller| {
            c.id().is_some() && (c.target.disks.is_hung() || c.answering(self.node).is_none())
        };
        disk.queued_for.is_some()
            && disk.paths.get(&number) == Some(&true)
            && is_silent(&self.controllers[&number])
    }

    /// The controllers of the chosen subsystems, as sysfs shows them.
    pub(crate) fn show(&self, is_chosen: impl Fn(&str) -> bool) -> Vec<sysfs::Controller> {
        let chosen = self.controllers.iter().filter(|(_, c)| is_chosen(&c.nqn));
        let show = |(number, c): (&u32, &Controller)| sysfs::Controller {
            name: format!("nvme{number}"),
            state: c.id().map_or("connecting", |_| "live").into(),
            transport: "tcp".into(),
            address: format!(
                "traddr={},trsvcid={}",
                c.initiator.portal.ip(),
                c.initiator.portal.port()
            ),
            subsystem_nqn: c.nqn.clone(),
            host_nqn: c.initiator.nqn.clone(),
        };
        chosen.map(show).collect()
    }

    pub(crate) fn controllers_of(&self, nqn: &str) -> Vec<sysfs::Controller> {
        self.show(|own| own == nqn)
    }

    pub(crate) fn paths_of(&self, controller: u32) -> Vec<sysfs::NamespacePath> {
        let paths = self.disks.iter().filter_map(|(number, disk)| {
            Some(sysfs::NamespacePath {
                is_optimized: *disk.paths.get(&controller)?,
                disk: format!("disk{number}"),
                uuid: disk.uuid,
            })
        });
        paths.collect()
    }

    /// The device with this UUID, and its number.
    pub(crate) fn find(&self, uuid: Uuid) -> Option<(u32, &Disk)> {
        let (number, disk) = self
            .disks
            .iter()
            .find(|(_, disk)| disk.has_device && disk.uuid == uuid)?;
        Some((*number, disk))
    }
}

impl Disk {
    fn has_identifiers_of(&self, namespace: &Namespace) -> bool {
        self.uuid == namespace.uuid && self.nguid == namespace.nguid
    }
}

fn check_dataset(volume: &str, Namespace { dataset, .. }: &Namespace) {
    // The dataset of a deleted volume has a suffix after a dot.
    if !dataset.split(['/', '.']).any(|part| part == volume) {
        sim::violate(
            "rule 3",
            format_args!("a request for volume {volume} has reached {dataset}"),
        );
    }
}
