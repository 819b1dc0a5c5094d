//! A lock that lets only one host import a pool at a time. To take it, a host writes itself into the Pool object as the importer, by
//! compare-and-swap.
//!
//! ZFS does not protect against two simultaneous imports. Before 2.3.6 and 2.4.1 its activity check only reads the disks, and the check is
//! skipped on the host that imported the pool last. Once an import has finished, the labels name that host, and ZFS runs the check on all
//! other hosts.

use std::time::Duration;

use super::moves::IMPORT_LIMIT;
use crate::agent::host::failure::Failure;
use crate::model::pool::{IMPORTER, Importer, Pool};
use crate::store::{Error, Objects, time};

/// How long other hosts respect a lock that is not released, measured on their own clocks. The importer cannot start an import after this
/// time.
pub(super) const IMPORTER_LIMIT: Duration = IMPORT_LIMIT.saturating_add(Duration::from_secs(30));
/// How many times we try to release the lock. After that, it expires after [`IMPORTER_LIMIT`].
const MAX_TRIES: usize = 8;

/// The result of [`win`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ImportLockResult {
    /// No other host begins an import until [`release`].
    Won,
    /// The object has changed in the meantime. The watch will deliver the new version.
    Missed,
    /// The installed chart is too old to have the importer field, so only ZFS protects against a double import.
    Unguarded,
}

/// Tries to take the lock for `node`. `seen` is the state on which the decision to import was based, so the lock is taken only if the
/// object has not changed since.
pub(super) async fn win(
    pools: &impl Objects<Pool>,
    seen: &Pool,
    node: &str,
) -> Result<ImportLockResult, Failure> {
    let mut pool = seen.clone();
    pool.status.importer = Some(Importer {
        node: node.to_owned(),
        since: time::now(),
    });
    match pools.update_status_fields(pool, &[IMPORTER]).await {
        Ok(_) => Ok(ImportLockResult::Won),
        Err(Error::Conflict(..) | Error::NotFound(..)) => Ok(ImportLockResult::Missed),
        Err(error) if error.needs_newer_chart() => {
            tracing::warn!(%error, "other hosts are not told of this import: upgrade the chart");
            Ok(ImportLockResult::Unguarded)
        }
        Err(error) => Err(Failure::kernel(format!("the store: {error}"))),
    }
}

/// Releases the lock, if `node` holds it.
pub(super) async fn release(pools: &impl Objects<Pool>, name: &str, node: &str) {
    for _ in 0..MAX_TRIES {
        match remove_importer(pools, name, node).await {
            Ok(()) => return,
            Err(Error::Conflict(..)) => {}
            Err(error) => {
                tracing::warn!(%error, pool = name, "other hosts were not told that the import has ended: this is tried again");
                return;
            }
        }
    }
}

async fn remove_importer(pools: &impl Objects<Pool>, name: &str, node: &str) -> Result<(), Error> {
    let Some(mut pool) = pools.get(name).await? else {
        return Ok(());
    };
    match pool
        .status
        .importer
        .take_if(|importer| importer.node == node)
    {
        Some(_) => pools
            .update_status_fields(pool, &[IMPORTER])
            .await
            .map(drop),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::Store as _;
    use crate::store::dir::DirStore;

    #[tokio::test]
    async fn rule_04_only_one_of_two_hosts_may_import_a_pool() {
        let dir = tempfile::tempdir().unwrap();
        let store = DirStore::open(dir.path()).unwrap();
        let pools = store.pools();
        let seen = pools.create(Pool::new("7", "a")).await.unwrap();
        assert_eq!(win(pools, &seen, "b").await, Ok(ImportLockResult::Won));
        assert_eq!(win(pools, &seen, "a").await, Ok(ImportLockResult::Missed));
        let importer = async || pools.get("pool-7").await.unwrap().unwrap().status.importer;
        release(pools, "pool-7", "a").await;
        assert_eq!(importer().await.unwrap().node, "b");
        release(pools, "pool-7", "b").await;
        assert_eq!(importer().await, None);
    }
}
