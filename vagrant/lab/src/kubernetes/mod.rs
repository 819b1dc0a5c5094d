//! The programs of a Kubernetes cluster, the container images that run them, and what its tests need.

pub mod cluster;
mod images;
pub mod kubelet_proxy;
mod packaged;
pub(crate) mod programs;
pub mod test_groups;

pub use images::{ProgramImage, images_in, write_images};
pub use packaged::{GATE_RELEASE, OLDEST_RELEASE};

/// A script that lets an emulated node get more work done.
pub const LONG_TIME_SLICES: &str = include_str!("emulated.sh");
