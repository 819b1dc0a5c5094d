//! Plans the table of a layer. Each maps the disk one to one, and has at most two segments, whatever the size of the volume.

use zvolt_kernel::block::DevId;
use zvolt_kernel::dm::Segment;

/// NVMe's Write Zeroes counts its blocks in 16 bits, and those of a zvol have 512 bytes.
pub(super) const MAX_ZEROING_BYTES: u64 = 512 << 16;
/// As much as the largest write. The target writes real zeros, so a queue full of larger requests could outlast their timeout.
const CHUNK_SECTORS: u64 = 2048;

/// What a table does with a request to zero a range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Zeroing {
    /// It passes it on as it is.
    Pass,
    /// It begins with a stripe of one chunk on one disk. Recent kernels make that the chunk size of the whole device, and split there.
    Split,
    /// It uses dm-delay without a delay, which passes on everything but this request. The kernel then writes the zeros as data.
    Hide,
}

pub(super) fn table(zeroing: Zeroing, disk: DevId, bytes: u64) -> Vec<Segment> {
    let sectors = bytes / 512;
    let linear_from = |start: u64| Segment {
        sectors: sectors - start,
        target: "linear",
        arguments: format!("{disk} {start}"),
    };
    match zeroing {
        Zeroing::Split if sectors >= CHUNK_SECTORS => {
            let mut table = vec![Segment {
                sectors: CHUNK_SECTORS,
                target: "striped",
                arguments: format!("1 {CHUNK_SECTORS} {disk} 0"),
            }];
            table.extend((sectors > CHUNK_SECTORS).then(|| linear_from(CHUNK_SECTORS)));
            table
        }
        Zeroing::Pass | Zeroing::Split => vec![linear_from(0)],
        Zeroing::Hide => vec![Segment {
            sectors,
            target: "delay",
            arguments: format!("{disk} 0 0"),
        }],
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::tests::fixtures::NVME;

    #[test]
    fn every_table_maps_each_sector_to_itself() {
        for zeroing in [Zeroing::Pass, Zeroing::Split, Zeroing::Hide] {
            for bytes in [16 << 10, 1 << 20, (1 << 20) + 512, 1 << 50] {
                let mut start = 0;
                for segment in table(zeroing, NVME, bytes) {
                    assert!(segment.sectors > 0);
                    assert!(segment.arguments.contains(&format!("{NVME} {start}")));
                    start += segment.sectors;
                }
                assert_eq!(start * 512, bytes);
            }
        }
    }
}
