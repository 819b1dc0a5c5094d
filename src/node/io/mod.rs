//! The settings of disks that pods use: their limits, their read-ahead, and whether they send flushes.
//!
//! Calls and messages only change a table in memory, so no call waits for a setting or fails because of one. Whenever a volume should have
//! other settings than before, a thread of its own applies them.
//!
//! - `plan.rs`: which settings a volume should have.
//! - `worker.rs`: applies them, and checks that they stay.
//! - `start.rs`: takes over from the previous process.
//! - `flushes.rs`: turns flushes on for those who have to wait for that (rule 14).
//! - `lift.rs`: turns limits off while the data of the last pod is written.
//! - `read_ahead.rs`: lowers the read-ahead, which the kernel raises again and again.
//! - `metrics.rs`: the metrics of each volume.

mod flushes;
mod lift;
mod metrics;
mod plan;
mod read_ahead;
mod start;
mod worker;

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Condvar, Mutex};

use tokio::sync::Notify;
use zvolt_kernel::block::{DevId, Disk};
use zvolt_kernel::cgroup::Amounts;

pub(crate) use self::metrics::VolumeMetrics;
pub(crate) use self::plan::{Instruction, Sender};
pub(crate) use self::start::FlushGuard;

use self::metrics::ThrottledTime;
use self::plan::{Facts, Settings};
use super::Roots;
use super::devices::Devices;
use super::observe::DeviceKind;
use super::relocations::NamespaceName;
use crate::model::io_limits::IoLimits;
use crate::model::names::{self, Tag};
use crate::model::publish::Target;
use crate::model::trim::TrimInterval;
use crate::ops::{Journal, Locked};

/// Whether this node makes use of a permission to skip flushes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum FlushPolicy {
    #[default]
    Keep,
    SkipIfAllowed,
}

/// The settings of all volumes of a node. Nothing is applied before [`Self::start`], which commands do not call.
#[derive(Debug)]
pub(crate) struct DiskSettings {
    roots: Roots,
    devices: Arc<Devices>,
    journal: Journal,
    table: Mutex<Table>,
    has_work: Notify,
    drain_ended: Condvar,
}

#[derive(Debug, Default)]
struct Table {
    /// The key is the tag, because the disk of a pooled volume does not tell its handle.
    volumes: HashMap<Tag, Entry>,
    /// The volumes for which a worker is to be started.
    queue: Vec<Tag>,
    policy: FlushPolicy,
    /// The rules that the kernel had when this process started, until their volumes are known. A disk that is marked as unlimited has an
    /// empty one.
    inherited: HashMap<Disk, Amounts>,
    /// The volumes that calls have unstaged while the mounted ones were being listed at the start. `None` afterwards.
    unstaged_early: Option<HashSet<Tag>>,
}

#[derive(Debug, Default)]
struct Entry {
    handle: Option<String>,
    facts: Facts,
    /// What the last worker has set, or is setting.
    applied: Settings,
    /// Whether a worker is on its way that has not read the facts yet.
    is_queued: bool,
    has_failed: bool,
    /// Whoever changes the disk holds this lock, and reads the facts only once it has it. Each clone keeps the entry in the table.
    turn: Arc<Mutex<()>>,
    /// For reads and for writes.
    throttled: [ThrottledTime; 2],
}

impl Entry {
    fn wanted(&self, policy: FlushPolicy) -> Settings {
        let mut settings = self.facts.settings();
        if policy == FlushPolicy::Keep {
            settings.skip_flushes = None;
        }
        settings
    }

    fn is_busy(&self) -> bool {
        self.is_queued || Arc::strong_count(&self.turn) > 1
    }

    fn is_needed(&self) -> bool {
        self.facts.is_published
            || !self.facts.instructions.is_empty()
            || self.has_failed
            || self.is_busy()
    }
}

impl Table {
    fn entry(&mut self, tag: Tag) -> &mut Entry {
        self.volumes.entry(tag).or_default()
    }

    fn enqueue(&mut self, tag: Tag) {
        if !std::mem::replace(&mut self.entry(tag).is_queued, true) {
            self.queue.push(tag);
        }
    }

