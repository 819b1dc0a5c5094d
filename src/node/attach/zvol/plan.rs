//! Plans the steps that find and verify a local zvol.

use zvolt_kernel::mount::Access;
use zvolt_kernel::nvme::Controller;

use crate::node::StageRequest;
use crate::node::attach::block::ExpectedDevice;
use crate::node::observe::DeviceKind;
use crate::ops;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ZvolStep {
    /// Checks that nothing uses a leftover NVMe namespace of the volume on this node.
    CheckUnused,
    /// Deletes these controllers and checks that they are gone.
    Disconnect(Vec<Controller>),
    /// Waits for the device of the zvol.
    AwaitZvol,
    /// Checks that the device is the right one (rule 3), and that no other node has it (rule 4).
    Verify,
    /// Makes the kernel refuse or accept writes to the zvol.
    SetAccess(Access),
}

impl ops::Step for ZvolStep {
    fn name(&self) -> &'static str {
        match self {
            Self::CheckUnused => "device.released",
            Self::Disconnect(_) => "fabrics.disconnect",
            Self::AwaitZvol => "zvol.await",
            Self::Verify => "device.verify",
            Self::SetAccess(_) => "zvol.access",
        }
    }
}

/// Plans the steps. If an NVMe connection is left from when the pool was on another host, it is deleted first. Otherwise the volume would
/// have two devices, whose page caches could disagree.
pub(super) fn device_steps(request: &StageRequest, controllers: &[Controller]) -> Vec<ZvolStep> {
    let mut steps = Vec::new();
    if !controllers.is_empty() && !ExpectedDevice::new(request, DeviceKind::Zvol).is_pooled() {
        steps.extend([
            ZvolStep::CheckUnused,
            ZvolStep::Disconnect(controllers.to_vec()),
        ]);
    }
    steps.extend([
        ZvolStep::AwaitZvol,
        ZvolStep::Verify,
        ZvolStep::SetAccess(request.access),
    ]);
    steps
}
