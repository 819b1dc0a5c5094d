//! Conversion of the error codes of libzfs_core and libzfs to [`Error`].

mod snapshots;
mod streams;

use std::ffi::c_int;

use nix::errno::Errno;
use nix::libc;

use super::ffi::handle::Failure;
use super::{Error, SnapshotAndClones, name};
use crate::error::SysError;

pub(super) use snapshots::{
    promote_failed, rollback_failed, snapshot_failed, why_snapshot_is_busy,
};
pub(super) use streams::{receive_failed, send_failed, truncated};

/// The values of `zfs_errno_t` (`sys/fs/zfs.h`) that the calls here can return.
mod zfs_errno {
    use std::ffi::c_int;

    pub(super) const IOC_CMD_UNAVAIL: c_int = 1029;
    pub(super) const IOC_ARG_BADTYPE: c_int = 1032;
    pub(super) const WRONG_PARENT: c_int = 1033;
    pub(super) const FROM_IVSET_GUID_MISSING: c_int = 1034;
    pub(super) const FROM_IVSET_GUID_MISMATCH: c_int = 1035;
    pub(super) const UNKNOWN_SEND_STREAM_FEATURE: c_int = 1037;
    pub(super) const EXPORT_IN_PROGRESS: c_int = 1038;
    pub(super) const STREAM_TRUNCATED: c_int = 1040;
    pub(super) const STREAM_LARGE_BLOCK_MISMATCH: c_int = 1041;
    pub(super) const BADPROP: c_int = 1044;
}

/// Values of `zfs_error_t` (`libzfs.h`). They are the same from 2.1 to 2.4.
mod ezfs {
    use std::ffi::c_int;

    pub(super) const NOMEM: c_int = 2000;
    pub(super) const BADPROP: c_int = 2001;
    pub(super) const PROPREADONLY: c_int = 2002;
    pub(super) const PROPTYPE: c_int = 2003;
    pub(super) const PROPNONINHERIT: c_int = 2004;
    pub(super) const PROPSPACE: c_int = 2005;
    pub(super) const BUSY: c_int = 2007;
    pub(super) const EXISTS: c_int = 2008;
    pub(super) const NOENT: c_int = 2009;
    pub(super) const DSREADONLY: c_int = 2011;
    pub(super) const VOLTOOBIG: c_int = 2012;
    pub(super) const INVALIDNAME: c_int = 2013;
    pub(super) const PERM: c_int = 2031;
    pub(super) const NOSPC: c_int = 2032;
}

impl Error {
    pub(super) fn not_found(name: &str) -> Self {
        Self::NotFound { name: name.into() }
    }

    pub(super) fn busy(name: &str, detail: impl Into<String>) -> Self {
        let (name, detail) = (name.into(), detail.into());
        Self::Busy { name, detail }
    }

    pub(super) fn diverged(name: &str, detail: &str) -> Self {
        let (name, detail) = (name.into(), detail.into());
        Self::Diverged { name, detail }
    }

    pub(super) fn no_space(name: &str, detail: impl Into<String>) -> Self {
        let (name, detail) = (name.into(), detail.into());
        Self::NoSpace { name, detail }
    }

    pub(super) fn bad_property(name: &str, property: &str, value: &str, detail: &str) -> Self {
        Self::BadProperty {
            name: name.into(),
            property: property.into(),
            value: value.into(),
            detail: detail.into(),
        }
    }
}

const BLOCK_TOO_LARGE: &str = "is larger than the module parameter zfs_max_recordsize, by default 1M in OpenZFS 2.1: \
                               choose a smaller size, or raise that parameter";

