//! Decides the next step in the check of an ext4. Pure.

use zvolt_kernel::probe::Superblock;
use zvolt_kernel::zfs::Snapshot;

use crate::agent::host::checks::{MOST_ATTEMPTS, Stage};
use crate::agent::host::space::Space;

/// The observed state of a filesystem and its zvol.
#[derive(Debug, Clone)]
pub(super) struct Seen {
    pub filesystem: Superblock,
    pub space: Space,
    /// The snapshot from before a check.
    pub snapshot: Option<Snapshot>,
    /// Whether a rollback to it would undo nothing but the check: the zvol has no newer snapshot, and has not grown. Otherwise the
    /// snapshot is copied back instead.
    pub can_roll_back: bool,
    /// Whether a node is admitted, or something on this host holds the zvol.
    pub is_used: bool,
    /// Whether healing has ended its last mount. The error may then be only in the journal.
    pub was_healed: bool,
    /// How many bytes were free when the writes of a recent check failed.
    pub too_little: Option<u64>,
}

/// What to do next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Next {
    /// Take the snapshot, and run e2fsck.
    Begin,
    /// Roll back, and make this attempt.
    Repeat(u8),
    /// Roll back, and make no further attempt.
    GiveUp,
    /// Roll back, and destroy the snapshot.
    Undo,
    /// Destroy the snapshot.
    Discard,
    Stop(Verdict),
}

/// Where things stand when no step is left.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    /// No check is due.
    Clear,
    /// It was checked. The snapshot stays until it was mounted.
    AwaitsMount,
    /// It was checked and mounted, but has not got back the reservation that it had lent to the snapshot.
    AwaitsReservation,
    /// A check is due, and the pool has no room for it.
    AwaitsRoom,
    /// It has errors that only a person can repair.
    BeyondRepair,
    /// A check has not ended, and something uses the zvol.
    Unfinished,
    /// A check has to be undone by copying its snapshot back, and the pool has no room for that.
    AwaitsRoomToUndo,
}

/// An ext4 that was aborted may have failed to record its error, or have it only in its journal. But it never marks that journal as empty.
pub(super) fn needs_check(filesystem: &Superblock) -> bool {
    filesystem.has_errors || filesystem.needs_recovery
}

/// The free bytes with which the check of a filesystem of this size is tried. It may need more, and is then undone.
pub(crate) fn room_for(size: u64) -> u64 {
    (size / 64).clamp(8 << 20, 64 << 20)
}

/// The snapshot of a thick zvol takes the space of its data once more. If the pool cannot spare that, this is the reservation with which
/// zvol and snapshot together take as much as the zvol does now. It can spare little, because all volumes of a dead node are checked at once.
pub(super) fn reduced_reservation(space: &Space) -> Option<u64> {
    let unused = space.unused_refreservation;
    (space.refreservation.saturating_sub(unused) > space.unreserved() / 32).then_some(unused)
}

pub(super) fn next(seen: &Seen) -> Next {
    let filesystem = &seen.filesystem;
    let doubled = seen.too_little.unwrap_or(0).saturating_mul(2);
    let needed = room_for(filesystem.size_bytes).max(doubled);
    let has_room = seen.space.available >= needed;
    let Some(snapshot) = &seen.snapshot else {
        if seen.is_used || !needs_check(filesystem) {
            return Next::Stop(Verdict::Clear);
        }
        // A mere replay is not worth a part of the reservation. A node can do it too, and keeps the journal if that fails.
        let is_left_to_node = !filesystem.has_errors
            && !seen.was_healed
            && reduced_reservation(&seen.space).is_some();
        return match has_room {
            true if is_left_to_node => Next::Stop(Verdict::Clear),
            true => Next::Begin,
            false => Next::Stop(Verdict::AwaitsRoom),
        };
    };
    match Stage::of(snapshot, filesystem.mount_stamp) {
        None => Next::Discard,
        Some(Stage::Ended) if filesystem.has_errors => Next::Stop(Verdict::BeyondRepair),
        Some(Stage::Ended) => Next::Stop(Verdict::AwaitsMount),
        // An interrupted run may have emptied the journal without replaying it, and a second run would not notice.
        Some(_) if seen.is_used => Next::Stop(Verdict::Unfinished),
        Some(_) if !seen.can_roll_back && !has_room => Next::Stop(Verdict::AwaitsRoomToUndo),
        Some(Stage::Started(MOST_ATTEMPTS)) if has_room => Next::GiveUp,
        Some(Stage::Started(attempt)) if has_room => Next::Repeat(attempt + 1),
        Some(_) => Next::Undo,
    }
}