    fn publish(
        &mut self,
        tag: Tag,
        disk: Disk,
        namespace: Option<NamespaceName>,
        context: Option<IoLimits>,
    ) -> &mut Entry {
        let inherited = self.inherited.remove(&disk);
        let entry = self.entry(tag);
        if entry.facts.disk != Some(disk) {
            entry.applied = Settings {
                rule: inherited.unwrap_or_default(),
                is_marked_unlimited: inherited.is_some_and(|rule| rule.is_empty()),
                ..Settings::default()
            };
        }
        entry.facts.publish(disk, namespace, inherited, context);
        entry
    }
}

impl DiskSettings {
    pub(super) fn new(roots: Roots, devices: Arc<Devices>, journal: Journal) -> Arc<Self> {
        Arc::new(Self {
            roots,
            devices,
            journal,
            table: Mutex::default(),
            has_work: Notify::new(),
            drain_ended: Condvar::new(),
        })
    }

    /// Changes what is known of a volume. Then asks for a worker if the volume needs one, or forgets the volume if nothing is left of it.
    fn change<T>(&self, tag: Tag, change: impl FnOnce(&mut Table) -> T) -> T {
        let mut table = self.table.locked();
        let outcome = change(&mut table);
        let policy = table.policy;
        let entry = table.entry(tag);
        if entry.wanted(policy) != entry.applied {
            table.enqueue(tag);
        } else if !entry.is_needed() {
            table.volumes.remove(&tag);
        }
        // A worker that has just been asked for is at the end of the queue.
        if table.queue.last() == Some(&tag) {
            self.has_work.notify_one();
        }
        outcome
    }

    /// Notes that a pod uses the volume on this device.
    pub(super) fn note_published(
        &self,
        volume: &str,
        target: &Target,
        kind: DeviceKind,
        device: DevId,
    ) {
        let Some(disk) = Disk::find(&self.roots.sys, device) else {
            return;
        };
        let namespace = (kind == DeviceKind::Nvme).then(|| NamespaceName {
            nqn: target.nqn.clone(),
            uuid: target.namespace_uuid,
        });
        let tag = names::tag(volume);
        self.change(tag, |table| {
            let entry = table.publish(tag, disk, namespace, Some(target.io_limits));
            entry.handle = Some(volume.to_owned());
            // Limits are watched from now on, even if they were inherited and need no worker.
            if !entry.applied.rule.is_empty() {
                self.has_work.notify_one();
            }
        });
        self.devices.disks_changed.add([tag]);
    }

    /// Has the limits of a volume removed. A zvol outlives its unstage, and its rule would slow the agent down.
    pub(super) fn note_unstaged(&self, volume: &str) {
        let tag = names::tag(volume);
        self.change(tag, |table| {
            table.entry(tag).facts.is_published = false;
            if let Some(unstaged) = &mut table.unstaged_early {
                unstaged.insert(tag);
            }
        });
    }

    /// Replaces what a sender has said about a volume. `None` withdraws it, which turns flushes on and leaves the limits as they are.
    pub(crate) fn instruct(&self, sender: &Sender, volume: &str, instruction: Option<Instruction>) {
        let tag = names::tag(volume);
        self.change(tag, |table| {
            let entry = table.entry(tag);
            entry.handle.get_or_insert_with(|| volume.to_owned());
            entry.facts.instruct(sender, instruction);
        });
    }

    /// How often a volume is to be trimmed, if the controller or its agent says so.
    pub(super) fn trim_interval(&self, volume: &str) -> Option<TrimInterval> {
        let table = self.table.locked();
        let facts = &table.volumes.get(&names::tag(volume))?.facts;
        facts.newest_first().find_map(|given| given.trim_interval)
    }

    /// Withdraws everything that a sender has said.
    pub(crate) fn withdraw_all(&self, sender: &Sender) {
        let tags: Vec<Tag> = self.table.locked().volumes.keys().copied().collect();
        for tag in tags {
            self.change(tag, |table| table.entry(tag).facts.instruct(sender, None));
        }
    }
}
