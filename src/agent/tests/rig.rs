//! A store, a simulated host, and an agent that can be stopped and started again.

use super::*;
use crate::model::object::Object;
use crate::model::readiness::Readiness;
use crate::model::volume::{AttachMode, MappedInitiator};

pub(super) struct Rig {
    pub(super) dir: tempfile::TempDir,
    pub(super) store: Arc<DirStore>,
    pub(super) host: SimHost,
    pub(super) journal: Journal,
    pub(super) stop: watch::Sender<bool>,
    pub(super) agent: Option<JoinHandle<Result<(), Error>>>,
    /// That of the last agent that was started.
    pub(super) readiness: watch::Receiver<Readiness>,
    /// The network domain for the next agent that is started.
    pub(super) network_domain: Option<String>,
}

impl Rig {
    /// A rig whose agent is not started yet.
    pub(super) fn idle() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let store = Arc::new(DirStore::open(dir.path()).unwrap());
        Self {
            dir,
            store,
            host: SimHost::with_pool(),
            journal: Journal::new(1000),
            stop: watch::channel(false).0,
            agent: None,
            readiness: watch::Sender::default().subscribe(),
            network_domain: None,
        }
    }

    pub(super) async fn new() -> Self {
        let mut rig = Self::idle();
        rig.start().await;
        rig
    }

    /// Starts an agent and waits until it is ready.
    pub(super) async fn start(&mut self) {
        let config = AgentConfig {
            network_domain: self.network_domain.clone(),
            ..config()
        };
        let agent = Agent::with_host(
            self.host.clone(),
            config,
            self.store.clone(),
            self.journal.clone(),
        )
        .unwrap();
        self.readiness = agent.readiness();
        let (ready, is_ready) = oneshot::channel();
        self.stop.send_replace(false);
        self.agent = Some(tokio::spawn(agent.run(ready, self.stop.subscribe())));
        soon(is_ready).await.unwrap();
    }

    pub(super) async fn stop(&mut self) {
        self.stop.send_replace(true);
        soon(self.agent.take().unwrap()).await.unwrap().unwrap();
    }

    /// Lists these nodes in the volume's `mapped_initiators`, as the controller does to ask the agent to admit them.
    pub(super) async fn map(&self, name: &str, nodes: &[&str]) {
        let mapped = nodes.iter().map(|n| initiator(n)).collect();
        self.write_mapped(name, mapped).await;
    }

    /// Maps the volume read-only to these nodes.
    pub(super) async fn map_readers(&self, name: &str, nodes: &[&str]) {
        let mapped = nodes.iter().map(|n| MappedInitiator {
            read_only: true,
            ..initiator(n)
        });
        self.write_mapped(name, mapped.collect()).await;
    }

    async fn write_mapped(&self, name: &str, mapped: Vec<MappedInitiator>) {
        loop {
            let mut volume = self.get(name).await;
            volume.status.mapped_initiators = mapped.clone();
            match self.store.volumes().update_status(volume).await {
                Err(store::Error::Conflict(..)) => {}
                written => break written.map(drop).unwrap(),
            }
        }
    }

    pub(super) async fn get(&self, name: &str) -> Volume {
        self.store.volumes().get(name).await.unwrap().unwrap()
    }

    /// Waits until `matches` accepts the Volume. It gets `None` if the Volume does not exist.
    pub(super) async fn wait_until(
        &self,
        name: &str,
        matches: impl Fn(Option<&Volume>) -> bool,
    ) -> Option<Volume> {
        wait_until(self.store.volumes(), name, matches).await
    }

    /// Creates a volume, and waits until it is Ready.
    pub(super) async fn create_ready(&self, volume: Volume) -> Volume {
        let created = self.store.volumes().create(volume).await.unwrap();
        self.wait_until_ready(&created.metadata.name).await
    }

    /// Creates a pooled volume, and publishes it to node0.
    pub(super) async fn create_pooled(&self, name: &str) -> Volume {
        let mut pooled = volume(name);
        pooled.spec.attach = AttachMode::Pooled;
        self.create_ready(pooled).await;
        self.publish(name, &["node0"]).await
    }

    /// Maps the volume to these nodes, and waits until the agent has admitted them and fenced all others.
    pub(super) async fn publish(&self, name: &str, nodes: &[&str]) -> Volume {
        self.map(name, nodes).await;
        self.wait_until_published(name, nodes).await
    }

    pub(super) async fn wait_until_ready(&self, name: &str) -> Volume {
        self.wait_until(name, |v| v.is_some_and(|v| v.status.state == State::Ready))
            .await
            .unwrap()
    }

    pub(super) async fn wait_until_published(&self, name: &str, nodes: &[&str]) -> Volume {
        let hosts: Vec<_> = nodes.iter().map(|n| names::host_nqn(n)).collect();
        self.wait_until(name, |v| {
            v.is_some_and(|v| v.status.published_initiators == hosts)
        })
        .await
        .unwrap()
    }

    /// Waits until the journal has `count` entries for an object, and returns all its entries. We have to wait because an entry is
    /// added after the operation's last write to the store.
    pub(super) async fn operations(&self, name: &str, count: usize) -> Vec<Operation> {
        eventually(|| self.journal.operations(Some(name)).len() >= count).await;
        self.journal.operations(Some(name))
    }

    /// Like `operations`, but returns only the names of the operations.
    pub(super) async fn names(&self, name: &str, count: usize) -> Vec<String> {
        self.operations(name, count)
            .await
            .into_iter()
            .map(|o| o.name.into_owned())
            .collect()
    }

    /// Sends an event of the host to the agent.
    pub(super) fn send_event(&self, event: HostEvent) {
        let receiver = self.host.event_receiver.lock().unwrap();
        receiver.as_ref().unwrap().send(event).unwrap();
    }

    /// Waits until the event loop has taken all events of the host. It sends one more, about the Ready volume `marker`.
    pub(super) async fn wait_for_host_events(&self, marker: &str) {
        let zvol = self.get(marker).await.dataset();
        self.host.set_sync(&zvol, "standard");
        self.send_event(HostEvent::SyncRelaxed(zvol.clone()));
        eventually(|| self.host.has_sync(&zvol, "always")).await;
    }

    /// Simulates `zpool export tank`, and returns the pool's GUID and health. The agent gets no event.
    pub(super) fn export_pool(&self) -> (u64, String) {
        let mut world = self.host.world.lock().unwrap();
        world.pools.remove("tank").unwrap()
    }

    /// Imports a pool with this GUID and health. The agent gets no event.
    pub(super) fn import_pool(&self, name: &str, pool: (u64, String)) {
        let mut world = self.host.world.lock().unwrap();
        world.pools.insert(name.into(), pool);
    }

    /// How often the agent has read the state of a pool and dataset.
    pub(super) fn looks(&self) -> usize {
        *self.host.storage_looks.lock().unwrap()
    }

    /// Waits until the agent has handled all earlier events. To detect that, it creates and deletes a marker volume.
    pub(super) async fn settled(&self) {
        self.create_ready(volume("last")).await;
        ask_to_delete(self.store.volumes(), "last").await;
        self.wait_until("last", |v| v.is_none()).await;
    }
}

