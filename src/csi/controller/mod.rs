//! The Controller, GroupController and SnapshotMetadata services. They translate for [`crate::controller`].

mod answers;
mod group;
mod metadata;
mod page;
mod service;
#[cfg(test)]
pub mod tests;

pub use self::metadata::MetadataService;
pub use self::service::ControllerService;
