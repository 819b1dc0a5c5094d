//! Errors of calls on snapshots.

use std::ffi::c_int;

use nix::libc;

use super::super::{Error, SnapshotAndClones, name};
use super::{lzc_failed, program_failed, some_of, sys_error};

/// Why a snapshot cannot be destroyed. `snapshot` is `None` when it could not be read.
pub(in crate::zfs) fn why_snapshot_is_busy(
    snapshot: Option<&SnapshotAndClones>,
    code: c_int,
) -> String {
    match snapshot {
        Some(it) if code == libc::EEXIST && !it.clones.is_empty() => format!(
            "it has clones: {}",
            some_of(it.clones.iter().map(String::as_str))
        ),
        Some(it) if code == libc::EBUSY && it.holds > 0 => {
            format!("it has {} holds (zfs holds)", it.holds)
        }
        Some(_) if code == libc::EBUSY => {
            "it is open: it is being sent, or its device or mount is in use".to_owned()
        }
        _ => "it has clones or holds, or is open (zfs get clones,userrefs)".to_owned(),
    }
}

/// The error of an `lzc_snapshot` that failed for `snapshot`, whose dataset exists.
pub(in crate::zfs) fn snapshot_failed(snapshot: &str, code: c_int) -> Error {
    match code {
        libc::ENOSPC => Error::no_space(
            snapshot,
            "ENOSPC: with a refreservation, a snapshot needs as much as the volume holds",
        ),
        libc::EDQUOT => Error::no_space(snapshot, "EDQUOT: a quota or a snapshot_limit is reached"),
        libc::EBUSY => Error::busy(
            name::dataset_of(snapshot),
            "it is being received, or a receive did not end (zfs receive -A)",
        ),
        libc::ENOTSUP => sys_error("lzc_snapshot", snapshot, code, "zpool upgrade"),
        _ => lzc_failed("lzc_snapshot", snapshot, code),
    }
}

/// The error of a failed `lzc_promote`, when the dataset exists. `conflict` is the snapshot name (the part after the `@`) that both the
/// clone and its origin dataset use.
pub(in crate::zfs) fn promote_failed(dataset: &str, conflict: &str, code: c_int) -> Error {
    let call = "lzc_promote";
    match code {
        libc::EEXIST => Error::Exists {
            name: format!("{dataset}@{conflict}"),
        },
        libc::EBUSY => Error::busy(
            dataset,
            "a snapshot of its origin is open: it is being sent, or its device is in use",
        ),
        libc::EINVAL => sys_error(call, dataset, code, "it is not a clone"),
        libc::ENAMETOOLONG => sys_error(
            call,
            dataset,
            code,
            "a snapshot that moves to it would have a name of more than 255 bytes",
        ),
        _ => lzc_failed(call, dataset, code),
    }
}

/// The error of a failed rollback, when the dataset and the snapshot exist.
pub(in crate::zfs) fn rollback_failed(snapshot: &str, code: c_int, message: &str) -> Error {
    let call = "zfs.sync.rollback";
    let dataset = name::dataset_of(snapshot);
    match code {
        libc::EBUSY => Error::busy(dataset, "it is open or mounted (fuser -v)"),
        libc::EEXIST => sys_error(
            call,
            snapshot,
            code,
            "it is not the newest snapshot, or there is a newer bookmark",
        ),
        libc::ENOSPC | libc::EDQUOT => lzc_failed(call, dataset, code),
        _ => program_failed(call, snapshot, code, message),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reason_for_a_busy_snapshot_is_named() {
        let mut it = SnapshotAndClones::default();
        assert!(why_snapshot_is_busy(Some(&it), libc::EBUSY).contains("open"));
        it.snapshot.holds = 2;
        assert_eq!(
            why_snapshot_is_busy(Some(&it), libc::EBUSY),
            "it has 2 holds (zfs holds)"
        );
        it.clones = vec!["t/y".to_owned()];
        assert_eq!(
            why_snapshot_is_busy(Some(&it), libc::EEXIST),
            "it has clones: t/y"
        );
        assert!(why_snapshot_is_busy(None, libc::EEXIST).contains("clones or holds"));
    }

    #[test]
    fn a_snapshot_without_space_is_no_space() {
        for code in [libc::ENOSPC, libc::EDQUOT] {
            assert!(matches!(
                snapshot_failed("t/x@s", code),
                Error::NoSpace { name, .. } if name == "t/x@s"
            ));
        }
        assert!(matches!(
            snapshot_failed("t/x@s", libc::EEXIST),
            Error::Exists { name } if name == "t/x@s"
        ));
    }

    #[test]
    fn a_failed_promotion_names_the_conflicting_snapshot() {
        assert!(matches!(
            promote_failed("t/clone", "s", libc::EEXIST),
            Error::Exists { name } if name == "t/clone@s"
        ));
        assert!(
            promote_failed("t/x", "", libc::EINVAL)
                .to_string()
                .contains("not a clone")
        );
    }
}
