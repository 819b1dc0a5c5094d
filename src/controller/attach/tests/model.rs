//! Randomized test of the direct-attach protocol. It runs the real plan in two replicas, with simulated nodes, kubelets and an agent.
//!
//! Everything that can lag does. A replica's list of pods is stale, and the replica never checks it against the API server. A write can
//! come long after its read, messages wait in queues, and any process can die. kubelet mounts volumes for pods that are gone, and may
//! forget to unstage. A mount can die, and stays dead until it is unstaged.

use std::collections::VecDeque;

use rand::rngs::ChaCha8Rng;
use rand::{RngExt as _, SeedableRng as _};

use super::super::plan::{self, Change};
use super::*;
use crate::channel::notice::{MountReport, Notice};
use crate::controller::healing::plan::{self as healing, Situation, Step};
use crate::model::healing::{Cause, MountState, Owners};
use crate::model::names::host_nqn;

const NODES: [&str; 2] = ["a", "b"];

#[derive(Default)]
struct Replica {
    pods: Vec<Pod>,
    /// The volume as the replica last read it, its version, and the highest possible connection number at that time.
    read: Option<(Volume, u64, u64)>,
    /// The change that the replica is about to write.
    planned: Option<Change>,
}

#[derive(Default)]
struct Connection {
    replica: usize,
    number: u64,
    told: Option<Notice>,
    released: Option<String>,
    to_node: VecDeque<Option<Notice>>,
    to_controller: VecDeque<String>,
    /// The last notice that the node has received.
    received: Option<Notice>,
    /// The node's last report, until the replica acts on it.
    report: Option<MountReport>,
}

#[derive(Default)]
struct Machine {
    connection: Option<Connection>,
    is_staged: bool,
    is_published: bool,
    is_dead: bool,
    /// The UIDs of the pods that have the mount.
    holders: Vec<String>,
}

struct World {
    volume: Volume,
    version: u64,
    pods: Vec<Pod>,
    replicas: [Replica; 2],
    machines: [Machine; 2],
    /// The source of numbers for pods, connections and IDs.
    count: u64,
    fences: u64,
    restarts: u64,
    /// Seconds since 1970.
    now: i64,
}

impl World {
    fn number(&mut self) -> u64 {
        self.count += 1;
        self.count
    }

    /// Injects a random event: a pod is created or deleted, a connection breaks, a replica restarts, a mount dies, or kubelet mounts the volume.
    fn disturb(&mut self, random: &mut ChaCha8Rng) {
        let index = random.random_range(0..2);
        match random.random_range(0..7) {
            0 | 1 if self.pods.len() < 3 => {
                let name = format!("{:05}", self.number());
                self.pods.push(pod(&name, NODES[index]));
            }
            2 | 3 if !self.pods.is_empty() => {
                self.pods.remove(random.random_range(0..self.pods.len()));
            }
            4 => self.machines[index].connection = None,
            5 => {
                self.replicas[index] = Replica::default();
                for machine in &mut self.machines {
                    machine.connection.take_if(|c| c.replica == index);
                }
            }
            6 => self.machines[index].is_dead = self.machines[index].is_staged,
            // kubelet has not noticed yet that the pod is gone.
            _ => self.mount(index),
        }
    }

    /// One step of one process.
    fn step(&mut self, random: &mut ChaCha8Rng) {
        let index = random.random_range(0..2);
        self.now += 600;
        match random.random_range(0..12) {
            0 => self.replicas[index].pods.clone_from(&self.pods),
            1..=4 => self.reconcile(index),
            5 => self.agent(),
            6 if self.machines[index].connection.is_none() => {
                self.machines[index].connection = Some(Connection {
                    replica: random.random_range(0..2),
                    number: self.number(),
                    ..Connection::default()
                });
            }
            6 | 7 => self.deliver(index),
            8 if self.pods.iter().any(|pod| pod.node == NODES[index]) => self.mount(index),
            // kubelet unpublishes the volume, and may forget to unstage it.
            8 | 9 => {
                let machine = &mut self.machines[index];
                machine
                    .holders
                    .retain(|uid| self.pods.iter().any(|pod| pod.id.uid == *uid));
                machine.is_published = !machine.holders.is_empty();
                // It never unstages a volume that another pod already wants.
                let is_wanted = self.pods.iter().any(|pod| pod.node == NODES[index]);
                machine.is_staged &= is_wanted || random.random::<bool>();
                machine.is_dead &= machine.is_staged;
            }
            10 => self.report(index),
            _ => self.release(index),
        }
    }

