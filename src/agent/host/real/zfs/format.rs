//! Makes the filesystem of a new zvol, after a last check that this destroys nothing (rule 1).
//!
//! It is not enough that the format record says the zvol is new: its content must agree. We format it in only two cases. Either it is
//! blank, or it contains the filesystem UUID that we derive from the GUIDs of the pool and the dataset. That UUID may be in the superblock,
//! or in the marker that mkfs leaves while it works. It means that the agent's earlier mkfs was interrupted, or finished without being
//! recorded. Nobody can have used that filesystem, because it was never exported.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Instant;

use uuid::Uuid;
use zvolt_kernel::error::Errno;
use zvolt_kernel::format::{self, OldContent, Options, Repair};
use zvolt_kernel::probe::{self, Content, FsKind, Superblock};
use zvolt_kernel::{SysError, block, users};

use crate::agent::host::checks::Filesystems;
use crate::agent::host::failure::Failure;
use crate::agent::host::real::KernelHost;
use crate::model::volume::reason;
use crate::zvols::refuse_suspended_pool_of;

/// Whether the content of a zvol allows formatting it.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Verdict {
    /// It may be formatted; this is what mkfs will find.
    Format(OldContent),
    /// It must not be formatted. The text describes what it contains.
    Refuse(String),
}

/// Makes the filesystem on `device`, after checking that the device belongs to the zvol `dataset`.
pub fn make_filesystem(
    device: &Path,
    dataset: &str,
    options: &Options,
    uuid: Uuid,
) -> Result<(), Failure> {
    let kind = options.kind();
    let file = block::open(device)?;
    let owner = block::zvol_name(&file, device)?;
    if owner != dataset {
        return Err(Failure::kernel(format!(
            "{} is the device of zvol {owner}, not of {dataset}: nothing was written",
            device.display()
        )));
    }
    let old_content = match inspect(&file, device, kind, uuid)? {
        Verdict::Format(old_content) => old_content,
        Verdict::Refuse(what) => {
            return Err(Failure::permanent(
                reason::DATASET_FOREIGN,
                format!(
                    "{dataset} awaits its first format, but holds {what}: it is not formatted; look at it, then delete \
                     the claim if nothing on it is needed"
                ),
            ));
        }
    };
    format::make_with(options, device, old_content, uuid).map_err(|error| match &error {
        format::Error::Sys(e) if e.errno == Errno::EBUSY => Failure::transient(
            reason::BUSY,
            format!(
                "{dataset}: {error}: {} holds the new device; exclude zd* in the configuration of LVM and multipath",
users::of_device(device).unwrap_or("something".into())
            ),
        ),
        _ if *options != Options::plain(kind) && is_about_options(&error) => Failure::permanent(
            reason::BAD_PROPERTY,
            format!("{dataset}: mkfsOptions: {error}"),
        ),
        _ => Failure::kernel(format!("{dataset}: {error}")),
    })
}

/// Whether mkfs failed because the chosen options contradict each other or do not suit this size. The exit status of `mkfs.xfs` does not
/// show this. But it prints the `strerror` text when a system call fails, so we blame the options if there is no such text.
fn is_about_options(error: &format::Error) -> bool {
    match error {
        format::Error::Ext2 { .. } => true,
        format::Error::Program { status, output, .. } => {
            let is_named = |errno: i32| {
                let text = std::io::Error::from_raw_os_error(errno).to_string();
                output.contains(text.split(" (os error").next().unwrap_or_default())
            };
            // If a signal killed mkfs, the options are not to blame.
            status.starts_with("exit status") && !(1..=Errno::EHWPOISON as i32).any(is_named)
        }
        _ => false,
    }
}

/// Whether a zvol seems never to have been written to, as far as that can be seen without reading all of it.
pub fn is_blank(device: &Path) -> Result<bool, Failure> {
    let file = block::open(device)?;
    probe::is_blank(&file, device).map_err(Failure::kernel)
}

