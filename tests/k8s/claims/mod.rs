//! Claims as users make them, served by the pods of the chart and by Kubernetes' own controller manager, scheduler and
//! snapshot controller. The containers of the controller's pod run as processes of this machine, with the arguments of the
//! chart and the token of that pod; agent and nodes run in the lab's machines. Only kubelet is simulated.

mod admissions;
mod bench;
mod capacity;
pub(crate) mod changed_blocks;
mod channel;
mod density;
mod direct;
pub(crate) mod drivers;
mod failover;
pub(crate) mod fixture;
mod kubelet;
mod leader;
mod life;
pub(crate) mod objects;
pub(crate) mod processes;
mod rebind;
mod relay;
mod replica;
mod retain;
mod waits;

pub(crate) use channel::{Channel, channel};
pub(crate) use life::snapshot;
