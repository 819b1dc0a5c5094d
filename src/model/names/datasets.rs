//! The names of zvolt's datasets.
//!
//! A *base* is what the parameter `pool` names: a pool, or a dataset of the user's. zvolt keeps the volumes of a base in one dataset
//! directly below it, the *container*:
//!
//! ```text
//! tank/csi/block/pvc-1                  the base is tank
//! tank/k8s/csi-DIGEST/block/pvc-2       the base is tank/k8s
//! ```
//!
//! The digest is derived from the full name of the base. A replica that `zfs receive` has put anywhere else keeps the digest of its origin,
//! which does not fit its new place. So the name alone tells a volume from its replica. That matters because a node has nothing but the
//! name of a zvol, and cannot read its properties.

use super::{digest, is_handle};

/// Maximum length of a base. ZFS allows 255 bytes in a name, and the snapshot of a deleted volume adds up to 167 to its base.
pub const BASE_MAX: usize = 80;
/// How many hex digits of the digest are in the name of a container.
const DIGITS: usize = 8;

/// The pool in the full name of a dataset.
pub fn pool_of(dataset: &str) -> &str {
    dataset.split('/').next().unwrap_or_default()
}

/// Whether volumes can be kept below a dataset of this name. It must not be one of zvolt's own. ZFS also allows blanks in a name, but udev
/// does not keep them in its links.
pub fn is_base(name: &str) -> bool {
    let is_plain = |b: u8| b.is_ascii_alphanumeric() || b"-_.:".contains(&b);
    let is_part = |part: &str| {
        !matches!(part, "" | "." | "..") && part.bytes().all(is_plain) && !has_digest(part)
    };
    name.len() <= BASE_MAX
        && name.starts_with(|c: char| c.is_ascii_alphabetic())
        && name.split('/').all(is_part)
        && !is_within(name, &container(pool_of(name)))
}

/// The dataset that contains everything that zvolt creates below a base. That of a pool also records what concerns the whole pool.
pub fn container(base: &str) -> String {
    match base.contains('/') {
        true => format!("{base}/csi-{}", &digest(base)[..DIGITS]),
        false => format!("{base}/csi"),
    }
}

/// Whether the last part of this name has the form that [`container`] gives it below a dataset, whether or not the digest fits.
pub fn has_digest(dataset: &str) -> bool {
    let last = dataset.rsplit('/').next().unwrap_or_default();
    let is_digit = |b: u8| matches!(b, b'0'..=b'9' | b'a'..=b'f');
    last.strip_prefix("csi-")
        .is_some_and(|digits| digits.len() == DIGITS && digits.bytes().all(is_digit))
}

/// The base whose container is this dataset, or contains it. `None` for a dataset that is not in a container of zvolt's.
pub fn own_base(dataset: &str) -> Option<&str> {
    let mut bases = dataset.match_indices("/csi").map(|(at, _)| &dataset[..at]);
    bases.find(|base| !base.is_empty() && is_within(dataset, &container(base)))
}

/// The base of one of zvolt's datasets or their snapshots. For any other dataset it is the pool.
pub fn base_of(dataset: &str) -> &str {
    own_base(dataset).unwrap_or_else(|| pool_of(dataset))
}

/// The dataset that contains the block volumes of a base.
pub fn block_parent(base: &str) -> String {
    format!("{}/block", container(base))
}

/// The dataset name of a block volume's zvol.
pub fn zvol(base: &str, handle: &str) -> String {
    format!("{}/{handle}", block_parent(base))
}

/// The dataset that contains the filesystem volumes of a base.
pub fn filesystem_parent(base: &str) -> String {
    format!("{}/fs", container(base))
}

/// The dataset name of a filesystem volume.
pub fn filesystem(base: &str, handle: &str) -> String {
    format!("{}/{handle}", filesystem_parent(base))
}

/// Whether this is the dataset of a filesystem volume.
pub fn is_filesystem(dataset: &str) -> bool {
    is_below(dataset, &filesystem_parent(base_of(dataset)))
}

/// Whether `dataset` is a name that zvolt gives to the zvol or the filesystem of this volume, below any base in `pool`.
pub fn is_dataset_of(dataset: &str, pool: &str, handle: &str) -> bool {
    let base = base_of(dataset);
    pool_of(base) == pool && (dataset == zvol(base, handle) || dataset == filesystem(base, handle))
}

/// The handle of the block volume whose zvol is `dataset`; `None` if the driver did not create it.
pub fn handle_of_zvol(dataset: &str) -> Option<&str> {
    let (parent, handle) = dataset.rsplit_once('/')?;
    (parent == block_parent(own_base(dataset)?) && is_handle(handle)).then_some(handle)
}

/// The dataset into which the copies of other pools' volumes are received. Its zvols have no devices.
pub fn replica_parent(base: &str) -> String {
    format!("{}/replicas", container(base))
}

/// The dataset that contains the zvols of deleted volumes that still have snapshots.
pub fn deleted_parent(base: &str) -> String {
    format!("{}/deleted", container(base))
}

/// The name to which the zvol of a deleted volume is moved while it still has snapshots. It contains a part of the
/// Volume's uid, because the handle may be reused.
pub fn deleted_zvol(base: &str, handle: &str, uid: &str) -> String {
    let uid: String = uid.chars().take(8).collect();
    format!("{}/{handle}.{uid}", deleted_parent(base))
}