/// The error of a failed `lzc_create` or `lzc_clone`. `names` lists the properties that were passed to the call.
pub(super) fn create_failed(call: &'static str, dataset: &str, names: &str, code: c_int) -> Error {
    let bad = |property: &str, why: &str| {
        let detail = format!("{why} ({})", code_name(code));
        Error::bad_property(dataset, property, "", &detail)
    };
    let hinted = |hint| sys_error(call, dataset, code, hint);
    match code {
        libc::ENOENT => Error::not_found(name::parent(dataset).unwrap_or(dataset)),
        libc::EACCES => hinted("the key of its parent is not loaded: zfs load-key"),
        libc::EDOM => bad("volblocksize", BLOCK_TOO_LARGE),
        libc::ERANGE if names.contains("recordsize") => bad("recordsize", BLOCK_TOO_LARGE),
        libc::ENOTSUP => bad(
            names,
            "one of them needs a feature that is not enabled on the pool: zpool upgrade",
        ),
        libc::EINVAL | libc::ERANGE | libc::E2BIG | zfs_errno::BADPROP => {
            bad(names, "the kernel refuses one of them")
        }
        zfs_errno::WRONG_PARENT => hinted("its parent is a volume"),
        _ => lzc_failed(call, dataset, code),
    }
}

/// Whether the kernel may have created the dataset and then failed to set a property.
pub(super) fn may_leave_a_clone(code: c_int) -> bool {
    matches!(
        code,
        libc::EDOM
            | libc::ENOTSUP
            | libc::EINVAL
            | libc::ERANGE
            | libc::E2BIG
            | libc::ENOSPC
            | libc::EDQUOT
            | zfs_errno::BADPROP
    )
}

/// Appends a note to the error: the clone was created anyway, and could not be destroyed.
pub(super) fn with_leftover_clone(mut error: Error, code: c_int) -> Error {
    if let Error::NoSpace { detail, .. } | Error::BadProperty { detail, .. } = &mut error {
        detail.push_str(&format!(
            "; the clone exists without the properties that failed, and could not be destroyed again: {}",
            code_name(code)
        ));
    }
    error
}

/// The error of a failed `lzc_destroy`, when the dataset exists and is not in use.
pub(super) fn destroy_failed(dataset: &str, code: c_int) -> Error {
    match code {
        // We never destroy recursively, because the children may belong to somebody else.
        libc::EEXIST => Error::busy(dataset, "it has children (zfs list -r -t all)"),
        _ => lzc_failed("lzc_destroy", dataset, code),
    }
}

/// Why a dataset is busy. `snapshots` is `None` when they could not be read.
pub(super) fn why_dataset_is_busy(snapshots: Option<&[SnapshotAndClones]>) -> String {
    match snapshots {
        None => {
            "it is open or mounted, or has snapshots (zfs list -t snapshot, fuser -v)".to_owned()
        }
        Some([]) => "it is open or mounted (fuser -v)".to_owned(),
        Some(snapshots) => format!(
            "it has snapshots: {}",
            some_of(snapshots.iter().map(|snapshot| snapshot.name.as_str()))
        ),
    }
}

/// Joins the first few names, and says how many more there are.
fn some_of<'a>(names: impl ExactSizeIterator<Item = &'a str>) -> String {
    const SHOWN: usize = 3;
    let more = names.len().saturating_sub(SHOWN);
    let shown = names.take(SHOWN).collect::<Vec<_>>().join(", ");
    if more == 0 {
        shown
    } else {
        format!("{shown} and {more} more")
    }
}

/// The error of a failed `lzc_rename`, when the dataset and the new parent exist.
pub(super) fn rename_failed(from: &str, to: &str, code: c_int) -> Error {
    let call = "lzc_rename";
    match code {
        libc::EEXIST => Error::Exists {
            name: to.to_owned(),
        },
        libc::EINVAL => sys_error(call, from, code, "a dataset cannot go below itself"),
        libc::ENAMETOOLONG => sys_error(
            call,
            from,
            code,
            "it, a snapshot of it, or what is below it would have a name of more than 255 bytes",
        ),
        zfs_errno::WRONG_PARENT => sys_error(call, to, code, "its parent is a volume"),
        _ => lzc_failed(call, from, code),
    }
}

/// The error of a failed channel program, when its subject exists. `message` comes from the Lua interpreter, and may be empty.
pub(super) fn program_failed(
    call: &'static str,
    subject: &str,
    code: c_int,
    message: &str,
) -> Error {
    match message {
        "" => lzc_failed(call, subject, code),
        message => sys_error(call, subject, code, message),
    }
}

