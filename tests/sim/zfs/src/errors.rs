//! Builds the errors of the kernel crate.

use zvolt_kernel::SysError;
use zvolt_kernel::error::Errno;
use zvolt_kernel::zfs::Error;

pub(crate) fn not_found(name: &str) -> Error {
    Error::NotFound { name: name.into() }
}

pub(crate) fn exists(name: &str) -> Error {
    Error::Exists { name: name.into() }
}

pub(crate) fn busy(name: &str, detail: &str) -> Error {
    Error::Busy {
        name: name.into(),
        detail: detail.into(),
    }
}

pub(crate) fn no_space(name: &str, detail: &str) -> Error {
    Error::NoSpace {
        name: name.into(),
        detail: detail.into(),
    }
}

pub(crate) fn diverged(name: &str, detail: &str) -> Error {
    Error::Diverged {
        name: name.into(),
        detail: detail.into(),
    }
}

pub(crate) fn bad_property(name: &str, property: &str, value: &str, detail: &str) -> Error {
    Error::BadProperty {
        name: name.into(),
        property: property.into(),
        value: value.into(),
        detail: detail.into(),
    }
}

pub(crate) fn refused(name: &str, errno: Errno, detail: &str) -> Error {
    SysError::new("zfs", name, errno).with_detail(detail).into()
}
