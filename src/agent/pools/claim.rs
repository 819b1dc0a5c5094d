//! Whose pool it is: a pool with volumes names the store (the cluster) that they belong to, the storage host that serves it, and how
//! many have served it before. So two clusters never work on the same volumes, and of two hosts that report a pool, everybody knows
//! which one has it now.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use zvolt_kernel::zfs::{self, Zfs};

use crate::agent::host::{KernelHost, zfs_failure};
use crate::agent::observe::{Failure, property_name};
use crate::model::names;
use crate::model::volume::reason;
use crate::store::time;

/// What a pool says of its owner.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in super::super) struct Claim {
    /// The identity of the store with the pool's volumes.
    pub(in super::super) store: String,
    /// The storage host that serves it.
    pub(in super::super) node: String,
    /// The number of this host among all that have served the pool, from 1.
    pub(in super::super) tenure: u64,
    /// Since when, RFC 3339.
    pub(in super::super) since: String,
}

impl Claim {
    /// The text in the pool's property.
    pub(in super::super) fn to_text(&self) -> String {
        let Self {
            store,
            node,
            tenure,
            since,
        } = self;
        format!("{store} {node} {tenure} {since}")
    }

    /// The tenure that `node` has, or gets when it claims a pool with this claim.
    pub(super) fn tenure_of(claim: Option<&Self>, node: &str) -> u64 {
        match claim {
            Some(claim) if claim.node == node => claim.tenure,
            last => last.map_or(0, |last| last.tenure).saturating_add(1),
        }
    }

    pub(in super::super) fn parse(text: &str) -> Option<Self> {
        let (store, rest) = text.split_once(' ')?;
        // The name of a node may have blanks.
        let mut words = rest.rsplitn(3, ' ');
        let (since, tenure, node) = (words.next()?, words.next()?, words.next()?);
        Some(Self {
            store: store.to_owned(),
            node: node.to_owned(),
            tenure: tenure.parse().ok()?,
            since: since.to_owned(),
        })
    }
}

/// Pools with their claims. All calls block.
pub trait ClaimedPools {
    /// Whether the pool has the dataset below which all volumes are.
    fn has_container(&self, pool: &str) -> Result<bool, Failure>;
    /// Whether the pool has any volume.
    fn has_volumes(&self, pool: &str) -> Result<bool, Failure>;
    /// The pool's claim; `None` if it has none.
    fn read_claim(&self, pool: &str) -> Result<Option<String>, Failure>;
    /// Writes the pool's claim.
    fn write_claim(&self, pool: &str, claim: &str) -> Result<(), Failure>;
}

/// The user property with the claim, without its prefix.
const CLAIM: &str = "owner";

impl ClaimedPools for Zfs {
    fn has_container(&self, pool: &str) -> Result<bool, Failure> {
        self.exists(&names::container(pool)).map_err(zfs_failure)
    }

