//! Modules `format`, `probe` and `block` on loop devices; e2fsprogs, xfsprogs and the kernel check the results.

#![allow(
    clippy::disallowed_methods,
    reason = "e2fsprogs and xfsprogs check what the modules made"
)]

use std::fs::{self, File};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::{Mutex, MutexGuard, PoisonError};

use uuid::Uuid;
use zvolt_kernel::format::OldContent;
use zvolt_kernel::probe::{Content, FsKind};
use zvolt_kernel::{block, format, probe};

const MIB: u64 = 1 << 20;

/// From `linux/capability.h`.
const CAP_SYS_RESOURCE: u32 = 24;

pub(crate) fn run(program: &str, args: &[&str]) -> Output {
    Command::new(program)
        .args(args)
        .env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin")
        .output()
        .unwrap_or_else(|e| panic!("{program} is needed: {e}"))
}

/// Runs a program that has to succeed, and returns its standard output.
pub(crate) fn must(program: &str, args: &[&str]) -> String {
    let output = run(program, args);
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success(),
        "{program} {args:?}: {}\n{text}{errors}",
        output.status
    );
    text
}

/// Lets one test run at a time. A child that another test forks has a copy of every descriptor until it
/// executes its program, and so keeps devices busy that were opened with `O_EXCL`.
pub(crate) fn one_test_at_a_time() -> MutexGuard<'static, ()> {
    static LOCK: Mutex<()> = Mutex::new(());
    LOCK.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A loop device on a sparse file. Dropping the value detaches it.
pub(crate) struct LoopDevice {
    pub(crate) directory: tempfile::TempDir,
    pub(crate) device: PathBuf,
}

impl LoopDevice {
    pub(crate) fn new(size: u64) -> Self {
        Self::new_in(tempfile::tempdir().unwrap(), size)
    }

    pub(crate) fn new_in(directory: tempfile::TempDir, size: u64) -> Self {
        let image = File::create(directory.path().join("image")).unwrap();
        image.set_len(size).unwrap();
        Self::on(directory)
    }

    /// Attaches the file `image` in this directory.
    pub(crate) fn on(directory: tempfile::TempDir) -> Self {
        let image = directory.path().join("image");
        let device = must("losetup", &["--find", "--show", image.to_str().unwrap()]);
        Self {
            directory,
            device: PathBuf::from(device.trim()),
        }
    }

    pub(crate) fn name(&self) -> &str {
        self.device.to_str().unwrap()
    }

    /// Bytes of the sparse file that are allocated, and so have been written.
    pub(crate) fn allocated(&self) -> u64 {
        let image = self.directory.path().join("image");
        fs::metadata(image).unwrap().blocks() * 512
    }

    pub(crate) fn resize(&self, size: u64) {
        let image = self.directory.path().join("image");
        File::options()
            .write(true)
            .open(image)
            .unwrap()
            .set_len(size)
            .unwrap();
        must("losetup", &["--set-capacity", self.name()]);
    }

    fn probe(&self) -> Content {
        probe::superblock(&File::open(&self.device).unwrap(), &self.device).unwrap()
    }

    fn size(&self) -> u64 {
        block::size_bytes(&File::open(&self.device).unwrap(), &self.device).unwrap()
    }

    pub(crate) fn mount(&self, kind: FsKind) -> Mounted {
        let at = self.directory.path().join("mnt");
        fs::create_dir_all(&at).unwrap();
        must(
            "mount",
            &["-t", kind.name(), self.name(), at.to_str().unwrap()],
        );
        Mounted { at }
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        // The next user of this device number would inherit the read-only flag.
        run("blockdev", &["--setrw", self.name()]);
        run("losetup", &["--detach", self.name()]);
    }
}

pub(crate) struct Mounted {
    pub(crate) at: PathBuf,
}

impl Drop for Mounted {
    fn drop(&mut self) {
        run("umount", &[self.at.to_str().unwrap()]);
    }
}

fn filesystem(content: Content) -> probe::Superblock {
    match content {
        Content::Filesystem(superblock) => superblock,
        other => panic!("no filesystem: {other:?}"),
    }
}

