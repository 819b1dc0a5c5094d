//! Plans the steps that connect a volume over NVMe/TCP and verify its namespace.

use zvolt_kernel::nvme::Controller;

use super::connection::leads_to;
use crate::model::publish::Target;
use crate::node::observe::any_live;
use crate::ops;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum NvmeStep {
    /// Waits until an existing controller is live again. Connects anew if the controller is removed instead.
    AwaitController,
    /// Checks that a live controller still answers. Connects to the publish context's portal if none does.
    AskController,
    /// Connects to the subsystem, by one write to `/dev/nvme-fabrics`.
    Connect,
    /// Waits for the namespace with the volume's UUID.
    AwaitNamespace,
    /// Checks that the device is the right one (rule 3).
    Verify,
    /// Limits the size of I/O requests to what the target accepts.
    LimitRequestSize,
}

impl ops::Step for NvmeStep {
    fn name(&self) -> &'static str {
        match self {
            Self::AwaitController => "controller.await",
            Self::AskController => "controller.ask",
            Self::Connect => "fabrics.connect",
            Self::AwaitNamespace => "namespace.await",
            Self::Verify => "device.verify",
            Self::LimitRequestSize => "queue.bound",
        }
    }
}

/// Plans the steps. `controllers` are this node's existing controllers for the volume's subsystem.
pub(crate) fn device_steps(
    target: &Target,
    controllers: &[Controller],
) -> impl Iterator<Item = NvmeStep> {
    let mut portals = target.other_portals.iter().chain([&target.portal]);
    let has_portal = portals.any(|portal| controllers.iter().any(|c| leads_to(c, *portal)));
    // If no controller uses one of the volume's portals, the storage host's address may have changed. Connecting to the new address brings
    // back all volumes of the subsystem.
    let connect = match (any_live(controllers), has_portal) {
        (true, true) => None,
        (true, false) => Some(NvmeStep::AskController),
        (false, true) => Some(NvmeStep::AwaitController),
        (false, false) => Some(NvmeStep::Connect),
    };
    connect.into_iter().chain([
        NvmeStep::AwaitNamespace,
        NvmeStep::Verify,
        NvmeStep::LimitRequestSize,
    ])
}
