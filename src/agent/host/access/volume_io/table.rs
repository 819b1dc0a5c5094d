//! The block volumes that nodes use. Each message is computed and queued under the lock of the state, so that no permission to skip flushes
//! can overtake its withdrawal.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use tokio::sync::mpsc::UnboundedSender;
use zvolt_proto::access::{Export, VolumeIo};

use super::super::State;
use super::super::sessions::Notice;
use super::{FlushQuestion, Flushes, is_writer};
use crate::channel::messages::encode_export;
use crate::model::io_limits::IoLimits;
use crate::model::names;
use crate::model::volume::Volume;
use crate::ops::clock;

/// How long after a change the nodes are told. By then, the publish that has caused it is usually over.
const DELAY: Duration = Duration::from_secs(1);
/// The pause before a dataset that could not be read is tried again.
const RETRY_PAUSE: Duration = Duration::from_secs(10);
/// How long nodes may take to turn their flushes on, before that is reported as a failure.
const GRACE_PERIOD: Duration = Duration::from_secs(10);

/// Volumes are named by their handles, and nodes by their labels.
#[derive(Debug, Default)]
pub(crate) struct Table {
    entries: BTreeMap<String, Entry>,
    /// When to tell the nodes of which volume.
    due: BTreeSet<(Instant, String)>,
    /// The volumes whose datasets wait to be read.
    unchecked: BTreeSet<String>,
    is_all_barred: bool,
    pub(super) local_node: Option<(String, UnboundedSender<VolumeIo>)>,
}

#[derive(Debug, PartialEq)]
struct Entry {
    pool: u64,
    dataset: String,
    limits: IoLimits,
    trim_interval: String,
    nodes: BTreeMap<String, Attachment>,
    proof: Proof,
    /// When its nodes were first asked to flush, while a change of `sync` waits for them.
    asked_at: Option<Instant>,
}

/// How a node reaches a volume. The default stands for a local attach.
#[derive(Debug, Default, PartialEq)]
struct Attachment {
    namespace: Option<Export>,
    nsid: u32,
    is_remote_writer: bool,
}

/// Whether the zvol is known to need no flushes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Proof {
    Unknown,
    /// Its dataset is being read.
    Pending,
    Proved,
    /// Nodes have to flush. This lasts until the last of them is fenced.
    Barred,
}

/// A dataset that has to be read before nodes may skip flushes.
#[derive(Debug, Clone)]
pub(crate) struct Check {
    handle: String,
    /// The GUID of its pool.
    pub(crate) pool: u64,
    pub(crate) dataset: String,
}

impl Entry {
    /// `None` if this host has nothing to tell any node about the volume.
    fn of(volume: &Volume) -> Option<Self> {
        if !volume.is_zvol() || volume.is_changing_pools() {
            return None;
        }
        let remote = volume.namespaces().into_iter().map(|admission| {
            let attachment = Attachment {
                namespace: Some(encode_export(&admission)),
                nsid: admission.nsid,
                is_remote_writer: is_writer(&admission),
            };
            (admission.initiator_id, attachment)
        });
        let local = volume
            .local_consumer()
            .map(|host| (host, Attachment::default()));
        let entry = Self {
            pool: volume.status.pool_guid.as_deref()?.parse().ok()?,
            dataset: volume.dataset(),
            limits: volume.spec.tuning.io_limits,
            trim_interval: volume.spec.tuning.trim_interval.clone(),
            nodes: remote
                .chain(local)
                .filter(|(host, _)| volume.is_published(host))
                .map(|(host, attachment)| (names::node_of(&host).to_owned(), attachment))
                .collect(),
            proof: Proof::Unknown,
            asked_at: None,
        };
        (!entry.nodes.is_empty()).then_some(entry)
    }

    fn message(&self, handle: &str, attachment: &Attachment) -> VolumeIo {
        VolumeIo {
            volume: handle.to_owned(),
            pool: self.pool,
            namespace: attachment.namespace.clone(),
            nsid: attachment.nsid,
            limits: self.limits.to_string(),
            trim_interval: self.trim_interval.clone(),
            skip_flushes: false,
            is_gone: false,
        }
    }
}

impl Table {
    fn handles_where(&self, is_meant: impl Fn(&Entry) -> bool) -> Vec<String> {
        let meant = self.entries.iter().filter(|(_, entry)| is_meant(entry));
        meant.map(|(handle, _)| handle.clone()).collect()
    }

