//! The promotion of an imported volume to an ordinary one.
//!
//! A handle follows from the name of its dataset, so a new Volume replaces the imported one. The agent only checks the dataset until the
//! promotion is confirmed and the imported Volume is gone. Then it renames the dataset, which is the point of no return.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::names;
use super::volume::{Volume, reason};

/// What the new Volume knows of the imported one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PromotedFrom {
    /// The name under which the dataset was imported.
    pub dataset: String,
    /// The UUID of the filesystem that the import has found on a zvol.
    pub filesystem: Option<Uuid>,
    /// Whether the command has seen the check pass, and goes ahead.
    pub confirmed: bool,
}

impl PromotedFrom {
    /// The handle of the imported volume; `None` if no such dataset can be imported.
    pub fn handle(&self) -> Option<String> {
        names::import_handle(&self.dataset)
    }
}

impl Volume {
    /// The imported volume that this one replaces, or has replaced.
    pub fn promoted_from(&self) -> Option<PromotedFrom> {
        serde_json::from_str(self.metadata.annotations.promoted_from.as_ref()?).ok()
    }

    /// Whether the agent has checked the dataset, and has found no obstacle.
    pub fn can_be_promoted(&self) -> bool {
        self.condition("Ready")
            .is_some_and(|ready| ready.reason == reason::PROMOTION_PENDING)
    }
}
