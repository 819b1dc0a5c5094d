//! The marks of a pool that the administrator has declared gone for good, and of what was in it.
//!
//! No agent works on a marked object, so the controller completes its deletion. The mark of a Volume or a Snapshot names where the object
//! was, and so ends by itself with a failover. An empty mark is none, because a write cannot remove an annotation.

use serde::{Deserialize, Serialize};

use super::marks::{YES, entries_in};
use super::object::Object;
use super::pool::Pool;
use super::snapshot::Snapshot;
use super::volume::Volume;
use super::volume::copies::Place;

/// An object that can be forgotten with its pool.
pub trait Forgettable: Object {
    /// The value of the annotation with which it is forgotten where it is now.
    fn forgotten_mark(&self) -> String;

    /// Whether its pool is gone for good.
    fn is_forgotten(&self) -> bool {
        let mark = self.metadata().annotations.forgotten.as_ref();
        mark.is_some_and(|mark| *mark == self.forgotten_mark())
    }
}

impl Forgettable for Pool {
    fn forgotten_mark(&self) -> String {
        YES.to_owned()
    }
}

impl Forgettable for Volume {
    fn forgotten_mark(&self) -> String {
        let pool = self.status.pool_guid.as_deref().unwrap_or_default();
        let arrival = self.spec.arrival.as_ref().map_or(0, |last| last.number);
        format!("{pool}/{arrival}")
    }
}

impl Forgettable for Snapshot {
    fn forgotten_mark(&self) -> String {
        self.spec.pool_guid.clone()
    }
}

/// A copy that its volume no longer lists, and lists again if its pool is adopted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ForgottenCopy {
    /// Where it was.
    #[serde(flatten)]
    pub place: Place,
    /// Whether it may have data that the volume lacks.
    pub has_own_data: bool,
}

impl Volume {
    /// Its copies in forgotten pools.
    pub fn forgotten_copies(&self) -> Vec<ForgottenCopy> {
        entries_in(self.metadata.annotations.forgotten_copies.as_deref())
    }

    /// The forgotten place of this host from which its kernel may still export the volume, because the host was only out of reach.
    pub fn forgotten_place_on(&self, node: &str) -> Option<Place> {
        if self.spec.owner_node == node {
            return self.is_forgotten().then(|| self.place());
        }
        // A new pool of that host may have exports for a move.
        if self
            .status
            .copies
            .iter()
            .any(|copy| copy.place.node == node && copy.has_paths)
            || self.spec.move_to.is_some()
        {
            return None;
        }
        let mut former = self.forgotten_copies().into_iter();
        Some(
            former
                .find(|copy| copy.has_own_data && copy.place.node == node)?
                .place,
        )
    }

    /// Replaces the list of its copies in forgotten pools.
    pub fn set_forgotten_copies(&mut self, copies: &[ForgottenCopy]) {
        self.metadata.annotations.forgotten_copies = serde_json::to_string(copies).ok();
    }
}
