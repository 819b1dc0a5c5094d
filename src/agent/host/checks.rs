//! The interface to the filesystems on zvols, and the record that a check keeps in its snapshot.

use std::time::Instant;

use zvolt_kernel::format::Repair;
use zvolt_kernel::probe::Superblock;
use zvolt_kernel::zfs::Snapshot;

use super::failure::Failure;
use super::properties::{PropertyList, property_name};
use super::snapshots::{Snapshots, user_property};
use crate::model::volume::reason;

/// The filesystems on zvols. All calls block.
pub trait Filesystems {
    /// Reads the superblock of a zvol, whose device must appear by `deadline`; `None` if it holds no filesystem.
    fn superblock(&self, dataset: &str, deadline: Instant) -> Result<Option<Superblock>, Failure>;
    /// Whether a mount, a program or another device on this host has the zvol for itself.
    fn is_held(&self, dataset: &str) -> Result<bool, Failure>;
    /// Gives a zvol that nobody uses the content of its snapshot, whose device must appear by `deadline`. This reads all of both.
    fn copy_back(&self, snapshot: &str, deadline: Instant) -> Result<(), Failure>;
    /// Runs e2fsck on a zvol that nobody uses.
    fn repair_ext4(&self, dataset: &str) -> Result<Repair, Failure>;
}

/// The condition that a volume has from when a check is due until the next mount.
pub const CHECKED: &str = "Checked";

/// The user property of a check's snapshot that says how far the check has come.
const CHECK: &str = "check";

/// How often e2fsck is started if it does not come to an end. It may lack memory, and take the agent down with it.
pub const MOST_ATTEMPTS: u8 = 3;

/// How far a check has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// e2fsck was started this many times.
    Started(u8),
    /// Some writes of e2fsck have failed, so the zvol has to be rolled back.
    Spoiled,
    /// e2fsck has done what it can.
    Ended,
}

impl Stage {
    /// The property and its value. The record holds only as long as the filesystem has this mount stamp.
    pub fn record(self, mount_stamp: u64) -> (String, String) {
        let value = match self {
            Self::Started(attempt) => format!("started-{attempt}:{mount_stamp}"),
            Self::Spoiled => format!("spoiled:{mount_stamp}"),
            Self::Ended => format!("ended:{mount_stamp}"),
        };
        (property_name(CHECK), value)
    }

    /// The stage that a snapshot records; `None` if the filesystem was mounted since then.
    pub fn of(snapshot: &Snapshot, mount_stamp: u64) -> Option<Self> {
        let recorded = user_property(snapshot, CHECK)?;
        (1..=MOST_ATTEMPTS)
            .map(Self::Started)
            .chain([Self::Spoiled, Self::Ended])
            .find(|stage| stage.record(mount_stamp).1 == recorded)
    }
}

/// The snapshot that is taken before a check. With the zvol's GUID in its name, it collides with no other when a clone is promoted.
pub fn snapshot_name(dataset: &str, guid: u64) -> String {
    format!("{dataset}@check.{guid}")
}

/// The properties that this snapshot is taken with. `clone` makes every version of zvolt treat it as internal, and so destroy it with
/// its volume.
pub fn first_properties(mount_stamp: u64) -> PropertyList {
    let internal = (property_name("clone"), CHECK.to_owned());
    vec![internal, Stage::Started(1).record(mount_stamp)]
}

/// Whether a snapshot was taken before a check.
pub fn is_for_check(snapshot: &Snapshot) -> bool {
    user_property(snapshot, CHECK).is_some()
}

/// Whether the check that took this snapshot has not ended, whatever the filesystem's mount stamp is now.
pub fn is_unfinished(snapshot: &Snapshot) -> bool {
    user_property(snapshot, CHECK).is_some_and(|record| !record.starts_with("ended:"))
}

/// Refuses a snapshot of a dataset that a check may still roll back. It would have half a repair, and make the check slow to undo.
pub fn allow_snapshot(host: &impl Snapshots, dataset: &str, guid: u64) -> Result<(), Failure> {
    let name = snapshot_name(dataset, guid);
    match host.snapshot(&name)? {
        Some(own) if is_unfinished(&own) => Err(Failure::transient(
            reason::BUSY,
            format!(
                "the filesystem of {dataset} is being checked: the snapshot follows after that; if you have repaired it yourself, destroy {name}"
            ),
        )),
        _ => Ok(()),
    }
}
