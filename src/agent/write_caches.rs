//! Writes to disk what ZFS has only in memory, or only in the intent log of a dataset (rule 14).

use std::collections::HashSet;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use zvolt_kernel::error::Errno;

use super::export::nvme::DEVICE_TIMEOUT;
use super::host::{KernelHost, mount_dataset};
use super::observe::{Failure, Host};
use super::plan::write_cache;
use super::reconcile::Reconciler;
use super::snapshots::observe::Snapshots as _;
use crate::model::volume::{Volume, reason};
use crate::store::{Objects as _, Store};

/// How many zvols are flushed at a time. Those that are flushed together wait for the same transaction group.
const PARALLEL: usize = 16;

/// The volumes whose cache record may be from before the agent's start or their pool's arrival, by name. It is brought up to
/// date at once, so that no publish has to wait for that write.
#[derive(Debug, Default)]
pub(super) struct UncheckedRecords(Mutex<HashSet<String>>);

impl UncheckedRecords {
    pub(super) fn add(&self, volume: &Volume) {
        if write_cache::may_have_record(volume) {
            self.lock().insert(volume.metadata.name.clone());
        }
    }

    pub(super) fn has(&self, volume: &Volume) -> bool {
        self.lock().contains(&volume.metadata.name)
    }

    pub(super) fn remove(&self, volume: &Volume) {
        self.lock().remove(&volume.metadata.name);
    }

    fn lock(&self) -> MutexGuard<'_, HashSet<String>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<S: Store, H: Host> Reconciler<S, H> {
    /// Flushes the write-back volumes of a pool that no node can reach any more. Its next host then lets the nodes go on.
    pub(super) fn flush_write_caches(&self, pool: &str, deadline: Instant) -> Result<(), Failure> {
        let listed = self.runtime.block_on(self.store.volumes().list());
        let mut cached = listed.map_err(Failure::kernel)?.objects;
        cached.retain(|volume| volume.spec.pool == pool && write_cache::may_have_record(volume));
        let flush = |volume: &Volume| {
            let dataset = self.host.dataset(&volume.dataset())?;
            let act = dataset.and_then(|dataset| write_cache::flush(volume, &dataset, &self.site));
            act.map_or(Ok(()), |act| self.host.act_on_zvol(&act, deadline))
        };
        std::thread::scope(|scope| {
            let parts = cached.chunks(cached.len().div_ceil(PARALLEL).max(1));
            let threads = parts.map(|part| scope.spawn(|| part.iter().try_for_each(flush)));
            let threads: Vec<_> = threads.collect();
            let failed = |_| Err(Failure::kernel("a thread that flushes zvols has failed"));
            threads
                .into_iter()
                .try_for_each(|thread| thread.join().unwrap_or_else(failed))
        })
    }
}

impl KernelHost {
    /// Has ZFS replay the intent log of a dataset. After a power cut, that has the last writes that fsync has confirmed, and a
    /// snapshot would lack them. ZFS replays it when it makes the device of a zvol, and when a filesystem is mounted.
    pub(super) fn replay_intent_log(&self, name: &str) -> Result<(), Failure> {
        let Some(dataset) = self.dataset(name)? else {
            return Ok(()); // ZFS refuses the snapshot.
        };
        let deadline = Instant::now() + DEVICE_TIMEOUT;
        match (&dataset.locked_by, dataset.key_reference()) {
            (None, _) => {}
            (Some(_), Some(_)) => self.load_keys(vec![name.to_owned()], deadline)?,
            (Some(root), None) => {
                return Err(Failure::transient(
                    reason::KEY_NOT_LOADED,
                    format!(
                        "without its key, ZFS cannot recover the last writes to {name}, and a snapshot could lack them: \
                         zfs load-key {root}"
                    ),
                ));
            }
        }
        match dataset.volsize {
            Some(_) => self.zvols.appear(name, deadline).map(drop),
            None => match mount_dataset(name) {
                // It is mounted read-only already.
                Err(error) if error.errno == Errno::EBUSY => Ok(()),
                mounted => mounted.map(drop).map_err(Failure::kernel),
            },
        }
    }
}
