//! Tests of the agent's Kubernetes Events: one for every transition, and none for a retry.

use super::sim::agent::SimAgent;
use super::*;
use crate::model::event::reason as event_reason;

impl SimAgent {
    /// Reconciles `v` several times. Returns the reasons of the events.
    fn events_of_reconciles(&self, times: usize) -> Vec<String> {
        for _ in 0..times {
            self.reconcile::<Volume>("v");
        }
        self.take_reasons()
    }

    /// Reports the pools. Returns the reasons of the events.
    fn events_of_report(&self) -> Vec<String> {
        let report = self.reconciler.clone().report();
        self.reconciler.runtime.block_on(report).unwrap();
        self.take_reasons()
    }

    fn take_reasons(&self) -> Vec<String> {
        let events = std::mem::take(&mut *self.store.events.lock().unwrap());
        events.into_iter().map(|event| event.reason).collect()
    }

    fn import(&self, name: &str, pool: (u64, String)) {
        let mut world = self.host.world.lock().unwrap();
        world.pools.insert(name.into(), pool);
    }
}

#[test]
fn a_volume_has_one_event_for_each_transition() {
    let agent = SimAgent::on(SimHost::with_pool());
    let change = |change: fn(&mut Volume)| agent.store.volumes.change("v", change);
    let mut lost = volume("v");
    lost.spec.pool = "other".into();
    agent.store.volumes.put(lost);
    assert_eq!(agent.events_of_reconciles(3), [reason::POOL_NOT_FOUND]);
    agent.import("other", (5, "ONLINE".into()));
    assert_eq!(agent.events_of_reconciles(2), [event_reason::RECOVERED]);
    change(|v| v.status.mapped_initiators = vec![initiator("node0")]);
    assert_eq!(
        agent.events_of_reconciles(2),
        [""; 0],
        "a publish emits no event"
    );
    change(|v| v.status.mapped_initiators.clear());
    assert_eq!(agent.events_of_reconciles(2), [event_reason::NODE_FENCED]);
    let failure = Failure::permanent(reason::NO_SPACE, "other: no space left");
    *agent.host.failing_act.lock().unwrap() = Some(("zfs.set", 3, failure));
    change(|v| {
        v.spec.capacity *= 2;
        v.metadata.generation += 1;
    });
    assert_eq!(
        agent.events_of_reconciles(3),
        [event_reason::EXPANSION_FAILED]
    );
    assert_eq!(
        agent.events_of_reconciles(1),
        [""; 0],
        "a successful expansion emits no event"
    );
    let status = agent.store.volumes.find("v").unwrap().status;
    assert_eq!(status.actual_capacity, Some(2 << 30));
}

#[test]
fn a_pool_has_one_event_for_each_transition() {
    let agent = SimAgent::on(SimHost::with_pool());
    let first = agent.events_of_report();
    assert_eq!(first, [""; 0], "the first report emits no event");
    let pool = agent.host.world.lock().unwrap().pools.remove("tank");
    assert_eq!(agent.events_of_report(), [event_reason::POOL_MISSING]);
    assert_eq!(agent.events_of_report(), [""; 0]);
    agent.import("tank", pool.unwrap());
    assert_eq!(agent.events_of_report(), ["PoolOnline"]);
}
