//! The superblocks of the simulated zvols. A zvol has one only if a test has damaged it.

use std::time::Instant;

use zvolt_kernel::format::Repair;
use zvolt_kernel::probe::{FsKind, Superblock};

use super::SimHost;
use crate::agent::host::checks::Filesystems;
use crate::agent::host::failure::Failure;
use crate::agent::host::zfs::Datasets as _;
use crate::model::names;

/// The property in which a simulated zvol keeps the state of its ext4.
const STATE: &str = "ext4-state";

impl SimHost {
    /// Records an error in the ext4 of a zvol, whose pool has room for a check.
    pub(crate) fn damage(&self, dataset: &str) {
        let mut world = self.world.lock().unwrap();
        let zvol = world.zvols.get_mut(dataset).unwrap();
        zvol.set(STATE, "errors");
        zvol.set("available", &u32::MAX.to_string());
    }
}

impl Filesystems for SimHost {
    fn superblock(&self, dataset: &str, _: Instant) -> Result<Option<Superblock>, Failure> {
        let zvol = self.world.lock().unwrap().zvols.get(dataset).cloned();
        let Some(zvol) = zvol.filter(|zvol| zvol.properties.contains_key(STATE)) else {
            return Ok(None);
        };
        Ok(Some(Superblock {
            kind: FsKind::Ext4,
            uuid: self.dataset(dataset)?.unwrap().filesystem().unwrap(),
            size_bytes: zvol.volsize(),
            has_errors: zvol.properties[STATE] == "errors",
            needs_recovery: false,
            mount_stamp: zvol.written,
        }))
    }

    fn is_held(&self, dataset: &str) -> Result<bool, Failure> {
        Ok(self.world.lock().unwrap().held_here.contains(dataset))
    }

    fn copy_back(&self, snapshot: &str, _: Instant) -> Result<(), Failure> {
        self.record("zvol.copy-back".into())?;
        let (dataset, component) = names::split_snapshot(snapshot);
        let mut world = self.world.lock().unwrap();
        world.assert_not_exported(dataset);
        let zvol = world.zvols.get_mut(dataset).unwrap();
        assert_eq!(zvol.properties["snapdev"], "visible");
        let source = zvol.snapshots.iter().find(|s| s.component == component);
        (zvol.content, zvol.written) = source.map(|s| (s.content, s.written)).unwrap();
        Ok(())
    }

    fn repair_ext4(&self, dataset: &str) -> Result<Repair, Failure> {
        self.record("zvol.e2fsck".into())?;
        let mut world = self.world.lock().unwrap();
        let is_exported = world.subsystems.values().any(|s| !s.namespaces.is_empty());
        assert!(!is_exported, "rule 4: e2fsck runs beside a node");
        let zvol = world.zvols.get_mut(dataset).unwrap();
        assert!(!zvol.snapshots.is_empty(), "e2fsck runs without a snapshot");
        zvol.set(STATE, "clean");
        Ok(Repair::Repaired(String::new()))
    }
}
