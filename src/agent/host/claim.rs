//! Records who owns a pool. A pool with volumes stores a claim, which names the store (the cluster) that the volumes belong to and the
//! storage host that serves the pool. The claim also has a counter that rises with each new owner. This keeps two clusters from working on
//! the same volumes. If two hosts report the same pool, the higher counter identifies the current owner.

use std::collections::{HashMap, HashSet};
use std::sync::Mutex;

use super::failure::Failure;
use crate::model::volume::reason;
use crate::ops::Locked as _;
use crate::store::time;

/// The owner of a pool, as recorded in the pool.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Claim {
    /// The ID of the store that the pool's volumes belong to.
    pub(crate) store: String,
    /// The storage host that serves the pool.
    pub(crate) node: String,
    /// A counter that starts at 1 and rises each time the pool gets a new owner.
    pub(crate) tenure: u64,
    /// When this host claimed the pool (RFC 3339).
    pub(crate) since: String,
}

impl Claim {
    /// The value to store in the pool's property.
    pub(crate) fn to_text(&self) -> String {
        format!(
            "{} {} {} {}",
            self.store, self.node, self.tenure, self.since
        )
    }

    /// The tenure of `node` if `claim` is its own, and otherwise the tenure that it would get by claiming the pool.
    pub(crate) fn tenure_of(claim: Option<&Self>, node: &str) -> u64 {
        match claim {
            Some(claim) if claim.node == node => claim.tenure,
            last => last.map_or(0, |last| last.tenure).saturating_add(1),
        }
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (store, rest) = text.split_once(' ')?;
        // Split from the right, because a node name may contain spaces.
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

/// Reads and writes the claims of pools. All calls block.
pub trait ClaimedPools {
    /// Whether the parent dataset of all volumes exists in the pool.
    fn has_container(&self, pool: &str) -> Result<bool, Failure>;
    /// Whether the pool has any volume.
    fn has_volumes(&self, pool: &str) -> Result<bool, Failure>;
    /// The pool's claim; `None` if it has none.
    fn read_claim(&self, pool: &str) -> Result<Option<String>, Failure>;
    /// Writes the pool's claim.
    fn write_claim(&self, pool: &str, claim: &str) -> Result<(), Failure>;
}

/// Which pools this host may write to, by their GUIDs.
#[derive(Debug, Default)]
pub(crate) struct Claims {
    /// A cache of this host's claims.
    own: Mutex<HashMap<u64, Claim>>,
    /// The pools that the administrator has declared gone for good.
    pub(crate) forgotten: Mutex<HashSet<u64>>,
}

impl Claims {
    /// Clears the cache, because a pool may have been on another host in the meantime.
    pub(crate) fn forget(&self) {
        self.own.locked().clear();
    }

    /// This host's claim on a pool, if it has read or written one since the pools last changed.
    pub(crate) fn known(&self, guid: u64) -> Option<Claim> {
        self.own.locked().get(&guid).cloned()
    }

    /// Fails if the pool contains volumes of another store, or was forgotten. Writes nothing.
    pub(crate) fn check(
        &self,
        host: &impl ClaimedPools,
        store: &str,
        (pool, guid): (&str, u64),
    ) -> Result<(), Failure> {
        if self.forgotten.locked().contains(&guid) {
            let message = format!(
                "pool {pool} was declared gone for good, so it is not served: run zvolt adopt --yes {pool} on this host, and on \
                 Kubernetes add the driver's --namespace"
            );
            return Err(Failure::permanent(reason::POOL_FORGOTTEN, message));
        }
        if self.own.locked().contains_key(&guid) {
            return Ok(());
        }
        let Some(foreign) = foreign_claim(host, store, pool)? else {
            return Ok(());
        };
        Err(Failure::permanent(
            reason::POOL_FOREIGN,
            format!(
                "pool {pool} has volumes of another cluster, which {} has served since {}: nothing is written to it; if that \
                 cluster is gone, run zvolt adopt --yes {pool} on this host, and on Kubernetes add the driver's --namespace",
                foreign.node, foreign.since
            ),
        ))
    }

    /// Claims a pool for this host, unless it is already claimed by this host. Returns `None` if the parent dataset of volumes does not
    /// exist yet, or if the pool belongs to another store.
    pub(crate) fn claim(
        &self,
        host: &impl ClaimedPools,
        (store, node): (&str, &str),
        (pool, guid): (&str, u64),
    ) -> Result<Option<Claim>, Failure> {
        if let Some(claim) = self.known(guid) {
            return Ok(Some(claim));
        }
        if !host.has_container(pool)? || self.check(host, store, (pool, guid)).is_err() {
            return Ok(None);
        }
        let claim = take(host, (store, node), pool)?;
        self.own.locked().insert(guid, claim.clone());
        Ok(Some(claim))
    }
}

/// The pool's claim, if it names another store and the pool contains volumes.
pub(crate) fn foreign_claim(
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

/// Claims a pool for this store and host, regardless of its previous owner.
pub(crate) fn take(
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

pub(crate) fn read_claim(host: &impl ClaimedPools, pool: &str) -> Result<Option<Claim>, Failure> {
    Ok(host.read_claim(pool)?.and_then(|text| Claim::parse(&text)))
}

/// Checks that a claim survives a round trip through its text form ([`crate::fuzz`]).
#[cfg(debug_assertions)]
pub(crate) fn fuzz(text: &str) {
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
    use super::*;
    use crate::agent::tests::sim::{Content, SimHost};

    const POOL: (&str, u64) = ("tank", 77);

    #[test]
    fn each_new_host_gets_a_higher_tenure_and_another_store_is_refused() {
        let host = SimHost::with_pool();
        let claim = |store: &str, node: &str| {
            let claims = Claims::default();
            let claim = claims.claim(&host, (store, node), POOL).unwrap();
            claim.map(|claim| claim.tenure)
        };
        assert_eq!(claim("a", "storage0"), Some(1));
        assert_eq!(
            claim("a", "storage0"),
            Some(1),
            "a repeated claim by the same host keeps its tenure"
        );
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
        assert_eq!(
            claim("b", "storage0"),
            Some(3),
            "another cluster may claim a pool without volumes"
        );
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
