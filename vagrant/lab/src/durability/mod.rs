//! A writer that can see lost writes, and its checker.
//!
//! A program that syncs each write cannot notice a lost write cache, because that is always empty. This one writes as a database
//! does: many records, past the page cache and through it, and one fsync later. Everything that an fsync has confirmed must be
//! there, or the program must have been told of an error.

mod check;
mod replay;
mod writer;

use anyhow::{Context, Result};
use zvolt_bench::job::RAW;
use zvolt_support::cache::key_of;

use crate::orchestrator::{SHARED, Wanted};
use crate::{Vm, quote};
pub use check::{Written, count_records};
pub use replay::FailingReplay;
pub use writer::{POD_FOLDER, Writer, write_unsynced};

/// It is in [`POD_FOLDER`], where pods find it too.
const PROGRAM: &str = "/run/records-pods/records.pl";

/// A kind of volume.
#[derive(Debug, Clone, Copy)]
pub struct Case {
    /// `ext4`, `xfs`, [`RAW`] or [`SHARED`].
    pub fs_type: &'static str,
    /// The parameter `sync`; empty for the default.
    pub sync: &'static str,
    /// The parameter `attach` of a block volume.
    pub attach: &'static str,
}

impl Case {
    /// Every kind of volume in both modes.
    pub const ALL: [Self; 8] = [
        Self::new(RAW, "", "pooled"),
        Self::new("ext4", "", "per-volume"),
        Self::new("xfs", "", "pooled"),
        Self::new(SHARED, "", ""),
        Self::new(RAW, "standard", "per-volume"),
        Self::new("ext4", "standard", "pooled"),
        Self::new("xfs", "standard", "per-volume"),
        Self::new(SHARED, "always", ""),
    ];

    /// A case from its fields.
    pub const fn new(fs_type: &'static str, sync: &'static str, attach: &'static str) -> Self {
        Self {
            fs_type,
            sync,
            attach,
        }
    }

    /// The volume to create.
    pub fn wanted(self) -> Wanted {
        let sync = Some(self.sync).filter(|sync| !sync.is_empty());
        let name = format!("pvc-{}-{}", self.fs_type, sync.unwrap_or("default"));
        let wanted = Wanted::named(&name).fs(self.fs_type).size(320 << 20);
        let wanted = sync.into_iter().fold(wanted, |w, s| w.parameter("sync", s));
        match self.fs_type {
            SHARED => wanted
                .parameter("type", "filesystem")
                .parameter("nfsExportCIDRs", "10.77.0.0/24"),
            _ => wanted.parameter("attach", self.attach),
        }
    }

    /// Whether its pods must get errors when the storage host stops without a flush.
    pub fn loses_its_cache(self) -> bool {
        self.sync == "standard" && self.fs_type != SHARED
    }

    /// Checks the filesystem of a zvol that nobody uses, on its storage host, without changing it.
    pub fn check_filesystem(self, host: &Vm, pool: &str) -> Result<()> {
        let check = match self.fs_type {
            "ext4" => "e2fsck -fn",
            "xfs" => "xfs_repair -n",
            _ => return Ok(()),
        };
        let zvol = format!("/dev/zvol/{pool}/csi/block/{}", self.wanted().name);
        // udev leaves out the link of a zvol that it could not open while the pool was being imported.
        let link = format!("[ -e {zvol} ] || udevadm trigger --settle --sysname-match='zd*'");
        host.ok(&format!(
            "{link}; blockdev --flushbufs {zvol} && {check} {zvol}"
        ))
        .map(drop)
    }
}

/// Keeps ZFS from writing its cache to disk by itself every five seconds, which would hide most losses. Lasts until
/// [`write_caches_in_time`], or until the host reboots.
pub fn keep_caches(host: &Vm) -> Result<()> {
    set_transaction_timeout(host, 600)
}

/// Ends [`keep_caches`].
pub fn write_caches_in_time(host: &Vm) -> Result<()> {
    set_transaction_timeout(host, 5)
}

fn set_transaction_timeout(host: &Vm, seconds: u32) -> Result<()> {
    // The time-out counts from the next transaction group on.
    let set = format!("echo {seconds} > /sys/module/zfs/parameters/zfs_txg_timeout; zpool sync");
    host.ok(&set).map(drop)
}

/// Runs a script that uses the program and prints a number of records.
fn run_program(vm: &Vm, script: &str) -> Result<u64> {
    install(vm)?;
    vm.ok(script)?.trim().parse().context("a number of records")
}

/// Puts the writer's program on a machine, where it stays until the next boot.
pub fn install(vm: &Vm) -> Result<()> {
    let text = include_str!("records.pl");
    let mark = format!("{PROGRAM}.{}", key_of(&[text]));
    if vm.run(&format!("[ -e {mark} ]"))?.status != 0 {
        vm.ok(&format!(
            "mkdir -p {POD_FOLDER} && rm -f {PROGRAM}.* && printf %s {} > {PROGRAM}-$$ && mv {PROGRAM}-$$ {PROGRAM} && : > {mark}",
            quote(text)
        ))?;
    }
    Ok(())
}
