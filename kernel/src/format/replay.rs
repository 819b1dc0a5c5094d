//! Replays a filesystem's journal by mounting it once. A later read-only mount writes nothing, so it needs an empty journal. We use a
//! writable mount because no library can replay an XFS log.

use std::fs::File;
use std::path::Path;

use super::fork_lock::FORK_LOCK;
use crate::block::{self, Access};
use crate::error::{Errno, SysError};
use crate::mount::{self, FsMount};
use crate::probe::{self, Content, FsKind};

/// The result of [`replay_journal`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Replay {
    /// The journal was replayed and is empty.
    Done,
    /// The journal was empty already, and nothing was written.
    NotNeeded,
}

/// Replays the journal of the filesystem on `device`, a clone that is not in use yet, by mounting
/// it once without a mount point. On return all data is on stable storage and the device is not
/// held any more.
///
/// `EUCLEAN` when the device does not contain a filesystem of this kind, `EBUSY` when it is in use.
/// If this is interrupted by a crash, the device may refuse writes until the next call. Needs
/// `CAP_SYS_ADMIN`.
pub fn replay_journal(kind: FsKind, device: &Path) -> Result<Replay, SysError> {
    // Delay forks: a child of another thread would inherit the mount's descriptor, and keep the filesystem mounted after we return.
    let _exclusive_open = FORK_LOCK.delay_forks();
    let file = block::open(device)?;
    let needs_recovery = match probe::superblock(&file, device)? {
        Content::Filesystem(found) if found.kind == kind => found.needs_recovery,
        other => {
            let what = format!("expected {}, found {other:?}", kind.name());
            return Err(SysError::new("pread", device.display(), Errno::EUCLEAN).with_detail(what));
        }
    };
    if block::is_held(device)? {
        return Err(
            SysError::new("open(O_EXCL)", device.display(), Errno::EBUSY).with_detail(
                "the device is in use, and a journal can only be replayed while nobody uses it",
            ),
        );
    }
    let is_empty = match kind {
        FsKind::Ext4 => !needs_recovery,
        FsKind::Xfs => has_empty_xfs_log(&file, device)?,
    };
    if is_empty {
        return Ok(Replay::NotNeeded);
    }
    mount_once(kind, device, Access::ReadWrite)?;
    file.sync_all()
        .map_err(|e| SysError::io("fsync", device, &e))?;
    Ok(Replay::Done)
}

/// Whether the log of an XFS is empty. The superblock does not record this, so we make the device read-only and try to mount it. The kernel
/// allows that only if the log is empty (`xlog_recover`).
fn has_empty_xfs_log(file: &File, device: &Path) -> Result<bool, SysError> {
    block::set_access(file, device, Access::ReadOnly)?;
    let mounted = mount_once(FsKind::Xfs, device, Access::ReadOnly);
    block::set_access(file, device, Access::ReadWrite)?;
    match mounted {
        Ok(()) => Ok(true),
        Err(error) if error.errno == Errno::EROFS => Ok(false),
        Err(error) => Err(error),
    }
}

fn mount_once(kind: FsKind, device: &Path, access: Access) -> Result<(), SysError> {
    let options = match kind {
        FsKind::Ext4 => vec![],
        // The origin of the clone has the same UUID and may be mounted on this machine.
        FsKind::Xfs => vec!["nouuid".to_owned()],
    };
    let filesystem = FsMount {
        fs_type: kind.name(),
        source: device,
        access,
        options: &options,
    };
    mount::mount_detached(&filesystem, String::new).map(drop)
}
