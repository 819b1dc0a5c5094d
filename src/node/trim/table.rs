//! The mounted filesystems, and whose turn it is. Nothing here does any I/O. Times are seconds since the Unix epoch.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use zvolt_kernel::block::DevId;

use super::plan::{self, Ranges};
use crate::model::names;
use crate::model::trim::TrimInterval;

/// After how many seconds a trim that was put off is tried again, unless its interval is shorter.
const RETRY_DELAY: u64 = 600;

/// What the next process of the driver has to know of a volume. It is kept as a note on the disk.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Note {
    pub(super) volume: String,
    /// The staging path, relative to kubelet's directory.
    pub(super) path: PathBuf,
    pub(super) is_writable: bool,
    /// `None` for a volume that has none of its own.
    pub(super) interval: Option<TrimInterval>,
    pub(super) due: Option<u64>,
    pub(super) trimmed_at: Option<u64>,
}

/// What has come of a trim.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The filesystem has so many free bytes.
    Trimmed(u64),
    /// So many per cent are done.
    Running(u64),
    /// Such a volume is never trimmed.
    Exempt(&'static str),
    /// It cannot be trimmed now, for this reason.
    Skipped(String),
}

#[derive(Debug)]
pub(super) struct Entry {
    pub(super) note: Note,
    pub(super) device: DevId,
    /// Whether somebody has asked for a trim that has not ended.
    pub(super) is_requested: bool,
    /// Changes when a running pass has to end. No value is used twice.
    pub(super) epoch: u64,
    /// What is left of a trim that has begun.
    pub(super) ranges: Option<Ranges>,
    pub(super) outcome: Option<Outcome>,
}

impl Entry {
    fn exemption(&self) -> Option<&'static str> {
        match names::is_import_handle(&self.note.volume) {
            true => Some("it is imported"),
            false => (!self.note.is_writable).then_some("it is read-only"),
        }
    }

    fn interval(&self, default: TrimInterval) -> Option<u64> {
        match self.note.interval.unwrap_or(default) {
            TrimInterval::Seconds(seconds) if self.exemption().is_none() => Some(seconds),
            _ => None,
        }
    }
}

/// The options of a node.
#[derive(Debug, Clone, Copy, Default)]
pub struct TrimOptions {
    /// For volumes that have no interval of their own.
    pub interval: TrimInterval,
    /// The fewest seconds from a mount to its first trim.
    pub delay: u64,
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Totals {
    pub(super) trimmed: u64,
    pub(super) skipped: u64,
    pub(super) ranges: u64,
    pub(super) time: Duration,
}

/// Volumes are named by their handles.
#[derive(Debug, Default)]
pub(super) struct Table {
    pub(super) options: TrimOptions,
    pub(super) volumes: BTreeMap<String, Entry>,
    /// The volumes whose schedule and note have to be brought up to date.
    pub(super) changed: BTreeSet<String>,
    /// The volumes that a helper has open.
    pub(super) open: BTreeSet<String>,
    /// Those of them for which it has not answered in time.
    pub(super) stalled: BTreeSet<String>,
    pub(super) totals: Totals,
    last_epoch: u64,
}

impl Table {
    /// What is known of the same mount stays, because kubelet repeats old contexts.
    pub(super) fn add(&mut self, note: Note, device: DevId) {
        self.changed.insert(note.volume.clone());
        if let Some(known) = self.volumes.get_mut(&note.volume)
            && known.device == device
        {
            known.note.is_writable |= note.is_writable;
            known.note.interval = known.note.interval.or(note.interval);
            return;
        }
        self.last_epoch += 1;
        let entry = Entry {
            note,
            device,
            is_requested: false,
            epoch: self.last_epoch,
            ranges: None,
            outcome: None,
        };
        self.volumes.insert(entry.note.volume.clone(), entry);
    }

    /// Makes the time of a volume's next trim fit its interval. `told` is what the controller or the agent says now.
    pub(super) fn schedule(
        &mut self,
        volume: &str,
        told: Option<TrimInterval>,
        now: u64,
        chance: f64,
    ) -> Option<&Entry> {
        let entry = self.volumes.get_mut(volume)?;
        entry.note.interval = told.or(entry.note.interval);
        if !entry.is_requested {
            entry.note.due = entry.interval(self.options.interval).map(|interval| {
                let kept = entry.note.due.filter(|due| *due <= now + interval);
                kept.unwrap_or(now + plan::first_delay(self.options.delay, interval, chance))
            });
        }
        Some(entry)
    }

    /// A trim in the background begins anew, since it may have passed what was deleted just now.
    pub(super) fn request(&mut self, volume: &str, now: u64) {
        if let Some(entry) = self.volumes.get_mut(volume)
            && !entry.is_requested
            && entry.exemption().is_none()
        {
            self.last_epoch += 1;
            entry.epoch = self.last_epoch;
            entry.is_requested = true;
            entry.note.due = Some(now);
            entry.ranges = None;
            entry.outcome = None;
        }
    }

    /// The volume that comes next, and when. Requests go first.
    pub(super) fn next(&self, except: Option<&str>) -> Option<(&Entry, u64)> {
        let ready = self.volumes.iter().filter(|(volume, _)| {
            except != Some(volume.as_str()) && !self.stalled.contains(*volume)
        });
        ready
            .filter_map(|(_, entry)| Some((entry, entry.note.due?)))
            .min_by_key(|(entry, due)| (!entry.is_requested, *due))
    }

