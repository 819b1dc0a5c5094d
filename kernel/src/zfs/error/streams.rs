//! Errors of sending and receiving.

use std::ffi::c_int;

use nix::libc;

use super::super::{Error, name};
use super::{lzc_failed, sys_error, zfs_errno};

const RECEIVE: &str = "lzc_receive";

/// The error of a call that sends or measures changes, when its subject and the base exist.
pub(in crate::zfs) fn send_failed(call: &'static str, subject: &str, code: c_int) -> Error {
    let hinted = |hint| sys_error(call, subject, code, hint);
    match code {
        // ZFS reports some failed writes as interruptions.
        libc::EPIPE | libc::EINTR => sys_error(
            call,
            subject,
            libc::EPIPE,
            "the stream was closed before its end",
        ),
        libc::EXDEV => hinted("the base is not an earlier state of this dataset"),
        libc::ENOTSUP => {
            hinted("the bookmark was made without the feature bookmark_written: zpool upgrade")
        }
        libc::EIO | libc::EBADE => hinted("its data cannot be read (zpool status -v)"),
        _ => lzc_failed(call, subject, code),
    }
}

/// The error of a receive whose stream has ended early.
pub(in crate::zfs) fn truncated(snapshot: &str) -> Error {
    sys_error(
        RECEIVE,
        snapshot,
        libc::EPIPE,
        "the stream ended early, because the sender stopped or the connection was lost",
    )
}

/// The error of a failed receive, as far as the code alone tells the cause.
pub(in crate::zfs) fn receive_failed(snapshot: &str, code: c_int) -> Error {
    let dataset = name::dataset_of(snapshot);
    let diverged = |detail| Error::diverged(dataset, detail);
    let hinted = |hint| sys_error(RECEIVE, snapshot, code, hint);
    match code {
        libc::ETXTBSY => {
            diverged("it was modified, or has a snapshot that is newer than the stream's base")
        }
        libc::ENODEV => diverged("it lacks the snapshot on which the stream is based"),
        zfs_errno::FROM_IVSET_GUID_MISSING | zfs_errno::FROM_IVSET_GUID_MISMATCH => {
            diverged("its snapshot was encrypted separately from the source's (the IV sets differ)")
        }
        zfs_errno::STREAM_LARGE_BLOCK_MISMATCH => {
            diverged("it has had blocks of more than 128 KiB, and the source has not")
        }
        zfs_errno::STREAM_TRUNCATED => truncated(snapshot),
        libc::ENOSPC => Error::no_space(dataset, "the stream does not fit into the pool"),
        libc::EDQUOT => Error::no_space(
            dataset,
            "the stream exceeds a quota or a limit of the dataset, or of one above it",
        ),
        libc::EBUSY => Error::busy(
            dataset,
            "another receive is running, or was interrupted and must be resumed or aborted first (zfs receive -A)",
        ),
        libc::ENOTSUP => hinted(
            "the pool lacks a feature that the source uses: compare zpool get all of both pools, and enable it",
        ),
        zfs_errno::UNKNOWN_SEND_STREAM_FEATURE => sys_error(
            RECEIVE,
            snapshot,
            libc::ENOTSUP,
            "the source uses a feature that this version of ZFS lacks: upgrade ZFS on this host",
        ),
        libc::EACCES => hinted("the key of its parent is not loaded: zfs load-key"),
        // This is `ECKSUM`.
        libc::EBADE => hinted("the stream was damaged on its way"),
        libc::EINVAL => {
            hinted("the stream is not valid, or does not continue the receive that was interrupted")
        }
        zfs_errno::WRONG_PARENT => hinted("its parent is a volume"),
        _ => lzc_failed(RECEIVE, snapshot, code),
    }
}
