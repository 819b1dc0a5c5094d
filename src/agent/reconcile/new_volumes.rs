//! Remembers the volumes that this agent is creating. That a Volume was never Ready does not prove that its dataset is unused, because the
//! store may be from a backup (rule 15).

use std::collections::HashMap;
use std::sync::Mutex;

use crate::model::volume::Volume;
use crate::ops::Locked as _;

/// Their UIDs, by name. An entry goes when the agent sees the volume Ready, which comes before any admission.
#[derive(Debug, Default)]
pub(crate) struct NewVolumes(Mutex<HashMap<String, String>>);

impl NewVolumes {
    /// Call this only while the volume has no dataset that a node could have used.
    pub(crate) fn add(&self, volume: &Volume) {
        let metadata = &volume.metadata;
        self.0
            .locked()
            .insert(metadata.name.clone(), metadata.uid.clone());
    }

    pub(crate) fn forget(&self, name: &str) {
        self.0.locked().remove(name);
    }

    pub(crate) fn includes(&self, volume: &Volume) -> bool {
        self.0.locked().get(&volume.metadata.name) == Some(&volume.metadata.uid)
    }
}