    /// Records the end of a pass. Without an outcome, it has made way, and goes on after those that are due.
    pub(super) fn end_pass(
        &mut self,
        volume: &str,
        epoch: u64,
        outcome: Option<Outcome>,
        now: u64,
        chance: f64,
    ) {
        self.stalled.remove(volume);
        let Some(entry) = self.volumes.get_mut(volume).filter(|e| e.epoch == epoch) else {
            return;
        };
        self.changed.insert(volume.to_owned());
        let interval = entry.interval(self.options.interval);
        let delay = match outcome {
            None => Some(1),
            Some(Outcome::Trimmed(_)) => {
                self.totals.trimmed += 1;
                entry.ranges = None;
                entry.note.trimmed_at = Some(now);
                interval.map(|interval| plan::next_delay(interval, chance))
            }
            Some(_) => {
                self.totals.skipped += 1;
                interval.map(|interval| interval.min(RETRY_DELAY))
            }
        };
        entry.note.due = delay.map(|delay| now + delay);
        if outcome.is_some() {
            entry.is_requested = false;
            entry.outcome = outcome;
        }
    }

    /// What has come of a request.
    pub(super) fn outcome(&self, volume: &str) -> Outcome {
        let Some(entry) = self.volumes.get(volume) else {
            return Outcome::Skipped("it is not mounted here as ext4 or XFS".into());
        };
        if self.stalled.contains(volume) {
            return Outcome::Skipped(
                "it is frozen, or its pool is slow or hangs; the trim goes on when it answers"
                    .into(),
            );
        }
        let ended = entry.exemption().map(Outcome::Exempt);
        let ended = ended.or_else(|| entry.outcome.clone());
        ended.unwrap_or(Outcome::Running(entry.ranges.map_or(0, Ranges::percent)))
    }
}

#[cfg(test)]
mod tests {
    use super::TrimInterval::{Off, Seconds};
    use super::*;

    const DEVICE: DevId = DevId {
        major: 259,
        minor: 1,
    };

    fn note(volume: &str, interval: Option<TrimInterval>) -> Note {
        Note {
            volume: volume.into(),
            is_writable: true,
            interval,
            ..Note::default()
        }
    }

    fn due(table: &mut Table, note: Note, told: Option<TrimInterval>, now: u64) -> Option<u64> {
        let volume = note.volume.clone();
        table.add(note, DEVICE);
        table.schedule(&volume, told, now, 1.0)?.note.due
    }

    #[test]
    fn the_interval_of_the_node_is_only_for_volumes_without_their_own() {
        let table = &mut Table::default();
        assert_eq!(due(table, note("old", None), None, 0), None);
        table.options.interval = Seconds(500);
        assert_eq!(due(table, note("old", None), None, 0), Some(500));
        assert_eq!(due(table, note("off", Some(Off)), None, 0), None);
        let read_only = Note {
            is_writable: false,
            ..note("ro", None)
        };
        for exempt in [note("import-a", None), read_only] {
            assert_eq!(due(table, exempt.clone(), None, 0), None);
            table.request(&exempt.volume, 0);
            assert!(matches!(table.outcome(&exempt.volume), Outcome::Exempt(_)));
        }
        assert_eq!(table.next(None).unwrap().0.note.volume, "old");
    }

    #[test]
    fn the_schedule_follows_a_change_and_survives_a_restart_and_an_old_context() {
        let table = &mut Table::default();
        let context = || note("v", Some(Seconds(9000)));
        assert_eq!(due(table, context(), None, 0), Some(9000));
        assert_eq!(due(table, context(), Some(Seconds(60)), 10), Some(70));
        let saved = serde_json::to_vec(&table.volumes["v"].note).unwrap();
        let table = &mut Table::default();
        table.add(serde_json::from_slice(&saved).unwrap(), DEVICE);
        assert_eq!(due(table, context(), None, 40), Some(70));
        assert_eq!(due(table, context(), Some(Off), 50), None);
        assert_eq!(due(table, context(), None, 60), None);
    }

    #[test]
    fn a_request_goes_first_and_a_stalled_volume_holds_up_no_other() {
        let table = &mut Table::default();
        let next = |table: &Table| table.next(None).unwrap().0.note.volume.clone();
        due(table, note("a", Some(Seconds(30))), None, 0);
        due(table, note("b", Some(Off)), None, 0);
        let earlier = table.volumes["b"].epoch;
        table.request("b", 100);
        assert_eq!(next(table), "b");
        table.stalled.insert("b".into());
        assert_eq!(next(table), "a");
        table.end_pass("b", earlier, Some(Outcome::Trimmed(1)), 100, 0.0);
        assert_eq!(table.outcome("b"), Outcome::Running(0));
        table.end_pass(
            "b",
            table.volumes["b"].epoch,
            Some(Outcome::Trimmed(2)),
            100,
            0.0,
        );
        assert_eq!(table.outcome("b"), Outcome::Trimmed(2));
        assert_eq!(table.volumes["b"].note.due, None);
    }
}