#[cfg(test)]
mod tests {
    use zvolt_kernel::probe::FsKind;

    use super::*;

    const GIB: u64 = 1 << 30;

    /// The next step for an unused ext4 with errors in a pool with room, after `change`.
    fn next_at(stage: Option<Stage>, change: impl Fn(&mut Seen)) -> Next {
        let mut seen = Seen {
            filesystem: Superblock {
                kind: FsKind::Ext4,
                uuid: uuid::Uuid::nil(),
                size_bytes: GIB,
                has_errors: true,
                needs_recovery: true,
                mount_stamp: 7,
            },
            space: Space {
                available: GIB,
                ..Space::default()
            },
            snapshot: stage.map(|stage| Snapshot {
                user_properties: [stage.record(7)].into(),
                ..Snapshot::default()
            }),
            can_roll_back: true,
            is_used: false,
            was_healed: false,
            too_little: None,
        };
        change(&mut seen);
        next(&seen)
    }

    #[test]
    fn a_check_needs_room_and_an_unused_zvol_but_no_recorded_error() {
        assert_eq!(
            next_at(None, |s| s.filesystem.has_errors = false),
            Next::Begin
        );
        assert_eq!(
            next_at(None, |s| s.is_used = true),
            Next::Stop(Verdict::Clear)
        );
        let waits = Next::Stop(Verdict::AwaitsRoom);
        assert_eq!(next_at(None, |s| s.space.available = 1 << 20), waits);
        assert_eq!(next_at(None, |s| s.too_little = Some(GIB)), waits);
        assert_eq!(next_at(None, |s| s.too_little = Some(GIB / 2)), Next::Begin);
    }

    #[test]
    fn a_thick_volume_does_not_wait_for_a_full_pool() {
        for (has_errors, was_healed, expected) in [
            (false, false, Next::Stop(Verdict::Clear)),
            (true, false, Next::Begin),
            (false, true, Next::Begin),
        ] {
            let next = next_at(None, |seen| {
                seen.filesystem.has_errors = has_errors;
                seen.was_healed = was_healed;
                seen.space.refreservation = 2 * GIB;
                seen.space.unused_refreservation = GIB;
            });
            assert_eq!(next, expected);
        }
    }

    #[test]
    fn rule_15_a_filesystem_that_was_mounted_or_is_used_is_never_rolled_back() {
        for stage in [
            Stage::Started(1),
            Stage::Started(MOST_ATTEMPTS),
            Stage::Spoiled,
        ] {
            let stage = Some(stage);
            assert_eq!(
                next_at(stage, |s| s.filesystem.mount_stamp = 8),
                Next::Discard
            );
            assert_eq!(
                next_at(stage, |s| s.is_used = true),
                Next::Stop(Verdict::Unfinished)
            );
        }
    }

    #[test]
    fn a_check_whose_writes_may_have_failed_is_undone() {
        assert_eq!(
            next_at(Some(Stage::Started(1)), |s| s.space.available = 0),
            Next::Undo
        );
        let spoiled = Some(Stage::Spoiled);
        assert_eq!(
            next_at(spoiled, |s| s.filesystem.has_errors = false),
            Next::Undo
        );
        assert_eq!(next_at(spoiled, |s| s.can_roll_back = false), Next::Undo);
        assert_eq!(
            next_at(spoiled, |s| (s.can_roll_back, s.space.available) =
                (false, 0)),
            Next::Stop(Verdict::AwaitsRoomToUndo)
        );
    }

    #[test]
    fn a_check_that_never_ends_or_repairs_nothing_causes_no_loop() {
        let after = |stage| next_at(Some(stage), |_| {});
        assert_eq!(after(Stage::Started(1)), Next::Repeat(2));
        assert_eq!(after(Stage::Started(MOST_ATTEMPTS)), Next::GiveUp);
        assert_eq!(after(Stage::Ended), Next::Stop(Verdict::BeyondRepair));
    }
}
