//! Flushes the write-back volumes of a pool that leaves this host (rule 14).

use std::time::Instant;

use crate::agent::host::Host;
use crate::agent::host::failure::Failure;
use crate::agent::reconcile::Reconciler;
use crate::agent::volumes::plan::{kind, write_cache};
use crate::model::volume::Volume;
use crate::store::{Objects as _, Store};

/// How many zvols are flushed at a time. Those that are flushed together wait for the same transaction group.
const PARALLEL: usize = 16;

impl<S: Store, H: Host> Reconciler<S, H> {
    /// Flushes the write-back volumes of a pool that nodes can no longer reach. The next host can then keep their admissions.
    pub(crate) fn flush_write_caches(&self, pool: &str, deadline: Instant) -> Result<(), Failure> {
        let listed = self.runtime.block_on(self.store.volumes().list());
        let mut cached = listed.map_err(Failure::kernel)?.objects;
        cached
            .retain(|volume| volume.spec.pool == pool && kind::of(volume).may_have_cache_record());
        let flush = |volume: &Volume| {
            let dataset = self.host.dataset(&volume.dataset())?;
            let act = dataset.and_then(|dataset| write_cache::flush(volume, &dataset, &self.site));
            act.map_or(Ok(()), |act| self.host.act_on_dataset(&act, deadline))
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
