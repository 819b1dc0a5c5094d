//! Turns the records of a stream into extents. Pure.
//!
//! A stream does not tell a block that was discarded from a hole that was never written, and may report terabytes of those for a thin
//! volume. So a delta leaves out what is known to be a hole in its base, and each scan finds the holes of its target for the next one.

use zvolt_kernel::zfs::Record;

use crate::model::changed_blocks::Page;

/// The most extents in a page, which keeps it well below the size limit of a message.
const MAX_EXTENTS: usize = 32_768;

/// A start and an end, in bytes. In a list, extents ascend, are not empty, and do not touch.
pub(crate) type Extent = (u64, u64);

/// Adds an extent that starts no earlier than the last one.
fn push(list: &mut Vec<Extent>, (start, end): Extent) {
    match list.last_mut() {
        _ if start >= end => {}
        Some(last) if start <= last.1 => last.1 = last.1.max(end),
        _ => list.push((start, end)),
    }
}

pub(super) fn union(one: &[Extent], other: &[Extent]) -> Vec<Extent> {
    let (mut all, mut others) = (Vec::new(), other.iter().copied().peekable());
    for &extent in one {
        while let Some(earlier) = others.next_if(|other| other.0 < extent.0) {
            push(&mut all, earlier);
        }
        push(&mut all, extent);
    }
    others.for_each(|later| push(&mut all, later));
    all
}

fn subtract(list: &[Extent], gaps: &[Extent]) -> Vec<Extent> {
    let mut rest = Vec::new();
    for &(mut start, end) in list {
        let first = gaps.partition_point(|gap| gap.1 <= start);
        for gap in gaps[first..].iter().take_while(|gap| gap.0 < end) {
            push(&mut rest, (start, gap.0));
            start = gap.1;
        }
        push(&mut rest, (start, end));
    }
    rest
}

fn clip(list: &[Extent], from: u64, to: u64) -> Vec<Extent> {
    let clipped = list
        .iter()
        .map(|&(start, end)| (start.max(from), end.min(to)));
    clipped.filter(|(start, end)| start < end).collect()
}

/// What a stream has said so far. It is complete from `offset` up to `reached`.
#[derive(Debug, Default)]
pub(crate) struct Scanned {
    offset: u64,
    reached: u64,
    written: Vec<Extent>,
    freed: Vec<Extent>,
    tail: Option<Extent>,
}

impl Scanned {
    pub(crate) fn starting_at(offset: u64) -> Self {
        Self {
            offset,
            ..Self::default()
        }
    }

    pub(crate) fn add(&mut self, record: Record) {
        match record {
            Record::Begin { .. } => {}
            Record::Tail(start) => self.tail = Some((start, u64::MAX)),
            Record::Write(start, end) => {
                push(&mut self.written, (start, end));
                self.reached = end;
            }
            Record::Free(start, end) => {
                push(&mut self.freed, (start, end));
                self.reached = end;
            }
            // The holes reach beyond the size, so that an expansion adds nothing to the next delta.
            Record::End => self.reached = u64::MAX,
        }
    }

    pub(super) fn has_tail(&self) -> bool {
        self.tail.is_some()
    }

    pub(crate) fn has_progress(&self) -> bool {
        self.reached > self.offset
    }

    /// Whether the stream has no more to say, or has said enough for a page.
    pub(crate) fn is_done(&self) -> bool {
        self.reached == u64::MAX
            || (self.has_progress() && self.written.len() + self.freed.len() >= MAX_EXTENTS)
    }

    /// The changes since a base with these known holes, or the allocated blocks if there is no base.
    pub(crate) fn page(&self, base_holes: Option<&[Extent]>, size: u64) -> Page {
        let discarded =
            base_holes.map(|holes| subtract(&union(&self.freed, self.tail.as_slice()), holes));
        let end = self.reached.min(size);
        let mut extents = clip(
            &union(&self.written, &discarded.unwrap_or_default()),
            self.offset,
            end,
        );
        let next = extents.get(MAX_EXTENTS).map_or(end, |extent| extent.0);
        extents.truncate(MAX_EXTENTS);
        Page { extents, next }
    }

