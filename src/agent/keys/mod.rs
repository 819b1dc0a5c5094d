//! Decides when the key of an encrypted volume is rotated or deleted (rule 15). `host::keys` carries out the operations on keys.

pub(crate) mod acts;
pub(crate) mod elsewhere;
mod holds;
pub(crate) mod keeper;
pub(crate) mod notes;
#[cfg(test)]
mod tests;
pub(crate) mod verdict;
