//! A writer that can see lost writes, and its checker.
//!
//! A program that syncs each write cannot notice a lost write cache, because that is always empty. This one writes as a database
//! does: many records, past the page cache and through it, and one fsync later. Everything that an fsync has confirmed must be
//! there, or the program must have been told of an error.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use zvolt_bench::job::RAW;

use crate::orchestrator::{SHARED, Wanted};
use crate::{Running, Vm, quote};

const PROGRAM: &str = "/run/records.pl";

/// How long a writer may wait for its storage host.
const PATIENCE: Duration = Duration::from_secs(400);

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
        host.ok(&format!("blockdev --flushbufs {zvol} && {check} {zvol}"))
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

/// A process that writes records to a volume.
#[derive(Debug)]
pub struct Writer<'a> {
    vm: &'a Vm,
    /// The folder with its flags and counts.
    notes: String,
    process: Running<'a>,
}

/// What a writer was told.
#[derive(Debug, Clone)]
pub struct Written {
    /// How many records an fsync has confirmed.
    pub confirmed: u64,
    /// The error that ended it.
    pub error: Option<String>,
}

impl<'a> Writer<'a> {
    /// Starts to write to `target`, a pod's folder or device, and waits for the first fsync. It then rests until
    /// [`Self::stop_syncing`], to leave the processor to other writers that start.
    pub fn start(vm: &'a Vm, name: &str, target: &str) -> Result<Self> {
        let notes = format!("/run/records-{name}");
        install(vm)?;
        vm.ok(&format!(
            "rm -rf {notes}; mkdir {notes}; cd {notes}; touch run sync rest; echo 0 | tee written confirmed"
        ))?;
        let process = vm.spawn(&format!("perl {PROGRAM} write {target} {notes}"))?;
        let mut writer = Self { vm, notes, process };
        if !writer.wait_for("confirmed", 1, PATIENCE)? {
            bail!("the writer of {name} has failed: {:?}", writer.stop()?);
        }
        Ok(writer)
    }

    /// Lets it write without an fsync from now on, and waits until the storage host has acknowledged some such writes.
    pub fn stop_syncing(&mut self) -> Result<()> {
        self.vm
            .ok(&format!("cd {} && rm -f sync rest", self.notes))?;
        // An fsync may still be on its way.
        let written = self.written()?;
        let goes_on = self.wait_for("written", written + 10, PATIENCE)?;
        ensure!(goes_on, "the writer in {} has ended", self.notes);
        Ok(())
    }

    /// Lets it call fsync again, and waits until that has confirmed all that was written so far, or has failed.
    pub fn sync(&mut self) -> Result<()> {
        let written = self.written()?;
        self.vm.ok(&format!("touch {}/sync", self.notes))?;
        self.wait_for("confirmed", written + 1, PATIENCE).map(drop)
    }

    /// Lets it write and call fsync from now on, and waits until a new record is confirmed. Returns `false` if the writer ends first.
    pub fn advance(&mut self, patience: Duration) -> Result<bool> {
        self.vm
            .ok(&format!("cd {} && : > sync && rm -f rest", self.notes))?;
        let written = self.written()?;
        self.wait_for("confirmed", written + 1, patience)
    }

    /// Lets it write and call fsync at a quarter of its usual pace, so that an emulated machine can bear dozens of writers.
    pub fn write_slowly(&self) -> Result<()> {
        self.vm
            .ok(&format!("cd {} && : > slow && rm -f rest", self.notes))
            .map(drop)
    }

    /// How many records it has written so far.
    pub fn written(&self) -> Result<u64> {
        self.count("written")
    }

    /// How many records an fsync has confirmed so far.
    pub fn confirmed(&self) -> Result<u64> {
        self.count("confirmed")
    }

    /// Ends it.
    pub fn stop(self) -> Result<Written> {
        self.vm.ok(&format!("rm {}/run", self.notes))?;
        let confirmed = self.count("confirmed")?;
        let ended = self.process.wait()?;
        Ok(Written {
            confirmed,
            error: (ended.status != 0).then_some(ended.stderr),
        })
    }

    fn count(&self, name: &str) -> Result<u64> {
        let text = self.vm.ok(&format!("echo $(< {}/{name})", self.notes))?;
        text.trim().parse().context("a count of the writer")
    }

    /// Waits until a count has reached this number. Gives `false` if the writer ends first.
    fn wait_for(&mut self, name: &str, number: u64, patience: Duration) -> Result<bool> {
        let end = Instant::now() + patience;
        while self.count(name)? < number {
            if self.process.is_done()? {
                return Ok(false);
            }
            ensure!(Instant::now() < end, "the writer in {} hangs", self.notes);
            thread::sleep(Duration::from_millis(500));
        }
        Ok(true)
    }
}

impl Written {
    /// Fails unless the volume at `target` has all records that were confirmed.
    pub fn check(&self, vm: &Vm, target: &str) -> Result<()> {
        install(vm)?;
        vm.ok(&format!("perl {PROGRAM} check {target} {}", self.confirmed))
            .map(drop)
    }
}

fn install(vm: &Vm) -> Result<()> {
    let text = quote(include_str!("records.pl"));
    vm.ok(&format!(
        "printf %s {text} > {PROGRAM}.$$ && mv {PROGRAM}.$$ {PROGRAM}"
    ))
    .map(drop)
}
