//! Validates every request before it is used, because RPC input is untrusted (rule 12).

mod capabilities;
mod ids;
mod node_calls;
mod paths;
#[cfg(test)]
mod tests;

pub(super) use capabilities::{capabilities, capability};
pub(super) use ids::{VolumeId, handle, handle_or_not_found, id, node_id, string, volume_id};
pub(super) use node_calls::{PublishCall, StageCall, expand};
pub(super) use paths::{any_path, kubelet_path, optional_path};