/// What `dumpe2fs` shows, with all groups, but without what differs between any two filesystems: UUID, hash seed, times and
/// checksums. Free blocks are left out too, because removing `lost+found` frees some.
fn dumpe2fs(path: &str) -> Vec<String> {
    const IGNORED: [&str; 10] = [
        "Filesystem UUID",
        "Directory Hash Seed",
        "Filesystem created",
        "Last mount time",
        "Last write time",
        "Last checked",
        "Checksum:",
        "Journal checksum",
        "Lifetime writes",
        "  Free blocks:",
    ];
    must("dumpe2fs", &[path])
        .lines()
        .filter(|line| !IGNORED.iter().any(|start| line.starts_with(start)))
        .map(|line| {
            let words = line
                .split_whitespace()
                .filter(|word| !word.starts_with("0x"));
            words.collect::<Vec<_>>().join(" ")
        })
        .collect()
}

#[test]
fn ext4_is_what_mke2fs_makes() {
    let _lock = one_test_at_a_time();
    let mut sizes = vec![64 * MIB, 300 * MIB + 4096, 1024 * MIB];
    // Tier `vm` runs these tests too, and the emulated machine would need half a minute for thousands of block groups.
    if module_path!().starts_with("host::") {
        sizes.extend([40 * 1024 * MIB + 12 * 4096, 200 * 1024 * MIB]);
    }
    for size in sizes {
        let (ours, theirs) = (LoopDevice::new(size), LoopDevice::new(size));
        format::make(FsKind::Ext4, &ours.device, Uuid::new_v4()).unwrap();
        // These options select what the driver sets differently from mke2fs's defaults.
        must(
            "mke2fs",
            &[
                "-q",
                "-t",
                "ext4",
                "-b",
                "4096",
                "-m",
                "0",
                "-O",
                "^metadata_csum_seed,^orphan_file",
                "-E",
                "nodiscard,lazy_itable_init=1,lazy_journal_init=1",
                theirs.name(),
            ],
        );
        must("debugfs", &["-w", "-R", "rmdir lost+found", theirs.name()]);
        assert_eq!(
            dumpe2fs(ours.name()),
            dumpe2fs(theirs.name()),
            "{size} bytes"
        );
        let check = run("e2fsck", &["-fn", ours.name()]);
        assert!(
            check.status.success(),
            "{size} bytes: {}",
            String::from_utf8_lossy(&check.stdout)
        );
    }
}

#[test]
fn ext4_mounts_and_its_root_is_empty_and_belongs_to_root() {
    let _lock = one_test_at_a_time();
    let device = LoopDevice::new(256 * MIB);
    let uuid = Uuid::new_v4();
    format::make(FsKind::Ext4, &device.device, uuid).unwrap();
    let found = filesystem(device.probe());
    assert_eq!(
        (found.kind, found.uuid, found.size_bytes),
        (FsKind::Ext4, uuid, 256 * MIB)
    );
    assert!(!found.has_errors && !found.needs_recovery);
    {
        let mounted = device.mount(FsKind::Ext4);
        assert_new_root(&mounted.at);
        fs::write(mounted.at.join("file"), vec![7; 1 << 20]).unwrap();
        assert!(
            filesystem(device.probe()).needs_recovery,
            "the journal of a mounted ext4 has to be replayed"
        );
        assert!(block::is_held(&device.device).unwrap());
    }
    assert!(!block::is_held(&device.device).unwrap());
    let check = run("e2fsck", &["-fn", device.name()]);
    assert!(
        check.status.success(),
        "{}",
        String::from_utf8_lossy(&check.stdout)
    );
}

#[test]
fn xfs_mounts_and_its_root_is_empty_and_belongs_to_root() {
    let _lock = one_test_at_a_time();
    let device = LoopDevice::new(400 * MIB);
    let uuid = Uuid::new_v4();
    format::make(FsKind::Xfs, &device.device, uuid).unwrap();
    let found = filesystem(device.probe());
    assert_eq!(
        (found.kind, found.uuid, found.size_bytes),
        (FsKind::Xfs, uuid, 400 * MIB)
    );
    let mounted = device.mount(FsKind::Xfs);
    assert_new_root(&mounted.at);
}