pub(super) fn config() -> AgentConfig {
    AgentConfig {
        access: Default::default(),
        nfs_state: "/nonexistent".into(),
        keys: KeySettings {
            folder: Some("/nonexistent".into()),
            openbao: None,
        },
        encrypted_port: 4421,
        tls_port: None,
        node_secrets: None,
        node_name: "storage0".into(),
        portals: vec![
            "192.0.2.1:4420".parse().unwrap(),
            "[2001:db8::1]:4420".parse().unwrap(),
        ],
        pool_addresses: Default::default(),
        take_over: false,
        reserve_disks: false,
        has_multipath: false,
        port_id_base: 1,
        roots: Roots::default(),
        parallel: 4,
        prepare_pool: None,
        overcommit_limit: None,
        await_pools: std::time::Duration::from_secs(15),
        namespaces: 2,
        network_domain: None,
    }
}

/// Requests the deletion of an object, and tries again when the agent has written it meanwhile.
pub(super) async fn ask_to_delete<T: Object>(objects: &impl Objects<T>, name: &str) {
    loop {
        let object = objects.get(name).await.unwrap().expect("the object exists");
        match objects.delete(&object).await {
            Err(store::Error::Conflict(..)) => {}
            asked => return asked.unwrap(),
        }
    }
}

/// Waits until `matches` accepts the object. It gets `None` if the object does not exist.
pub(super) async fn wait_until<T: Object>(
    objects: &impl Objects<T>,
    name: &str,
    matches: impl Fn(Option<&T>) -> bool,
) -> Option<T> {
    let mut watch = objects.watch(Some(name));
    soon(async {
        loop {
            let now = objects.get(name).await.unwrap();
            if matches(now.as_ref()) {
                return now;
            }
            watch.next().await.expect("the watch is still open");
        }
    })
    .await
}

/// Polls until a condition is true. Use it for changes that send no event.
pub(super) async fn eventually(condition: impl Fn() -> bool) {
    soon(async {
        while !condition() {
            tokio::task::yield_now().await;
        }
    })
    .await;
}

/// Awaits a future, and panics if it takes more than 20 seconds.
pub(super) async fn soon<T>(future: impl Future<Output = T>) -> T {
    timeout(Duration::from_secs(20), future)
        .await
        .expect("timed out after 20 s")
}

pub(super) fn version(volume: &Volume) -> u64 {
    volume.metadata.resource_version.parse().unwrap()
}
