//! Claims as users make them, served by the pods of the chart and by Kubernetes' own controller manager, scheduler and
//! snapshot controller. The containers of the controller's pod run as processes of this machine, with the arguments of the
//! chart and the token of that pod; agent and nodes run in the lab's machines. Only kubelet is simulated.

mod admissions;
mod bench;
mod capacity;
pub(crate) mod changed_blocks;
mod density;
mod direct;
mod failover;
mod fixture;
mod kubelet;
mod leader;
mod life;
mod rebind;
mod retain;
mod trash;
mod waits;

pub(crate) use life::snapshot;
