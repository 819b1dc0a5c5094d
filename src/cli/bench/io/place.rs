//! A scratch file or device on which the jobs run, and what the kernel counts for it.

use std::collections::HashMap;
use std::fs::{self, File};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

use anyhow::{Context, Result, ensure};
use rustix::fs::{
    AtFlags, Mode, OFlags, fcntl_setfl, fstatvfs, major, minor, open, openat, unlinkat,
};
use rustix::io::Errno;
use uuid::Uuid;
use zvolt_bench::load;
use zvolt_kernel::attr;
use zvolt_kernel::block::{self, DevId};

use super::{MIB, STOP, SYS, note};
use crate::cli::output::format_size;

/// A file or device that is open for direct I/O, and may be overwritten.
pub(super) struct Place {
    pub(super) name: String,
    pub(super) file: File,
    /// Whether the data goes to a zvol of this machine.
    pub(super) is_stored_here: bool,
    /// The kernel name of the NVMe disk that has the data, if there is one.
    nvme_disk: Option<String>,
}

impl Place {
    /// Makes a scratch file in a folder.
    pub(super) fn in_folder(name: &str, folder: &Path) -> Result<Self> {
        let folder = open(
            folder,
            OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC,
            Mode::empty(),
        )
        .context("expected a folder in a mounted volume")?;
        let file =
            unnamed_file(&folder).context("expected a folder that this user may write to")?;
        Self::new(name, file)
    }

    /// Fails unless all these empty files can grow to `size` bytes. Several of them may be in one filesystem.
    pub(super) fn check_room(places: &[Self], size: u64) -> Result<()> {
        let mut by_filesystem = HashMap::new();
        for place in places {
            let needed = by_filesystem
                .entry(place.file.metadata()?.dev())
                .or_insert(0_u64);
            *needed += size;
            let space = fstatvfs(&place.file)?;
            let free = space.f_bavail.saturating_mul(space.f_frsize);
            // Leave some room for whatever else uses the volume.
            ensure!(
                *needed <= free / 10 * 9,
                "{}: {} MiB are free, which is too little for {} of scratch files: give a smaller --size",
                place.name,
                free / MIB,
                format_size(*needed)
            );
        }
        Ok(())
    }

    pub(super) fn new(name: &str, file: File) -> Result<Self> {
        fcntl_setfl(&file, OFlags::DIRECT)
            .context("expected a filesystem that supports direct I/O")?;
        let metadata = file.metadata()?;
        let device = match metadata.file_type().is_block_device() {
            true => metadata.rdev(),
            false => metadata.dev(),
        };
        let device = DevId {
            major: major(device),
            minor: minor(device),
        };
        // NFS has no disk, and a sandbox may have no sysfs.
        let disk = block::kernel_name(Path::new(SYS), device).unwrap_or_default();
        Ok(Self {
            name: name.to_owned(),
            file,
            is_stored_here: disk.starts_with("zd"),
            nvme_disk: disk.starts_with("nvme").then_some(disk),
        })
    }

    pub(super) fn fill(&self, size: u64) -> Result<()> {
        let what = format!("filling {} with {}", self.name, format_size(size));
        note(&what);
        load::fill(&self.file, size, &STOP).context(what)
    }

    /// Whether the kernel ends flushes at once, instead of sending them to the NVMe target.
    pub(super) fn skips_flushes(&self) -> Option<bool> {
        Some(read_attribute(self.nvme_disk.as_ref()?, "queue/write_cache")? == "write through")
    }

    /// How many writes and flushes the disk has sent on all its paths. The paths of `nvme0n1` have names such as `nvme0c3n1`. Without native
    /// multipath, the disk is its own path.
    pub(super) fn nvme_requests(&self) -> Option<u64> {
        let disk = self.nvme_disk.as_ref()?;
        let (subsystem, namespace) = disk.split_at(disk.rfind('n')?);
        let mut paths = block::list(Path::new(SYS), &format!("{subsystem}c")).ok()?;
        paths.retain(|path| path.ends_with(namespace));
        if paths.is_empty() {
            paths.push(disk.clone());
        }
        paths
            .iter()
            .map(|path| parse_requests(&read_attribute(path, "stat")?))
            .sum()
    }

    /// How many blocks ZFS has written to the intent logs of all datasets of this machine.
    pub(super) fn log_writes(&self) -> Option<u64> {
        let counters = fs::read_to_string("/proc/spl/kstat/zfs/zil").ok()?;
        parse_log_writes(&counters).filter(|_| self.is_stored_here)
    }
}

/// Makes a file that the kernel removes when this process ends, however it ends.
pub(super) fn unnamed_file(folder: &OwnedFd) -> Result<File> {
    let (flags, mode) = (OFlags::RDWR | OFlags::CLOEXEC, Mode::RUSR | Mode::WUSR);
    match openat(folder, ".", flags | OFlags::TMPFILE, mode) {
        // On NFS, a file has to begin with a name.
        Err(Errno::OPNOTSUPP) => {
            let name = format!(".zvolt-bench-{}", Uuid::new_v4());
            let file = openat(
                folder,
                name.as_str(),
                flags | OFlags::CREATE | OFlags::EXCL,
                mode,
            )?;
            unlinkat(folder, name.as_str(), AtFlags::empty())?;
            Ok(file.into())
        }
        opened => Ok(opened?.into()),
    }
}

fn read_attribute(disk: &str, name: &str) -> Option<String> {
    attr::read(&Path::new(SYS).join("block").join(disk).join(name)).ok()
}

/// The writes in a disk's `stat`. They include the flush of an `fdatasync`, which the kernel counts both as a flush and as a write
/// without data (`blk_account_io_done`). Reads are left out: a commit makes none, but udev does.
pub(super) fn parse_requests(stat: &str) -> Option<u64> {
    stat.split_whitespace().nth(4)?.parse().ok()
}

/// Adds the log blocks on ordinary disks and those on log devices. Each line has a name, a type and a value.
pub(super) fn parse_log_writes(counters: &str) -> Option<u64> {
    let value = |name: &str| {
        let mut words = counters.split_whitespace().skip_while(|word| *word != name);
        words.nth(2)?.parse::<u64>().ok()
    };
    value("zil_itx_metaslab_normal_count")?.checked_add(value("zil_itx_metaslab_slog_count")?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_in_one_filesystem_need_room_for_all_of_them() {
        let places = ["a", "b", "c", "d"].map(|name| Place {
            name: name.to_owned(),
            file: tempfile::tempfile().unwrap(),
            is_stored_here: false,
            nvme_disk: None,
        });
        let space = fstatvfs(&places[0].file).unwrap();
        let half = space.f_bavail * space.f_frsize / 2;
        Place::check_room(&places[..1], half).unwrap();
        let error = Place::check_room(&places, half).unwrap_err();
        assert!(error.to_string().contains("a smaller --size"), "{error}");
    }
}
