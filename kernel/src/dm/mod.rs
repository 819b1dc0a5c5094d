//! Device-mapper devices, by the ioctls of `/dev/mapper/control` (`linux/dm-ioctl.h`, `drivers/md/dm-ioctl.c`). Every kernel that zvolt
//! supports has them. They need `CAP_SYS_ADMIN`.
//!
//! A device is created, gets a table, and is resumed, in this order. A crash in between leaves a device of no size, with which the same
//! calls go on. From its first table on, a device holds the disks below it exclusively. The kernel makes the node `/dev/dm-N` itself, so
//! nothing here waits for udev.

mod ioctl;

use std::fs::File;
use std::path::Path;

use crate::attr::{self, check_name};
use crate::block::{Access, DevId};
use crate::error::{Errno, SysError};
use ioctl::{Command, Request};

/// A range of a device, and the target that serves it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Segment {
    /// Its length, in units of 512 bytes. It begins where the segment before it ends.
    pub sectors: u64,
    /// The type of the target, such as `linear`.
    pub target: &'static str,
    /// The target's arguments.
    pub arguments: String,
}

/// The open control device.
#[derive(Debug)]
pub struct Control(File);

impl Control {
    /// Opens `<dev>/mapper/control`. If the system has made that node in advance, this also loads the module `dm-mod`.
    pub fn open(dev: &Path) -> Result<Self, SysError> {
        let path = dev.join("mapper/control");
        let opened = File::options().read(true).write(true).open(&path);
        opened
            .map(Self)
            .map_err(|e| SysError::io("open", &path, &e))
    }

    /// The number of the device with this name, if there is one.
    pub fn find(&self, name: &str) -> Result<Option<DevId>, SysError> {
        match Request::new(Command::Status, name).send(&self.0) {
            Err(error) if error.errno == Errno::ENXIO => Ok(None),
            found => found.map(Some),
        }
    }

    /// Creates a device without a table, unless it exists. Returns its number.
    pub fn create(&self, name: &str, uuid: &str) -> Result<DevId, SysError> {
        let mut request = Request::new(Command::Create, name);
        request.uuid = uuid;
        match request.send(&self.0) {
            Err(error) if error.errno == Errno::EBUSY => self.find(name)?.ok_or(error),
            created => created,
        }
    }

    /// Loads the table that [`Self::resume`] puts in force. `EBUSY` if a disk has another exclusive user, and `EINVAL` if the kernel lacks
    /// a target.
    pub fn load(&self, name: &str, table: &[Segment], access: Access) -> Result<(), SysError> {
        let mut request = Request::new(Command::Load, name);
        request.table = table;
        if access == Access::ReadOnly {
            request.flags = ioctl::READ_ONLY;
        }
        request.send(&self.0).map(drop)
    }

    /// Puts the loaded table in force. It blocks until the requests of the former table have ended. The kernel suspends and resumes the
    /// device within this one call, and goes on with the former table if the process is killed. So no crash leaves a device suspended.
    pub fn resume(&self, name: &str) -> Result<(), SysError> {
        let mut request = Request::new(Command::Resume, name);
        request.flags = ioctl::SKIP_LOCKFS;
        request.send(&self.0).map(drop)
    }

    /// Takes back a removal that waits for the last close of the device.
    pub fn keep(&self, name: &str) -> Result<(), SysError> {
        let mut request = Request::new(Command::Message, name);
        request.message = "@cancel_deferred_remove";
        request.send(&self.0).map(drop)
    }

    /// Removes a device, if it exists. If it is open, the kernel does so at its last close. This sends no request to the disks below.
    pub fn remove(&self, name: &str) -> Result<(), SysError> {
        let mut request = Request::new(Command::Remove, name);
        request.flags = ioctl::DEFERRED_REMOVE;
        match request.send(&self.0) {
            Err(error) if error.errno == Errno::ENXIO => Ok(()),
            removed => removed.map(drop),
        }
    }
}

/// Whether device-mapper is loaded or built in.
pub fn is_loaded(sys: &Path) -> bool {
    sys.join("class/misc/device-mapper").exists()
}

/// The name that the block device `block` has in device-mapper. `None` for any other kind of device, without a system call.
pub fn name_of(sys: &Path, block: &str) -> Result<Option<String>, SysError> {
    if !block.starts_with("dm-") {
        return Ok(None);
    }
    attr::read_if_present(&sys.join("block").join(check_name(block)?).join("dm/name"))
}

/// The kernel name of the device-mapper device whose table holds the disk `block`.
pub fn holder_of(sys: &Path, block: &str) -> Result<Option<String>, SysError> {
    let holders = sys.join("block").join(check_name(block)?).join("holders");
    let mut names = attr::list_if_present(&holders)?.into_iter();
    Ok(names.find(|name| name.starts_with("dm-")))
}
