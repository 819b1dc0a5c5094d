//! The names of the agent's operations. Each plan belongs to one. The names are part of zvolt's public interface.

/// A volume is created.
pub(crate) const CREATE: &str = "agent.create";
/// Nodes are admitted to a volume.
pub(crate) const PUBLISH: &str = "agent.publish";
/// Nodes lose their access to a volume.
pub(crate) const FENCE: &str = "agent.fence";
/// An ext4 is checked between two admissions.
pub(crate) const CHECK: &str = "agent.check";
/// A volume is deleted.
pub(crate) const DELETE: &str = "agent.delete";
/// An export is repaired.
pub(crate) const CONVERGE: &str = "agent.converge";
/// The ports start to answer, with every export linked.
pub(crate) const OPEN: &str = "agent.open";
/// A pool with an address of its own comes to this host.
pub(crate) const ARRIVE: &str = "agent.pool-arrive";
/// A pool leaves this host for another one.
pub(crate) const LEAVE: &str = "agent.pool-leave";
/// A Volume is created for an existing zvol or dataset.
pub(crate) const IMPORT: &str = "agent.import";
/// The properties or the size of a Ready volume are changed.
pub(crate) const MODIFY: &str = "agent.modify";
/// A snapshot, or a group of them, is taken.
pub(crate) const SNAPSHOT: &str = "agent.snapshot";
/// A snapshot, or a group of them, is deleted.
pub(crate) const DELETE_SNAPSHOT: &str = "agent.delete-snapshot";
/// A Snapshot's status is updated after a promotion or a rename has moved it, or its missing record is written.
pub(crate) const FOLLOW_SNAPSHOT: &str = "agent.follow-snapshot";
/// The zvols of deleted volumes are destroyed once no snapshot needs them.
pub(crate) const COLLECT: &str = "agent.collect";
/// Increments are sent to a replica.
pub(crate) const COPY: &str = "agent.copy";
/// A volume is copied to the destination of its move.
pub(crate) const MOVE: &str = "agent.move";
/// The last increment of a move is sent. The I/O of pods is paused meanwhile.
pub(crate) const MOVE_PAUSE: &str = "agent.move-pause";
/// A copy on this host becomes the volume.
pub(crate) const VOLUME_ARRIVE: &str = "agent.arrive";
/// A copy on this host is changed at the request of the volume's owner.
pub(crate) const SERVE_COPY: &str = "agent.serve-copy";
