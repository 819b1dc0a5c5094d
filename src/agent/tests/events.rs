//! Tests of the agent's Kubernetes Events: one for every transition, and none for a retry.

use super::rig::config;
use super::sim::agent::SimAgent;
use super::*;
use crate::model::event::{Event, reason as event_reason};
use crate::model::volume_import::VolumeImport;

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

/// A store that forwards its events to the test.
struct EventStore(DirStore, mpsc::UnboundedSender<Event>);

impl Store for EventStore {
    fn volumes(&self) -> &impl Objects<Volume> {
        self.0.volumes()
    }

    fn snapshots(&self) -> &impl Objects<Snapshot> {
        self.0.snapshots()
    }

    fn storage_nodes(&self) -> &impl Objects<StorageNode> {
        self.0.storage_nodes()
    }

    fn pools(&self) -> &impl Objects<Pool> {
        self.0.pools()
    }

    fn imports(&self) -> &impl Objects<VolumeImport> {
        self.0.imports()
    }

    async fn identity(&self) -> Result<String, store::Error> {
        self.0.identity().await
    }

    fn publish_event(&self, event: Event) {
        self.1.send(event).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repaired_filesystem_has_an_event() {
    let dir = tempfile::tempdir().unwrap();
    let (sender, mut events) = mpsc::unbounded_channel();
    let store = Arc::new(EventStore(DirStore::open(dir.path()).unwrap(), sender));
    store.volumes().create(volume("v")).await.unwrap();
    let host = SimHost::with_pool();
    let agent = Agent::with_host(host.clone(), config(), store, Journal::new(8)).unwrap();
    let ((ready, is_ready), stop) = (oneshot::channel(), watch::channel(false));
    let agent = tokio::spawn(agent.run(ready, stop.1));
    soon(is_ready).await.unwrap();
    let receiver = host.event_receiver.lock().unwrap().clone().unwrap();
    receiver
        .send(HostEvent::FilesystemRepaired(
            "tank/csi/block/stranger".into(),
        ))
        .unwrap();
    receiver
        .send(HostEvent::FilesystemRepaired("tank/csi/block/v".into()))
        .unwrap();
    let event = soon(events.recv()).await.unwrap();
    assert_eq!(event.reason, event_reason::REPAIRED);
    assert_eq!(event.subject.name, "v");
    stop.0.send_replace(true);
    soon(agent).await.unwrap().unwrap();
    assert_eq!(
        events.recv().await,
        None,
        "there is no event for another volume"
    );
}
