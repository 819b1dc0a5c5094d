//! A node's kernel. It works on while the driver is dead.

pub(super) mod mounts;
pub(super) mod nvme;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use tokio::sim::{self, Process};
use tokio::sync::{Notify, watch};
use tokio::time::timeout_at;

use self::mounts::Filesystem;
use self::nvme::Nvme;
use crate::ops::clock;
use crate::tests::simulation::{network, storage};

/// How often a request that waits is repeated. Nothing announces that a pool no longer hangs.
const RETRY_PERIOD: Duration = Duration::from_secs(2);

pub(crate) struct Kernel {
    pub(super) node: &'static str,
    pub(super) has_tls: bool,
    state: Mutex<State>,
    has_work: Notify,
    reacted: watch::Sender<()>,
}

#[derive(Default)]
pub(crate) struct State {
    node: &'static str,
    pub(super) nvme: Nvme,
    /// By a number that is never used again.
    pub(super) filesystems: BTreeMap<u32, Filesystem>,
    last_filesystem: u32,
}

impl State {
    fn new(node: &'static str) -> Self {
        Self {
            node,
            nvme: Nvme::new(node),
            ..Self::default()
        }
    }

    /// Returns when it has to be called again, if nothing changes before.
    fn react(&mut self) -> Option<Instant> {
        let timer = self.nvme.react();
        self.finish_unmounts();
        let is_unmounting = self
            .filesystems
            .values()
            .any(|filesystem| filesystem.mounts.is_empty());
        let retry = is_unmounting.then(|| clock::now() + RETRY_PERIOD);
        timer.into_iter().chain(retry).min()
    }
}

impl Kernel {
    pub(super) fn start(node: &'static str, has_tls: bool) -> Arc<Self> {
        let kernel = Arc::new(Self {
            node,
            has_tls,
            state: Mutex::new(State::new(node)),
            has_work: Notify::new(),
            reacted: watch::Sender::default(),
        });
        Process::new("kernel", node).spawn(kernel.clone().run());
        kernel
    }

    async fn run(self: Arc<Self>) {
        let mut targets = storage::changes();
        let mut links = network::changes();
        loop {
            targets.mark_unchanged();
            links.mark_unchanged();
            let timer = self.state().react();
            self.reacted.send_replace(());
            let is_connected = !self.state().nvme.controllers.is_empty();
            let changed = async {
                tokio::select! {
                    () = self.has_work.notified() => {}
                    Ok(()) = targets.changed(), if is_connected => {}
                    Ok(()) = links.changed() => {}
                }
            };
            let has_changed = match timer {
                Some(end) => timeout_at(end.into(), changed).await.is_ok(),
                None => {
                    changed.await;
                    true
                }
            };
            if has_changed {
                sim::delay(sim::millis(1..5)).await;
                self.state().nvme.resume_reconnects();
            }
        }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// Forgets everything, without writing anything.
    pub(super) fn reset(&self) {
        *self.state() = State::new(self.node);
    }

    /// A system call that changes something. Blocks.
    pub(super) fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        sim::pause(sim::millis(1..20));
        Process::halt_if_killed();
        self.has_work.notify_one();
        change(&mut self.state())
    }

    /// Blocks until `look` finds something, or the deadline has passed.
    pub(super) fn wait<T>(
        &self,
        deadline: Instant,
        mut look: impl FnMut(&mut State) -> Option<T>,
    ) -> Option<T> {
        loop {
            let found = look(&mut self.state());
            if found.is_some() || clock::now() >= deadline {
                return found;
            }
            let end = deadline.min(clock::now() + RETRY_PERIOD);
            let _ = sim::block_on(timeout_at(end.into(), self.reacted.subscribe().changed()));
        }
    }
}