    /// Schedules the volumes of a pool for these nodes, which its record has just begun to name.
    pub(crate) fn note_recorded(&mut self, guid: u64, nodes: &BTreeSet<String>) {
        let is_meant = |entry: &Entry| {
            entry.pool == guid && entry.nodes.keys().any(|node| nodes.contains(node))
        };
        for handle in self.handles_where(is_meant) {
            self.due.insert((clock::now() + DELAY, handle));
        }
    }
}

impl State {
    /// Returns whether it has scheduled a message. Whatever takes something away from a node is sent at once.
    pub(super) fn note_volume(&mut self, volume: &Volume, flushes: Flushes) -> bool {
        let handle = &volume.metadata.name;
        let Some(mut entry) = Entry::of(volume) else {
            self.forget_volume(handle);
            return false;
        };
        let mut has_changed = true;
        if let Some(old) = self.io.entries.remove(handle) {
            let is_same_zvol = old.pool == entry.pool && old.dataset == entry.dataset;
            entry.proof = if is_same_zvol {
                old.proof
            } else {
                Proof::Barred
            };
            // The question ends when the change is applied or taken back.
            entry.asked_at = old
                .asked_at
                .filter(|_| flushes == Flushes::Kept && !volume.has_write_cache());
            has_changed = entry != old;
            self.tell_gone(handle, &old, &entry.nodes);
        }
        self.io.entries.insert(handle.clone(), entry);
        if flushes == Flushes::Kept || self.io.is_all_barred {
            self.bar(handle);
        }
        if has_changed {
            self.io.due.insert((clock::now() + DELAY, handle.clone()));
        }
        has_changed
    }

    pub(super) fn forget_volume(&mut self, handle: &str) {
        if let Some(old) = self.io.entries.remove(handle) {
            self.tell_gone(handle, &old, &BTreeMap::new());
        }
    }

    pub(in super::super) fn forget_volumes_of(&mut self, guid: u64) {
        for handle in self.io.handles_where(|entry| entry.pool == guid) {
            self.forget_volume(&handle);
        }
    }

    /// Forbids nodes to skip the flushes of a volume. Returns whether they were allowed to.
    fn bar(&mut self, handle: &str) -> bool {
        let entry = self.io.entries.get_mut(handle);
        let was_proved = entry.is_some_and(|entry| {
            std::mem::replace(&mut entry.proof, Proof::Barred) == Proof::Proved
        });
        if was_proved {
            self.tell_nodes(handle, None);
        }
        was_proved
    }

    /// Bars a volume whose change of `sync` waits for its nodes.
    pub(super) fn note_asked(&mut self, handle: &str) {
        self.bar(handle);
        if let Some(entry) = self.io.entries.get_mut(handle) {
            entry.asked_at.get_or_insert_with(clock::now);
        }
    }

    pub(super) fn has_just_asked(&self, handle: &str, now: Instant) -> bool {
        let asked_at = self.io.entries.get(handle).and_then(|entry| entry.asked_at);
        asked_at.is_some_and(|at| now < at + GRACE_PERIOD)
    }

    pub(super) fn bar_dataset(&mut self, dataset: &str) -> bool {
        let handle = self
            .io
            .handles_where(|entry| entry.dataset == dataset)
            .pop();
        handle.is_some_and(|handle| self.bar(&handle))
    }

    pub(super) fn bar_all(&mut self) {
        self.io.is_all_barred = true;
        for handle in self.io.handles_where(|_| true) {
            self.bar(&handle);
        }
    }

    /// Returns when the next volume is due.
    pub(super) fn tell_due(&mut self, now: Instant) -> Option<Instant> {
        while self.io.due.first()?.0 <= now {
            let (_, handle) = self.io.due.pop_first()?;
            self.tell_nodes(&handle, None);
            let entry = self.io.entries.get(&handle);
            if entry
                .is_some_and(|entry| entry.nodes.keys().any(|node| self.could_skip(entry, node)))
            {
                self.io.unchecked.insert(handle);
            }
        }
        self.io.due.first().map(|(at, _)| *at)
    }