    /// Runs the next of a replica's three steps: read the volume, send notices and plan a change, or write that change.
    fn reconcile(&mut self, replica: usize) {
        let Some((mut volume, version, connected_before)) = self.replicas[replica].read.take()
        else {
            self.replicas[replica].read = Some((self.volume.clone(), self.version, self.count));
            return;
        };
        if let Some(change) = self.replicas[replica].planned.take() {
            if version == self.version {
                change.apply(&mut volume, self.number().to_string());
                (self.volume, self.version) = (volume.clone(), version + 1);
                self.replicas[replica].read = Some((volume, self.version, connected_before));
            }
            return;
        }
        let mut facts = facts(&self.replicas[replica].pods);
        for (name, machine) in NODES.into_iter().zip(&mut self.machines) {
            let connection = machine.connection.as_mut().filter(|c| c.replica == replica);
            let node = facts.nodes.get_mut(name).unwrap();
            node.is_connected = connection.is_some();
            node.released = connection.as_ref().and_then(|c| c.released.clone());
            let notice = plan::notice(Some(&volume), &facts, name);
            if let Some(c) = connection.filter(|c| c.number <= connected_before && c.told != notice)
            {
                (c.told, c.released) = (notice.clone(), None);
                c.to_node.push_back(notice);
            }
        }
        if let Some(change) = plan::changes(&volume, &facts).into_iter().next() {
            self.replicas[replica].read = Some((volume, version, connected_before));
            self.replicas[replica].planned = Some(change);
        } else if version == self.version {
            (0..2).for_each(|node| self.heal(replica, node, &facts));
        }
    }

    fn report(&mut self, node: usize) {
        let machine = &mut self.machines[node];
        if let Some(c) = &mut machine.connection
            && let Some(Notice::Admitted { id, .. } | Notice::Ending(id)) = &c.received
            && (machine.is_dead || machine.is_published)
        {
            let state = MountState {
                cause: machine.is_dead.then_some(Cause::FilesystemShutDown),
                pods: machine.holders.clone(),
            };
            c.report = Some(MountReport {
                id: id.clone(),
                state,
                question: 0,
            });
        }
    }

    /// Acts on a report, however old it is. A deleted pod gets a successor on the same node.
    fn heal(&mut self, replica: usize, node: usize, facts: &Facts) {
        let connection = self.machines[node].connection.as_mut();
        let Some(report) = connection
            .filter(|c| c.replica == replica)
            .and_then(|c| c.report.take())
        else {
            return;
        };
        let seen = Situation {
            node: NODES[node],
            report: &report,
            is_confirmed: true,
            owners: Some(&Owners::Any),
            pool: Some(&roomy_pool()),
            allowance: 1,
            now: self.now,
        };
        let deleted = loop {
            match healing::next(&self.volume, facts, &seen) {
                Some(Step::Mark(fault)) => healing::mark(&mut self.volume, seen.node, fault),
                Some(Step::Count(count)) => self.volume.status.restarts = Some(Box::new(count)),
                Some(Step::Delete(pods, _)) => break pods,
                _ => return,
            }
            self.version += 1;
        };
        if let Some(at) = self.pods.iter().position(|pod| deleted.contains(&pod.id)) {
            let uid = self.pods.remove(at).id.uid;
            let machine = &self.machines[node];
            assert!(
                machine.is_dead && machine.holders.contains(&uid),
                "a healthy pod was deleted"
            );
            let name = format!("{:05}", self.number());
            self.pods.push(pod(&name, NODES[node]));
            self.restarts += 1;
        }
    }

