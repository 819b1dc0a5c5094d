//! Crash tests. Each scenario runs many times, and the agent is killed at a different point each time: before each elementary act on
//! the host, and before each write to the store. A new agent then starts, and must reach the same outcome as a run without a crash. The
//! invariants are checked before every act and every write.

mod admissions;
mod checks;
mod lifecycle;
mod pooled;
mod readers;

use std::collections::BTreeSet;
use std::sync::MutexGuard;

use zvolt_kernel::nvmet::ObservedSubsystem;

use self::checks::Rules;
use super::sim::agent::SimAgent;
use super::sim::{Content, LOOP_PORT, NODE, SimHost, World};
use crate::agent::host::properties::{self, ENDED, property_name};
use crate::model::names;
use crate::model::object::Condition;
use crate::model::subsystem::Subsystem;
use crate::model::volume::{
    Admission, AttachMode, MappedInitiator, Provisioning, State, Volume, VolumeMode, VolumeSpec,
    VolumeStatus, reason,
};
use crate::store::conformance::{initiator, volume};

/// An agent, and the one Volume in its store.
struct Simulation {
    agent: SimAgent,
    /// Whether the current agent is still running. If not, the next reconcile starts a new agent.
    is_running: bool,
    rules: Rules,
}

/// Namespace ID of the other volume in node0's subsystem.
const NEIGHBOUR: u32 = 1000;
/// The pool's GUID.
const POOL: u64 = 77;

/// The NQN of a node's pooled subsystem.
fn pool_nqn(node: &str) -> String {
    Subsystem::Pool {
        pool: POOL,
        node,
        number: 0,
    }
    .nqn()
}

/// An NQN without the namespace ID, which is different after every admission.
fn without_nsid(nqn: &str) -> String {
    match Subsystem::parse(nqn) {
        Some(Subsystem::Volume { .. } | Subsystem::Readers { .. }) => {
            nqn.rsplit_once(':').unwrap().0.to_owned()
        }
        _ => nqn.to_owned(),
    }
}

/// A new volume that the agent has not seen yet.
fn simulation() -> Simulation {
    let agent = SimAgent::on(SimHost::with_pool());
    agent.store.volumes.put(volume("v"));
    Simulation {
        agent,
        is_running: true,
        rules: Rules {
            single_writer: true,
            has_neighbour: false,
        },
    }
}

/// The final state of a scenario, which must not depend on when the agent was killed. It omits namespace IDs and the values that are
/// derived from them, because those may differ.
#[derive(Debug, PartialEq)]
struct Outcome {
    world: World,
    volume: Option<Volume>,
    subsystems: Vec<String>,
}

impl Simulation {
    /// Reconciles the volume until nothing is left to do. On failure, returns the failed condition from the status.
    fn drive(&mut self) -> Result<(), Box<Condition>> {
        let is_retried = self.reconcile();
        let conditions = self.volume().map(|v| v.status.conditions);
        let mut conditions = conditions.into_iter().flatten();
        if let Some(failed) = conditions.find(|c| c.status != "True") {
            return Err(Box::new(failed));
        }
        assert!(!is_retried, "the plans do not converge");
        self.check_settled();
        Ok(())
    }

    /// Reconciles the volume once, and checks the rules before every act. Returns whether the agent would try again.
    fn reconcile(&mut self) -> bool {
        let (rules, host) = (self.rules, self.agent.host.clone());
        let store = self.agent.store.clone();
        let check = move || {
            let volume = store.volumes.find("v");
            rules.check(&host.world.lock().unwrap(), volume.as_ref());
        };
        *self.agent.host.check.lock().unwrap() = Some(Box::new(check.clone()));
        if !self.is_running {
            self.agent.restart();
            self.agent.restore_exports();
        }
        let is_retried = self.agent.reconcile::<Volume>("v").retry;
        *self.agent.host.check.lock().unwrap() = None;
        check();
        self.is_running = !self.agent.is_dead();
        is_retried
    }

    /// Runs the agent, and kills it after `acts` acts.
    fn drive_and_kill_after(&mut self, acts: usize) {
        self.agent.kill_after(acts);
        self.reconcile();
        assert!(
            !self.is_running,
            "the agent should have been killed before act {acts}"
        );
        self.agent.stop_killing();
    }

