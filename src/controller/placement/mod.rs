//! Chooses the storage host and the pool of a volume and of its replica.

pub mod capacity;
pub mod place;
pub(super) mod plan;
pub mod replica;
