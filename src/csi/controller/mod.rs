//! The Controller, GroupController and SnapshotMetadata services. They translate for [`crate::controller`].

mod group;
pub mod list;
pub mod metadata;
pub mod page;
mod service;
#[cfg(test)]
pub mod tests;

pub(super) use self::metadata::MetadataService;
pub use self::service::ControllerService;