/// The root directory of a new filesystem is empty, and only root may write to it.
fn assert_new_root(directory: &Path) {
    let root = fs::metadata(directory).unwrap();
    assert_eq!(
        (root.uid(), root.gid(), root.mode() & 0o7777),
        (0, 0, 0o755)
    );
    assert_eq!(fs::read_dir(directory).unwrap().count(), 0);
}

/// Reads `sb_features_ro_compat`, `_incompat` and `_log_incompat`; the masks are the features that
/// `fs/xfs/libxfs/xfs_format.h` of Linux 5.10 defines.
#[test]
fn xfs_has_only_features_of_linux_5_10_unless_others_are_chosen() {
    let _lock = one_test_at_a_time();
    let device = LoopDevice::new(400 * MIB);
    let newer_features = |options: &format::Options| {
        format::make_with(options, &device.device, OldContent::Unknown, Uuid::new_v4()).unwrap();
        let mut features = [[0; 4]; 3];
        let file = File::open(&device.device).unwrap();
        file.read_exact_at(features.as_flattened_mut(), 212)
            .unwrap();
        let [ro_compat, incompat, log_incompat] = features.map(u32::from_be_bytes);
        (ro_compat & !0xf, incompat & !0xf, log_incompat)
    };
    assert_eq!(
        newer_features(&format::Options::plain(FsKind::Xfs)),
        (0, 0, 0)
    );
    let large_counters = format::XfsSetting::named('i', "nrext64").unwrap();
    let chosen = format::Options::Xfs(vec![(large_counters, 1)]);
    assert_eq!(newer_features(&chosen), (0, 0x20, 0));
}

#[test]
fn xfs_smaller_than_its_device_grows_while_it_is_mounted() {
    let _lock = one_test_at_a_time();
    grows(FsKind::Xfs);
}

#[test]
fn ext4_smaller_than_its_device_grows_while_it_is_mounted() {
    let _lock = one_test_at_a_time();
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let effective = status
        .lines()
        .find_map(|line| line.strip_prefix("CapEff:"))
        .unwrap();
    let effective = u64::from_str_radix(effective.trim(), 16).unwrap();
    if effective & (1 << CAP_SYS_RESOURCE) == 0 {
        assert!(
            std::env::var_os("REQUIRE_ROOT").is_none(),
            "CAP_SYS_RESOURCE is missing"
        );
        eprintln!("not run: growing ext4 needs CAP_SYS_RESOURCE; tier `vm` runs the same test");
        return;
    }
    grows(FsKind::Ext4);
}

fn grows(kind: FsKind) {
    let device = LoopDevice::new(400 * MIB);
    format::make(kind, &device.device, Uuid::new_v4()).unwrap();
    let mounted = device.mount(kind);
    fs::write(mounted.at.join("file"), vec![7; 1 << 20]).unwrap();
    let root = File::open(&mounted.at).unwrap();
    let grow = |bytes| format::grow(kind, root.as_fd(), &device.device, bytes).unwrap();
    assert_eq!(grow(device.size()), 400 * MIB, "{kind:?}: nothing to do");
    device.resize(1024 * MIB);
    assert_eq!(grow(device.size()), 1024 * MIB, "{kind:?}");
    assert_eq!(grow(400 * MIB), 1024 * MIB, "{kind:?}: never shrinks");
    let stat = rustix::fs::fstatfs(&root).unwrap();
    assert!(stat.f_blocks * 4096 > 900 * MIB, "{kind:?}: {stat:?}");
    drop(root);
    drop(mounted);
    assert_eq!(filesystem(device.probe()).size_bytes, 1024 * MIB);
    let (program, flags) = match kind {
        FsKind::Ext4 => ("e2fsck", "-fn"),
        FsKind::Xfs => ("xfs_repair", "-n"),
    };
    must(program, &[flags, device.name()]);
}

#[test]
fn formatting_again_leaves_no_trace_of_the_other_filesystem() {
    let _lock = one_test_at_a_time();
    let device = LoopDevice::new(400 * MIB);
    for kind in [FsKind::Ext4, FsKind::Xfs, FsKind::Ext4] {
        let uuid = Uuid::new_v4();
        format::make(kind, &device.device, uuid).unwrap();
        let found = filesystem(device.probe());
        assert_eq!((found.kind, found.uuid), (kind, uuid));
        let blkid = must("blkid", &["-p", "-o", "value", "-s", "TYPE", device.name()]);
        assert_eq!(
            blkid.trim(),
            kind.name(),
            "libblkid recognises only the new filesystem"
        );
    }
}

