//! Single snapshots and group snapshots. Each Snapshot object in the store covers either one volume, or several volumes atomically.

mod create;
mod delete;
mod list;
pub mod plan;

pub use self::list::Filter;
