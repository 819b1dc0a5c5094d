//! The driver of a cluster: an agent on storage0, consumers on node0 and node1, and controllers as processes of this machine.
//! All have exactly the rights that the chart grants. The tests call their real sockets.

pub(crate) mod adopt;
mod bench;
pub(crate) mod closed;
mod copy_faults;
mod durability;
mod events;
mod external_host;
mod fixture;
mod forget;
mod hosts;
mod imports;
mod life;
mod lost_devices;
mod marks;
mod mixed_versions;
mod moved_keys;
mod moves;
mod outages;
mod pair;
mod pools;
mod readiness;
mod replicas;
mod reservations;
mod scale;
mod silent_api;
mod two_pools;
