//! Exports volumes over NVMe/TCP. Each host that is admitted to a volume gets a namespace.
//!
//! The identifiers that a host sees (namespace ID, UUID, NGUID) belong to one admission. A node that has lost its path keeps its pending
//! writes, and sends them as soon as it reconnects, *before* it rescans the namespaces. So we never reuse a namespace ID, which makes those
//! writes fail.
//!
//! A fence first makes the namespace inaccessible, which fails new requests at once and affects nothing else. Then it records that the host
//! is gone. Only afterwards does the agent wait for the requests that the target had already accepted, and remove the namespace. Removing
//! it earlier would block a thread, and the node's subsystem, until the pool's disks respond.

pub(crate) mod namespaces;
pub(crate) mod plan;
