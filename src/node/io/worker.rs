//! Applies the settings of volumes, and checks that their limits stay in force.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout_at};
use zvolt_kernel::SysError;
use zvolt_kernel::block::{DevId, Disk};
use zvolt_kernel::cgroup::{self, Amounts};
use zvolt_kernel::nvme::{self, flushes};

use super::plan::Settings;
use super::{DiskSettings, Entry, read_ahead};
use crate::model::names::Tag;
use crate::node::Error;
use crate::node::observe::any_live;
use crate::ops::bounded::Background;
use crate::ops::{Locked, Timeline};

/// How often the I/O of limited volumes is sampled.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// After how many samples the rules are checked, and failed work is tried again.
const SAMPLES_PER_CHECK: u64 = 10;

impl Entry {
    fn is_watched(&self) -> bool {
        self.has_failed || !self.applied.rule.is_empty()
    }
}

impl DiskSettings {
    /// Starts workers, for ever. It has a timer only while a volume has limits, or work has failed.
    pub(super) async fn run(self: Arc<Self>) {
        let (mut sampled, mut samples) = (Instant::now(), 0_u64);
        loop {
            self.start_workers();
            let is_watching = self.table.locked().volumes.values().any(Entry::is_watched);
            if !is_watching {
                self.has_work.notified().await;
                sampled = Instant::now();
            } else if timeout_at(sampled + SAMPLE_INTERVAL, self.has_work.notified())
                .await
                .is_err()
            {
                let (this, elapsed) = (self.clone(), sampled.elapsed());
                sampled += elapsed;
                samples += 1;
                let watch = move || {
                    this.sample_usage(elapsed);
                    if samples.is_multiple_of(SAMPLES_PER_CHECK) {
                        this.check_rules();
                    }
                };
                // This fails only after a panic, which has been logged.
                drop(spawn_blocking(watch).await);
            }
        }
    }

    fn start_workers(self: &Arc<Self>) {
        let queue = std::mem::take(&mut self.table.locked().queue);
        for tag in queue {
            let this = self.clone();
            if let Err(error) = Background::start("disk-settings", move || this.work(tag)) {
                tracing::warn!(%error, "the settings of a volume are applied later");
                let mut table = self.table.locked();
                let entry = table.entry(tag);
                (entry.is_queued, entry.has_failed) = (false, true);
            }
        }
    }

    /// Runs `act` while no other thread changes the volume's disk.
    pub(super) fn in_turn<T>(&self, tag: Tag, act: impl FnOnce() -> T) -> T {
        let turn = self.table.locked().entry(tag).turn.clone();
        let outcome = {
            let _turn = turn.locked();
            act()
        };
        self.change(tag, |_| drop(turn));
        outcome
    }

    /// Gives a volume the settings that it should have by now.
    fn work(&self, tag: Tag) {
        self.in_turn(tag, || {
            let mut table = self.table.locked();
            let policy = table.policy;
            let entry = table.entry(tag);
            let wanted = entry.wanted(policy);
            let had_rule_or_mark = entry.is_watched() || entry.applied.is_marked_unlimited;
            let is_retry = entry.has_failed && wanted == entry.applied;
            let (disk, volume) = (entry.facts.disk, entry.handle.clone().unwrap_or_default());
            (entry.applied, entry.is_queued) = (wanted, false);
            entry.throttled.iter_mut().for_each(|time| time.forget_sample());
            drop(table);

            // The operation names no volume, because it is no part of any call. Retries would crowd the calls out of the journal.
            let mut timeline = Timeline::start("node.io", "", (!is_retry).then_some(&self.journal));
            let mut outcome = Ok(());
            if let Some(disk) = disk
                && let Err(error) = self.apply(disk, wanted, had_rule_or_mark, &mut timeline)
                && disk.exists(&self.roots.sys)
            {
                if !is_retry {
                    tracing::warn!(%error, volume, "the limits or the flushes of the volume could not be set; this is tried again");
                }
                outcome = Err(error.to_string());
            }
            self.table.locked().entry(tag).has_failed = outcome.is_err();
            timeline.finish(outcome);
        });
        // The volume may have to be watched from now on.
        self.has_work.notify_one();
    }

