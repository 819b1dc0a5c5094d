//! Mounting filesystems and creating bind mounts.

use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use nix::errno::Errno;
use rustix::fs::{
    AtFlags, Dir, DirEntry, Gid, Mode, StatxAttributes, StatxFlags, Uid, fchmod, fchown, statx,
};
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, MoveMountFlags, OpenTreeFlags, fsconfig_create,
    fsconfig_set_flag, fsconfig_set_string, fsmount, fsopen, move_mount, open_tree,
};

use super::paths::open_entry;
use super::{Access, FsMount, check_entry, failed_at, failed_at_root, ffi, open_detached, path_of};
use crate::error::SysError;
use crate::{kmsg, users};

/// How a mount option is applied.
#[derive(Debug, PartialEq, Eq)]
enum Setting<'a> {
    /// Changes the attributes of the mount: clears the first flags, then sets the second.
    Attributes(MountAttrFlags, MountAttrFlags),
    /// `fsconfig(FSCONFIG_SET_FLAG)`.
    Flag(&'a str),
    /// `fsconfig(FSCONFIG_SET_STRING)`.
    Text(&'a str, &'a str),
    /// Ignored: the option has no meaning for the kernel.
    Ignored,
}

fn parse_option(option: &str) -> Result<Setting<'_>, &'static str> {
    let (key, value) = match option.split_once('=') {
        Some((key, value)) => (key, Some(value)),
        None => (option, None),
    };
    if let Some((off, on)) = attribute_changes(key) {
        return Ok(Setting::Attributes(off, on));
    }
    Ok(match (key, value) {
        ("", None) => return Err("it is empty"),
        ("", Some(_)) => return Err("it has no name"),
        // Reject these even with a value. The kernel ignores the value (`vfs_parse_sb_flag`), so `rw=0` would allow writes.
        ("ro" | "rw", _) => {
            return Err("the access mode decides whether writes are allowed, not an option");
        }
        ("source", Some(_)) => return Err("the device cannot be set by an option"),
        _ if is_ignored_by_kernel(key) => Setting::Ignored,
        _ if starts_with(key, "x-mount.") => return Err("only mount(8) can do this"),
        _ if starts_with(key, "x-") => Setting::Ignored,
        (_, None) => Setting::Flag(option),
        (_, Some(value)) => Setting::Text(key, unquoted(key, value)),
    })
}

/// The attributes that an option of mount(8) clears and sets; `None` when it is an option of the
/// filesystem. The access time modes exclude each other, and `relatime` is the one without a flag.
/// `user`, `owner` and the like also set `nosuid` and `nodev` (and `noexec`), unless a later option
/// clears them.
fn attribute_changes(key: &str) -> Option<(MountAttrFlags, MountAttrFlags)> {
    use MountAttrFlags as Attr;
    let none = Attr::empty();
    let times = Attr::MOUNT_ATTR_NOATIME | Attr::MOUNT_ATTR_STRICTATIME;
    let restricted = Attr::MOUNT_ATTR_NOSUID | Attr::MOUNT_ATTR_NODEV;
    Some(match key {
        "relatime" => (times, none),
        "noatime" => (times, Attr::MOUNT_ATTR_NOATIME),
        "strictatime" => (times, Attr::MOUNT_ATTR_STRICTATIME),
        "atime" => (Attr::MOUNT_ATTR_NOATIME, none),
        "nostrictatime" => (Attr::MOUNT_ATTR_STRICTATIME, none),
        "norelatime" => (none, none),
        "nodiratime" => (none, Attr::MOUNT_ATTR_NODIRATIME),
        "diratime" => (Attr::MOUNT_ATTR_NODIRATIME, none),
        "nosuid" => (none, Attr::MOUNT_ATTR_NOSUID),
        "suid" => (Attr::MOUNT_ATTR_NOSUID, none),
        "nodev" => (none, Attr::MOUNT_ATTR_NODEV),
        "dev" => (Attr::MOUNT_ATTR_NODEV, none),
        "noexec" => (none, Attr::MOUNT_ATTR_NOEXEC),
        "exec" => (Attr::MOUNT_ATTR_NOEXEC, none),
        "nosymfollow" => (none, Attr::MOUNT_ATTR_NOSYMFOLLOW),
        "symfollow" => (Attr::MOUNT_ATTR_NOSYMFOLLOW, none),
        "user" | "users" => (none, restricted | Attr::MOUNT_ATTR_NOEXEC),
        "owner" | "group" => (none, restricted),
        _ => return None,
    })
}

