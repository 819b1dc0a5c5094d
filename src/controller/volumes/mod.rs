//! Creates, changes, publishes and deletes volumes.

mod change;
mod conversion;
mod create;
mod delete;
mod health;
pub mod marks;
pub mod plan;
mod publish;
mod source;
mod stranded;
