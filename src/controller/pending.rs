//! What a controller remembers about the volumes that it is creating.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex};

use crate::model::placement::Claim;
use crate::model::volume::Volume;
use crate::ops::Locked as _;

/// Space in pools that is promised to volumes which are not in the store yet.
#[derive(Debug, Default)]
pub struct Reservations {
    /// Held while one volume is placed. It is never held during a wait for an agent or for a disk flush.
    pub(super) placing: tokio::sync::Mutex<()>,
    pub(super) claims: ReservedClaims,
}

/// By volume handle.
pub(super) type ReservedClaims = Arc<Mutex<BTreeMap<String, Claim>>>;

/// The UIDs of the volumes that this controller has created and no agent has answered yet, by handle.
#[derive(Debug, Default)]
pub struct UnansweredVolumes(Mutex<HashMap<String, String>>);

impl UnansweredVolumes {
    pub fn add(&self, volume: &Volume) {
        let metadata = &volume.metadata;
        self.0
            .locked()
            .insert(metadata.name.clone(), metadata.uid.clone());
    }

    pub fn remove(&self, handle: &str) {
        self.0.locked().remove(handle);
    }

    pub(super) fn has(&self, volume: &Volume) -> bool {
        self.0.locked().get(&volume.metadata.name) == Some(&volume.metadata.uid)
    }
}