/// Whether an option only tells mount(8) when and by whom it may be run, or has no equivalent in the new mount API. `_netdev` is meant for
/// systemd, and [`super::unmount_before_network`] has the same effect for all volumes.
fn is_ignored_by_kernel(key: &str) -> bool {
    matches!(
        key,
        "defaults"
            | "auto"
            | "noauto"
            | "nofail"
            | "nouser"
            | "nousers"
            | "noowner"
            | "nogroup"
            | "comment"
            | "silent"
            | "loud"
            | "iversion"
            | "noiversion"
            | "_netdev"
            | "X-mount.mkdir"
            | "x-mount.mkdir"
    )
}

/// Whether a flag of ext4 or XFS has been removed from Linux, or is about to be. The same options have to mount a volume on old and new
/// nodes, and a kernel without the flag has only the default behavior to offer.
fn is_retired(key: &str) -> bool {
    matches!(
        key,
        "noacl" | "nouser_xattr" | "i_version" | "attr2" | "ikeep" | "noikeep"
    )
}

fn starts_with(key: &str, prefix: &str) -> bool {
    let start = key.as_bytes().get(..prefix.len());
    start.is_some_and(|start| start.eq_ignore_ascii_case(prefix.as_bytes()))
}

/// Removes the quotes around an SELinux context. They protect its commas from mount(8), but
/// `fsconfig` does not expect them.
fn unquoted<'a>(key: &str, value: &'a str) -> &'a str {
    let inner = value.strip_prefix('"').and_then(|v| v.strip_suffix('"'));
    inner.filter(|_| key.ends_with("context")).unwrap_or(value)
}

/// Mounts a filesystem on the directory `name` in `parent`. After a failure, the error contains the
/// messages of the kernel from the filesystem context.
///
/// `EINVAL` when the filesystem refuses an option or the superblock; `EBUSY` when the device is
/// mounted elsewhere with the other access, or another user holds it.
pub fn mount_at(mount: &FsMount<'_>, parent: BorrowedFd<'_>, name: &OsStr) -> Result<(), SysError> {
    check_entry("move_mount", name)?;
    let location = || format!(" on {}", path_of(parent).join(name).display());
    let tree = mount_detached(mount, location)?;
    attach(&tree, parent, name)
}

/// Mounts a filesystem without a mount point, so it is only reachable through the returned descriptor. Closing the descriptor unmounts the
/// filesystem, and blocks until that is done (`fs/namespace.c`, `dissolve_on_fput`). `location` is appended to the subject of errors.
pub fn mount_detached(
    mount: &FsMount<'_>,
    location: impl Fn() -> String,
) -> Result<OwnedFd, SysError> {
    let (fs_type, source) = (mount.fs_type, mount.source.display());
    let subject = || format!("{fs_type} of {source}{}", location());
    // Split the options into mount attributes, for `fsmount`, and filesystem settings, for `fsconfig`.
    let mut attributes = MountAttrFlags::empty();
    let mut settings = Vec::with_capacity(mount.options.len());
    for option in mount.options {
        match parse_option(option) {
            Ok(Setting::Attributes(off, on)) => attributes = attributes.difference(off) | on,
            Ok(setting) => settings.push((option, setting)),
            Err(why) => {
                return Err(SysError::new("fsconfig", subject(), Errno::EINVAL)
                    .with_detail(format!("option {option:?}: {why}")));
            }
        }
    }
    if mount.access == Access::ReadOnly {
        attributes |= MountAttrFlags::MOUNT_ATTR_RDONLY;
    }

    let context = fsopen(fs_type, FsOpenFlags::FSOPEN_CLOEXEC).map_err(|errno| {
        let error = SysError::os("fsopen", subject(), errno);
        match error.errno {
            Errno::ENODEV => error.with_detail(format!(
                "the kernel does not know this filesystem: modprobe {fs_type}"
            )),
            _ => error,
        }
    })?;
    // Errors include the messages that the filesystem has logged to the context.
    let failed = |call, about: &str, errno| {
        let messages = read_log(&context);
        let detail = match (about.is_empty(), messages.is_empty()) {
            _ if call == "fsconfig(create)" => explain(mount, errno, messages),
            (true, _) => messages,
            (false, true) => about.to_owned(),
            (false, false) => format!("{about}: {messages}"),
        };
        SysError::os(call, subject(), errno).with_detail(detail)
    };
    fsconfig_set_string(context.as_fd(), "source", mount.source)
        .map_err(|e| failed("fsconfig", "source", e))?;
    if mount.access == Access::ReadOnly {
        fsconfig_set_flag(context.as_fd(), "ro").map_err(|e| failed("fsconfig", "ro", e))?;
    }
    for (option, setting) in settings {
        match setting {
            Setting::Flag(key) => match fsconfig_set_flag(context.as_fd(), key) {
                Err(rustix::io::Errno::INVAL) if is_retired(key) => {
                    // Discard the kernel's complaint, or it would appear in the error of a later step.
                    read_log(&context);
                    Ok(())
                }
                outcome => outcome,
            },
            Setting::Text(key, value) => fsconfig_set_string(context.as_fd(), key, value),
            Setting::Attributes(..) | Setting::Ignored => Ok(()),
        }
        .map_err(|e| failed("fsconfig", &format!("option {option:?}"), e))?;
    }
    fsconfig_create(context.as_fd()).map_err(|e| failed("fsconfig(create)", "", e))?;
    fsmount(context.as_fd(), FsMountFlags::FSMOUNT_CLOEXEC, attributes)
        .map_err(|e| failed("fsmount", "", e))
}

