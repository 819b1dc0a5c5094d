//! The driver's NVMe subsystems, whose NQNs say which nodes and volumes they serve.
//!
//! A node keeps no state files, and finds the controllers of a volume by these names. The names do not contain the
//! storage host, so that another machine can serve the pool under the same names.

use super::authentication::Guest;
use super::earlier_formats;
#[cfg(test)]
pub use super::earlier_formats::volume_nqn as format1;
use super::names::{self, NQN_PREFIX};

/// An empty subsystem that no host may use. It is linked to every port, because a port only listens while a subsystem
/// is linked to it, and a fenced node must be refused instead of getting no answer.
pub const EMPTY: &str = "nqn.2026-11.uk.co.randomvariable.csi.zfs.empty";

/// The first [`number`](Subsystem::Pool) of the subsystems for encrypted volumes. These subsystems use separate ports, so that a volume
/// that waits for its key after a boot does not delay unencrypted volumes.
pub const FIRST_ENCRYPTED: u32 = 1 << 31;

/// A subsystem of the driver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Subsystem<'a> {
    /// All volumes of one pool that one node uses. Pools have separate subsystems, so that a request to one pool never
    /// waits for another pool.
    Pool {
        /// The pool's GUID.
        pool: u64,
        /// The node's [`names::node_label`].
        node: &'a str,
        /// Counts from 0, or from [`FIRST_ENCRYPTED`]. A subsystem holds a limited number of namespaces. When it is full, we create
        /// another one.
        number: u32,
    },
    /// One volume, for one node.
    Volume {
        /// The pool's GUID.
        pool: u64,
        /// The node's [`names::node_label`].
        node: &'a str,
        /// The volume's handle.
        handle: &'a str,
        /// The only namespace. Its number is in the name, so that no two admissions share a subsystem.
        nsid: u32,
    },
    /// One volume, for all nodes that may only read it. The namespace rejects writes.
    Readers {
        /// The pool's GUID.
        pool: u64,
        /// The volume's handle.
        handle: &'a str,
        /// The only namespace.
        nsid: u32,
    },
    /// Format 1: one volume, for all nodes that use it. Served for as long as a node uses the volume.
    Format1Volume {
        /// The volume's handle.
        handle: &'a str,
    },
    /// Format 1: all volumes of one storage host that one node uses. Served for as long as the node uses one of them.
    Format1Pooled {
        /// The storage host's [`names::node_label`].
        owner: &'a str,
        /// The node's [`names::node_label`].
        node: &'a str,
        /// From 0.
        number: u32,
    },
}

impl<'a> Subsystem<'a> {
    /// The NQN, at most 207 bytes.
    pub fn nqn(&self) -> String {
        match self {
            Self::Pool { pool, node, number } => {
                format!("{NQN_PREFIX}.pool:{pool}:{node}:{number}")
            }
            Self::Volume {
                pool,
                node,
                handle,
                nsid,
            } => format!("{NQN_PREFIX}.volume:{pool}:{node}:{handle}:{nsid}"),
            Self::Readers { pool, handle, nsid } => {
                format!("{NQN_PREFIX}.readers:{pool}:{handle}:{nsid}")
            }
            Self::Format1Volume { handle } => earlier_formats::volume_nqn(handle),
            Self::Format1Pooled {
                owner,
                node,
                number,
            } => earlier_formats::pooled_nqn(owner, node, *number),
        }
    }

    /// Parses an NQN; `None` if it is not one of the driver's subsystems.
    pub fn parse(nqn: &'a str) -> Option<Self> {
        let (kind, rest) = nqn.strip_prefix(NQN_PREFIX)?.split_once(':')?;
        let parts: Vec<&str> = rest.split(':').collect();
        let node = |text: &'a str| names::is_node_label(text).then_some(text);
        let volume = |text: &'a str| names::is_handle(text).then_some(text);
        let subsystem = match (kind, parts.as_slice()) {
            (".pool", [pool, label, number]) => Self::Pool {
                pool: pool.parse().ok()?,
                node: node(label)?,
                number: number.parse().ok()?,
            },
            (".volume", [pool, label, handle, nsid]) => Self::Volume {
                pool: pool.parse().ok()?,
                node: node(label)?,
                handle: volume(handle)?,
                nsid: nsid.parse().ok()?,
            },
            (".readers", [pool, handle, nsid]) => Self::Readers {
                pool: pool.parse().ok()?,
                handle: volume(handle)?,
                nsid: nsid.parse().ok()?,
            },
            _ => earlier_formats::parse_subsystem(kind, &parts)?,
        };
        // Every subsystem has exactly one name: `01` for `1` is rejected, for example.
        (subsystem.nqn() == nqn).then_some(subsystem)
    }

