//! Deletes NVMe controllers, and provides the check that their namespaces are no longer in use.

use std::collections::BTreeSet;

use zvolt_kernel::{block, keyring, nvme};

use crate::model::names::is_authenticated;
use crate::node::{Error, Node};

/// Fails if another mount still uses one of the volume's devices. Deleting the controller would lose that mount's unwritten data.
pub(crate) fn check_unused(node: &Node, volume: &str) -> Result<(), Error> {
    for block in node.devices.blocks(volume) {
        let path = node.config.roots.dev.join(&block);
        if block::is_held(&path)? {
            return Err(Error::failed_precondition(format!(
                "{} is still in use, by another mount (NodeUnpublishVolume comes first) or another mount \
                 namespace: grep -l ' {} ' /proc/*/mountinfo",
                path.display(),
                path.display()
            )));
        }
    }
    Ok(())
}

/// Deletes these controllers, and then any others of the same subsystems. Extra paths are connected in the background, so more controllers
/// may have appeared since the caller listed them.
pub(crate) fn disconnect_all(node: &Node, controllers: &[String]) -> Result<(), Error> {
    let mut subsystems = BTreeSet::new();
    for name in controllers {
        let controller = nvme::controller(&node.config.roots.sys, name)?;
        subsystems.extend(controller.map(|c| c.subsystem_nqn));
    }
    disconnect(node, controllers)?;
    for nqn in subsystems {
        let added = node.devices.controllers(&nqn)?.into_iter().map(|c| c.name);
        disconnect(node, &added.collect::<Vec<_>>())?;
    }
    Ok(())
}

/// Deletes controllers, and succeeds only once they are gone from sysfs.
pub(super) fn disconnect(node: &Node, controllers: &[String]) -> Result<(), Error> {
    let sys = &node.config.roots.sys;
    for name in controllers {
        let deleted = nvme::controller(sys, name)?.filter(|c| is_authenticated(&c.host_nqn));
        nvme::delete(sys, name)?;
        if let Some(left) = nvme::controller(sys, name)? {
            return Err(Error::unavailable(format!(
                "{name} was deleted but is still there, in state {}: call again",
                left.state
            )));
        }
        // Remove the TLS key along with the subsystem's last controller. Only authenticated connections can have a key.
        if let Some(deleted) = deleted
            && node.devices.controllers(&deleted.subsystem_nqn)?.is_empty()
        {
            keyring::remove(&deleted.host_nqn, &deleted.subsystem_nqn)?;
        }
    }
    Ok(())
}