#[test]
fn rule_01_a_device_in_use_is_not_formatted() {
    let _lock = one_test_at_a_time();
    let device = LoopDevice::new(400 * MIB);
    let uuid = Uuid::new_v4();
    format::make(FsKind::Ext4, &device.device, uuid).unwrap();
    let mounted = device.mount(FsKind::Ext4);
    for kind in [FsKind::Ext4, FsKind::Xfs] {
        let error = format::make(kind, &device.device, Uuid::new_v4()).unwrap_err();
        assert!(
            matches!(&error, format::Error::Sys(e) if e.errno == nix::errno::Errno::EBUSY),
            "{error}"
        );
    }
    drop(mounted);
    assert_eq!(filesystem(device.probe()).uuid, uuid);
}

/// `debugfs` sets the flag that the kernel sets in the superblock when it finds an error.
#[test]
fn a_filesystem_with_the_error_flag_is_repaired_and_keeps_its_identity() {
    let _lock = one_test_at_a_time();
    let device = LoopDevice::new(64 * MIB);
    let uuid = Uuid::new_v4();
    format::make(FsKind::Ext4, &device.device, uuid).unwrap();
    must(
        "debugfs",
        &["-w", "-R", "set_super_value state 2", device.name()],
    );
    assert!(filesystem(device.probe()).has_errors);
    let outcome = format::repair_ext4(&device.device).unwrap();
    assert!(
        matches!(outcome, format::Repair::Repaired(_)),
        "{outcome:?}"
    );
    let repaired = filesystem(device.probe());
    assert!(!repaired.has_errors && repaired.uuid == uuid);
    let blank = LoopDevice::new(64 * MIB);
    let error = format::repair_ext4(&blank.device).unwrap_err();
    assert!(
        matches!(&error, format::Error::Program { name: "e2fsck", output, .. } if !output.is_empty()),
        "{error}"
    );
}

#[test]
fn a_device_that_is_too_small_is_refused_with_a_reason() {
    let _lock = one_test_at_a_time();
    let device = LoopDevice::new(MIB);
    let ext4 = format::make(FsKind::Ext4, &device.device, Uuid::new_v4()).unwrap_err();
    assert!(matches!(ext4, format::Error::Ext2 { .. }), "{ext4}");
    let xfs = format::make(FsKind::Xfs, &device.device, Uuid::new_v4()).unwrap_err();
    assert!(
        matches!(&xfs, format::Error::Program { output, .. } if !output.is_empty()),
        "{xfs}"
    );
    assert!(!matches!(device.probe(), Content::Filesystem(_)));
}

#[test]
fn rule_01_an_interrupted_mkfs_is_recognised_does_not_mount_and_is_repeated() {
    let _lock = one_test_at_a_time();
    let device = LoopDevice::new(400 * MIB);
    for kind in [FsKind::Ext4, FsKind::Xfs] {
        // A finished filesystem whose "in progress" mark is set again looks like an interrupted mkfs.
        let uuid = Uuid::new_v4();
        format::make(kind, &device.device, uuid).unwrap();
        let file = File::options()
            .read(true)
            .write(true)
            .open(&device.device)
            .unwrap();
        let mut head = [0; 4096];
        file.read_exact_at(&mut head, 0).unwrap();
        match kind {
            FsKind::Ext4 => head[1024 + 99] |= 0x80,
            FsKind::Xfs => head[126] = 1,
        }
        file.write_all_at(&head, 0).unwrap();
        // XFS bypasses the page cache of the device when it reads.
        file.sync_all().unwrap();
        assert_eq!(probe::find_unfinished_mkfs(&head), Some((kind, uuid)));
        assert!(matches!(device.probe(), Content::Foreign(_)));
        let at = device.directory.path().to_str().unwrap();
        let mount = run("mount", &["-t", kind.name(), device.name(), at]);
        assert!(!mount.status.success(), "{kind:?}");
        format::make(kind, &device.device, uuid).unwrap();
        assert_eq!(filesystem(device.probe()).uuid, uuid);
    }
}