/// Converts the error codes that mean the same for every libzfs_core call.
pub(super) fn lzc_failed(call: &'static str, dataset: &str, code: c_int) -> Error {
    let name = dataset.to_owned();
    match code {
        libc::EEXIST => Error::Exists { name },
        libc::ENOSPC | libc::EDQUOT => Error::no_space(dataset, code_name(code)),
        libc::EBUSY => Error::busy(dataset, code_name(code)),
        zfs_errno::EXPORT_IN_PROGRESS => Error::busy(dataset, "the pool is being exported"),
        // Every call first checks that the pool is not suspended, so it must have been suspended after that check.
        libc::EAGAIN => Error::Suspended {
            pool: name::pool(dataset).to_owned(),
        },
        libc::EPERM => sys_error(call, dataset, code, "needs CAP_SYS_ADMIN on the host"),
        libc::EROFS => sys_error(call, dataset, code, "the pool is imported read-only"),
        zfs_errno::IOC_CMD_UNAVAIL..=zfs_errno::IOC_ARG_BADTYPE => sys_error(
            call,
            dataset,
            libc::ENOTSUP,
            "the loaded zfs module is of another version than the libraries: reboot after an upgrade",
        ),
        _ => sys_error(call, dataset, code, ""),
    }
}

fn sys_error(call: &'static str, dataset: &str, code: c_int, hint: &str) -> Error {
    let detail = match Errno::from_raw(code) {
        Errno::UnknownErrno => format!("ZFS error {code} {hint}").trim_end().to_owned(),
        _ => hint.to_owned(),
    };
    SysError::new(call, dataset, Errno::from_raw(code))
        .with_detail(detail)
        .into()
}

fn code_name(code: c_int) -> String {
    match Errno::from_raw(code) {
        Errno::UnknownErrno => format!("ZFS error {code}"),
        errno => format!("{errno:?}"),
    }
}

/// The error of a failed libzfs call.
pub(super) fn libzfs_failed(call: &'static str, subject: &str, failure: Failure) -> Error {
    let name = subject.to_owned();
    let errno = match failure.code {
        ezfs::NOENT => return Error::NotFound { name },
        ezfs::EXISTS => return Error::Exists { name },
        ezfs::BUSY => return Error::busy(subject, failure.description),
        ezfs::NOSPC => return Error::no_space(subject, failure.description),
        ezfs::NOMEM => Errno::ENOMEM,
        ezfs::PERM => Errno::EPERM,
        ezfs::INVALIDNAME => Errno::EINVAL,
        ezfs::DSREADONLY => Errno::EROFS,
        _ => Errno::EIO,
    };
    SysError::new(call, subject, errno)
        .with_detail(format!(
            "{}: {} (libzfs {})",
            failure.action, failure.description, failure.code
        ))
        .into()
}

