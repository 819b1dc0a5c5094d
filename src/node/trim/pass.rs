//! One turn of one volume. It trims range after range, until all are done or another volume is to go first.

use std::time::{Duration, Instant};

use tokio::sync::oneshot;
use zvolt_kernel::block::{self, DevId};
use zvolt_kernel::helper::Helper;
use zvolt_kernel::{SysError, module, mount, nvme, zfs};

use super::helper::{Action, Answer, Request, TRIM_HELPER};
use super::plan::{self, Ranges};
use super::table::{Note, Outcome, Table};
use super::{chance, now};
use crate::node::Node;
use crate::ops::{Locked as _, clock, threads};

/// If the helper takes longer for one request, the next volume gets the turn.
const STALL_TIME: Duration = Duration::from_secs(20);
/// After this time, a pass makes way for another volume that is due.
const TURN_TIME: Duration = Duration::from_secs(60);
/// An ext4 that is being changed commits every five seconds.
const IDLE_TIME: Duration = Duration::from_secs(6);
/// XFS frees the blocks of a deleted file in the background.
const RELEASE_TIME: Duration = Duration::from_millis(500);
/// A requested trim goes on once its volume has not been written for so long.
const QUIET_TIME: Duration = Duration::from_millis(100);

/// Why a pass ends before its trim does.
enum Break {
    MakesWay,
    Skips(String),
}

impl From<SysError> for Break {
    fn from(error: SysError) -> Self {
        Self::Skips(error.to_string())
    }
}

impl From<serde_json::Error> for Break {
    fn from(error: serde_json::Error) -> Self {
        Self::Skips(error.to_string())
    }
}

fn skip<T>(why: &str) -> Result<T, Break> {
    Err(Break::Skips(why.to_owned()))
}

struct Pass<'a> {
    node: &'a Node,
    note: Note,
    device: DevId,
    epoch: u64,
    is_requested: bool,
    began: Instant,
    /// The next pass can begin when this is dropped.
    turn: Option<oneshot::Sender<()>>,
}

/// Gives the volume that is due its turn. Blocks.
pub(super) fn run_next(node: &Node, turn: oneshot::Sender<()>) {
    let table = node.trims.table.locked();
    let Some((entry, _)) = table.next(None).filter(|(_, due)| *due <= now()) else {
        return;
    };
    let mut pass = Pass {
        node,
        note: entry.note.clone(),
        device: entry.device,
        epoch: entry.epoch,
        is_requested: entry.is_requested,
        began: clock::now(),
        turn: Some(turn),
    };
    let left = entry.ranges;
    drop(table);
    let ended = pass.run(left);
    let volume = pass.note.volume.as_str();
    let outcome = match ended {
        Ok(free) => {
            tracing::info!(volume, "trimmed");
            Some(Outcome::Trimmed(free))
        }
        Err(Break::Skips(why)) => {
            tracing::info!(volume, why, "the volume is not trimmed now");
            Some(Outcome::Skipped(why))
        }
        Err(Break::MakesWay) => None,
    };
    node.trims
        .change(|table| table.end_pass(volume, pass.epoch, outcome, now(), chance()));
    node.trims.has_work.notify_one();
}

