//! Finds imports that have discarded a pool's newest transaction groups (`zpool import -F` or `-T`), and rollbacks of its datasets.
//!
//! No property shows those. ZFS' debug log does exactly, but only for this boot of this host. The pool's history lasts, but does not say
//! whether `-F` had to discard anything.

mod debug_log;
mod history;

use std::collections::BTreeSet;

pub use debug_log::{Counts, DebugLog};
pub use history::HistorySearch;

/// What has gone back to an older state in a pool.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Rewinds {
    /// Whether the whole pool has.
    pub of_pool: bool,
    /// The datasets that were rolled back to a snapshot.
    pub of_datasets: BTreeSet<String>,
}
