//! What a controller asks an agent about the blocks of a snapshot, and what the agent answers.
//!
//! A [`Query`] is answered by a `Result<Page, Refusal>`, both as JSON. Each query stands alone, so a caller can go on after a
//! restart of either side. All offsets and sizes are in bytes.

use serde::{Deserialize, Serialize};

use super::quote;

/// The name under which the controllers call an agent.
pub const CALLER: &str = "controller";
/// How many queries may read from one pool at a time.
pub const QUERIES_PER_POOL: usize = 2;

/// A ZFS snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotRef {
    /// Its likely name, as `dataset@name`. A promotion may have moved it to another dataset.
    pub path: String,
    /// Its GUID, which never changes.
    pub guid: u64,
}

/// The earlier snapshot of a delta.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Base {
    /// Its CSI ID, by which the agent finds the bookmark of a deleted snapshot.
    pub id: String,
    /// The ZFS snapshot, or `None` if its object is gone.
    pub live: Option<SnapshotRef>,
}

/// A request for one page.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Query {
    /// The name of the pool.
    pub pool: String,
    /// The GUID of the pool.
    pub pool_guid: String,
    /// The snapshot whose blocks are listed.
    pub target: SnapshotRef,
    /// With a base, the blocks that changed since then are listed. Without one, the allocated blocks are.
    pub base: Option<Base>,
    /// The size of the volume in the target.
    pub size: u64,
    /// Where the page begins.
    pub offset: u64,
}

impl Query {
    /// Reads a query. It is invalid if a snapshot lies outside the pool, or the offset beyond the size.
    pub fn parse(bytes: &[u8]) -> Result<Self, Refusal> {
        let query: Self = serde_json::from_slice(bytes).map_err(|error| {
            let error = quote(&error.to_string());
            Refusal::Invalid(format!("the request for blocks cannot be read: {error}"))
        })?;
        let base = query.base.as_ref().and_then(|base| base.live.as_ref());
        for SnapshotRef { path, .. } in base.into_iter().chain([&query.target]) {
            let is_in_pool = path
                .split_once('/')
                .is_some_and(|(pool, rest)| pool == query.pool && rest.contains('@'));
            if !is_in_pool {
                let (path, pool) = (quote(path), quote(&query.pool));
                return Err(Refusal::Invalid(format!(
                    "{path} is not a snapshot of a volume in pool {pool}"
                )));
            }
        }
        if query.offset > query.size {
            return Err(Refusal::Invalid(format!(
                "offset {} lies beyond the snapshot's size of {} bytes",
                query.offset, query.size
            )));
        }
        Ok(query)
    }
}

/// All listed blocks from the offset of a query up to `next`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    /// The start and the end of each range, in ascending order. The end is not a part of the range.
    pub extents: Vec<(u64, u64)>,
    /// The offset of the next page. In the last page, it is the size.
    pub next: u64,
}

impl Page {
    /// Whether this page can answer `query`: it makes progress, and its extents ascend within its bounds.
    pub fn follows(&self, query: &Query) -> bool {
        let last = self
            .extents
            .iter()
            .try_fold(query.offset, |reached, &(start, end)| {
                (reached <= start && start < end).then_some(end)
            });
        last.is_some_and(|last| last <= self.next)
            && query.offset < self.next
            && self.next <= query.size
    }
}

/// Why an agent returns no page.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// The target is gone, or the base is neither a snapshot nor a bookmark.
    #[error("{0}")]
    NotFound(String),
    /// The query can never be answered.
    #[error("{0}")]
    Invalid(String),
    /// The caller should ask again soon.
    #[error("{0}")]
    Busy(String),
    /// The query has only waited for its turn. The caller should ask again at once, however often this happens.
    #[error("the pool is busy with other backups: try again")]
    Queued,
    /// ZFS reported an error.
    #[error("{0}")]
    Failed(String),
}
