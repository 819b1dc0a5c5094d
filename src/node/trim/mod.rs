//! Trims mounted filesystems, so that their pools get back what was deleted. A publish only adds to a table in memory. A thread and a
//! helper process exist only while a volume is being trimmed.
//!
//! - `table.rs` and `plan.rs`: whose turn it is, and its ranges.
//! - `pass.rs`: one turn of one volume.
//! - `helper.rs`: the system calls.

mod helper;
mod metrics;
mod pass;
mod plan;
mod table;

use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};

use tokio::sync::{Notify, oneshot, watch};
use tokio::time::{sleep_until, timeout, timeout_at};
use uuid::Uuid;
use zvolt_kernel::block::DevId;
use zvolt_kernel::mount::{self, Access, Mount};
use zvolt_kernel::trim::{read_note, write_note};

pub use self::helper::{TRIM_HELPER, run_trim_helper};
pub use self::metrics::TrimMetrics;
use self::table::{Note, Table};
pub use self::table::{Outcome, TrimOptions};
use super::kubelet::{self, Role};
use super::{Error, Node, PublishRequest};
use crate::ops::{Locked as _, clock, threads};

/// How long changes are collected. By then, the publish that has caused them is over.
const SETTLE_TIME: Duration = Duration::from_secs(1);
/// The timer does not follow the time of day, which can jump.
const LONGEST_SLEEP: u64 = 3600;

/// The trims of a node.
#[derive(Debug, Default)]
pub(super) struct Trims {
    table: Mutex<Table>,
    has_work: Notify,
    /// Both are notified of each change that a pass, an unstage or a request may wait for.
    changed: Condvar,
    changes: watch::Sender<()>,
}

impl Trims {
    fn change(&self, change: impl FnOnce(&mut Table)) {
        change(&mut self.table.locked());
        self.changed.notify_all();
        self.changes.send_replace(());
    }

    /// Has the interval of a volume looked up again.
    pub(super) fn note_instructed(&self, volume: &str) {
        let mut table = self.table.locked();
        if table.volumes.contains_key(volume) {
            table.changed.insert(volume.to_owned());
            self.has_work.notify_one();
        }
    }

    /// Ends the trims of a volume until its next publish, and waits for the range that is under way.
    pub(super) fn stop(&self, volume: &str, deadline: Instant) -> Result<(), Error> {
        self.change(|table| drop(table.volumes.remove(volume)));
        let is_open = |table: &Table| table.open.contains(volume);
        match is_open(&threads::wait_while(
            &self.table,
            &self.changed,
            deadline,
            is_open,
        )) {
            false => Ok(()),
            true => Err(Error::deadline_exceeded(format!(
                "the filesystem of volume {volume} is frozen, or still waits for the target: thaw it or bring the storage host back, and \
                 call again"
            ))),
        }
    }
}

impl Node {
    /// Notes that a pod uses the filesystem that is staged from this device.
    pub(super) fn trim_later(&self, request: &PublishRequest, device: DevId) {
        let Some(path) = self.kubelet_dir().below(&request.stage.staging_path) else {
            return;
        };
        let note = Note {
            volume: request.stage.volume.clone(),
            path: path.to_owned(),
            is_writable: request.access == Access::ReadWrite,
            interval: request.stage.target.trim_interval,
            ..Note::default()
        };
        self.trims.table.locked().add(note, device);
        self.trims.has_work.notify_one();
    }

    /// Takes over from the previous process, and begins to trim. Call it before any call is served. It waits for no device.
    pub fn start_trims(self: &Arc<Self>, options: TrimOptions) {
        let mounts = mount::mounts(&self.config.roots.proc.join("self")).inspect_err(
            |error| tracing::warn!(%error, "the volumes in use are not trimmed before their next publish"),
        );
        let mut table = self.trims.table.locked();
        table.options = options;
        for mounted in mounts.unwrap_or_default() {
            if let Some(note) = self.inherited_note(&mounted) {
                table.add(note, mounted.device);
            }
        }
        tokio::spawn(self.clone().keep_trimming());
    }

