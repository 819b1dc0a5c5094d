//! Decides when a volume is trimmed, in which ranges, and how fast. Nothing here does any I/O.

use std::ops::Range;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The usual length of a range. It is a block group of an ext4 with blocks of 4 KiB.
const RANGE_BYTES: u64 = 128 << 20;
/// An older XFS discards each free extent that touches a range in full, so smaller ranges would only repeat the work.
const XFS_CUTS_EXTENTS_SINCE: [u32; 3] = [6, 10, 0];
/// With this pause after each range, less than one request in a hundred meets a trim.
const PAUSE_FACTOR: u32 = 100;
const LONGEST_PAUSE: Duration = Duration::from_secs(120);

/// What a filesystem says about itself. All are bytes.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Geometry {
    pub(super) block: u64,
    pub(super) free: u64,
    /// The size of an allocation group; `None` for ext4.
    pub(super) xfs_group: Option<u64>,
}

impl Geometry {
    /// A group has as many blocks as one block has bits.
    fn ext4_group(self) -> u64 {
        8 * self.block * self.block
    }

    /// Whether one free extent could be nearly all free space. ext4 counts an extent as used while it discards it, and so a program
    /// would get ENOSPC. XFS makes it wait.
    pub(super) fn is_tight(self) -> bool {
        self.xfs_group.is_none() && self.free < self.ext4_group() * 3 / 2
    }
}

/// The ranges that are left of one trim. It begins anywhere and wraps around, so that trims that are cut short still cover all.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Ranges {
    offset: u64,
    length: u64,
    count: u64,
    first: u64,
    done: u64,
}

impl Ranges {
    /// `chance` is from 0 to 1.
    pub(super) fn new(geometry: Geometry, size: u64, linux: Option<[u32; 3]>, chance: f64) -> Self {
        let (offset, length) = match geometry.xfs_group {
            Some(group) if linux < Some(XFS_CUTS_EXTENTS_SINCE) => (0, group.max(1)),
            Some(_) => (0, RANGE_BYTES),
            // ext4 remembers only whole groups as trimmed, and skips them next time. With blocks of 1 KiB, they begin at block 1.
            None if geometry.block == 1024 => (1024, RANGE_BYTES),
            None => (0, geometry.ext4_group().max(RANGE_BYTES)),
        };
        let count = size.div_ceil(length).max(1);
        Self {
            offset,
            length,
            count,
            first: (count as f64 * chance) as u64,
            done: 0,
        }
    }

    pub(super) fn is_done(self) -> bool {
        self.done == self.count
    }

    pub(super) fn percent(self) -> u64 {
        self.done * 100 / self.count
    }

    pub(super) fn take_next(&mut self) -> Option<Range<u64>> {
        if self.is_done() {
            return None;
        }
        let start = self.offset + (self.first + self.done) % self.count * self.length;
        self.done += 1;
        Some(start..start + self.length)
    }
}

/// The seconds from a mount to its first trim. A node cannot know when another one has last trimmed the volume. So each order of
/// magnitude up to the interval is equally likely: pods that start together are staggered, and some short-lived ones get a trim too.
pub(super) fn first_delay(shortest: u64, interval: u64, chance: f64) -> u64 {
    let shortest = shortest.min(interval).max(1) as f64;
    (shortest * (interval as f64 / shortest).powf(chance)).round() as u64
}

/// The seconds from a trim to the next. They vary, so that volumes that were trimmed together drift apart.
pub(super) fn next_delay(interval: u64, chance: f64) -> u64 {
    interval - (interval as f64 * chance / 10.0) as u64
}

/// The pause after a range that took this long.
pub(super) fn pause_after(took: Duration) -> Duration {
    took.saturating_mul(PAUSE_FACTOR).min(LONGEST_PAUSE)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn a_trim_covers_each_group_once_wherever_it_begins() {
        for (block, xfs_group, minor, offset, length) in [
            (4096, None, 12, 0, 128 * MIB),
            (1024, None, 12, 1024, 128 * MIB),
            (4096, Some(300 * MIB), 1, 0, 300 * MIB),
            (4096, Some(300 * MIB), 12, 0, 128 * MIB),
        ] {
            let geometry = Geometry {
                block,
                free: 0,
                xfs_group,
            };
            for chance in [0.0, 0.5, 1.0] {
                let mut ranges = Ranges::new(geometry, 1000 * MIB, Some([6, minor, 0]), chance);
                let mut all = Vec::from_iter(std::iter::from_fn(|| ranges.take_next()));
                assert_eq!(all[0].start > offset, chance == 0.5);
                all.sort_by_key(|range| range.start);
                let starts = (offset..1000 * MIB).step_by(length as usize);
                assert_eq!(all, Vec::from_iter(starts.map(|at| at..at + length)));
            }
        }
    }

    #[test]
    fn some_pods_of_a_minute_get_a_trim_and_none_waits_beyond_its_interval() {
        let delays = (0..=100).map(|n| first_delay(10, 86_400, f64::from(n) / 100.0));
        assert_eq!(delays.clone().filter(|delay| *delay < 60).count(), 20);
        assert_eq!(delays.max(), Some(86_400));
        assert_eq!(first_delay(3600, 30, 0.3), 30);
    }
}
