//! The plans and decisions that the simulated node shares with the real one.

pub(crate) use super::attach::block::{ExpectedDevice, publish_plan, stage_plan};
pub(crate) use super::attach::nfs::plan as nfs_plan;
pub(crate) use super::attach::nvme::{
    connection, gates, left_behind, new_path, plan as nvme_plan, switch,
};
pub(crate) use super::detach::plan as detach_plan;
pub(crate) use super::devices::Owner;
pub(crate) use super::inspect::faults::merge;
pub(crate) use super::observe::{
    AttachedVolume, Attachment, DeviceKind, MountedDevice, PathState, Source, any_live,
};