/// Says why a filesystem was not mounted. `messages` are those of its context, to which ext4 and XFS write little but bad options.
fn explain(mount: &FsMount<'_>, errno: rustix::io::Errno, messages: String) -> String {
    if errno == rustix::io::Errno::BUSY
        && let Some(users) = users::of_device(mount.source)
    {
        return format!("the device is held by {users}");
    }
    let device = mount
        .source
        .strip_prefix("/dev")
        .ok()
        .and_then(|name| name.to_str());
    match device {
        Some(name) if messages.is_empty() => kmsg::quote(&[name]),
        _ => messages,
    }
}

/// Sets owner, group and mode of the root directory of a detached mount.
pub fn set_root(tree: &OwnedFd, (owner, group): (u32, u32), mode: u32) -> Result<(), SysError> {
    let root = open_detached(tree)?;
    let (owner, group) = (Uid::from_raw(owner), Gid::from_raw(group));
    fchown(&root, Some(owner), Some(group)).map_err(|e| failed_at_root("fchown", e))?;
    fchmod(&root, Mode::from_raw_mode(mode)).map_err(|e| failed_at_root("fchmod", e))
}

/// Whether the root directory of a detached mount has no entries.
pub fn is_empty(tree: &OwnedFd) -> Result<bool, SysError> {
    let root = open_detached(tree)?;
    let failed = |errno| failed_at_root("readdir", errno);
    let mut entries = Dir::read_from(&root).map_err(failed)?;
    let is_dot_entry = |entry: &DirEntry| matches!(entry.file_name().to_bytes(), b"." | b"..");
    match entries.find(|entry| entry.as_ref().map_or(true, |entry| !is_dot_entry(entry))) {
        None => Ok(true),
        Some(entry) => entry.map(|_| false).map_err(failed),
    }
}

/// Bind-mounts `source_name` in `source_parent` onto the directory `name` in `parent`. Uses
/// `open_tree(OPEN_TREE_CLONE)`, then `mount_setattr` if read-only, then `move_mount`.
///
/// `EINVAL` when nothing is mounted on the source: otherwise a pod would get the directory below
/// the mount point instead of its volume. A read-only bind mount is never visible as a writable
/// one, not even for a moment. A writable bind mount of a read-only mount is read-only.
pub fn bind_at(
    source_parent: BorrowedFd<'_>,
    source_name: &OsStr,
    parent: BorrowedFd<'_>,
    name: &OsStr,
    access: Access,
) -> Result<(), SysError> {
    check_entry("open_tree", source_name)?;
    check_entry("move_mount", name)?;
    let failed = |call, errno| failed_at(call, source_parent, source_name, errno);
    let source = open_entry(source_parent, source_name).map_err(|e| failed("openat", e))?;
    let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
    let seen = statx(&source, "", flags, StatxFlags::empty()).map_err(|e| failed("statx", e))?;
    if !seen.stx_attributes.contains(StatxAttributes::MOUNT_ROOT) {
        return Err(
            failed("open_tree", rustix::io::Errno::INVAL).with_detail("nothing is mounted here")
        );
    }
    let tree = clone_mount(source.as_fd(), access)
        .map_err(|(call, error)| failed_at(call, source_parent, source_name, error))?;
    attach(&tree, parent, name)
}

/// Creates a bind mount of a device node, which the caller holds open (`O_PATH`), on the file
/// `name` in `parent`.
///
/// For a device, the kernel checks the read-only flag of the device and not that of the mount. So
/// `access` does not protect the device; it is only a mark on the mount, which [`super::access_at`]
/// reads.
pub fn bind_node_at(
    node: BorrowedFd<'_>,
    parent: BorrowedFd<'_>,
    name: &OsStr,
    access: Access,
) -> Result<(), SysError> {
    check_entry("move_mount", name)?;
    let tree = clone_mount(node, access)
        .map_err(|(call, error)| SysError::os(call, path_of(node).display(), error))?;
    attach(&tree, parent, name)
}

