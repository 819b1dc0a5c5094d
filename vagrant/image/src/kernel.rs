//! Unpacks the machines' kernel once: an emulated machine would need six seconds for that at every boot.

use std::fs::{self, File};
use std::io::Write;
use std::process::Stdio;

use anyhow::{Context, Result, ensure};

use super::Image;

/// Offsets in the header of a bzImage (`Documentation/arch/x86/boot.rst`): the length of the setup code in sectors; where the
/// payload begins, counted from the end of that code; and its length.
const SETUP_SECTORS: usize = 0x1f1;
const PAYLOAD_OFFSET: usize = 0x248;
const PAYLOAD_LENGTH: usize = 0x24c;
const SECTOR: usize = 512;
/// The payload's last bytes are its unpacked size.
const UNPACKED_SIZE: usize = 4;
const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];

/// Replaces the image's bzImage by the ELF file inside it. A kernel that is not packed by zstd stays as it is, and boots
/// more slowly.
pub(super) fn unpack(image: &Image) -> Result<()> {
    let path = image.kernel();
    let packed = fs::read(&path).with_context(|| format!("read {}", path.display()))?;
    let Some(payload) = payload(&packed).filter(|payload| payload.starts_with(&ZSTD_MAGIC)) else {
        return Ok(());
    };
    let unpacked = path.with_extension("elf");
    let mut zstd = image
        .emulator()
        .zstd()
        .args(["--decompress", "--stdout"])
        .stdin(Stdio::piped())
        .stdout(File::create(&unpacked)?)
        .spawn()
        .context("run zstd")?;
    // zstd ends when its input is closed, which `take` does here.
    let written = zstd.stdin.take().map(|mut stdin| stdin.write_all(payload));
    let status = zstd.wait()?;
    ensure!(
        status.success() && written.is_some_and(|w| w.is_ok()),
        "unpacking {} failed: zstd ended with {status}",
        path.display()
    );
    fs::rename(&unpacked, &path).with_context(|| format!("replace {}", path.display()))
}

/// The compressed kernel in a bzImage.
fn payload(image: &[u8]) -> Option<&[u8]> {
    let number = |at: usize| {
        let bytes = image.get(at..at + 4)?.try_into().ok()?;
        usize::try_from(u32::from_le_bytes(bytes)).ok()
    };
    let setup = (usize::from(*image.get(SETUP_SECTORS)?) + 1) * SECTOR;
    let start = setup.checked_add(number(PAYLOAD_OFFSET)?)?;
    let end = start.checked_add(number(PAYLOAD_LENGTH)?)?;
    image.get(start..end.checked_sub(UNPACKED_SIZE)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_payload_of_a_bzimage_is_found() {
        let mut image = vec![0; 4 * SECTOR];
        image[SETUP_SECTORS] = 1;
        image[PAYLOAD_OFFSET] = 16;
        image[PAYLOAD_LENGTH] = 12;
        image[2 * SECTOR + 16..][..12].copy_from_slice(b"the kernel\x0a\0");
        assert_eq!(payload(&image), Some(&b"the kern"[..]));
    }

    #[test]
    fn a_truncated_file_has_no_payload() {
        let mut image = vec![0; 2 * SECTOR];
        assert_eq!(payload(&image), None);
        image[PAYLOAD_LENGTH + 1] = 4;
        assert_eq!(payload(&image), None);
        assert_eq!(payload(&[]), None);
    }
}
