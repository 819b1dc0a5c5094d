//! Creates, changes, publishes and deletes volumes.

pub mod change;
pub mod conversion;
pub mod create;
pub mod delete;
pub mod health;
pub mod marks;
pub mod publish;
pub mod source;
pub mod stranded;
pub mod validate;
pub mod wanted;