    fn world(&self) -> MutexGuard<'_, World> {
        self.agent.host.world.lock().unwrap()
    }

    /// The Volume; `None` once it is deleted.
    fn volume(&self) -> Option<Volume> {
        self.agent.store.volumes.find("v")
    }

    fn status(&self) -> VolumeStatus {
        self.volume().unwrap().status
    }

    fn change(&mut self, change: impl FnOnce(&mut Volume)) {
        self.agent.store.volumes.change("v", change);
    }

    /// Changes the spec, as the controller does.
    fn modify(&mut self, change: impl FnOnce(&mut VolumeSpec)) {
        self.change(|volume| {
            volume.metadata.generation += 1;
            change(&mut volume.spec);
        });
    }

    /// Returns the acts since the last call.
    fn take_done(&self) -> Vec<String> {
        std::mem::take(&mut *self.agent.host.done.lock().unwrap())
    }

    /// Simulates a process on the storage host that uses the volume's zvol.
    fn use_zvol_here(&self) {
        self.world().held_here.insert("tank/csi/block/v".into());
    }

    fn delete_volume(&mut self) {
        self.agent.store.volumes.ask_to_delete("v");
    }

    fn outcome(&self) -> Outcome {
        let mut world = self.world().clone();
        let ended = properties::property_name(ENDED);
        for zvol in world.zvols.values_mut() {
            zvol.properties.remove(&ended);
        }
        // Ignore empty pooled subsystems. The agent removes them only when it starts, so their presence depends on whether it was killed.
        let is_empty = |s: &ObservedSubsystem| {
            let parsed = Subsystem::parse(&s.nqn);
            s.namespaces.is_empty() && parsed.is_some_and(|s| s.has_many_volumes())
        };
        let subsystems = std::mem::take(&mut world.subsystems).into_values();
        let subsystems = subsystems.filter(|s| !is_empty(s)).map(|s| {
            let is_protected = world.protected.contains(&s.nqn);
            let devices: Vec<_> = s
                .namespaces
                .iter()
                .map(|n| (&n.device, n.enabled))
                .collect();
            let nqn = without_nsid(&s.nqn);
            format!(
                "{nqn} {:?} {:?} {devices:?} {is_protected}",
                s.allowed_hosts, s.ports
            )
        });
        let subsystems = subsystems.collect();
        (world.guids, world.namespace_ids) = (0, 0);
        world.controllers.clear();
        world.in_flight.clear();
        world.sizes_seen_by_hosts.clear();
        world.protected.clear();
        let mut volume = self.volume();
        if let Some(volume) = &mut volume {
            volume.metadata.resource_version.clear();
            let status = &mut volume.status;
            for condition in &mut status.conditions {
                condition.last_transition_time.clear();
            }
            status.target_nqn = status.target_nqn.as_deref().map(without_nsid);
            for admission in &mut status.admissions {
                let Admission::Namespace(admission) = admission else {
                    continue;
                };
                admission.target_nqn = without_nsid(&admission.target_nqn);
                (admission.nsid, admission.device_uuid, admission.device_guid) = (0, None, None);
            }
        }
        Outcome {
            world,
            volume,
            subsystems,
        }
    }
}

/// Runs the scenario with a crash at each step. It does this twice: with the agent that set up the scenario, and with a newly started
/// agent.
fn crash_everywhere(scenario: impl Fn() -> Simulation) {
    crash_one_agent(&scenario);
    crash_one_agent(&|| Simulation {
        is_running: false,
        ..scenario()
    });
}

/// Runs the agent on the scenario, kills it before each act, and compares the outcomes.
fn crash_one_agent(scenario: &dyn Fn() -> Simulation) {
    let mut uninterrupted = scenario();
    uninterrupted.take_done();
    uninterrupted.drive().unwrap();
    let acts = uninterrupted.take_done().len();
    let outcome = uninterrupted.outcome();
    assert!(acts > 1, "the scenario needs at least two acts");
    for subsystem in uninterrupted.world().subsystems.values() {
        let is_agent = |host: &String| *host == names::agent_nqn(NODE);
        assert!(
            !subsystem.ports.contains(&LOOP_PORT),
            "the loop port is unlinked"
        );
        assert!(
            !subsystem.allowed_hosts.iter().any(is_agent),
            "the agent is not an allowed host"
        );
    }
    for kill_at in 0..acts {
        let mut sim = scenario();
        sim.drive_and_kill_after(kill_at);
        sim.drive()
            .unwrap_or_else(|e| panic!("recovery failed after a kill before act {kill_at}: {e:?}"));
        assert_eq!(
            sim.outcome(),
            outcome,
            "different outcome after a kill before act {kill_at}"
        );
    }
}

/// A Ready volume that is published to these nodes.
fn ready(mapped: &[&str]) -> Simulation {
    let mut sim = simulation();
    sim.drive().unwrap();
    map(&mut sim, mapped);
    sim.rules.single_writer = mapped.len() <= 1;
    sim.drive().unwrap();
    sim
}

/// Maps the volume read-only to exactly these nodes.
fn map_readers(sim: &mut Simulation, nodes: &[&str]) {
    map(sim, nodes);
    sim.change(|volume| {
        for initiator in &mut volume.status.mapped_initiators {
            initiator.read_only = true;
        }
    });
}

/// A Ready volume that is published read-only to these nodes.
fn ready_for_readers(nodes: &[&str]) -> Simulation {
    let mut sim = ready(&[]);
    sim.rules.single_writer = false;
    map_readers(&mut sim, nodes);
    sim.drive().unwrap();
    sim
}

/// Sets `mapped_initiators` to exactly these nodes, as the controller does to ask the agent to admit them.
fn map(sim: &mut Simulation, nodes: &[&str]) {
    let mapped = nodes.iter().map(|n| MappedInitiator {
        attached_at: String::new(),
        ..initiator(n)
    });
    sim.change(|volume| volume.status.mapped_initiators = mapped.collect());
}
