//! What differs between the kinds of zvolt's objects.

use serde_json::json;

use super::table::Table;
use super::{ApiServer, merge};
use crate::model::object::Object;
use crate::model::pool::Pool;
use crate::model::snapshot::Snapshot;
use crate::model::storage_node::StorageNode;
use crate::model::volume::copies::MovePhase;
use crate::model::volume::{MAPPED_INITIATORS, Volume};
use crate::model::volume_import::VolumeImport;

pub(super) trait Kind: Object {
    fn table(server: &ApiServer) -> &Table<Self>;

    /// The only storage host whose agent may write the object, if there is such a limit.
    fn owner(&self) -> Option<&str> {
        None
    }

    /// The CEL rule that forbids this change. Only the rules that a race can break are modelled.
    fn broken_rule(&self, _next: &Self) -> Option<&'static str> {
        None
    }

    fn take_status_field(&mut self, other: &Self, field: &str) {
        patch_status(self, other, field);
    }
}

/// A merge patch keeps the parts of a field that the writer leaves out, so an assignment would not do.
fn patch_status<T: Object>(object: &mut T, other: &T, field: &str) {
    let mut value = json!(object);
    merge(
        &mut value["status"],
        json!({field: json!(other)["status"][field]}),
    );
    *object = serde_json::from_value(value).unwrap();
}

impl Kind for Volume {
    fn table(server: &ApiServer) -> &Table<Self> {
        &server.volumes
    }

    fn owner(&self) -> Option<&str> {
        Some(&self.spec.owner_node)
    }

    fn broken_rule(&self, next: &Self) -> Option<&'static str> {
        let arrivals = |volume: &Self| volume.spec.arrival.as_ref().map_or(0, |last| last.number);
        let least = self
            .spec
            .capacity
            .min(self.status.actual_capacity.unwrap_or(u64::MAX));
        let phase = self.status.moving.as_ref().map(|status| status.phase);
        if next.spec.capacity < least {
            Some("spec.capacity never shrinks")
        } else if arrivals(next) > arrivals(self) {
            None
        } else if next.spec.pool != self.spec.pool {
            Some("spec.pool is immutable, except in a move or a failover")
        } else if phase >= Some(MovePhase::Switching) && next.spec.move_to != self.spec.move_to {
            Some("spec.moveTo cannot change once the move is Switching or Released")
        } else {
            None
        }
    }

    fn take_status_field(&mut self, other: &Self, field: &str) {
        match field {
            // The frequent case needs no JSON, because a patch replaces a list as a whole.
            MAPPED_INITIATORS => self
                .status
                .mapped_initiators
                .clone_from(&other.status.mapped_initiators),
            _ => patch_status(self, other, field),
        }
    }
}

impl Kind for Snapshot {
    fn table(server: &ApiServer) -> &Table<Self> {
        &server.snapshots
    }

    fn owner(&self) -> Option<&str> {
        Some(&self.spec.owner_node)
    }
}

impl Kind for StorageNode {
    fn table(server: &ApiServer) -> &Table<Self> {
        &server.storage_nodes
    }

    fn owner(&self) -> Option<&str> {
        Some(&self.spec.node_name)
    }
}

impl Kind for Pool {
    fn table(server: &ApiServer) -> &Table<Self> {
        &server.pools
    }
}

impl Kind for VolumeImport {
    fn table(server: &ApiServer) -> &Table<Self> {
        &server.imports
    }
}