    fn agent(&mut self) {
        let before = self.volume.status.published_initiators.clone();
        run_agent(&mut self.volume);
        if before != self.volume.status.published_initiators {
            self.version += 1;
            self.fences += u64::from(!before.is_empty());
        }
    }

    /// Delivers one queued message: a notice to the node, or else a release to the controller.
    fn deliver(&mut self, node: usize) {
        let Some(c) = &mut self.machines[node].connection else {
            return;
        };
        if let Some(notice) = c.to_node.pop_front() {
            c.received = notice;
        } else if let Some(id) = c.to_controller.pop_front()
            && c.told == Some(Notice::Ending(id.clone()))
        {
            c.released = Some(id);
        }
    }

    fn mount(&mut self, node: usize) {
        let machine = &mut self.machines[node];
        let received = machine
            .connection
            .as_ref()
            .and_then(|c| c.received.as_ref());
        if let Some(Notice::Admitted { only_for, .. }) = received {
            machine.is_staged = true;
            machine.is_published |= only_for.is_none();
            for pod in self.pods.iter().filter(|pod| pod.node == NODES[node]) {
                if only_for.is_none() && !machine.holders.contains(&pod.id.uid) {
                    machine.holders.push(pod.id.uid.clone());
                }
            }
        }
    }

    fn release(&mut self, node: usize) {
        let machine = &mut self.machines[node];
        if let Some(c) = &mut machine.connection
            && let Some(Notice::Ending(id)) = &c.received
            && !machine.is_published
            && !c.to_controller.contains(id)
        {
            machine.is_staged = false;
            machine.is_dead = false;
            c.to_controller.push_back(id.clone());
        }
    }

    fn check(&self, seed: u64) {
        let status = &self.volume.status;
        let mut hosts = status.published_initiators.clone();
        hosts.extend(
            status
                .mapped_initiators
                .iter()
                .map(|m| m.initiator_id.clone()),
        );
        hosts.dedup();
        assert!(hosts.len() <= 1, "seed {seed}: two writers");
        for (name, machine) in NODES.into_iter().zip(&self.machines) {
            let host = host_nqn(name);
            let has_access = self.volume.is_mapped(&host) && self.volume.is_published(&host);
            assert!(
                has_access || !machine.is_staged,
                "seed {seed}: {name} is fenced while it has a mount"
            );
        }
    }

    fn run_without_faults(&mut self, random: &mut ChaCha8Rng, seed: u64) {
        for _ in 0..3000 {
            self.step(random);
            self.check(seed);
        }
    }
}

#[test]
fn rule_04_no_order_gives_two_writers_or_fences_a_mount_or_leaves_an_admission() {
    let mut fences = 0;
    let mut restarts = 0;
    for seed in 0..100 {
        let mut random = ChaCha8Rng::seed_from_u64(seed);
        let mut world = World {
            volume: ready_volume(),
            version: 0,
            pods: Vec::new(),
            replicas: Default::default(),
            machines: Default::default(),
            count: 0,
            fences: 0,
            restarts: 0,
            now: jiff::Timestamp::now().as_second(),
        };
        for _ in 0..4000 {
            match random.random_ratio(1, 4 << (seed % 4)) {
                true => world.disturb(&mut random),
                false => world.step(&mut random),
            }
            world.check(seed);
        }
        fences += world.fences;

        world.run_without_faults(&mut random, seed);
        restarts += world.restarts;
        let has_pod = |node: &str| world.pods.iter().any(|pod| pod.node == node);
        let mut machines = NODES.into_iter().zip(&world.machines);
        let runs = machines
            .any(|(name, machine)| machine.is_published && !machine.is_dead && has_pod(name));
        assert_eq!(
            runs,
            !world.pods.is_empty(),
            "seed {seed}: no pod got the volume"
        );

        world.pods.clear();
        world.run_without_faults(&mut random, seed);
        let status = &world.volume.status;
        let is_free = status.mapped_initiators.is_empty() && status.published_initiators.is_empty();
        assert!(is_free, "seed {seed}: an admission was not cleaned up");
    }
    assert!(fences > 100, "only {fences} admissions have ended");
    assert!(restarts > 20, "only {restarts} pods were restarted");
}