    /// The holes that the target certainly has.
    pub(super) fn holes(&self, base_holes: &[Extent]) -> Vec<Extent> {
        let holes = subtract(&union(base_holes, &self.freed), &self.written);
        union(
            &clip(&holes, self.offset, self.reached),
            self.tail.as_slice(),
        )
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::ChaCha8Rng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    const SIZE: u64 = 48;

    /// For each byte, the round that wrote it, or 0 for a hole.
    type Image = [u8; SIZE as usize];

    /// Like ZFS, this begins before the offset, reports some old holes, and has the last hole only in the tail. It may stop early.
    fn scan(base: Option<&Image>, target: &Image, offset: u64, random: &mut ChaCha8Rng) -> Scanned {
        let mut scanned = Scanned::starting_at(offset);
        let tail = target
            .iter()
            .rposition(|byte| *byte != 0)
            .map_or(0, |last| last as u64 + 1);
        scanned.add(Record::Tail(tail));
        for at in offset.saturating_sub(2)..tail {
            let byte = target[at as usize];
            let has_changed = base.is_none_or(|base| base[at as usize] != byte);
            if byte == 0 && (has_changed || random.random_bool(0.5)) {
                scanned.add(Record::Free(at, at + 1));
            } else if has_changed {
                scanned.add(Record::Write(at, at + 1));
            }
            if scanned.has_progress() && random.random_bool(0.1) {
                return scanned;
            }
        }
        scanned.add(Record::End);
        scanned
    }

    #[test]
    fn changed_blocks_are_exact_and_stay_complete_when_holes_are_lost() {
        let has =
            |list: &[Extent], at: u64| list.iter().any(|&(start, end)| (start..end).contains(&at));
        for seed in 0..300 {
            let mut random = ChaCha8Rng::seed_from_u64(seed);
            let mut target: Image = [0; SIZE as usize];
            let mut base_holes: Option<Vec<Extent>> = None;
            let loses_holes = seed >= 150;
            for round in 1..10 {
                let base = target;
                for _ in 0..random.random_range(0..5) {
                    let start = random.random_range(0..target.len());
                    let end = target.len().min(start + random.random_range(1..12_usize));
                    target[start..end].fill(if random.random_bool(0.5) { round } else { 0 });
                }
                let (mut listed, mut holes, mut offset) =
                    (Vec::<Extent>::new(), Vec::<Extent>::new(), 0);
                while offset < SIZE {
                    let scanned = scan((round > 1).then_some(&base), &target, offset, &mut random);
                    let page = scanned.page(base_holes.as_deref(), SIZE);
                    holes = union(
                        &holes,
                        &scanned.holes(base_holes.as_deref().unwrap_or_default()),
                    );
                    listed.extend(page.extents);
                    offset = page.next;
                }
                assert!(listed.is_sorted_by(|a, b| a.1 <= b.0), "seed {seed}");
                for (at, (old, new)) in (0..).zip(base.into_iter().zip(target)) {
                    let may_be_extra = loses_holes && (old, new) == (0, 0);
                    assert!(
                        may_be_extra || has(&listed, at) == (old != new),
                        "seed {seed}"
                    );
                    assert!(new == 0 || !has(&holes, at), "seed {seed}");
                }
                holes.retain(|_| !loses_holes || random.random_bool(0.7));
                base_holes = Some(holes);
            }
        }
    }

    #[test]
    fn changed_blocks_of_one_large_discard_are_cut_into_pages() {
        let holes = Vec::from_iter((0..40_000_u64).map(|n| (2 * n, 2 * n + 1)));
        let mut scanned = Scanned::starting_at(0);
        scanned.add(Record::Tail(0));
        scanned.add(Record::End);
        let page = scanned.page(Some(&holes), 80_000);
        assert_eq!(
            (page.extents.last(), page.next),
            (Some(&(65_535, 65_536)), 65_537)
        );
    }
}