    fn inherited_note(&self, mounted: &Mount) -> Option<Note> {
        let path = self.kubelet_dir().below(&mounted.path)?;
        if !matches!(mounted.fs_type.as_str(), "ext4" | "xfs") {
            return None;
        }
        let note = read_note(&self.config.roots.sys, mounted.device)
            .and_then(|text| serde_json::from_slice::<Note>(&text).ok())
            .filter(|note| note.path == path);
        if note.is_some() || kubelet::parse_path(&mounted.path).role != Role::Staging {
            return note;
        }
        // An earlier release has left no note.
        Some(Note {
            volume: kubelet::saved_handle(&mounted.path)?,
            path: path.to_owned(),
            is_writable: !mounted.options.mount_is_read_only(),
            ..Note::default()
        })
    }

    /// Starts one pass after the other, for ever.
    async fn keep_trimming(self: Arc<Self>) {
        let trims = &self.trims;
        let mut turn: Option<oneshot::Receiver<()>> = None;
        loop {
            self.update_schedule();
            let next = trims.table.locked().next(None).map(|(_, due)| due);
            let wait = next.map_or(LONGEST_SLEEP, |due| {
                due.saturating_sub(now()).min(LONGEST_SLEEP)
            });
            if let Some(running) = &mut turn {
                tokio::select! {
                    _ = running => {
                        turn = None;
                        continue;
                    }
                    () = trims.has_work.notified() => {}
                }
            } else if wait > 0 {
                let _ = timeout(Duration::from_secs(wait), trims.has_work.notified()).await;
            } else {
                let (held, ended) = oneshot::channel();
                let node = self.clone();
                match threads::spawn("trim", move || pass::run_next(&node, held)) {
                    Ok(()) => turn = Some(ended),
                    Err(error) => tracing::warn!(%error, "a trim begins later"),
                }
            }
            sleep_until((clock::now() + SETTLE_TIME).into()).await;
        }
    }

    fn update_schedule(&self) {
        let changed = std::mem::take(&mut self.trims.table.locked().changed);
        for volume in changed {
            let told = self.disk_settings.trim_interval(&volume);
            // The lock keeps an unstage from giving the disk's number away before the note is written.
            let mut table = self.trims.table.locked();
            if let Some(entry) = table.schedule(&volume, told, now(), chance())
                && let Ok(note) = serde_json::to_vec(&entry.note)
                && let Err(error) = write_note(&self.config.roots.sys, entry.device, &note)
            {
                tracing::debug!(volume, %error, "a restart of the driver forgets when the next trim is due");
            }
        }
    }

    /// Trims these volumes now, or all if none is named. What has not ended by the deadline goes on.
    pub async fn trim(
        &self,
        mut volumes: Vec<String>,
        deadline: Instant,
    ) -> Vec<(String, Outcome)> {
        let trims = &self.trims;
        let mut changes = trims.changes.subscribe();
        trims.change(|table| {
            if volumes.is_empty() {
                volumes.extend(table.volumes.keys().cloned());
            }
            volumes
                .iter()
                .for_each(|volume| table.request(volume, now()));
        });
        trims.has_work.notify_one();
        let outcome = |volume: &String| trims.table.locked().outcome(volume);
        while volumes
            .iter()
            .any(|volume| matches!(outcome(volume), Outcome::Running(_)))
            && timeout_at(deadline.into(), changes.changed()).await.is_ok()
        {}
        Vec::from_iter(
            volumes
                .iter()
                .map(|volume| (volume.clone(), outcome(volume))),
        )
    }
}

/// Seconds since the Unix epoch.
fn now() -> u64 {
    clock::timestamp().as_second().unsigned_abs()
}

/// A random number from 0 to 1.
fn chance() -> f64 {
    f64::from(Uuid::new_v4().as_fields().0) / f64::from(u32::MAX)
}