impl Filesystems for KernelHost {
    fn superblock(&self, dataset: &str, deadline: Instant) -> Result<Option<Superblock>, Failure> {
        // This follows each fence, even in a pool that has failed.
        refuse_suspended_pool_of(dataset)?;
        let zvol = match self.zvols.find(dataset)? {
            Some(zvol) => zvol,
            None => self.zvols.appear(dataset, deadline)?,
        };
        let file = block::open(&zvol.device)?;
        // Drop the page cache first. The target's writes bypass it, so it may contain blocks from before a node's last writes.
        block::flush(&file, &zvol.device)?;
        Ok(match probe::superblock(&file, &zvol.device)? {
            Content::Filesystem(found) => Some(found),
            Content::Zeros | Content::Foreign(_) => None,
        })
    }

    fn is_held(&self, dataset: &str) -> Result<bool, Failure> {
        Ok(block::is_held(&self.zvols.device_of(dataset)?)?)
    }

    fn copy_back(&self, snapshot: &str, deadline: Instant) -> Result<(), Failure> {
        super::copy_back::copy_back(&self.zvols, snapshot, deadline)
    }

    fn repair_ext4(&self, dataset: &str) -> Result<Repair, Failure> {
        // While the zvol is open, no other can take the name of its device.
        let zvol = self.zvols.find(dataset)?;
        let zvol =
            zvol.ok_or_else(|| Failure::kernel(format!("zvol {dataset} has lost its device")))?;
        // A reader on this host may have left its read-only flag behind.
        if !block::is_held(&zvol.device)? {
            block::set_access(
                &block::open(&zvol.device)?,
                &zvol.device,
                block::Access::ReadWrite,
            )?;
        }
        format::repair_ext4(&zvol.device).map_err(|e| Failure::kernel(format!("{dataset}: {e}")))
    }
}

/// Replays the journal of the filesystem with this UUID on `device`. The device must belong to the zvol `dataset`, which must be a new
/// clone that nobody has used yet.
pub fn replay_journal(device: &Path, dataset: &str, uuid: Uuid) -> Result<(), Failure> {
    let file = block::open(device)?;
    let owner = block::zvol_name(&file, device)?;
    let found = match probe::superblock(&file, device)? {
        Content::Filesystem(found) if owner == dataset && found.uuid == uuid => found,
        other => {
            return Err(Failure::permanent(
                reason::DATASET_FOREIGN,
                format!("{dataset} is to hold the filesystem {uuid}, but holds {other:?}"),
            ));
        }
    };
    drop(file);
    let replayed = format::replay_journal(found.kind, device);
    replayed.map(drop).map_err(Failure::kernel)
}

