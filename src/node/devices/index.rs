//! The lookup tables of the device index. They are plain data: the parent module reads sysfs and fills them.

use std::collections::{BTreeSet, HashMap};

use uuid::Uuid;
use zvolt_kernel::nvme;

use super::Owner;
use crate::model::names::Tag;
use crate::model::subsystem::Subsystem;

/// The known namespaces and controllers, by each key that we look them up by.
#[derive(Debug, Default)]
pub(super) struct Index {
    pub(super) block_by_uuid: HashMap<Uuid, String>,
    keys_by_block: HashMap<String, IndexKeys>,
    pub(super) blocks_by_owner: HashMap<Owner, BTreeSet<String>>,
    blocks_by_nqn: HashMap<String, BTreeSet<String>>,
    pub(super) controllers_by_nqn: HashMap<String, BTreeSet<String>>,
    nqn_by_controller: HashMap<String, String>,
    /// Per-volume subsystems with a controller, by the volume's handle.
    pub(super) per_volume_subsystems: HashMap<String, BTreeSet<String>>,
}

/// The keys under which a block device is indexed, so that it can be removed again.
#[derive(Debug, Clone)]
struct IndexKeys {
    uuid: Option<Uuid>,
    owner: Option<Owner>,
    nqn: String,
}

impl Index {
    /// Adds a namespace of the subsystem `nqn`. If the block device had a different UUID before, returns the old UUID.
    pub(super) fn add_namespace(&mut self, namespace: &nvme::Namespace, nqn: &str) -> Option<Uuid> {
        let owner = Owner::of_namespace(namespace, nqn);
        let before = self.remove_block(&namespace.block);
        if let Some(owner) = &owner {
            let blocks = self.blocks_by_owner.entry(owner.clone()).or_default();
            blocks.insert(namespace.block.clone());
        }
        let (uuid, nqn) = (namespace.uuid, nqn.to_owned());
        let neighbours = self.blocks_by_nqn.entry(nqn.clone()).or_default();
        neighbours.insert(namespace.block.clone());
        self.keys_by_block
            .insert(namespace.block.clone(), IndexKeys { uuid, owner, nqn });
        if let Some(uuid) = uuid {
            self.block_by_uuid.insert(uuid, namespace.block.clone());
        }
        before.filter(|before| Some(*before) != uuid)
    }

    /// Removes a block device and returns the UUID that it had.
    pub(super) fn remove_block(&mut self, block: &str) -> Option<Uuid> {
        let IndexKeys { uuid, owner, nqn } = self.keys_by_block.remove(block)?;
        if let Some(blocks) = self.blocks_by_nqn.get_mut(&nqn) {
            blocks.remove(block);
            if blocks.is_empty() {
                self.blocks_by_nqn.remove(&nqn);
            }
        }
        if let Some(owner) = owner
            && let Some(blocks) = self.blocks_by_owner.get_mut(&owner)
        {
            blocks.remove(block);
            if blocks.is_empty() {
                self.blocks_by_owner.remove(&owner);
            }
        }
        let uuid = uuid?;
        // Another block device may have this UUID already.
        if self.block_by_uuid.get(&uuid).is_some_and(|b| b == block) {
            self.block_by_uuid.remove(&uuid);
        }
        Some(uuid)
    }

    /// The NQN of the subsystem of a block device or a controller.
    pub(super) fn subsystem_of(&self, name: &str) -> Option<String> {
        let of_block = self.keys_by_block.get(name).map(|keys| &keys.nqn);
        of_block.or(self.nqn_by_controller.get(name)).cloned()
    }

    pub(super) fn volumes_in(&self, nqn: &str) -> Vec<Tag> {
        let blocks = self.blocks_by_nqn.get(nqn).into_iter().flatten();
        let owners = blocks.filter_map(|block| self.keys_by_block.get(block)?.owner.as_ref());
        owners.map(Owner::tag).collect()
    }

