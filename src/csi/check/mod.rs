//! Validates every request before it is used, because RPC input is untrusted (rule 12).

mod capabilities;
mod controller_calls;
mod ids;
mod node_calls;
mod paths;
#[cfg(test)]
mod tests;

pub use capabilities::{capabilities, capability};
pub use controller_calls::{capacity, group_snapshot, snapshot, volume};
pub use ids::{VolumeId, handle, handle_or_not_found, id, node_id, string, volume_id};
pub use node_calls::{expand, publish_call, stage_call};
pub use paths::{any_path, kubelet_path, optional_path};