    /// Whether the subsystem can have several volumes. Then they share one controller, which is not disconnected when
    /// one volume is detached.
    pub fn has_many_volumes(&self) -> bool {
        self.handle().is_none()
    }

    /// The handle of the only volume; `None` if there can be several. Then the NGUID of each namespace identifies its
    /// volume.
    pub fn handle(&self) -> Option<&'a str> {
        self.only_namespace().map(|(handle, _)| handle)
    }

    /// The handle and the namespace ID of the only volume; `None` if there can be several.
    pub fn only_namespace(&self) -> Option<(&'a str, u32)> {
        match *self {
            Self::Pool { .. } | Self::Format1Pooled { .. } => None,
            Self::Volume { handle, nsid, .. } | Self::Readers { handle, nsid, .. } => {
                Some((handle, nsid))
            }
            Self::Format1Volume { handle } => Some((handle, 1)),
        }
    }

    /// The node that this pooled subsystem serves; `None` if the subsystem is for one volume.
    pub fn pooled_for(&self) -> Option<&'a str> {
        match *self {
            Self::Pool { node, .. } | Self::Format1Pooled { node, .. } => Some(node),
            _ => None,
        }
    }

    /// The GUID of the pool; `None` in format 1.
    pub fn pool(&self) -> Option<u64> {
        match self {
            Self::Pool { pool, .. } | Self::Volume { pool, .. } | Self::Readers { pool, .. } => {
                Some(*pool)
            }
            Self::Format1Volume { .. } | Self::Format1Pooled { .. } => None,
        }
    }
}

/// The GUID of the pool that has the keys of an admission to the subsystem `nqn`; `None` in format 1.
pub fn pool_with_keys(nqn: &str, guest: Option<Guest>) -> Option<u64> {
    guest
        .map(|guest| guest.pool)
        .or_else(|| Subsystem::parse(nqn)?.pool())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_12_only_nqns_of_the_driver_are_parsed_as_subsystems() {
        let (handle, node) = ("pvc-1", "node-1.example");
        let all = [
            Subsystem::Pool {
                pool: u64::MAX,
                node,
                number: 0,
            },
            Subsystem::Volume {
                pool: 7,
                node,
                handle,
                nsid: u32::MAX,
            },
            Subsystem::Readers {
                pool: 7,
                handle,
                nsid: 1025,
            },
            Subsystem::Format1Volume { handle: "pvc-1" },
            Subsystem::Format1Pooled {
                owner: "storage0",
                node,
                number: 12,
            },
        ];
        for subsystem in all {
            let nqn = subsystem.nqn();
            assert_eq!(Subsystem::parse(&nqn), Some(subsystem), "{nqn}");
            assert_eq!(subsystem.serial(uuid::Uuid::nil()).len(), 20);
            let own = (!subsystem.has_many_volumes()).then_some("pvc-1");
            assert_eq!(subsystem.handle(), own, "{nqn}");
        }
        for bad in [
            names::host_nqn("node0"),
            names::agent_nqn("node0"),
            EMPTY.into(),
            format!("{NQN_PREFIX}:"),
            format!("{NQN_PREFIX}:a/b"),
            format!("{NQN_PREFIX}.pool:7:a"),
            format!("{NQN_PREFIX}.pool:7:a:01"),
            format!("{NQN_PREFIX}.pool:7:a:+1"),
            format!("{NQN_PREFIX}.pool:7:a:1:2"),
            format!("{NQN_PREFIX}.pool:7:../a:1"),
            format!("{NQN_PREFIX}.pool:7::1"),
            format!("{NQN_PREFIX}.volume:7:a:B:1"),
            format!("{NQN_PREFIX}.readers:7:pvc-1"),
            format!("x{}", all[0].nqn()),
            "nqn.2014-08.org.example:pvc-1".into(),
        ] {
            assert_eq!(Subsystem::parse(&bad), None, "{bad}");
        }
    }

    #[test]
    fn the_nqn_is_short_enough_for_any_node_name() {
        let (label, handle) = (names::node_label(&"n".repeat(253)), "v".repeat(63));
        let longest = Subsystem::Volume {
            pool: u64::MAX,
            node: &label,
            handle: &handle,
            nsid: u32::MAX,
        };
        assert!(longest.nqn().len() <= 207, "{}", longest.nqn().len());
        assert_eq!(Subsystem::parse(&longest.nqn()), Some(longest));
    }
}
