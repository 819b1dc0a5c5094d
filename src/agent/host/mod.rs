//! The agent's interface to the storage host, with one small trait for each area: ZFS, the NVMe target, NFS, keys and so on.
//!
//! Each area's module defines its trait, the types that it observes, and the acts (changes to the kernel) that it carries out. [`real`]
//! implements the traits on the real kernel, and `tests::sim` simulates them.

pub(crate) mod access;
pub(crate) mod aside;
pub(crate) mod changed_blocks;
pub(crate) mod checks;
pub(crate) mod claim;
pub(crate) mod config;
pub(crate) mod continuity;
pub(crate) mod copies;
pub(crate) mod copy_record;
pub(crate) mod dataset;
pub(crate) mod departures;
pub(crate) mod ended;
pub(crate) mod failure;
pub(crate) mod foreign_snapshots;
pub(crate) mod key_record;
pub(crate) mod keys;
pub(crate) mod locks;
pub(crate) mod machine;
pub(crate) mod nfs;
pub(crate) mod nvme;
pub(crate) mod pools;
pub(crate) mod port_group;
pub(crate) mod properties;
pub(crate) mod real;
pub(crate) mod reserve;
pub(crate) mod site;
pub(crate) mod snapshots;
pub(crate) mod space;
pub(crate) mod zfs;

use self::checks::Filesystems;
use self::continuity::Continuity;
use self::keys::KeyHost;
use self::machine::Machine;
use self::nfs::NfsServer;
use self::nvme::NvmeTarget;
use self::pools::PoolHost;
use self::snapshots::Snapshots;
use self::zfs::{Datasets, ZvolDevices};

/// A storage host: all that the agent observes and changes.
pub trait Host:
    Machine
    + Datasets
    + ZvolDevices
    + Filesystems
    + Continuity
    + Snapshots
    + NvmeTarget
    + NfsServer
    + KeyHost
    + PoolHost
{
}

impl<T> Host for T where
    T: Machine
        + Datasets
        + ZvolDevices
        + Filesystems
        + Continuity
        + Snapshots
        + NvmeTarget
        + NfsServer
        + KeyHost
        + PoolHost
{
}