    /// Chooses at most one dataset of each pool, so that a pool that hangs keeps only one thread.
    pub(super) fn begin_checks(&mut self, busy: &mut HashSet<u64>) -> Vec<Check> {
        let (entries, mut checks) = (&mut self.io.entries, Vec::new());
        self.io.unchecked.retain(|handle| {
            let Some(entry) = entries
                .get_mut(handle)
                .filter(|e| e.proof == Proof::Unknown)
            else {
                return false;
            };
            if !busy.insert(entry.pool) {
                return true;
            }
            entry.proof = Proof::Pending;
            checks.push(Check {
                handle: handle.clone(),
                pool: entry.pool,
                dataset: entry.dataset.clone(),
            });
            false
        });
        checks
    }

    /// The result does not count if the volume was barred or attached anew while its dataset was read.
    pub(super) fn finish_check(&mut self, check: &Check, found: Option<Flushes>) {
        let entry = self.io.entries.get_mut(&check.handle);
        let Some(entry) = entry.filter(|e| e.proof == Proof::Pending && e.pool == check.pool)
        else {
            return;
        };
        match found {
            Some(Flushes::MayBeSkipped) => {
                entry.proof = Proof::Proved;
                self.tell_nodes(&check.handle, None);
            }
            Some(Flushes::Kept) => entry.proof = Proof::Barred,
            None => {
                entry.proof = Proof::Unknown;
                self.io
                    .due
                    .insert((clock::now() + RETRY_PAUSE, check.handle.clone()));
            }
        }
    }

    /// Tells a node about all its volumes.
    pub(in super::super) fn tell_volumes(&mut self, node: &str) {
        for handle in self
            .io
            .handles_where(|entry| entry.nodes.contains_key(node))
        {
            self.tell_nodes(&handle, Some(node));
            // Nobody waits for this answer. The node begins its drain now, so that it is done at the next retry, which may be a minute away.
            if let Some(entry) = self.io.entries.get(&handle)
                && entry.asked_at.is_some()
                && self.could_skip(entry, node)
                && let Some(session) = self.sessions.values_mut().rfind(|s| s.is_driver_of(node))
            {
                session.tell(Notice::KeepFlushes(Box::new(FlushQuestion {
                    volume: handle,
                    deadline: clock::now(),
                    answer: mpsc::channel().0,
                })));
            }
        }
    }

    /// Whether a node may skip flushes once the zvol is proved to need none.
    fn could_skip(&self, entry: &Entry, node: &str) -> bool {
        let record = self
            .pools
            .get(&entry.pool)
            .and_then(|pool| pool.record.as_ref());
        entry
            .nodes
            .get(node)
            .is_some_and(|attachment| attachment.is_remote_writer)
            && record.is_some_and(|record| record.skipping.contains(node))
    }

    fn tell_nodes(&mut self, handle: &str, only: Option<&str>) {
        let Some(entry) = self.io.entries.get(handle) else {
            return;
        };
        let mut messages = Vec::new();
        for (node, attachment) in &entry.nodes {
            if only.is_none_or(|only| only == node) {
                let skip_flushes = entry.proof == Proof::Proved && self.could_skip(entry, node);
                messages.push((
                    node.clone(),
                    VolumeIo {
                        skip_flushes,
                        ..entry.message(handle, attachment)
                    },
                ));
            }
        }
        for (node, message) in messages {
            self.send(&node, message);
        }
    }

    fn tell_gone(&mut self, handle: &str, old: &Entry, staying: &BTreeMap<String, Attachment>) {
        for (node, attachment) in &old.nodes {
            if !staying.contains_key(node) {
                self.send(
                    node,
                    VolumeIo {
                        is_gone: true,
                        ..old.message(handle, attachment)
                    },
                );
            }
        }
    }

    fn send(&mut self, node: &str, message: VolumeIo) {
        for session in self.sessions.values_mut().filter(|s| s.is_driver_of(node)) {
            let skip_flushes = message.skip_flushes && session.flushes == Flushes::MayBeSkipped;
            session.tell(Notice::VolumeIo(Box::new(VolumeIo {
                skip_flushes,
                ..message.clone()
            })));
        }
        if let Some((local, sender)) = &self.io.local_node
            && local == node
        {
            // This node cannot be asked to turn its flushes on again. Sending fails only while the process stops.
            drop(sender.send(VolumeIo {
                skip_flushes: false,
                ..message
            }));
        }
    }
}
