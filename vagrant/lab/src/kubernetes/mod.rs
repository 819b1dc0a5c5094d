//! The programs of a Kubernetes cluster, the container images that run them, and what its tests need.

mod images;
mod oldest;
pub(crate) mod programs;
pub mod standing;
pub mod test_groups;

pub use images::{ProgramImage, images_in, write_images};
pub use oldest::OLDEST_RELEASE;