    /// Changes the disk. In this order of the steps, it never skips flushes while its writes are limited.
    fn apply(
        &self,
        disk: Disk,
        wanted: Settings,
        had_rule_or_mark: bool,
        timeline: &mut Timeline,
    ) -> Result<(), Error> {
        let sys = &self.roots.sys;
        let Some(block) = disk.name(sys) else {
            return Ok(());
        };
        let is_skipping = flushes::are_skipped(sys, &block)?;
        if is_skipping && wanted.skip_flushes.is_none() {
            timeline.step("flushes.keep", || flushes::keep(sys, &block))?;
        }
        if had_rule_or_mark || wanted.is_marked_unlimited || !wanted.rule.is_empty() {
            // The mark comes first, so that a crash cannot leave a removed rule without it.
            if let Err(error) = cgroup::mark_unlimited(sys, disk, wanted.is_marked_unlimited) {
                tracing::warn!(%error, "after a restart of this driver, the disk may have earlier limits until it is told the current ones");
            }
            timeline.step("cgroup.limit", || self.set_rule(disk, &block, wanted.rule))?;
        }
        if !is_skipping && let Some((uuid, nsid)) = wanted.skip_flushes {
            timeline.step("flushes.skip", || flushes::skip(sys, &block, uuid, nsid))?;
        }
        // A change of the flushes resets the read-ahead, and a container may be opening its files right now.
        if is_skipping != wanted.skip_flushes.is_some() {
            read_ahead::lower(sys, disk);
        }
        Ok(())
    }

    /// Sets the rule in every group below the root, because each orchestrator has other names for the groups of its workloads.
    fn set_rule(&self, disk: Disk, block: &str, rule: Amounts) -> Result<(), Error> {
        let sys = &self.roots.sys;
        // The first rule freezes the disk. Without native multipath, that waits for requests that a lost target does not answer.
        if !rule.is_empty()
            && !nvme::is_multipath(sys, block)?
            && let Some(subsystem) = nvme::subsystem_of(sys, block)?
            && !any_live(&self.devices.controllers(&subsystem.nqn)?)
            && !all_rules(sys)?
                .iter()
                .any(|rules| rules.contains_key(&disk.id))
        {
            return Err(Error::unavailable(
                "the first limit can be set only when the storage host is back",
            ));
        }
        let mut groups = cgroup::groups(sys)?;
        if groups.is_empty() && !rule.is_empty() {
            groups = cgroup::enable_rules(sys)?;
        }
        for group in groups.iter().take_while(|_| disk.exists(sys)) {
            cgroup::set_rule(group, disk.id, rule)?;
        }
        Ok(())
    }

    /// Asks for workers where work has failed or a rule is missing. A group can be new, and systemd can turn the controller `io` off.
    fn check_rules(&self) {
        let sys = &self.roots.sys;
        // If the rules cannot be read, the workers report why.
        let groups = all_rules(sys).unwrap_or_default();
        let lacks_rule = |disk: Disk, rule: Amounts| {
            let is_missing = groups.is_empty()
                || groups
                    .iter()
                    .any(|rules| rules.get(&disk.id) != Some(&rule));
            is_missing && disk.exists(sys)
        };
        let (mut table, mut due) = (self.table.locked(), Vec::new());
        for (tag, entry) in &table.volumes {
            if entry.is_watched()
                && (entry.has_failed
                    || entry
                        .facts
                        .disk
                        .is_some_and(|disk| lacks_rule(disk, entry.applied.rule)))
            {
                due.push(*tag);
            }
        }
        for tag in due {
            table.enqueue(tag);
        }
    }
}

/// The rules of each group below the root.
pub(super) fn all_rules(sys: &Path) -> Result<Vec<HashMap<DevId, Amounts>>, SysError> {
    let groups = cgroup::groups(sys)?;
    groups.iter().map(|group| cgroup::rules(group)).collect()
}