#[test]
fn formatting_a_large_device_writes_little() {
    let _lock = one_test_at_a_time();
    for kind in [FsKind::Ext4, FsKind::Xfs] {
        let device = LoopDevice::new(100 * 1024 * MIB);
        format::make(kind, &device.device, Uuid::new_v4()).unwrap();
        let allocated = device.allocated();
        assert!(allocated < 200 * MIB, "{kind:?}: {allocated} bytes written");
    }
}

/// A device-mapper device over a loop device. Dropping the value removes it.
struct Mapped {
    name: String,
}

impl Mapped {
    fn new(name: &str, table: &str) -> Self {
        let name = format!("zvolt-test-{name}-{}", std::process::id());
        must("dmsetup", &["create", &name, "--table", table]);
        Self { name }
    }

    fn path(&self) -> PathBuf {
        // Without udevd there is no link in /dev/mapper, so the node is found by its minor number.
        let numbers = must(
            "dmsetup",
            &["info", "-c", "--noheadings", "-o", "minor", &self.name],
        );
        PathBuf::from(format!("/dev/dm-{}", numbers.trim()))
    }
}

impl Drop for Mapped {
    fn drop(&mut self) {
        run("dmsetup", &["remove", "--retry", &self.name]);
    }
}

#[test]
fn an_unreadable_device_is_never_blank() {
    let _lock = one_test_at_a_time();
    // Without modprobe the module is either built in or missing.
    drop(Command::new("modprobe").arg("dm-mod").output());
    if !Path::new("/dev/mapper/control").exists() {
        assert!(
            std::env::var_os("REQUIRE_ROOT").is_none(),
            "no device mapper"
        );
        // The unit tests of `probe` check the same rule on a file.
        eprintln!("not run: no device mapper in this kernel");
        return;
    }
    let device = LoopDevice::new(16 * MIB);
    let sectors = 16 * MIB / 512;
    let linear = |from: u64, count: u64| format!("{from} {count} linear {} {from}", device.name());
    let broken = |from: u64, count: u64| format!("{from} {count} error");
    for (name, table) in [
        (
            "first",
            format!("{}\n{}", broken(0, 8), linear(8, sectors - 8)),
        ),
        (
            "last",
            format!("{}\n{}", linear(0, sectors - 8), broken(sectors - 8, 8)),
        ),
    ] {
        let mapped = Mapped::new(name, &table);
        let path = mapped.path();
        let file = File::open(&path).unwrap();
        let error = probe::is_blank(&file, &path).unwrap_err();
        assert_eq!(error.errno, nix::errno::Errno::EIO, "{name}: {error}");
    }
}

#[test]
fn a_formatted_device_is_never_blank() {
    let _lock = one_test_at_a_time();
    let device = LoopDevice::new(64 * MIB);
    let file = File::options()
        .read(true)
        .write(true)
        .open(&device.device)
        .unwrap();
    assert!(probe::is_blank(&file, &device.device).unwrap());
    format::make(FsKind::Ext4, &device.device, Uuid::new_v4()).unwrap();
    assert!(!probe::is_blank(&file, &device.device).unwrap());
    // Even without its superblock the device has data of the filesystem.
    file.write_all_at(&[0; 4096], 0).unwrap();
    assert_eq!(device.probe(), Content::Zeros);
    assert!(!probe::is_blank(&file, &device.device).unwrap());
}

#[test]
fn block_reports_number_name_and_size_of_a_loop_device() {
    let _lock = one_test_at_a_time();
    let device = LoopDevice::new(16 * MIB);
    let sys = Path::new("/sys");
    let id = block::dev_id(&device.device).unwrap();
    let name = block::kernel_name(sys, id).unwrap();
    assert_eq!(Path::new("/dev").join(&name), device.device);
    assert!(block::list(sys, "loop").unwrap().contains(&name));
    assert_eq!(device.size(), 16 * MIB);
    let file = File::open(&device.device).unwrap();
    assert!(!block::is_read_only(&file, &device.device).unwrap());
    must("blockdev", &["--setro", device.name()]);
    assert!(block::is_read_only(&file, &device.device).unwrap());
    let error = block::zvol_name(&file, &device.device).unwrap_err();
    assert_eq!(
        error.errno,
        nix::errno::Errno::ENOTTY,
        "a loop device is no zvol: {error}"
    );
}