/// The error of a failed `zfs_prop_set` or `zfs_prop_inherit`. `property` may be several names, with commas between them.
pub(super) fn set_property_failed(
    call: &'static str,
    dataset: &str,
    property: &str,
    value: &str,
    failure: Failure,
) -> Error {
    match failure.code {
        // The reservation does not fit. Raising `volsize` can cause this too, because the reservation grows with the size.
        ezfs::PROPSPACE
            if property
                .split(", ")
                .any(|name| matches!(name, "reservation" | "refreservation" | "volsize")) =>
        {
            Error::no_space(dataset, failure.description)
        }
        ezfs::BADPROP
        | ezfs::PROPREADONLY
        | ezfs::PROPTYPE
        | ezfs::PROPNONINHERIT
        | ezfs::PROPSPACE
        | ezfs::VOLTOOBIG => Error::bad_property(dataset, property, value, &failure.description),
        _ => libzfs_failed(call, dataset, failure),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_create_says_what_is_missing_or_wrong() {
        let text = |code| {
            create_failed(
                "lzc_create",
                "tank/csi/block/x",
                "volsize, compression",
                code,
            )
            .to_string()
        };
        assert_eq!(text(libc::ENOENT), "tank/csi/block does not exist");
        assert_eq!(text(libc::EEXIST), "tank/csi/block/x exists already");
        assert_eq!(
            text(libc::ENOSPC),
            "tank/csi/block/x: no space left: ENOSPC"
        );
        assert_eq!(
            text(libc::EDQUOT),
            "tank/csi/block/x: no space left: EDQUOT"
        );
        assert!(matches!(
            create_failed("lzc_create", "t/x", "volsize, compression", libc::EINVAL),
            Error::BadProperty { property, .. } if property == "volsize, compression"
        ));
        let too_large = create_failed("lzc_create", "t/x", "refquota, recordsize", libc::ERANGE);
        assert!(too_large.to_string().contains("zfs_max_recordsize"));
        assert!(text(zfs_errno::BADPROP).contains("ZFS error 1044"));
        assert!(text(libc::EAGAIN).starts_with("pool tank is suspended"));
        assert!(text(libc::EACCES).contains("zfs load-key"));
    }

    #[test]
    fn rule_07_a_clone_that_is_left_behind_is_reported() {
        for code in (1..1100).filter(|&code| may_leave_a_clone(code)) {
            let error = with_leftover_clone(
                create_failed("lzc_clone", "t/c", "volsize", code),
                libc::EBUSY,
            );
            assert!(
                error.to_string().ends_with("destroyed again: EBUSY"),
                "{code}: {error}"
            );
        }
    }

    #[test]
    fn rule_06_a_destroy_that_would_have_to_be_recursive_is_busy() {
        assert!(matches!(
            destroy_failed("t/x", libc::EEXIST),
            Error::Busy { detail, .. } if detail.contains("children")
        ));
    }

    fn snapshot(name: &str) -> SnapshotAndClones {
        let mut it = SnapshotAndClones::default();
        name.clone_into(&mut it.snapshot.name);
        it
    }

    #[test]
    fn the_snapshots_of_a_busy_dataset_are_named() {
        let four: Vec<_> = ["t/x@1", "t/x@2", "t/x@3", "t/x@4"].map(snapshot).into();
        assert_eq!(
            why_dataset_is_busy(Some(&four)),
            "it has snapshots: t/x@1, t/x@2, t/x@3 and 1 more"
        );
        assert_eq!(
            why_dataset_is_busy(Some(&[])),
            "it is open or mounted (fuser -v)"
        );
        assert!(why_dataset_is_busy(None).contains("or has snapshots"));
    }

    #[test]
    fn a_module_of_another_version_needs_a_reboot() {
        for code in 1029..=1032 {
            assert!(
                destroy_failed("t/x", code).to_string().contains("reboot"),
                "{code}"
            );
        }
    }

    fn failure(code: c_int) -> Failure {
        Failure {
            code,
            action: "cannot open 't/x'".to_owned(),
            description: "words".to_owned(),
        }
    }

    #[test]
    fn rule_02_only_noent_means_that_a_dataset_does_not_exist() {
        for code in (1999..2100).filter(|&code| code != ezfs::NOENT) {
            let error = libzfs_failed("zfs_open", "t/x", failure(code));
            assert!(!matches!(error, Error::NotFound { .. }), "{code}");
        }
        assert!(matches!(
            libzfs_failed("zfs_open", "t/x", failure(ezfs::NOENT)),
            Error::NotFound { .. }
        ));
    }

    #[test]
    fn a_reservation_that_does_not_fit_is_no_space() {
        assert!(matches!(
            set_property_failed(
                "zfs_prop_set",
                "t/x",
                "volsize",
                "1",
                failure(ezfs::PROPSPACE)
            ),
            Error::NoSpace { .. }
        ));
        assert!(matches!(
            set_property_failed(
                "zfs_prop_set",
                "t/x",
                "quota",
                "1",
                failure(ezfs::PROPSPACE)
            ),
            Error::BadProperty { .. }
        ));
    }
}