    /// Adds a controller. If it was indexed under a different subsystem NQN, returns the old NQN. A controller has no NQN during its first
    /// connect, and is added again once it has connected.
    pub(super) fn add_controller(&mut self, controller: &nvme::Controller) -> Option<String> {
        let nqn = &controller.subsystem_nqn;
        if self.nqn_by_controller.get(&controller.name) == Some(nqn) {
            return None;
        }
        let before = self.remove_controller(&controller.name);
        self.controllers_by_nqn
            .entry(nqn.clone())
            .or_default()
            .insert(controller.name.clone());
        if let Some(handle) = Subsystem::parse(nqn).and_then(|s| s.handle()) {
            let own = self.per_volume_subsystems.entry(handle.to_owned());
            own.or_default().insert(nqn.clone());
        }
        self.nqn_by_controller
            .insert(controller.name.clone(), nqn.clone());
        before
    }

    /// Removes a controller and returns its subsystem.
    pub(super) fn remove_controller(&mut self, name: &str) -> Option<String> {
        let nqn = self.nqn_by_controller.remove(name)?;
        if let Some(names) = self.controllers_by_nqn.get_mut(&nqn) {
            names.remove(name);
            if names.is_empty() {
                self.controllers_by_nqn.remove(&nqn);
                self.remove_per_volume_subsystem(&nqn);
            }
        }
        Some(nqn)
    }

    fn remove_per_volume_subsystem(&mut self, nqn: &str) {
        if let Some(handle) = Subsystem::parse(nqn).and_then(|s| s.handle())
            && let Some(subsystems) = self.per_volume_subsystems.get_mut(handle)
        {
            subsystems.remove(nqn);
            if subsystems.is_empty() {
                self.per_volume_subsystems.remove(handle);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::tests::fixtures::own_nqn;

    fn namespace(block: &str, uuid: u128) -> nvme::Namespace {
        nvme::Namespace {
            block: block.into(),
            uuid: Some(Uuid::from_u128(uuid)),
            nguid: None,
            nsid: 1,
        }
    }

    #[test]
    fn a_device_that_changes_its_uuid_reports_the_old_one() {
        let mut index = Index::default();
        let (one, two) = (Uuid::from_u128(1), Uuid::from_u128(2));
        let put = |index: &mut Index, uuid| {
            index.add_namespace(&namespace("nvme0n1", uuid), &own_nqn("pvc-1"))
        };
        assert_eq!(put(&mut index, 1), None);
        assert_eq!(put(&mut index, 1), None, "nothing has changed");
        assert_eq!(put(&mut index, 2), Some(one));
        assert_eq!(index.block_by_uuid.keys().collect::<Vec<_>>(), [&two]);
    }

    #[test]
    fn a_controller_is_indexed_again_once_it_has_its_nqn() {
        let mut index = Index::default();
        let mut controller = nvme::Controller {
            name: "nvme0".into(),
            state: "connecting".into(),
            transport: "tcp".into(),
            address: String::new(),
            subsystem_nqn: String::new(),
            host_nqn: String::new(),
        };
        assert_eq!(index.add_controller(&controller), None);
        controller.subsystem_nqn = "nqn.x".into();
        assert_eq!(index.add_controller(&controller), Some(String::new()));
        assert_eq!(
            index.controllers_by_nqn.keys().collect::<Vec<_>>(),
            ["nqn.x"]
        );
        assert_eq!(index.remove_controller("nvme0"), Some("nqn.x".into()));
        assert!(index.controllers_by_nqn.is_empty() && index.nqn_by_controller.is_empty());
        controller.subsystem_nqn = own_nqn("pvc-1");
        index.add_controller(&controller);
        assert_eq!(index.per_volume_subsystems["pvc-1"].len(), 1);
        index.remove_controller("nvme0");
        assert!(index.per_volume_subsystems.is_empty());
    }

    #[test]
    fn a_uuid_that_moved_to_another_device_survives_the_removal_of_the_old_one() {
        let mut index = Index::default();
        index.add_namespace(&namespace("nvme0n1", 1), &own_nqn("pvc-1"));
        index.add_namespace(&namespace("nvme1n1", 1), &own_nqn("pvc-1"));
        index.remove_block("nvme0n1");
        assert_eq!(index.block_by_uuid[&Uuid::from_u128(1)], "nvme1n1");
        assert_eq!(
            index.blocks_by_owner[&Owner::Handle("pvc-1".into())].len(),
            1
        );
    }
}
