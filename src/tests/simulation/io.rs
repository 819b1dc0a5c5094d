//! What pods read and write.

use std::collections::BTreeMap;

/// The size of a block, in bytes.
pub(crate) const BLOCK: u64 = 1 << 20;
/// How many bytes of a pipe stand for one block of a stream.
pub(crate) const RECORD: usize = 32;

/// The data of a volume: for each block, the number of its last write.
pub(crate) type Blocks = BTreeMap<u64, u64>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Request {
    Write(Blocks),
    Flush,
    Read,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Answer {
    /// Has the data of a read, and nothing otherwise.
    Done(Blocks),
    /// The request is queued. The caller repeats it later.
    Waits,
    Failed(String),
}
