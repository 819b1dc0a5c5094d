//! Encodes and sends `struct dm_ioctl` (`linux/dm-ioctl.h`).

use std::fs::File;
use std::os::fd::AsRawFd;

use super::Segment;
use crate::block::DevId;
use crate::error::{Errno, SysError};

pub(super) const READ_ONLY: u32 = 1;
pub(super) const SKIP_LOCKFS: u32 = 1 << 10;
pub(super) const DEFERRED_REMOVE: u32 = 1 << 17;

/// The sizes of `struct dm_ioctl` and `struct dm_target_spec`.
const HEADER_BYTES: usize = 312;
const SEGMENT_BYTES: usize = 40;
/// Where `struct dm_ioctl` has the device number.
const DEVICE_OFFSET: usize = 40;

/// The kernel passes this to udev as `DM_COOKIE`. Its upper half has the flags of `libdevmapper.h` that turn off the rules of subsystems
/// (2), of disks (4) and of all others (8), and the flag of a primary event (0x40), with which udev remembers them. So udev never opens
/// the device, and neither LVM nor md assembles what it contains. The lower half is zero, since no semaphore waits for udev.
const UDEV_COOKIE: u32 = 0x4e << 16;

#[derive(Debug, Clone, Copy)]
pub(super) enum Command {
    Create = 3,
    Remove = 4,
    /// `DM_DEV_SUSPEND` without the flag for suspending.
    Resume = 6,
    Status = 7,
    Load = 9,
    Message = 14,
}

impl Command {
    fn code(self) -> libc::Ioctl {
        nix::request_code_readwrite!(0xfd, self as u8, HEADER_BYTES)
    }

    fn call(self) -> &'static str {
        match self {
            Self::Create => "ioctl(DM_DEV_CREATE)",
            Self::Remove => "ioctl(DM_DEV_REMOVE)",
            Self::Resume => "ioctl(DM_DEV_SUSPEND)",
            Self::Status => "ioctl(DM_DEV_STATUS)",
            Self::Load => "ioctl(DM_TABLE_LOAD)",
            Self::Message => "ioctl(DM_TARGET_MSG)",
        }
    }
}

pub(super) struct Request<'a> {
    command: Command,
    name: &'a str,
    pub(super) uuid: &'a str,
    pub(super) flags: u32,
    pub(super) table: &'a [Segment],
    pub(super) message: &'a str,
}

impl<'a> Request<'a> {
    pub(super) fn new(command: Command, name: &'a str) -> Self {
        Self {
            command,
            name,
            uuid: "",
            flags: 0,
            table: &[],
            message: "",
        }
    }

    /// Returns the device number in the kernel's answer.
    pub(super) fn send(&self, control: &File) -> Result<DevId, SysError> {
        let failed = |errno| SysError::new(self.command.call(), self.name, errno);
        let mut bytes = self.encode().map_err(failed)?;
        // SAFETY: the kernel reads and writes at most `data_size` bytes, which is the length of the buffer (dm-ioctl.c, ctl_ioctl).
        let code =
            unsafe { libc::ioctl(control.as_raw_fd(), self.command.code(), bytes.as_mut_ptr()) };
        Errno::result(code).map_err(failed)?;
        let number = u64::from_ne_bytes(std::array::from_fn(|at| bytes[DEVICE_OFFSET + at]));
        Ok(DevId {
            major: rustix::fs::major(number),
            minor: rustix::fs::minor(number),
        })
    }

    fn encode(&self) -> Result<Vec<u8>, Errno> {
        let payload = match self.command {
            // This is `struct dm_target_msg`: a sector, and then the text.
            Command::Message => [&[0; 8][..], self.message.as_bytes(), &[0]].concat(),
            _ => encode_table(self.table)?,
        };
        let mut bytes = Vec::with_capacity(HEADER_BYTES + payload.len());
        let version = [4, 0, 0];
        let fields = [
            word(HEADER_BYTES + payload.len())?, // data_size
            word(HEADER_BYTES)?,                 // data_start
            word(self.table.len())?,             // target_count
            0,                                   // open_count
            self.flags,
            UDEV_COOKIE, // event_nr
        ];
        bytes.extend(version.into_iter().chain(fields).flat_map(u32::to_ne_bytes));
        bytes.resize(DEVICE_OFFSET + 8, 0);
        push_text(&mut bytes, self.name, 128)?;
        push_text(&mut bytes, self.uuid, 129)?;
        bytes.resize(HEADER_BYTES, 0);
        bytes.extend(payload);
        Ok(bytes)
    }
}

fn encode_table(table: &[Segment]) -> Result<Vec<u8>, Errno> {
    let mut bytes = Vec::new();
    let mut start = 0_u64;
    for segment in table {
        let room = (segment.arguments.len() + 1).next_multiple_of(8);
        bytes.extend(start.to_ne_bytes());
        bytes.extend(segment.sectors.to_ne_bytes());
        bytes.extend([0; 4]); // status
        bytes.extend(word(SEGMENT_BYTES + room)?.to_ne_bytes()); // next
        push_text(&mut bytes, segment.target, 16)?;
        push_text(&mut bytes, &segment.arguments, room)?;
        start += segment.sectors;
    }
    Ok(bytes)
}

fn word(number: usize) -> Result<u32, Errno> {
    u32::try_from(number).map_err(|_| Errno::E2BIG)
}

/// Appends a C string in a field of `room` bytes. The kernel would cut a longer name, which could then mean another device.
fn push_text(bytes: &mut Vec<u8>, text: &str, room: usize) -> Result<(), Errno> {
    if text.len() >= room || text.contains('\0') {
        return Err(Errno::ENAMETOOLONG);
    }
    let end = bytes.len() + room;
    bytes.extend(text.bytes());
    bytes.resize(end, 0);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_has_the_layout_of_the_header() {
        assert_eq!(format!("{:x}", Command::Load.code()), "c138fd09");
        let table = [2048, 8].map(|sectors| Segment {
            sectors,
            target: "linear",
            arguments: "259:10 0".into(),
        });
        let mut request = Request::new(Command::Load, "name");
        request.uuid = "uuid";
        request.table = &table;
        let bytes = request.encode().unwrap();
        assert_eq!(bytes.len(), 424);
        assert_eq!(bytes[12..16], 424_u32.to_ne_bytes());
        assert_eq!(bytes[20..24], 2_u32.to_ne_bytes());
        assert_eq!(&bytes[48..53], b"name\0");
        assert_eq!(&bytes[176..181], b"uuid\0");
        assert_eq!(bytes[332..336], 56_u32.to_ne_bytes());
        assert_eq!(&bytes[352..361], b"259:10 0\0");
        assert_eq!(bytes[368..376], 2048_u64.to_ne_bytes());
    }

    #[test]
    fn rule_12_a_name_that_the_kernel_would_cut_is_refused() {
        for name in ["a\0b", &"a".repeat(128)] {
            assert!(Request::new(Command::Remove, name).encode().is_err());
        }
    }
}