fn inspect(file: &File, device: &Path, kind: FsKind, uuid: Uuid) -> Result<Verdict, SysError> {
    let mut head = [0; 4096];
    file.read_exact_at(&mut head, 0)
        .map_err(|e| SysError::io("pread", device, &e))?;
    if probe::find_unfinished_mkfs(&head) == Some((kind, uuid)) {
        return Ok(Verdict::Format(OldContent::Unknown));
    }
    Ok(match probe::classify(&head) {
        // mkfs writes its marker to the start of the device before anything else, so no mkfs has written to this zvol yet.
        Content::Zeros if probe::is_blank(file, device)? => Verdict::Format(OldContent::Zeros),
        Content::Zeros => Verdict::Refuse("data behind a blank start".into()),
        Content::Filesystem(found) if (found.kind, found.uuid) == (kind, uuid) => {
            Verdict::Format(OldContent::Unknown)
        }
        Content::Filesystem(found) => {
            let name = found.kind.name();
            Verdict::Refuse(format!("a filesystem ({name}, UUID {})", found.uuid))
        }
        Content::Foreign(what) => Verdict::Refuse(what),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const OURS: Uuid = Uuid::from_u128(7);

    fn verdict(kind: FsKind, parts: &[(u64, &[u8])]) -> Verdict {
        let file = tempfile::tempfile().unwrap();
        file.set_len(16 << 20).unwrap();
        for (at, bytes) in parts {
            file.write_all_at(bytes, *at).unwrap();
        }
        inspect(&file, Path::new("zd0"), kind, OURS).unwrap()
    }

    fn xfs(uuid: Uuid, in_progress: u8) -> Vec<u8> {
        let mut head = vec![0; 512];
        head[..4].copy_from_slice(b"XFSB");
        head[4..8].copy_from_slice(&4096_u32.to_be_bytes());
        head[8..16].copy_from_slice(&4096_u64.to_be_bytes());
        head[32..48].copy_from_slice(uuid.as_bytes());
        head[126] = in_progress;
        head
    }

    #[test]
    fn rule_01_a_blank_zvol_and_one_with_our_own_mkfs_are_formatted() {
        assert_eq!(
            verdict(FsKind::Ext4, &[]),
            Verdict::Format(OldContent::Zeros)
        );
        let repeat = Verdict::Format(OldContent::Unknown);
        for in_progress in [0, 1] {
            let head = xfs(OURS, in_progress);
            assert_eq!(verdict(FsKind::Xfs, &[(0, &head)]), repeat);
        }
    }

    #[test]
    fn rule_01_an_interrupted_mkfs_is_repeated_only_if_it_was_our_own() {
        let killed = |uuid: Uuid| {
            let parts: [(u64, Vec<u8>); 3] = [
                (1080, 0xEF53_u16.to_le_bytes().to_vec()),
                (1120, 0x8000_0000_u32.to_le_bytes().to_vec()),
                (1128, uuid.as_bytes().to_vec()),
            ];
            let parts: Vec<(u64, &[u8])> =
                parts.iter().map(|(at, b)| (*at, b.as_slice())).collect();
            verdict(FsKind::Ext4, &parts)
        };
        assert_eq!(
            killed(OURS),
            Verdict::Format(OldContent::Unknown),
            "an interrupted mkfs may have written anywhere"
        );
        assert!(matches!(killed(Uuid::from_u128(8)), Verdict::Refuse(_)));
    }

    #[test]
    fn rule_01_any_other_content_is_refused() {
        let refused = |kind, parts: &[(u64, &[u8])]| match verdict(kind, parts) {
            Verdict::Refuse(what) => what,
            Verdict::Format(_) => panic!("{parts:?}"),
        };
        assert!(refused(FsKind::Xfs, &[(0, &xfs(Uuid::from_u128(8), 0))]).contains("xfs"));
        refused(FsKind::Xfs, &[(0, &xfs(Uuid::from_u128(8), 1))]);
        assert!(
            refused(FsKind::Ext4, &[(0, &xfs(OURS, 0))]).contains("xfs"),
            "a filesystem of another type is not overwritten"
        );
        refused(FsKind::Ext4, &[(0, b"#!/bin/sh")]);
        refused(FsKind::Ext4, &[(65_536, b"_BHRfS_M")]);
        refused(FsKind::Ext4, &[((16 << 20) - 512, b"EFI PART")]);
    }

    #[test]
    fn mkfs_fails_permanently_only_if_it_refuses_the_options() {
        let is_lasting = |status: &str, output: &str| {
            is_about_options(&format::Error::Program {
                name: "mkfs.xfs",
                device: "/dev/zd0".into(),
                status: status.into(),
                output: output.into(),
            })
        };
        for refusal in [
            "agsize (3 blocks) too small, need at least 4096 blocks",
            "Invalid value 5g for -l size option. Value is too large.",
        ] {
            assert!(is_lasting("exit status: 1", refusal), "{refusal}");
        }
        for temporary in [
            "mkfs.xfs: pwrite failed: Input/output error; libxfs_bwrite: write failed on xfs_sb bno 0x0/0x1, err=5",
            "mkfs.xfs: cannot open /dev/zd0: Device or resource busy",
        ] {
            assert!(!is_lasting("exit status: 1", temporary), "{temporary}");
        }
        assert!(!is_lasting("signal: 9 (SIGKILL)", ""));
    }

    #[test]
    fn rule_01_a_zvol_that_cannot_be_read_is_not_blank() {
        let file = tempfile::tempfile().unwrap();
        file.set_len(4095).unwrap();
        assert!(inspect(&file, Path::new("zd0"), FsKind::Ext4, OURS).is_err());
    }
}
