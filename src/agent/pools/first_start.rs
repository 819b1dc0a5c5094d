//! Sets up the pool of a new installation (`--prepare-pool`), so that its first pod does not wait for that.
//!
//! Every other pool is set up by its first volume, because an empty pool may be about to receive `POOL/csi` from a backup.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use crate::agent::host::Host;
use crate::agent::host::failure::Failure;
use crate::agent::host::zfs::DatasetAct;
use crate::agent::reconcile::Reconciler;
use crate::model::names;
use crate::ops::clock;
use crate::store::{Objects as _, Store};

/// How long start-up waits for the disks. The work goes on after that.
const LIMIT: Duration = Duration::from_secs(30);

impl<S: Store, H: Host> Reconciler<S, H> {
    /// Call this before the first report, and only if the store has no volumes. The first volume does whatever is left undone.
    pub(crate) async fn prepare_at_first_start(self: &Arc<Self>, base: &str) {
        let hosts = self.store.storage_nodes();
        let own = hosts.get(&self.storage_node_name()).await;
        if !own.is_ok_and(|own| own.is_none_or(|own| !own.has_reported())) {
            return;
        }
        let owned = base.to_owned();
        let prepared = self.blocking(move |this| this.prepare_if_new(&owned));
        match timeout(LIMIT, prepared).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::warn!(%error, base, "the pool is not set up for volumes"),
            Err(_) => tracing::warn!(base, "setting up the pool is slow: see zpool status"),
        }
    }

    fn prepare_if_new(&self, base: &str) -> Result<(), Failure> {
        if !names::is_base(base) {
            return Err(Failure::kernel(
                "expected a pool such as tank, or a dataset such as tank/k8s that is outside of tank/csi",
            ));
        }
        let pool = names::pool_of(base);
        let Some(_entered) = self.pool_gates.enter(pool) else {
            return Ok(());
        };
        if self.host.pool(pool)?.is_none() || self.host.dataset(base)?.is_none() {
            tracing::info!(base, "this host has no such pool or dataset to set up");
        } else if self.host.dataset(&names::container(pool))?.is_none() {
            let act = DatasetAct::Prepare { base: base.into() };
            self.host.act_on_dataset(&act, clock::now() + LIMIT)?;
            tracing::info!(base, "the pool is set up for volumes");
        }
        Ok(())
    }
}