/// Clones the mount of `source` as a detached one. Its access is set before anybody can see it.
pub(super) fn clone_mount(
    source: BorrowedFd<'_>,
    access: Access,
) -> Result<OwnedFd, (&'static str, io::Error)> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE
        | OpenTreeFlags::OPEN_TREE_CLOEXEC
        | OpenTreeFlags::AT_EMPTY_PATH;
    let tree = open_tree(source, "", flags).map_err(|e| ("open_tree", e.into()))?;
    if access == Access::ReadOnly {
        ffi::set_read_only(tree.as_fd()).map_err(|e| ("mount_setattr", e.into()))?;
    }
    Ok(tree)
}

/// Makes a detached mount visible, which takes a single call. A symbolic link as the last component
/// is not followed.
pub fn attach(tree: &OwnedFd, parent: BorrowedFd<'_>, name: &OsStr) -> Result<(), SysError> {
    check_entry("move_mount", name)?;
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH;
    move_mount(tree, "", parent, name, flags)
        .map_err(|errno| failed_at("move_mount", parent, name, errno))
}

/// Reads the kernel's messages from a failed filesystem context. Each read returns one message, prefixed with a severity letter and a space
/// (`e ext4: Unknown parameter 'x'`). After the last message, the read fails with `ENODATA`.
fn read_log(context: &OwnedFd) -> String {
    let mut messages = String::new();
    let mut message = [0; 1024];
    while let Ok(length) = rustix::io::read(context, &mut message) {
        let text = String::from_utf8_lossy(&message[..length]);
        let text = text.trim();
        if text.is_empty() {
            break;
        }
        if !messages.is_empty() {
            messages.push_str("; ");
        }
        messages.push_str(text.split_once(' ').map_or(text, |(_, sentence)| sentence));
    }
    messages
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The attributes that result from options in the given order.
    fn attributes_of(options: &str) -> MountAttrFlags {
        let none = MountAttrFlags::empty();
        options.split(',').fold(none, |so_far, option| {
            let Ok(Setting::Attributes(off, on)) = parse_option(option) else {
                panic!("{option}: {:?}", parse_option(option));
            };
            so_far.difference(off) | on
        })
    }

    #[test]
    fn an_option_of_the_filesystem_is_a_flag_or_a_string() {
        for (option, expected) in [
            ("nouuid", Setting::Flag("nouuid")),
            ("sync", Setting::Flag("sync")),
            ("logbsize=64k", Setting::Text("logbsize", "64k")),
            ("data=a=b,c", Setting::Text("data", "a=b,c")),
        ] {
            assert_eq!(parse_option(option), Ok(expected), "{option}");
        }
    }

    #[test]
    fn the_later_of_two_conflicting_options_wins() {
        use MountAttrFlags as Attr;
        let restricted = Attr::MOUNT_ATTR_NOSUID | Attr::MOUNT_ATTR_NODEV;
        for (options, expected) in [
            ("suid,dev,exec,atime,diratime,relatime", Attr::empty()),
            ("noatime,strictatime", Attr::MOUNT_ATTR_STRICTATIME),
            ("strictatime,noatime", Attr::MOUNT_ATTR_NOATIME),
            ("noatime,relatime", Attr::empty()),
            ("noatime,nostrictatime", Attr::MOUNT_ATTR_NOATIME),
            ("nosuid,suid,nodev", Attr::MOUNT_ATTR_NODEV),
            ("user", restricted | Attr::MOUNT_ATTR_NOEXEC),
            ("users,exec", restricted),
            ("owner,dev,suid", Attr::empty()),
        ] {
            assert_eq!(attributes_of(options), expected, "{options}");
        }
    }

    #[test]
    fn options_that_only_concern_the_mount_command_are_ignored() {
        for option in [
            "defaults",
            "auto",
            "noauto",
            "nouser",
            "nofail",
            "_netdev",
            "comment=x",
            "x-systemd.automount",
            "X-mount.mkdir=0755",
        ] {
            assert_eq!(parse_option(option), Ok(Setting::Ignored), "{option}");
        }
        // Ignoring this option would mount something else.
        assert!(parse_option("X-mount.subdir=a").is_err());
    }

    #[test]
    fn a_selinux_context_loses_its_quotes_and_keeps_its_commas() {
        let context = "system_u:object_r:container_file_t:s0:c1,c2";
        assert_eq!(
            parse_option(&format!("context=\"{context}\"")),
            Ok(Setting::Text("context", context))
        );
        assert_eq!(
            parse_option("usrjquota=\"x\""),
            Ok(Setting::Text("usrjquota", "\"x\""))
        );
    }

    #[test]
    fn rule_05_an_option_cannot_change_access_or_device() {
        for option in ["ro", "rw", "ro=0", "rw=1", "", "=x", "source=/dev/sda"] {
            assert!(parse_option(option).is_err(), "{option:?}");
        }
    }
}
