//! What pods were promised about a volume's data.

use super::io::Blocks;
use crate::ops::clock;

/// Milliseconds since the Unix epoch, as in the `asOf` of a replica.
pub(super) fn moment() -> i64 {
    clock::timestamp().as_millisecond()
}

/// More than any history has.
const CLAIMS: u64 = 100;

/// The number of a write that is made now to this claim. Later writes have higher numbers.
pub(super) fn number_for(claim: usize) -> u64 {
    moment() as u64 * CLAIMS + claim as u64
}

/// The claim to which a write was made.
pub(super) fn claim_of(number: u64) -> usize {
    (number % CLAIMS) as usize
}

/// The writes that a flush has confirmed, each with the moment of that flush.
#[derive(Debug, Clone, Default)]
pub(super) struct Ledger(Vec<(i64, Blocks)>);

impl Ledger {
    pub(super) fn confirm(&mut self, blocks: Blocks) {
        self.0.push((moment(), blocks));
    }

    /// The ledger of a copy that has everything from before this moment.
    pub(super) fn as_of(&self, moment: i64) -> Self {
        Self(
            self.0
                .iter()
                .filter(|(at, _)| *at < moment)
                .cloned()
                .collect(),
        )
    }

    pub(super) fn last_moment(&self) -> Option<i64> {
        Some(self.0.last()?.0)
    }

    pub(super) fn find_lost(&self, found: &Blocks) -> Option<String> {
        self.0
            .iter()
            .find_map(|(_, written)| find_lost(written, found))
    }
}

/// Describes a write that is neither there nor overwritten by a later one.
pub(super) fn find_lost(written: &Blocks, found: &Blocks) -> Option<String> {
    let (block, number) = written
        .iter()
        .find(|(block, number)| found.get(block) < Some(number))?;
    Some(format!(
        "block {block} has {:?}, and not write {number}",
        found.get(block)
    ))
}
