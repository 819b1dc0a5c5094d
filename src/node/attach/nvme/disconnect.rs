//! Deletes NVMe controllers, and provides the check that their namespaces are no longer in use.

use std::collections::BTreeSet;
use std::time::Instant;

use zvolt_kernel::{keyring, nvme};

use super::gates::Purpose;
use crate::model::login::Login;
use crate::model::names::is_authenticated;
use crate::node::devices::layer;
use crate::node::{Error, Node};

/// Fails if another mount still uses one of the volume's devices. Deleting the controller would lose that mount's unwritten data.
pub(crate) fn check_unused(node: &Node, volume: &str) -> Result<(), Error> {
    for block in node.devices.blocks(volume) {
        let roots = &node.config.roots;
        let path = roots.dev.join(&block);
        if layer::is_held(&roots.sys, &roots.dev, &block)? {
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

/// Deletes all controllers of the subsystems of these controllers. It lists them again, because extra paths and new keys are connected in the
/// background, and an old name may belong to another volume by now.
pub(crate) fn disconnect_all(
    node: &Node,
    observed: &[nvme::Controller],
    deadline: Instant,
) -> Result<(), Error> {
    for nqn in BTreeSet::from_iter(observed.iter().map(|c| &c.subsystem_nqn)) {
        let _alone = node.gates.enter(nqn, Purpose::Replace, deadline)?;
        let mut found = node.devices.controllers(nqn)?;
        let unindexed = observed
            .iter()
            .map(|c| c.name.clone())
            .filter(|name| found.iter().all(|c| c.name != *name));
        found.extend(
            node.devices
                .read_controllers(Vec::from_iter(unindexed), nqn)?,
        );
        disconnect(node, &found)?;
    }
    Ok(())
}

/// Deletes controllers, and succeeds only once they are gone from sysfs.
pub(super) fn disconnect(node: &Node, controllers: &[nvme::Controller]) -> Result<(), Error> {
    let sys = &node.config.roots.sys;
    for controller in controllers {
        let (host, subsystem) = (&controller.host_nqn, &controller.subsystem_nqn);
        nvme::delete_observed(sys, controller)?;
        if let Some(left) = nvme::observe_again(sys, controller)? {
            return Err(Error::unavailable(format!(
                "{} was deleted but is still there, in state {}: call again",
                left.name, left.state
            )));
        }
        // Remove the TLS key along with its last controller. The key of a login also serves other subsystems, and stays.
        if is_authenticated(host)
            && Login::node_in(host).is_none()
            && node
                .devices
                .controllers(subsystem)?
                .iter()
                .all(|c| c.host_nqn != *host)
        {
            keyring::remove(host, subsystem)?;
        }
    }
    Ok(())
}
