//! The NVMe target of the kernel: its configfs tree (`drivers/nvme/target/configfs.c`), below
//! `/sys/kernel/config/nvmet`.
//!
//! The order of changes matters. The attributes of a namespace are writable only while it is disabled,
//! and those of a port only while no subsystem is linked to it. To remove a subsystem, we remove its
//! port links, its allowed hosts, its namespaces, and then the subsystem itself (rule 8 in
//! docs/architecture.md).
//!
//! Every call converges: it reads the present state, writes what differs, and reads back what it wrote.
//! So after a crash, the next call finishes the work. We never enable `attr_allow_any_host`, so only
//! listed hosts can connect.

mod apply;
mod disable;
mod hold_back;
mod names;
mod observe;
mod pause;
#[cfg(test)]
mod tests;
mod types;

pub use apply::Target;
pub use observe::nguid_if_enabled;
pub use pause::can_pause;
pub use types::{
    CONTROLLER_IDS, Error, NamespaceSpec, ObservedNamespace, ObservedSubsystem, Outcome, PortSpec,
    SubsystemSpec,
};
