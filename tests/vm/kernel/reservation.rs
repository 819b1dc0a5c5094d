//! Module `reservation` against the kernel's SCSI target: one disk with three paths, which stand for two machines.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};
use std::time::Instant;

use nix::errno::Errno;
use zvolt_kernel::{SysError, block, reservation};

use super::WAIT;
use super::fabric::{DISK_BYTES, deadline, new_disk, sys};
use super::format::host::must;

const TARGET: &str = "/sys/kernel/config/target";

/// A SCSI disk on a file. Dropping the value removes it.
struct Shelf {
    disk: PathBuf,
    ports: Vec<PathBuf>,
    _file: tempfile::NamedTempFile,
}

impl Shelf {
    fn new() -> Self {
        // The target keeps reservations there.
        fs::create_dir_all("/etc/target/pr").unwrap();
        must(
            "modprobe",
            &["-a", "target_core_file", "tcm_loop", "sd_mod"],
        );
        let file = tempfile::NamedTempFile::new_in("/var/tmp").unwrap();
        file.as_file().set_len(DISK_BYTES).unwrap();
        let disk = Path::new(TARGET).join("core/fileio_0/shelf");
        fs::create_dir_all(&disk).unwrap();
        let name = file.path().display();
        let control = format!("fd_dev_name={name},fd_dev_size={DISK_BYTES}");
        fs::write(disk.join("control"), control).unwrap();
        fs::write(disk.join("enable"), "1").unwrap();
        Self {
            disk,
            ports: Vec::new(),
            _file: file,
        }
    }

    /// Adds a path to the disk, and returns its device.
    fn add_path(&mut self) -> PathBuf {
        let n = self.ports.len();
        let port = Path::new(TARGET).join(format!("loopback/naa.500140500000000{n}/tpgt_1"));
        fs::create_dir_all(port.join("lun/lun_0")).unwrap();
        fs::write(port.join("nexus"), format!("naa.500140510000000{n}")).unwrap();
        symlink(&self.disk, port.join("lun/lun_0/disk")).unwrap();
        let address = fs::read_to_string(port.join("address")).unwrap();
        self.ports.push(port);
        let names = format!("/sys/class/scsi_device/{}:0/device/block", address.trim());
        WAIT.until("the device appears", || {
            let name = fs::read_dir(&names).ok()?.next()?.ok()?.file_name();
            Some(Path::new("/dev").join(name)).filter(|device| File::open(device).is_ok())
        })
    }
}

impl Drop for Shelf {
    fn drop(&mut self) {
        for port in &self.ports {
            let _ = fs::remove_file(port.join("lun/lun_0/disk"));
            for folder in [&port.join("lun/lun_0"), port, port.parent().unwrap()] {
                let _ = fs::remove_dir(folder);
            }
        }
        let _ = fs::remove_dir(&self.disk);
    }
}

/// Whether the disk takes a write by this path. Reads have to succeed in any case.
fn can_write(device: &Path) -> bool {
    #[repr(align(4096))]
    struct Block([u8; 4096]);
    let mut options = File::options();
    options.read(true).write(true);
    let file = options.custom_flags(nix::libc::O_DIRECT).open(device);
    let (file, mut block) = (file.unwrap(), Block([0; 4096]));
    file.read_exact_at(&mut block.0, 0).unwrap();
    match file.write_all_at(&block.0, 0) {
        Ok(()) => true,
        Err(error) if error.raw_os_error() == Some(Errno::EBADE as i32) => false,
        Err(error) => panic!("{}: {error}", device.display()),
    }
}

fn take(disks: &[&[PathBuf]], key: u64) -> Result<(), SysError> {
    let disks: Vec<_> = disks.iter().map(|paths| paths.to_vec()).collect();
    reservation::take(&disks, key, deadline())
}

#[test]
fn rule_04_a_reserved_disk_takes_writes_only_from_the_machine_that_took_it_last() {
    let mut shelf = Shelf::new();
    let paths = [(); 3].map(|()| shelf.add_path());
    let (first, second) = paths.split_at(1);
    let writers = || paths.each_ref().map(|path| can_write(path));
    assert_eq!(writers(), [true, true, true]);
    for _ in 0..2 {
        take(&[second], 2).unwrap();
        assert_eq!(writers(), [false, true, true]);
    }
    // The first machine gets no chance to learn that it was preempted before it takes the disk again.
    for (paths, key) in [(first, 1), (second, 2), (first, 1)] {
        take(&[paths], key).unwrap();
    }
    assert_eq!(writers(), [true, false, false]);

    let name = second[0].file_name().unwrap().to_str().unwrap();
    assert_eq!(block::disks_below(sys(), name), [name]);

    // Nobody is fenced if one disk has no reservations, if one is gone, or after the deadline.
    let without = new_disk();
    for (other, errno) in [
        (without.device.as_path(), Errno::EOPNOTSUPP),
        (Path::new("/dev/gone"), Errno::EIO),
    ] {
        assert_eq!(
            take(&[second, &[other.to_owned()]], 2).unwrap_err().errno,
            errno
        );
    }
    let late = reservation::take(&[second.to_vec()], 2, Instant::now());
    assert_eq!(late.unwrap_err().errno, Errno::ETIMEDOUT);
    assert!(can_write(&first[0]));
}
