//! An agent on the simulated host and store, without the event loop: the test chooses which object it reconciles next. The test can
//! kill it before any act or write.

use std::sync::{Arc, LazyLock};

use tokio::runtime::{Builder, Runtime};

use super::store::MemoryStore;
use super::{SimHost, site};
use crate::agent::export::nvme::namespaces::Namespaces;
use crate::agent::host::machine::Machine as _;
use crate::agent::host::port_group::{PortGroup, PortKind};
use crate::agent::host::site::Site;
use crate::agent::reconcile::object::Reconciled;
use crate::agent::reconcile::{Outcome, Reconciler, Scope, StartFrom};
use crate::agent::volumes::startup_pools::StartupPools;
use crate::model::volume::Volume;
use crate::ops::Journal;

/// Runs the calls to the store. None of them blocks, so all tests can share this runtime.
static RUNTIME: LazyLock<Runtime> =
    LazyLock::new(|| Builder::new_current_thread().build().unwrap());

pub(crate) struct SimAgent {
    pub(crate) host: SimHost,
    pub(crate) store: Arc<MemoryStore>,
    pub(crate) reconciler: Arc<Reconciler<MemoryStore, SimHost>>,
}

fn new_reconciler(
    host: &SimHost,
    store: &Arc<MemoryStore>,
) -> Arc<Reconciler<MemoryStore, SimHost>> {
    let _entered = RUNTIME.enter();
    let (journal, namespaces) = (Journal::new(1), Namespaces::new(4));
    let site = Site {
        boot_id: host.boot_id(),
        ..site()
    };
    let reconciler = Reconciler::new(store.clone(), host.clone(), site, journal, namespaces);
    Arc::new(reconciler)
}

impl SimAgent {
    /// An agent on this host, with an empty store.
    pub(crate) fn on(host: SimHost) -> Self {
        let store = Arc::new(MemoryStore::on(host.clone()));
        Self {
            reconciler: new_reconciler(&host, &store),
            host,
            store,
        }
    }

    /// Starts a new agent, which knows only the state of the host and the store.
    pub(crate) fn restart(&mut self) {
        self.reconciler = new_reconciler(&self.host, &self.store);
        self.reconciler.load_exports(&self.volumes(), &[]).unwrap();
    }

    /// Restores the exports, as an agent does when it starts.
    pub(crate) fn restore_exports(&self) {
        let (reconciler, volumes) = (&self.reconciler, self.volumes());
        let pools = StartupPools::of_volumes(&self.host, &volumes);
        let prepared = volumes.into_iter().map(|v| reconciler.prepare(v, &pools));
        let built = prepared.filter_map(|prepared| prepared.built).collect();
        if let Err(error) = reconciler.link_all(built, false, &PortGroup::shared(PortKind::Plain)) {
            assert!(self.is_dead(), "{error}");
        }
    }

    fn volumes(&self) -> Vec<Arc<Volume>> {
        self.store.volumes.all().into_iter().map(Arc::new).collect()
    }

    /// Reconciles an object as it is in the store.
    pub(crate) fn reconcile<T: Reconciled>(&self, name: &str) -> Outcome<T> {
        self.reconciler
            .reconcile(name.into(), StartFrom::Read, Scope::All)
    }

    /// Kills the agent after `acts` more acts and writes.
    pub(crate) fn kill_after(&self, acts: usize) {
        *self.host.acts_before_kill.lock().unwrap() = Some(acts);
    }

    pub(crate) fn is_dead(&self) -> bool {
        *self.host.acts_before_kill.lock().unwrap() == Some(0)
    }

    /// Cancels `kill_after`, so that the next agent runs normally.
    pub(crate) fn stop_killing(&self) {
        *self.host.acts_before_kill.lock().unwrap() = None;
    }
}