impl Pass<'_> {
    /// Returns the free bytes of the filesystem.
    fn run(&mut self, left: Option<Ranges>) -> Result<u64, Break> {
        let roots = self.node.roots();
        let disk = &block::kernel_name(&roots.sys, self.device)?;
        self.check(disk)?;
        let helper = &mut Helper::start(TRIM_HELPER)?;
        let mut geometry = self.ask(helper, Action::Look)?.geometry;
        let size = block::extent(&roots.sys, disk)?.map_or(0, |found| found.bytes);
        let linux = zfs::release_numbers(&module::release(&roots.proc)?);
        let mut ranges = left.unwrap_or_else(|| Ranges::new(geometry, size, linux, chance()));
        // In the background, what was deleted in the last seconds can wait for the next trim. A commit would hold the pod up.
        if self.is_requested && left.is_none() {
            // A slow commit costs the turn. The next turn must not begin with another.
            self.keep(ranges);
            self.ask(helper, Action::Commit)?;
            self.pause(RELEASE_TIME)?;
            geometry = self.ask(helper, Action::Commit)?.geometry;
        }
        let mut writes_when_idle = None;
        while let Some(range) = ranges.take_next() {
            if geometry.is_tight() && writes_when_idle != Some(self.writes(disk)?) {
                if self.is_written_within(disk, IDLE_TIME)? {
                    return skip(
                        "it is being written, and has too little free space to spare a block group",
                    );
                }
                writes_when_idle = Some(self.writes(disk)?);
            }
            self.check(disk)?;
            let answer = self.ask(helper, Action::Trim(range))?;
            geometry = answer.geometry;
            self.record(ranges, answer.took);
            if !ranges.is_done() {
                self.rest(disk, answer.took)?;
            }
        }
        // ext4 does not report a discard that has failed, so at least the disk must still be there.
        self.check(disk)?;
        Ok(geometry.free)
    }

    /// Fails if the volume is in no state to be trimmed. This waits for no device.
    fn check(&self, disk: &str) -> Result<(), Break> {
        let sys = &self.node.roots().sys;
        // With a damaged bitmap, a trim would discard data that a check could have saved.
        if mount::ext4_errors(sys, disk)? > Some(0) {
            return skip("its filesystem has errors");
        }
        let moves = self.node.relocations.list().unwrap_or_default();
        if moves
            .get(&self.note.volume)
            .is_some_and(|known| known.hosts.len() > 1)
        {
            return skip("it is moving to another pool");
        }
        if disk.starts_with("nvme") && !nvme::has_working_path(sys, disk)? {
            return skip("it has no working path to its storage host");
        }
        Ok(())
    }

    fn must_end(&self, table: &Table) -> bool {
        let volume = self.note.volume.as_str();
        let is_wanted = table
            .volumes
            .get(volume)
            .is_some_and(|own| own.epoch == self.epoch && own.note.due.is_some());
        let is_overtaken = table.next(Some(volume)).is_some_and(|(other, due)| {
            match other.is_requested == self.is_requested {
                true => due <= now() && clock::since(self.began) > TURN_TIME,
                false => other.is_requested,
            }
        });
        !is_wanted || is_overtaken
    }

    /// Has the helper do one thing. An unstage waits meanwhile.
    fn ask(&mut self, helper: &mut Helper, action: Action) -> Result<Answer, Break> {
        let trims = &self.node.trims;
        let kubelet_dir = &self.node.config.kubelet_dir;
        let request = serde_json::to_string(&Request {
            kubelet_dir: kubelet_dir.clone(),
            path: kubelet_dir.join(&self.note.path),
            device: [self.device.major, self.device.minor],
            action,
        })?;
        let mut table = trims.table.locked();
        if self.turn.is_none() || self.must_end(&table) {
            return Err(Break::MakesWay);
        }
        let volume = &self.note.volume;
        table.open.insert(volume.clone());
        drop(table);
        let answer = helper.ask(&request, STALL_TIME, || {
            tracing::warn!(
                volume,
                "a trim waits, because the filesystem is frozen, or its pool is slow or hangs"
            );
            trims.change(|table| {
                table.stalled.insert(volume.clone());
            });
            self.turn = None;
        });
        trims.change(|table| {
            table.open.remove(volume);
        });
        serde_json::from_str::<Result<Answer, String>>(&answer?)?.map_err(Break::Skips)
    }

    fn record(&self, left: Ranges, took: Duration) {
        self.keep(left);
        let mut table = self.node.trims.table.locked();
        table.totals.ranges += 1;
        table.totals.time += took;
    }

    /// Notes where the next turn goes on.
    fn keep(&self, left: Ranges) {
        let mut table = self.node.trims.table.locked();
        if let Some(own) = table
            .volumes
            .get_mut(&self.note.volume)
            .filter(|own| own.epoch == self.epoch)
        {
            own.ranges = Some(left);
        }
    }

    /// Leaves the pool to the pods after a range. If somebody waits for the trim, that lasts only while the volume is being written.
    fn rest(&self, disk: &str, took: Duration) -> Result<(), Break> {
        let pause = plan::pause_after(took);
        if !self.is_requested {
            return self.pause(pause);
        }
        let end = clock::now() + pause;
        let step = took.max(QUIET_TIME);
        while clock::now() < end && self.is_written_within(disk, step.min(clock::until(end)))? {}
        Ok(())
    }

    fn pause(&self, time: Duration) -> Result<(), Break> {
        let trims = &self.node.trims;
        let goes_on = |table: &Table| !self.must_end(table);
        match goes_on(&threads::wait_while(
            &trims.table,
            &trims.changed,
            clock::now() + time,
            goes_on,
        )) {
            true => Ok(()),
            false => Err(Break::MakesWay),
        }
    }

    fn is_written_within(&self, disk: &str, time: Duration) -> Result<bool, Break> {
        let before = self.writes(disk)?;
        self.pause(time)?;
        Ok(self.writes(disk)? != before)
    }

    fn writes(&self, disk: &str) -> Result<u64, Break> {
        let [_, writes] = block::traffic(&self.node.roots().sys, disk)?.unwrap_or_default();
        Ok(writes.requests)
    }
}