/// Whether `dataset` is directly below `parent`.
pub fn is_below(dataset: &str, parent: &str) -> bool {
    dataset
        .strip_prefix(parent)
        .and_then(|rest| rest.strip_prefix('/'))
        .is_some_and(|name| !name.is_empty() && !name.contains('/'))
}

/// Whether `dataset` is `top`, or is anywhere below it.
pub fn is_within(dataset: &str, top: &str) -> bool {
    let rest = dataset.strip_prefix(top);
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// The dataset itself, and then each dataset above it, up to the pool.
pub fn ancestors(dataset: &str) -> impl Iterator<Item = &str> {
    std::iter::successors(Some(dataset), |name| Some(name.rsplit_once('/')?.0))
}

/// The name, after the `@`, of the snapshot that we take of a source volume in order to clone it. `uid` is the uid of the new Volume.
pub fn clone_snapshot_name(uid: &str) -> String {
    format!("clone.{uid}")
}

/// Splits `dataset@snapshot` into its two parts.
pub fn split_snapshot(path: &str) -> (&str, &str) {
    path.split_once('@').unwrap_or((path, ""))
}

#[cfg(test)]
mod tests {
    use super::super::{HANDLE_MAX, handle_of_any_zvol, import_handle};
    use super::*;

    #[test]
    fn the_zvol_of_a_deleted_volume_is_kept_apart() {
        let deleted = deleted_zvol("tank", "pvc-1", "0f9d2c1e-7a52-4e0c");
        assert_eq!(deleted, "tank/csi/deleted/pvc-1.0f9d2c1e");
        assert!(is_below(&deleted, &deleted_parent("tank")));
        assert!(!is_below(&deleted, &block_parent("tank")));
        for other in [
            "tank/csi/deleted",
            "tank/csi/deleted/",
            "tank/csi/deleted/a/b",
            "tank/csi/deleted-a",
        ] {
            assert!(!is_below(other, &deleted_parent("tank")), "{other}");
        }
    }

    #[test]
    fn only_zvols_of_the_driver_have_a_handle() {
        assert_eq!(handle_of_zvol(&zvol("tank", "pvc-1")), Some("pvc-1"));
        for other in [
            "tank/pvc-1",
            "tank/csi/fs/pvc-1",
            "tank/csi/block",
            "tank/csi/block/",
            "tank/csi/block/pvc-1@snap",
            "tank/csi/block/a/b",
            "tank/backup/csi/block/pvc-1",
            "/csi/block/pvc-1",
        ] {
            assert_eq!(handle_of_zvol(other), None, "{other}");
        }
    }

    /// Pools hold these names, so they can never change.
    #[test]
    fn a_volume_below_a_dataset_is_recognized_by_its_name() {
        assert_eq!(zvol("tank", "v"), "tank/csi/block/v");
        assert_eq!(zvol("tank/k8s", "v"), "tank/k8s/csi-1d83571c/block/v");
        for base in ["tank", "tank/k8s", "tank/k8s/csi", "tank/csi2/a/b"] {
            let (zvol, filesystem) = (zvol(base, "v"), filesystem(base, "v"));
            assert!(is_base(base), "{base}");
            assert_eq!(handle_of_zvol(&zvol), Some("v"));
            assert!(is_filesystem(&filesystem) && !is_filesystem(&zvol));
            assert!(is_dataset_of(&zvol, "tank", "v") && !is_dataset_of(&zvol, "fast", "v"));
            let snapshot = format!("{}@s", deleted_zvol(base, "v", "uid"));
            for own in [zvol, filesystem, container(base), snapshot] {
                assert_eq!(own_base(&own), Some(base), "{own}");
                assert_eq!(import_handle(&own), None, "{own}");
            }
        }
    }

    #[test]
    fn rule_03_a_replica_in_another_place_is_not_the_volume() {
        let live = zvol("tank/k8s", "v");
        for place in ["backup/k8s", "backup/tank/k8s", "tank/copy", "backup"] {
            let replica = live.replace("tank/k8s", place);
            assert_eq!(own_base(&replica), None, "{replica}");
            assert_eq!(handle_of_any_zvol(&replica), import_handle(&replica));
        }
        for beside in ["tank/k8s/data", "tank/k8s/csi/block/v"] {
            assert!(import_handle(beside).is_some(), "{beside}");
        }
    }

    #[test]
    fn a_base_is_a_plain_name_outside_zvolts_datasets_that_leaves_room_for_snapshots() {
        let longest = format!("tank/{}", "x".repeat(BASE_MAX - 5));
        let handle = "h".repeat(HANDLE_MAX);
        let snapshot = format!(
            "{}@{handle}.01234567",
            deleted_zvol(&longest, &handle, "01234567")
        );
        assert!(is_base(&longest) && snapshot.len() <= 255);
        for bad in [
            "",
            "/tank",
            "tank/",
            "tank//a",
            "tank/..",
            "tank/a b",
            "tank/a@s",
            "tank/csi",
            "tank/csi/fs/v",
            &filesystem("tank/k8s", "v"),
            &format!("{longest}x"),
        ] {
            assert!(!is_base(bad), "{bad:?}");
        }
    }
}
