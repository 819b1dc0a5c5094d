//! The bookmarks that let a deleted snapshot be the base of a delta. Their names are `DATASET#delta.DIGEST.GUID`.
//!
//! The digest is that of the snapshot's CSI ID. The GUID makes the name unique, because a promotion moves bookmarks to another dataset
//! without a reliable check for equal names.

use sha2::{Digest as _, Sha256};
use zvolt_kernel::zfs::{self, Bookmark};

use super::holes::Holes;
use crate::agent::host::real::KernelHost;
use crate::model::names;

/// How many bookmarks a zvol keeps of snapshots whose blocks were listed, and how many of others. They are counted separately, so that
/// hourly snapshots do not push out the base of a nightly backup.
const KEPT: usize = 4;

fn digest(id: &str) -> String {
    let hash = Sha256::digest(id.as_bytes());
    let number = hash[..8]
        .iter()
        .fold(0_u64, |number, byte| (number << 8) | u64::from(*byte));
    format!("{number:016x}")
}

pub(crate) fn name_of(dataset: &str, id: &str, guid: u64) -> String {
    format!("{dataset}#delta.{}.{guid}", digest(id))
}

fn digest_in(bookmark: &Bookmark) -> Option<&str> {
    let (_, rest) = bookmark.name.split_once("#delta.")?;
    rest.strip_suffix(&format!(".{}", bookmark.guid))
}

/// Whether this module has made the bookmark.
pub(crate) fn is_for_deltas(bookmark: &Bookmark) -> bool {
    digest_in(bookmark).is_some()
}

/// Whether the bookmark was left by a snapshot with this CSI ID.
pub(crate) fn is_left_by(bookmark: &Bookmark, id: &str) -> bool {
    digest_in(bookmark).is_some_and(|own| own == digest(id))
}

/// The bookmarks that make room for that of the snapshot with this ID and GUID. `all` has the oldest first.
pub(crate) fn surplus(
    all: &[Bookmark],
    id: &str,
    guid: u64,
    was_listed: impl Fn(u64) -> bool,
) -> Vec<String> {
    let mut counts = [0, 0];
    let mut takes_place = |guid: u64| {
        let count = &mut counts[usize::from(was_listed(guid))];
        *count += 1;
        *count <= KEPT
    };
    takes_place(guid);
    let mut unwanted = Vec::new();
    for other in all
        .iter()
        .rev()
        .filter(|other| is_for_deltas(other) && other.guid != guid)
    {
        if is_left_by(other, id) || !takes_place(other.guid) {
            unwanted.push(other.name.clone());
        }
    }
    unwanted
}

impl KernelHost {
    /// Bookmarks a snapshot that is about to be destroyed. A failure is only logged: a full pool has no room for a bookmark, and its
    /// snapshots must still be deletable.
    pub(super) fn leave_bookmark(&self, snapshot: &str, id: &str) {
        if let Err(error) = self.replace_bookmarks(snapshot, id) {
            tracing::warn!(%error, snapshot, "the snapshot leaves no bookmark, so no incremental backup can be based on it");
        }
    }

    fn replace_bookmarks(&self, snapshot: &str, id: &str) -> Result<(), zfs::Error> {
        let (dataset, _) = names::split_snapshot(snapshot);
        let guid = self.zfs.snapshot_info(snapshot)?.guid;
        let properties = self.zfs.properties(dataset)?;
        let holes = properties
            .get("guid")
            .and_then(|text| text.parse().ok())
            .map(Holes::of);
        let was_listed = |guid: u64| holes.as_ref().is_some_and(|holes| holes.has(guid));
        let unwanted = surplus(&self.zfs.bookmarks(dataset)?, id, guid, was_listed);
        if let Err(error) = self.zfs.destroy_bookmarks(&unwanted) {
            tracing::warn!(%error, dataset, "old bookmarks stay until the next snapshot is deleted");
        }
        self.zfs.bookmark(snapshot, &name_of(dataset, id, guid))
    }

    /// Destroys the bookmarks that are newer than a snapshot, because ZFS refuses to roll back past them. They may stem from a time
    /// when the agent had other options.
    pub(super) fn destroy_bookmarks_after(&self, snapshot: &str) -> Result<(), zfs::Error> {
        let mut own = self.zfs.bookmarks(names::split_snapshot(snapshot).0)?;
        own.retain(is_for_deltas);
        if own.is_empty() {
            return Ok(());
        }
        let taken = self.zfs.snapshot_info(snapshot)?.createtxg;
        let newer = own
            .into_iter()
            .filter(|bookmark| bookmark.createtxg > taken);
        self.zfs
            .destroy_bookmarks(&Vec::from_iter(newer.map(|bookmark| bookmark.name)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changed_blocks_keep_the_base_of_a_backup_among_many_snapshots() {
        let name = |guid: u64| name_of("tank/v", &format!("v@{guid}"), guid);
        let mut all = Vec::from_iter((0..8).map(|guid| Bookmark {
            name: name(guid),
            guid,
            createtxg: guid,
        }));
        all[0].name = "tank/v#delta.mine".into();
        let unwanted = |id: &str, guid: u64| surplus(&all, id, guid, |guid| guid == 1);
        assert_eq!(unwanted("v@8", 8), [4, 3, 2].map(name));
        assert_eq!(unwanted("v@7", 7), [3, 2].map(name), "the act is repeated");
        assert_eq!(
            unwanted("v@6", 8),
            [6, 3, 2].map(name),
            "an ID is used again"
        );
    }
}