    fn has_volumes(&self, pool: &str) -> Result<bool, Failure> {
        let parents = [
            names::block_parent(pool),
            names::filesystem_parent(pool),
            names::deleted_parent(pool),
        ];
        for parent in parents {
            if !self.children(&parent).map_err(zfs_failure)?.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn read_claim(&self, pool: &str) -> Result<Option<String>, Failure> {
        match self.properties(&names::container(pool)) {
            Ok(found) => Ok(found.get(&property_name(CLAIM)).cloned()),
            Err(zfs::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(zfs_failure(error)),
        }
    }

    fn write_claim(&self, pool: &str, claim: &str) -> Result<(), Failure> {
        let container = names::container(pool);
        let written = self.set_property(&container, &property_name(CLAIM), claim);
        written.map_err(zfs_failure)
    }
}

impl ClaimedPools for KernelHost {
    fn has_container(&self, pool: &str) -> Result<bool, Failure> {
        self.zfs.has_container(pool)
    }

    fn has_volumes(&self, pool: &str) -> Result<bool, Failure> {
        self.zfs.has_volumes(pool)
    }

    fn read_claim(&self, pool: &str) -> Result<Option<String>, Failure> {
        self.zfs.read_claim(pool)
    }

    fn write_claim(&self, pool: &str, claim: &str) -> Result<(), Failure> {
        self.zfs.write_claim(pool, claim)
    }
}

/// The claims of this host, as they were last read, by the pool's GUID.
#[derive(Debug, Default)]
pub(in super::super) struct Claims(Mutex<HashMap<u64, Claim>>);

impl Claims {
    /// Reads all claims again when they are next needed: a pool may have been elsewhere.
    pub(in super::super) fn forget(&self) {
        self.lock().clear();
    }

    /// This host's claim on a pool, if it has read or written one since the pools last changed.
    pub(in super::super) fn known(&self, guid: u64) -> Option<Claim> {
        self.lock().get(&guid).cloned()
    }

    /// Refuses a pool with volumes of another store. Writes nothing.
    pub(in super::super) fn check(
        &self,
        host: &impl ClaimedPools,
        store: &str,
        (pool, guid): (&str, u64),
    ) -> Result<(), Failure> {
        if self.lock().contains_key(&guid) {
            return Ok(());
        }
        let Some(foreign) = foreign_claim(host, store, pool)? else {
            return Ok(());
        };
        Err(Failure::permanent(
            reason::POOL_FOREIGN,
            format!(
                "pool {pool} has volumes of another cluster, which {} has served since {}: nothing is written to it; if that \
                 cluster is gone, run zvolt adopt --yes {pool}",
                foreign.node, foreign.since
            ),
        ))
    }

    /// Claims a pool with volumes for this host, unless it has claimed it already; `None` if the pool has no place for volumes yet, or
    /// belongs to another store.
    pub(in super::super) fn claim(
        &self,
        host: &impl ClaimedPools,
        (store, node): (&str, &str),
        (pool, guid): (&str, u64),
    ) -> Result<Option<Claim>, Failure> {
        if let Some(claim) = self.lock().get(&guid) {
            return Ok(Some(claim.clone()));
        }
        if !host.has_container(pool)? || self.check(host, store, (pool, guid)).is_err() {
            return Ok(None);
        }
        let claim = take(host, (store, node), pool)?;
        self.lock().insert(guid, claim.clone());
        Ok(Some(claim))
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<u64, Claim>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The claim of another store on a pool that has volumes.
pub(in super::super) fn foreign_claim(
    host: &impl ClaimedPools,
    store: &str,
    pool: &str,
) -> Result<Option<Claim>, Failure> {
    let foreign = read_claim(host, pool)?.filter(|claim| claim.store != store);
    match foreign {
        Some(foreign) if host.has_volumes(pool)? => Ok(Some(foreign)),
        _ => Ok(None),
    }
}

/// Claims a pool for this store and host, whoever had it.
pub(in super::super) fn take(
    host: &impl ClaimedPools,
    (store, node): (&str, &str),
    pool: &str,
) -> Result<Claim, Failure> {
    let last = read_claim(host, pool)?;
    if let Some(own) = last.as_ref().filter(|c| c.store == store && c.node == node) {
        return Ok(own.clone());
    }
    let claim = Claim {
        store: store.to_owned(),
        node: node.to_owned(),
        tenure: last.map_or(0, |last| last.tenure).saturating_add(1),
        since: time::now(),
    };
    host.write_claim(pool, &claim.to_text())?;
    Ok(claim)
}

pub(super) fn read_claim(host: &impl ClaimedPools, pool: &str) -> Result<Option<Claim>, Failure> {
    Ok(host.read_claim(pool)?.and_then(|text| Claim::parse(&text)))
}

/// Reads a claim, and writes that of the next host ([`crate::fuzz`]).
#[cfg(debug_assertions)]
pub(in super::super) fn fuzz(text: &str) {
    let claim = Claim::parse(text).unwrap_or_else(|| Claim {
        store: "store".to_owned(),
        node: text.to_owned(),
        tenure: u64::MAX,
        since: time::now(),
    });
    assert_eq!(Claim::parse(&claim.to_text()), Some(claim));
}

#[cfg(test)]
mod tests {
    use super::super::super::sim::{Content, SimHost};
    use super::*;

    const POOL: (&str, u64) = ("tank", 77);

    #[test]
    fn each_further_host_has_a_higher_tenure_and_another_store_is_refused() {
        let host = SimHost::with_pool();
        let claim = |store: &str, node: &str| {
            let claims = Claims::default();
            let claim = claims.claim(&host, (store, node), POOL).unwrap();
            claim.map(|claim| claim.tenure)
        };
        assert_eq!(claim("a", "storage0"), Some(1));
        assert_eq!(claim("a", "storage0"), Some(1), "it is the same host");
        assert_eq!(claim("a", "storage1"), Some(2));
        host.world
            .lock()
            .unwrap()
            .zvol("tank/csi/block/v", &[], Content::Data);
        assert_eq!(claim("b", "storage0"), None);
        let refused = Claims::default().check(&host, "b", POOL).unwrap_err();
        assert_eq!(refused.reason, reason::POOL_FOREIGN);
        assert!(refused.message.contains("storage1"), "{refused}");
        Claims::default().check(&host, "a", POOL).unwrap();
        host.world.lock().unwrap().zvols.clear();
        assert_eq!(claim("b", "storage0"), Some(3), "no volume is left");
    }

    #[test]
    fn a_claim_is_read_as_it_was_written() {
        let claim = Claim {
            store: "a".to_owned(),
            node: "my storage host".to_owned(),
            tenure: u64::MAX,
            since: time::now(),
        };
        assert_eq!(Claim::parse(&claim.to_text()), Some(claim));
        assert_eq!(Claim::parse("a storage0 2"), None);
    }
}
