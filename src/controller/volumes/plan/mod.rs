//! The decisions about volumes. Pure.

pub(super) mod change;
pub mod conversion;
pub mod health;
pub mod source;
pub mod validate;
pub mod wanted;
