//! Follows which pools are forgotten. Such a pool is treated like that of another cluster, until it is adopted.

use super::{AgentLoop, report_schedule};
use crate::agent::host::Host;
use crate::model::forgotten::Forgettable as _;
use crate::model::pool::{self, Pool};
use crate::ops::Locked as _;
use crate::store::{Change, Objects as _, Store};

impl<S: Store, H: Host> AgentLoop<S, H> {
    /// Reads the marks before anything is exported. If that fails, the volumes still have their own, and the watch brings the rest.
    pub(super) async fn list_forgotten_pools(&mut self) {
        match self.reconciler.store.pools().list().await {
            Ok(listed) => {
                *self.reconciler.claims.forgotten.locked() = listed
                    .objects
                    .iter()
                    .filter_map(guid_if_forgotten)
                    .collect();
            }
            Err(error) => tracing::warn!(%error, "it is not known yet which pools are forgotten"),
        }
    }

    pub(super) fn note_forgotten_pool(&mut self, change: &Change<Pool>) {
        let mut forgotten = self.reconciler.claims.forgotten.locked();
        let before = forgotten.len();
        let (name, marked) = match change {
            Change::Stored(pool) => (&pool.metadata.name, guid_if_forgotten(pool)),
            Change::Removed(name) => (name, None),
        };
        forgotten.retain(|guid| pool::name_of(&guid.to_string()) != *name);
        forgotten.extend(marked);
        let has_changed = forgotten.len() != before;
        drop(forgotten);
        if has_changed {
            self.report_within(report_schedule::SOON);
            self.volumes
                .reconcile_where(|volume| volume.why_not_ready().is_some());
        }
    }
}

fn guid_if_forgotten(pool: &Pool) -> Option<u64> {
    pool.spec
        .pool_guid
        .parse()
        .ok()
        .filter(|_| pool.is_forgotten())
}
