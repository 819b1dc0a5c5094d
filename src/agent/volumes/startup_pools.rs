//! Caches the state of the pools while exports are restored. Each pool is looked up once for all its volumes, because checking that a pool
//! is imported takes ZFS longer than reading a dataset.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use zvolt_kernel::zfs::{PoolState, SUSPENDED};

use crate::agent::host::Host;
use crate::agent::host::dataset::Storage;
use crate::agent::host::failure::Failure;
use crate::model::volume::{Volume, reason};
use crate::zvols::Opened;

/// The pools that are imported and not suspended, by name. A pool that is not in this cache is looked up again for each volume.
#[derive(Debug, Default)]
pub(crate) struct StartupPools(BTreeMap<String, PoolState>);

impl StartupPools {
    /// Looks up the pools of these volumes.
    pub(crate) fn of_volumes(host: &impl Host, volumes: &[Arc<Volume>]) -> Self {
        let names: BTreeSet<&String> = volumes.iter().map(|v| &v.spec.pool).collect();
        let look_up = |name: &String| match host.pool(name) {
            Ok(found) => Some((name.clone(), found.filter(|p| p.health != SUSPENDED)?)),
            Err(error) => {
                tracing::warn!(pool = name, %error, "the pool cannot be looked up: each of its volumes tries again");
                None
            }
        };
        Self(names.into_iter().filter_map(look_up).collect())
    }

    /// Opens the zvol, unless its pool was missing, suspended or unreadable: the open might hang then.
    pub(crate) fn open_zvol(&self, host: &impl Host, dataset: &str) -> Option<Opened> {
        let pool = dataset.split('/').next()?;
        self.0.contains_key(pool).then(|| host.open_zvol(dataset))?
    }

    /// The pool and the dataset; `None` when one of them has to be looked up in the usual way.
    pub(crate) fn storage(&self, host: &impl Host, dataset: &str) -> Option<Storage> {
        let pool = self.0.get(dataset.split('/').next()?)?.clone();
        let found = host.dataset(dataset).ok()??;
        Some(Storage {
            pool: Some(pool),
            dataset: Some(found),
        })
    }

    /// Fails if a pool was replaced by another one with the same name. Namespace identifiers are derived from the cached pool, and no node
    /// may reach a zvol of the new pool under the identifiers of the old one.
    pub(crate) fn check_unchanged(&self, host: &impl Host) -> Result<(), Failure> {
        for (name, pool) in &self.0 {
            if host.pool(name)?.is_some_and(|now| now.guid != pool.guid) {
                return Err(Failure::transient(
                    reason::POOL_REPLACED,
                    format!(
                        "another pool was imported as {name} while the agent started: start the agent again"
                    ),
                ));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::tests::sim::SimHost;
    use crate::store::conformance::volume;

    #[test]
    fn rule_03_a_pool_that_was_replaced_during_the_start_is_refused() {
        let host = SimHost::with_pool();
        let volumes = [Arc::new(volume("v"))];
        let pools = StartupPools::of_volumes(&host, &volumes);
        assert_eq!(pools.0.keys().collect::<Vec<_>>(), ["tank"]);
        pools
            .check_unchanged(&host)
            .expect("an unchanged pool passes the check");
        let replace = |pool: Option<u64>| {
            let mut world = host.world.lock().unwrap();
            world.pools.remove("tank");
            let pool = pool.map(|guid| ("tank".to_owned(), (guid, "ONLINE".to_owned())));
            world.pools.extend(pool);
        };
        replace(None);
        pools
            .check_unchanged(&host)
            .expect("a missing pool passes the check, because no node can reach its zvols");
        replace(Some(1));
        let error = pools.check_unchanged(&host).unwrap_err();
        assert_eq!(error.reason, reason::POOL_REPLACED, "{error}");
    }
}
